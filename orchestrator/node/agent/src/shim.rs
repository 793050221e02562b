//! Asynchronous client for a pod's shim, the process that supervises its containers (compare the kubelet's CRI client).
//!
//! Each request uses a new connection, which is local and cheap and avoids head-of-line blocking.
//! `podium-shim-protocol` defines the protocol, including the use of a connection after `Subscribe` and `Exec`.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_shim_protocol::frame::{self, Decoder, FrameError};
use podium_shim_protocol::{
    CharDevice, ContainerConfig, Event, ExecConfig, ExecExit, Failure, FailureKind, PodStatus,
    Reply, Request, TerminalSize, paths,
};
use thiserror::Error;
use tokio::io::Interest;
use tokio::net::UnixStream;

/// Timeout after which the shim is considered hung. Most requests need a few system calls at most. Creating a container
/// takes tens of milliseconds, or a second under emulation.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A failed shim request.
#[derive(Debug, Error)]
pub(crate) enum ShimError {
    /// Socket I/O failed: the shim is dead or has not started yet.
    #[error("the pod's shim cannot be reached: {0}")]
    Unreachable(#[source] io::Error),
    /// The request timed out.
    #[error("request to the pod's shim timed out")]
    Timeout,
    /// A frame could not be encoded or decoded.
    #[error("protocol error on the connection to the pod's shim")]
    Frame(#[from] FrameError),
    /// The shim returned an error.
    #[error("{}", .0.message)]
    Refused(Failure),
    /// The reply does not match the request.
    #[error("unexpected reply from the pod's shim")]
    Unexpected,
}

impl ShimError {
    /// The failure kind, if the shim returned an error.
    pub(crate) fn kind(&self) -> Option<FailureKind> {
        match self {
            Self::Refused(failure) => Some(failure.kind),
            Self::Unreachable(_) | Self::Timeout | Self::Frame(_) | Self::Unexpected => None,
        }
    }
}

/// A client for one pod's shim.
#[derive(Debug, Clone)]
pub(crate) struct Shim {
    socket: PathBuf,
}

impl Shim {
    /// Returns the client for the pod directory `dir`.
    pub(crate) fn at(dir: &Path) -> Self {
        Self { socket: paths::socket(dir) }
    }

    /// Whether a shim has been started, and has not been cleaned up since.
    pub(crate) fn exists(&self) -> bool {
        self.socket.exists()
    }

    /// Returns the pod's status.
    pub(crate) async fn status(&self) -> Result<PodStatus, ShimError> {
        match self.send_request(&Request::Status).await? {
            Reply::Status(status) => Ok(status),
            _ => Err(ShimError::Unexpected),
        }
    }

    /// Returns the pod's status and a subscription to later changes.
    pub(crate) async fn subscribe(&self) -> Result<(PodStatus, Subscription), ShimError> {
        let mut connection = Connection::open(&self.socket).await?;
        match with_timeout(connection.call(&Request::Subscribe, &[])).await? {
            Reply::Status(status) => Ok((status, Subscription(connection))),
            _ => Err(ShimError::Unexpected),
        }
    }

    /// Creates a container.
    pub(crate) async fn create(&self, config: ContainerConfig) -> Result<(), ShimError> {
        match self.send_request(&Request::Create(Box::new(config))).await? {
            Reply::Created { .. } => Ok(()),
            _ => Err(ShimError::Unexpected),
        }
    }

    /// Starts a created container.
    pub(crate) async fn start(&self, id: &str) -> Result<(), ShimError> {
        self.done(&Request::Start { id: id.to_owned() }).await
    }

    /// Replaces a container's changeable devices.
    pub(crate) async fn set_devices(
        &self,
        id: &str,
        devices: Vec<CharDevice>,
    ) -> Result<(), ShimError> {
        self.done(&Request::SetDevices { id: id.to_owned(), devices }).await
    }

    /// Signals a container's init process or, with `all`, kills all its processes.
    pub(crate) async fn signal(&self, id: &str, signal: i32, all: bool) -> Result<(), ShimError> {
        self.done(&Request::Signal { id: id.to_owned(), signal, all }).await
    }

    /// Removes an exited container.
    pub(crate) async fn remove(&self, id: &str) -> Result<(), ShimError> {
        self.done(&Request::Remove { id: id.to_owned() }).await
    }

    /// Kills every process of every container.
    pub(crate) async fn stop_pod(&self) -> Result<(), ShimError> {
        self.done(&Request::StopPod).await
    }

    /// Shuts down the shim.
    pub(crate) async fn shutdown(&self) -> Result<(), ShimError> {
        self.done(&Request::Shutdown).await
    }

    /// Runs a process in a container, with the given stdio or on a terminal whose master side is returned.
    pub(crate) async fn exec(
        &self,
        container: &str,
        args: Vec<String>,
        stdio: ExecStdio,
    ) -> Result<(Exec, Option<OwnedFd>), ShimError> {
        let (terminal, fds) = match stdio {
            ExecStdio::Streams(fds) => (None, Vec::from(fds)),
            ExecStdio::Terminal(size) => (Some(size), Vec::new()),
        };
        let config = ExecConfig { container: container.to_owned(), args, terminal };
        let mut connection = Connection::open(&self.socket).await?;
        let reply = with_timeout(connection.call(&Request::Exec(config), &fds)).await?;
        let Reply::ExecStarted { .. } = reply else { return Err(ShimError::Unexpected) };
        let master = connection.decoder.take_fd();
        if terminal.is_some() && master.is_none() {
            return Err(ShimError::Unexpected);
        }
        Ok((Exec(connection), master))
    }

    /// Attaches to a container's stdio until the result is dropped or the container exits.
    pub(crate) async fn attach(
        &self,
        id: &str,
        stdio: [OwnedFd; 3],
    ) -> Result<Attachment, ShimError> {
        let mut connection = Connection::open(&self.socket).await?;
        match with_timeout(connection.call(&Request::Attach { id: id.to_owned() }, &stdio)).await? {
            Reply::Done => Ok(Attachment(connection)),
            _ => Err(ShimError::Unexpected),
        }
    }

    /// Sets the size of a container's terminal.
    pub(crate) async fn resize(&self, id: &str, size: TerminalSize) -> Result<(), ShimError> {
        self.done(&Request::Resize { id: id.to_owned(), size }).await
    }

    async fn send_request(&self, request: &Request) -> Result<Reply, ShimError> {
        let mut connection = Connection::open(&self.socket).await?;
        with_timeout(connection.call(request, &[])).await
    }

    async fn done(&self, request: &Request) -> Result<(), ShimError> {
        match self.send_request(request).await? {
            Reply::Done => Ok(()),
            _ => Err(ShimError::Unexpected),
        }
    }
}

/// The standard streams of a process that is run in a container.
pub(crate) enum ExecStdio {
    /// Descriptors for standard input, output and error.
    Streams([OwnedFd; 3]),
    /// A terminal of this size.
    Terminal(TerminalSize),
}

/// A process that runs in a container; dropping it kills the process.
pub(crate) struct Exec(Connection);

impl Exec {
    /// Waits for the process to exit.
    pub(crate) async fn wait(mut self) -> Result<ExecExit, ShimError> {
        match self.0.receive().await? {
            Reply::ExecExited(exit) => Ok(exit),
            _ => Err(ShimError::Unexpected),
        }
    }
}

/// An attachment to a container's stdio.
pub(crate) struct Attachment(Connection);

impl Attachment {
    /// Waits for the container to exit.
    pub(crate) async fn wait(mut self) {
        // The attachment ends when the connection closes for any reason.
        let _end = self.0.receive().await;
    }
}

/// A stream of shim events for one pod.
pub(crate) struct Subscription(Connection);

impl Subscription {
    /// Returns the next event, or an error if the shim has exited.
    pub(crate) async fn next_event(&mut self) -> Result<Event, ShimError> {
        match self.0.receive().await? {
            Reply::Event(event) => Ok(event),
            _ => Err(ShimError::Unexpected),
        }
    }
}

struct Connection {
    stream: UnixStream,
    decoder: Decoder,
}

impl Connection {
    async fn open(socket: &Path) -> Result<Self, ShimError> {
        let stream = UnixStream::connect(socket).await.map_err(ShimError::Unreachable)?;
        Ok(Self { stream, decoder: Decoder::default() })
    }

    /// Sends a request and waits for the reply. `fds` are passed with the first bytes.
    async fn call(&mut self, request: &Request, fds: &[OwnedFd]) -> Result<Reply, ShimError> {
        let bytes = frame::encode(request)?;
        let mut sent = 0;
        while sent < bytes.len() {
            self.stream.writable().await.map_err(ShimError::Unreachable)?;
            let fds: Vec<BorrowedFd<'_>> =
                if sent == 0 { fds.iter().map(AsFd::as_fd).collect() } else { Vec::new() };
            let rest = bytes.get(sent..).unwrap_or_default();
            match self
                .stream
                .try_io(Interest::WRITABLE, || frame::send(self.stream.as_fd(), rest, &fds))
            {
                Ok(count) => sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(ShimError::Unreachable(error)),
            }
        }
        self.receive().await
    }

    async fn receive(&mut self) -> Result<Reply, ShimError> {
        loop {
            if let Some(reply) = self.decoder.next_message()? {
                return match reply {
                    Reply::Failed(failure) => Err(ShimError::Refused(failure)),
                    reply => Ok(reply),
                };
            }
            self.stream.readable().await.map_err(ShimError::Unreachable)?;
            let (stream, decoder) = (&self.stream, &mut self.decoder);
            match stream.try_io(Interest::READABLE, || decoder.receive(stream.as_fd())) {
                Ok(0) => return Err(ShimError::Unreachable(io::ErrorKind::UnexpectedEof.into())),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(ShimError::Unreachable(error)),
            }
        }
    }
}

async fn with_timeout<T>(
    answer: impl Future<Output = Result<T, ShimError>>,
) -> Result<T, ShimError> {
    tokio::time::timeout(REQUEST_TIMEOUT, answer).await.unwrap_or(Err(ShimError::Timeout))
}
