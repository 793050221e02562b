//! The control protocol between the node daemon and the gateway process, on a root-only socket. Each request gets a text response.
//!
//! Both sides run the same binary, so the format need not be stable across versions. The daemon does not trust the gateway process:
//! responses are limited in size and time, and are only displayed.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::timeout;

use crate::Proxy;
use crate::process::ROLE;
use crate::table::{Endpoints, Table};

/// The request size limit, larger than all routes and certificates that a store can hold.
const REQUEST_BYTES_MAX: u32 = 1 << 30;
/// The response size limit, enough for the metrics of a few thousand routes.
const RESPONSE_BYTES_MAX: u32 = 16 << 20;
/// The timeout for startup and requests, enough to load a thousand keys on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A request from the node daemon to the gateway process.
#[derive(Debug, Serialize, Deserialize)]
pub enum ControlRequest {
    /// Calls [`Proxy::serve`] and returns [`Proxy::listener_errors`]. If the table has no ports, the process exits when its last connection
    /// closes.
    Serve(Box<Table>, Endpoints),
    /// Calls [`Proxy::update_endpoints`] and returns [`Proxy::listener_errors`].
    Place(Endpoints),
    /// Requests the text of [`Proxy::metrics`].
    Metrics,
    /// Requests the text of [`Proxy::log`].
    Log,
    /// Requests how often the connection limit was reached, as a decimal number.
    LimitCount,
}

/// A connection to the gateway process. Dropping it leaves the process running.
#[derive(Debug)]
pub struct ControlClient(UnixStream);

impl ControlClient {
    /// Connects to a running gateway process, if there is one.
    pub async fn find(socket: &Path) -> Option<Self> {
        UnixStream::connect(socket).await.ok().map(Self)
    }

    /// Starts `program` with the argument [`ROLE`] and connects to it.
    pub async fn start(program: &Path, socket: &Path) -> io::Result<Self> {
        let mut command = Command::new(program);
        command.arg(ROLE).arg(socket).env_clear().process_group(0);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let mut said = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let listens = timeout(TIMEOUT, said.read_u8()).await;
        if listens.is_err() {
            child.start_kill()?;
        }
        podium_tasks::spawn(async move { child.wait().await });
        listens??;
        UnixStream::connect(socket).await.map(Self)
    }

    /// Sends a request and waits until it has been applied. After an error the process has exited or hangs, and this client must not be
    /// reused.
    pub async fn call(&mut self, request: &ControlRequest) -> io::Result<String> {
        let request = postcard::to_stdvec(request).map_err(io::Error::other)?;
        let answered = async {
            write(&mut self.0, &request).await?;
            read(&mut self.0, RESPONSE_BYTES_MAX).await
        };
        String::from_utf8(timeout(TIMEOUT, answered).await??).map_err(io::Error::other)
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

/// Handles control requests until the connection closes.
pub(crate) async fn serve_control(proxy: Arc<Proxy>, mut node: UnixStream) -> io::Result<()> {
    loop {
        let (request, proxy) = (read(&mut node, REQUEST_BYTES_MAX).await?, Arc::clone(&proxy));
        let execute = move || {
            match postcard::from_bytes(&request).map_err(io::Error::other)? {
                ControlRequest::Serve(table, endpoints) => proxy.serve(*table, &endpoints),
                ControlRequest::Place(endpoints) => proxy.update_endpoints(&endpoints),
                ControlRequest::Metrics => return Ok(proxy.metrics()),
                ControlRequest::Log => return Ok(proxy.log()),
                ControlRequest::LimitCount => {
                    return Ok(podium_limits::sizing::GATEWAY_CONNECTIONS
                        .times_reached()
                        .to_string());
                }
            }
            io::Result::Ok(proxy.listener_errors())
        };
        // Loading keys and compiling regular expressions must not block HTTP requests.
        let response = podium_tasks::spawn_blocking(execute).await??;
        write(&mut node, response.as_bytes()).await?;
    }
}

async fn write(stream: &mut UnixStream, frame: &[u8]) -> io::Result<()> {
    stream.write_u32(u32::try_from(frame.len()).map_err(io::Error::other)?).await?;
    stream.write_all(frame).await
}

async fn read(stream: &mut UnixStream, most_bytes: u32) -> io::Result<Vec<u8>> {
    let bytes = stream.read_u32().await?;
    if bytes > most_bytes {
        return Err(io::Error::other(format!(
            "control frame of {bytes} bytes exceeds the size limit"
        )));
    }
    let mut frame = vec![0; bytes as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}
