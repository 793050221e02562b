//! Shim startup. `shim --dir <dir>` re-executes itself as the server and exits when that is ready. PID 1 adopts the server, so it survives
//! the agent.

use std::fs::{self, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Stdio};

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

/// Starts the server for the pod in `dir` and waits until it is ready. Returns [`ShimError::NotStarted`] if it exits first.
pub fn launch(dir: &Path) -> Result<(), ShimError> {
    let mut server = Command::new("/proc/self/exe")
        .arg("--serve")
        .arg(dir)
        .env_clear()
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(failed("start the server"))?;
    let mut output = String::new();
    if let Some(mut stdout) = server.stdout.take() {
        stdout.read_to_string(&mut output).map_err(failed("read the server's readiness"))?;
    }
    if output == READY {
        return Ok(());
    }
    let _ = server.wait();
    Err(ShimError::NotStarted)
}

/// Sets up the pod in `dir` and serves requests until shutdown.
pub fn serve(dir: &Path) -> Result<(), ShimError> {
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

/// Closes inherited descriptors, which the shim would otherwise hold for the pod's lifetime. Call it before opening anything.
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
