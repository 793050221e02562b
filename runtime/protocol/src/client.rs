//! Blocking client for a shim, the process that supervises one pod's containers.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use thiserror::Error;

use crate::frame::{self, Decoder, FrameError};
use crate::{
    CharDevice, ContainerConfig, Event, ExecConfig, ExecExit, Failure, PodStatus, Reply, Request,
};

/// A failed request to a shim.
#[derive(Debug, Error)]
pub enum ClientError {
    /// A socket error. `NotFound` or `ConnectionRefused` from [`Client::connect`], and `UnexpectedEof` from other
    /// calls, mean that the shim has died and the pod's cgroup must be killed.
    #[error("the shim cannot be reached")]
    Socket(#[from] io::Error),
    #[error("cannot decode the shim's reply")]
    Frame(#[from] FrameError),
    /// The shim rejected the request or failed to execute it.
    #[error("{}", .0.message)]
    Refused(Failure),
    /// The reply does not match the request.
    #[error("unexpected reply from the shim: {0:?}")]
    Unexpected(Box<Reply>),
}

/// A connection to one shim. The crate documentation lists the requests that take over a connection.
#[derive(Debug)]
pub struct Client {
    stream: UnixStream,
    decoder: Decoder,
}

impl Client {
    /// Connects to the shim's socket at `path`.
    pub fn connect(path: &Path) -> Result<Self, ClientError> {
        Ok(Self { stream: UnixStream::connect(path)?, decoder: Decoder::default() })
    }

    /// Sets the reply timeout; `None` disables it. A zero timeout is an error.
    pub fn set_timeout(&self, timeout: Option<Duration>) -> Result<(), ClientError> {
        Ok(self.stream.set_read_timeout(timeout)?)
    }

    /// Sends a request and waits for the reply. [`Reply::Failed`] becomes [`ClientError::Refused`].
    pub fn call(
        &mut self,
        request: &Request,
        fds: &[BorrowedFd<'_>],
    ) -> Result<Reply, ClientError> {
        let bytes = frame::encode(request)?;
        let mut sent = frame::send(&self.stream, &bytes, fds)?;
        while sent < bytes.len() {
            sent += frame::send(&self.stream, &bytes[sent..], &[])?;
        }
        self.receive()
    }

    /// Waits for the next reply.
    pub fn receive(&mut self) -> Result<Reply, ClientError> {
        loop {
            if let Some(reply) = self.decoder.next_message()? {
                return match reply {
                    Reply::Failed(failure) => Err(ClientError::Refused(failure)),
                    reply => Ok(reply),
                };
            }
            if self.decoder.receive(&self.stream)? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
    }

    fn done(&mut self, request: &Request, fds: &[BorrowedFd<'_>]) -> Result<(), ClientError> {
        match self.call(request, fds)? {
            Reply::Done => Ok(()),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Returns the pod's current status.
    pub fn status(&mut self) -> Result<PodStatus, ClientError> {
        match self.call(&Request::Status, &[])? {
            Reply::Status(status) => Ok(status),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Returns the pod's current status and a subscription to all later changes.
    pub fn subscribe(mut self) -> Result<(PodStatus, Subscription), ClientError> {
        match self.call(&Request::Subscribe, &[])? {
            Reply::Status(status) => Ok((status, Subscription(self))),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Creates a container and returns the PID of its init process.
    pub fn create(&mut self, config: ContainerConfig) -> Result<i32, ClientError> {
        match self.call(&Request::Create(Box::new(config)), &[])? {
            Reply::Created { pid } => Ok(pid),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Starts a created container.
    pub fn start(&mut self, id: &str) -> Result<(), ClientError> {
        self.done(&Request::Start { id: id.to_owned() }, &[])
    }

    /// Replaces a container's changeable devices.
    pub fn set_devices(&mut self, id: &str, devices: Vec<CharDevice>) -> Result<(), ClientError> {
        self.done(&Request::SetDevices { id: id.to_owned(), devices }, &[])
    }

    /// Signals a container's init process.
    pub fn signal(&mut self, id: &str, signal: i32) -> Result<(), ClientError> {
        self.done(&Request::Signal { id: id.to_owned(), signal, all: false }, &[])
    }

    /// Kills every process of a container.
    pub fn kill(&mut self, id: &str) -> Result<(), ClientError> {
        self.done(&Request::Signal { id: id.to_owned(), signal: 9, all: true }, &[])
    }

    /// Removes an exited container.
    pub fn remove(&mut self, id: &str) -> Result<(), ClientError> {
        self.done(&Request::Remove { id: id.to_owned() }, &[])
    }

    /// Kills every process of every container.
    pub fn stop_pod(&mut self) -> Result<(), ClientError> {
        self.done(&Request::StopPod, &[])
    }

    /// Tells the shim to exit.
    pub fn shutdown(mut self) -> Result<(), ClientError> {
        self.done(&Request::Shutdown, &[])
    }

    /// Runs a process in a container. `stdio` holds its standard input, output and error; the shim closes its copies
    /// once the process has them.
    pub fn exec(
        self,
        container: &str,
        args: Vec<String>,
        stdio: [BorrowedFd<'_>; 3],
    ) -> Result<Exec, ClientError> {
        let config = ExecConfig { container: container.to_owned(), args, terminal: None };
        let (exec, _) = self.start_exec(config, &stdio)?;
        Ok(exec)
    }

    /// Runs a process in a container on a terminal, and returns the terminal's master side for I/O and resizing.
    pub fn exec_terminal(
        self,
        container: &str,
        args: Vec<String>,
        size: crate::TerminalSize,
    ) -> Result<(Exec, OwnedFd), ClientError> {
        let config = ExecConfig { container: container.to_owned(), args, terminal: Some(size) };
        let (mut exec, reply) = self.start_exec(config, &[])?;
        match exec.client.decoder.take_fd() {
            Some(master) => Ok((exec, master)),
            None => Err(ClientError::Unexpected(Box::new(reply))),
        }
    }

    fn start_exec(
        mut self,
        config: ExecConfig,
        fds: &[BorrowedFd<'_>],
    ) -> Result<(Exec, Reply), ClientError> {
        match self.call(&Request::Exec(config), fds)? {
            reply @ Reply::ExecStarted { pid } => Ok((Exec { client: self, pid }, reply)),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Attaches `stdio` to a container's standard input, output and error, until the returned value is dropped.
    pub fn attach(
        mut self,
        id: &str,
        stdio: [BorrowedFd<'_>; 3],
    ) -> Result<Attachment, ClientError> {
        self.done(&Request::Attach { id: id.to_owned() }, &stdio)?;
        Ok(Attachment(self))
    }

    /// Sets the size of a container's terminal.
    pub fn resize(&mut self, id: &str, size: crate::TerminalSize) -> Result<(), ClientError> {
        self.done(&Request::Resize { id: id.to_owned(), size }, &[])
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// A stream of a pod's events, in order and with no gap after the initial status.
#[derive(Debug)]
pub struct Subscription(Client);

impl Subscription {
    /// Waits for the next change.
    ///
    /// # Errors
    ///
    /// [`ClientError::Socket`] with `UnexpectedEof` when the shim has ended.
    pub fn next_event(&mut self) -> Result<Event, ClientError> {
        match self.0.receive()? {
            Reply::Event(event) => Ok(event),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Sets the timeout for each event. A zero timeout is an error.
    pub fn set_timeout(&self, timeout: Option<Duration>) -> Result<(), ClientError> {
        self.0.set_timeout(timeout)
    }
}

/// An exec'd process. It is killed on drop, unless [`Exec::wait`] has seen it exit.
#[derive(Debug)]
pub struct Exec {
    client: Client,
    /// The PID in the node's namespace.
    pub pid: i32,
}

impl Exec {
    /// Waits for the process to exit.
    pub fn wait(mut self) -> Result<ExecExit, ClientError> {
        match self.client.receive()? {
            Reply::ExecExited(exit) => Ok(exit),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Sets the timeout of `wait`. A zero timeout is an error.
    pub fn set_timeout(&self, timeout: Option<Duration>) -> Result<(), ClientError> {
        self.client.set_timeout(timeout)
    }
}

/// An attachment to a container's standard streams, which ends when dropped. End-of-file on it means that the container
/// has exited.
#[derive(Debug)]
pub struct Attachment(Client);

impl Attachment {
    /// Waits until the container has exited and its output has been copied.
    pub fn wait(mut self) -> Result<(), ClientError> {
        match self.0.receive() {
            Err(ClientError::Socket(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Ok(())
            }
            Err(error) => Err(error),
            Ok(reply) => Err(ClientError::Unexpected(Box::new(reply))),
        }
    }
}
