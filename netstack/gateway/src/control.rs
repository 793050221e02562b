//! What the node and the proxy's process say to each other, on a socket that only root can reach: an order, then a text in answer.
//!
//! Both are the same program, so the form is no promise to other versions. The node believes the process nothing: an answer has an end
//! in size and in time, and is only ever shown.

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

/// More than a store holds of routes and certificates.
const ORDER_BYTES_MAX: u32 = 1 << 30;
/// The metrics of some thousand routes.
const ANSWER_BYTES_MAX: u32 = 16 << 20;
/// For a start, and for a thousand new keys on a slow machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// What the node wants.
#[derive(Debug, Serialize, Deserialize)]
pub enum ControlRequest {
    /// [`Proxy::serve`]; answered with [`Proxy::troubles`]. After a table without ports the process ends with its last connection.
    Serve(Table, Endpoints),
    /// [`Proxy::place`]; answered likewise.
    Place(Endpoints),
    /// [`Proxy::metrics`].
    Metrics,
    /// [`Proxy::log`].
    Log,
}

/// The process, as the node has it. Dropping this leaves it running.
#[derive(Debug)]
pub struct ControlClient(UnixStream);

impl ControlClient {
    /// The one that runs, if one does.
    pub async fn find(socket: &Path) -> Option<Self> {
        UnixStream::connect(socket).await.ok().map(Self)
    }

    /// Starts a program as [`ROLE`].
    ///
    /// # Errors
    /// It cannot be started, or does not listen.
    pub async fn start(program: &Path, socket: &Path) -> io::Result<Self> {
        let mut command = Command::new(program);
        command.arg(ROLE).arg(socket).env_clear().process_group(0);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let mut said = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let listens = timeout(PATIENCE, said.read_u8()).await;
        if listens.is_err() {
            child.start_kill()?;
        }
        tokio::spawn(async move { child.wait().await });
        listens??;
        UnixStream::connect(socket).await.map(Self)
    }

    /// When it returns, the order is carried out.
    ///
    /// # Errors
    /// The process has ended, or hangs. It is not to be asked again.
    pub async fn ask(&mut self, order: &ControlRequest) -> io::Result<String> {
        let order = postcard::to_stdvec(order).map_err(io::Error::other)?;
        let answered = async {
            write(&mut self.0, &order).await?;
            read(&mut self.0, ANSWER_BYTES_MAX).await
        };
        String::from_utf8(timeout(PATIENCE, answered).await??).map_err(io::Error::other)
    }

    /// Returns when the process has ended, or speaks unasked. Safe to cancel.
    pub async fn ended(&mut self) {
        let _ = self.0.read_u8().await;
    }

    /// Ends the process, unless it has ended.
    pub fn kill(self) {
        // The number of one that has ended may be another's by now.
        let has_ended = matches!(self.0.try_read(&mut [0]), Ok(0));
        let pid = self.0.peer_cred().ok().and_then(|peer| Pid::from_raw(peer.pid()?));
        if let Some(pid) = pid.filter(|_| !has_ended) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

/// Carries out what comes on a connection, until it ends.
pub(crate) async fn obey(proxy: Arc<Proxy>, mut node: UnixStream) -> io::Result<()> {
    loop {
        let (order, proxy) = (read(&mut node, ORDER_BYTES_MAX).await?, Arc::clone(&proxy));
        let carry_out = move || {
            match postcard::from_bytes(&order).map_err(io::Error::other)? {
                ControlRequest::Serve(table, endpoints) => proxy.serve(table, &endpoints),
                ControlRequest::Place(endpoints) => proxy.place(&endpoints),
                ControlRequest::Metrics => return Ok(proxy.metrics()),
                ControlRequest::Log => return Ok(proxy.log()),
            }
            io::Result::Ok(proxy.troubles())
        };
        // Keys and expressions take time, in which requests go on.
        let answer = tokio::task::spawn_blocking(carry_out).await??;
        write(&mut node, answer.as_bytes()).await?;
    }
}

async fn write(stream: &mut UnixStream, frame: &[u8]) -> io::Result<()> {
    stream.write_u32(u32::try_from(frame.len()).map_err(io::Error::other)?).await?;
    stream.write_all(frame).await
}

async fn read(stream: &mut UnixStream, most_bytes: u32) -> io::Result<Vec<u8>> {
    let bytes = stream.read_u32().await?;
    if bytes > most_bytes {
        return Err(io::Error::other(format!("a frame of {bytes} bytes")));
    }
    let mut frame = vec![0; bytes as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}
