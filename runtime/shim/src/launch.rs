//! Shim startup. `shim --dir <dir>` forks the server and exits when that is ready. PID 1 adopts the server, so it
//! survives the agent.

use std::fs::{self, File, OpenOptions};
use std::io::{self, PipeWriter, Read as _, Write as _};
use std::os::unix::net::UnixListener;
use std::path::Path;

use nix::unistd::{ForkResult, fork};
use podium_shim_protocol::paths;
use thiserror::Error;

use crate::pod::{self, SetUpError};
use crate::server::Server;

/// The server's readiness message on standard output.
const READY: &str = "ready\n";

/// A fatal error of the shim.
#[derive(Debug, Error)]
pub enum ShimError {
    /// The pod could not be set up.
    #[error(transparent)]
    SetUp(#[from] SetUpError),
    #[error("cannot {action}")]
    Io {
        action: &'static str,
        #[source]
        source: io::Error,
    },
    /// The server exited before it was ready. The reason is on standard error.
    #[error("the shim did not start")]
    NotStarted,
}

fn failed(action: &'static str) -> impl FnOnce(io::Error) -> ShimError {
    move |source| ShimError::Io { action, source }
}

/// Forks the server for the pod in `dir`. The parent returns when the server is ready, or with
/// [`ShimError::NotStarted`] if it exits first. The server returns after its shutdown.
#[allow(unsafe_code, reason = "a fork saves loading the binary a second time")]
pub fn launch(dir: &Path) -> Result<(), ShimError> {
    let (mut reader, writer) = io::pipe().map_err(failed("create a pipe"))?;
    // SAFETY: the shim has one thread, so the child inherits no held lock.
    let forked = unsafe { fork() }.map_err(|error| failed("start the server")(error.into()))?;
    let ForkResult::Parent { child } = forked else {
        drop(reader);
        detach(writer).map_err(failed("detach from the launcher"))?;
        return serve(dir);
    };
    drop(writer);
    let mut output = String::new();
    reader.read_to_string(&mut output).map_err(failed("read the server's readiness"))?;
    if output == READY {
        return Ok(());
    }
    let _ = nix::sys::wait::waitpid(child, None);
    Err(ShimError::NotStarted)
}

/// Replaces the launcher's standard input, standard output and working directory.
fn detach(readiness: PipeWriter) -> io::Result<()> {
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    rustix::stdio::dup2_stdout(readiness)?;
    std::env::set_current_dir("/")
}

/// Sets up the pod in `dir` and serves requests until shutdown.
fn serve(dir: &Path) -> Result<(), ShimError> {
    close_inherited().map_err(failed("close inherited descriptors"))?;
    rustix::process::setsid().map_err(|error| failed("leave the agent's session")(error.into()))?;
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
        .map_err(|error| failed("adopt the containers' orphans")(error.into()))?;
    crate::process::set_container_defaults();
    let pod = pod::set_up(dir)?;
    let socket = paths::socket(dir);
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).map_err(failed("listen"))?;
    let server = Server::new(pod, listener).map_err(failed("prepare to serve"))?;
    fs::write(paths::pid_file(dir), std::process::id().to_string())
        .map_err(failed("write the process id"))?;
    report_ready(dir).map_err(failed("report readiness"))?;
    server.run().map_err(failed("serve"))?;
    let _ = fs::remove_file(&socket);
    Ok(())
}

/// Closes inherited descriptors, which the shim would otherwise hold for the pod's lifetime. Call it before opening
/// anything.
fn close_inherited() -> io::Result<()> {
    let names: Vec<_> =
        fs::read_dir("/proc/self/fd")?.flatten().map(|entry| entry.file_name()).collect();
    for number in names.iter().filter_map(|name| name.to_str()?.parse::<i32>().ok()) {
        if number > 2 {
            // The list includes the directory's own descriptor, which is already closed.
            let _ = nix::unistd::close(number);
        }
    }
    Ok(())
}

/// Reports readiness to the launcher, and detaches from the launcher's standard streams.
fn report_ready(dir: &Path) -> io::Result<()> {
    let log = OpenOptions::new().append(true).create(true).open(paths::shim_log(dir))?;
    rustix::stdio::dup2_stderr(&log)?;
    io::stdout().write_all(READY.as_bytes())?;
    io::stdout().flush()?;
    let null = OpenOptions::new().write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&null)?;
    Ok(())
}
