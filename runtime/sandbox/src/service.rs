//! Child processes that outlive `node`. Each listens on a root-only socket, by which the next `node` process finds it.

use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::marker::PhantomData;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::timeout;

use crate::frame;

/// Enough for the metrics of a few thousand routes.
const RESPONSE_BYTES_MAX: u32 = 16 << 20;
/// The timeout for startup and requests, enough to load a thousand keys on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates the child's non-blocking socket, replacing that of an earlier process.
pub fn listen(socket: &Path) -> io::Result<UnixListener> {
    let _ = fs::remove_file(socket);
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Lets [`Connection::start`] in the parent return.
pub fn report_ready() -> io::Result<()> {
    writeln!(io::stdout())
}

/// A connection to a child. Dropping it leaves the process running.
#[derive(Debug)]
pub struct Connection<Request, Response>(UnixStream, PhantomData<fn(Request) -> Response>);

impl<Request: Serialize, Response: DeserializeOwned> Connection<Request, Response> {
    #[must_use]
    pub fn new(stream: UnixStream) -> Self {
        Self(stream, PhantomData)
    }

    /// Connects to a running process, if there is one.
    pub async fn find(socket: &Path) -> Option<Self> {
        UnixStream::connect(socket).await.ok().map(Self::new)
    }

    /// Runs this program with `role` and `argument`, and connects to the socket on which it then listens.
    pub async fn start(role: &str, argument: &str, socket: &Path) -> io::Result<Self> {
        let mut command = Command::from(crate::command(&std::env::current_exe()?, role));
        command.arg(argument).process_group(0);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let mut output = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let readiness = timeout(TIMEOUT, output.read_u8()).await;
        if readiness.is_err() {
            child.start_kill()?;
        }
        tokio::spawn(async move { child.wait().await });
        readiness??;
        UnixStream::connect(socket).await.map(Self::new)
    }

    /// Sends a request and waits for its response. After an error the process has exited or hangs, and the connection
    /// must not be reused.
    pub async fn call(&mut self, request: &Request) -> io::Result<Response> {
        let exchange = async {
            frame::send(&mut self.0, request).await?;
            frame::receive(&mut self.0, RESPONSE_BYTES_MAX).await
        };
        timeout(TIMEOUT, exchange).await?
    }

    /// Waits until the process exits or sends unsolicited data. Cancel-safe.
    pub async fn ended(&mut self) {
        let _ = self.0.read_u8().await;
    }

    /// Kills the process unless it has exited.
    pub fn kill(self) {
        // The PID of an exited process may have been reused.
        let has_ended = matches!(self.0.try_read(&mut [0]), Ok(0));
        let pid = self.0.peer_cred().ok().and_then(|peer| Pid::from_raw(peer.pid()?));
        if let Some(pid) = pid.filter(|_| !has_ended) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}
