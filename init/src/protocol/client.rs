//! Blocking client for PID 1's control socket.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::frame::{self, FrameBuffer, FrameError};
use super::{ConfigPlan, Event, NodeReport, Reply, Request, ShutdownKind, Status};
use crate::config::MachineConfig;
use crate::os_image::OsVersion;

/// Response timeout. PID 1 responds from memory, so a longer delay indicates a fault that the caller should see.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Error communicating with PID 1.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Nothing is listening, or permission was denied.
    #[error("connecting to init at {path}")]
    Connect {
        path: String,
        #[source]
        source: io::Error,
    },
    /// The connection broke.
    #[error("communicating with init")]
    Io(#[source] io::Error),
    /// A frame was malformed.
    #[error("communicating with init")]
    Frame(#[from] FrameError),
    /// PID 1 closed the connection.
    #[error("init closed the connection")]
    Closed,
    /// PID 1 rejected the request.
    #[error("init refused: {0}")]
    Refused(String),
    /// The response type does not match the request.
    #[error("init sent an unexpected response")]
    Unexpected,
}

/// A connection to PID 1 for requests.
#[derive(Debug)]
pub struct Client {
    stream: UnixStream,
    inbox: FrameBuffer,
}

impl Client {
    /// Connects to [`super::SOCKET`], or to another path in tests.
    pub fn connect(path: impl AsRef<Path>) -> Result<Self, ClientError> {
        let path = path.as_ref();
        let stream = UnixStream::connect(path)
            .map_err(|source| ClientError::Connect { path: path.display().to_string(), source })?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).map_err(ClientError::Io)?;
        Ok(Self { stream, inbox: FrameBuffer::default() })
    }

    /// Sends a request and waits for the response. A rejection is returned as [`ClientError::Refused`].
    pub fn call(&mut self, request: &Request) -> Result<Reply, ClientError> {
        self.stream.write_all(&frame::encode(request)?).map_err(ClientError::Io)?;
        match receive(&mut self.stream, &mut self.inbox)? {
            Reply::Refused { reason } => Err(ClientError::Refused(reason)),
            reply => Ok(reply),
        }
    }

    /// Returns the machine status.
    pub fn status(&mut self) -> Result<Status, ClientError> {
        match self.call(&Request::GetStatus)? {
            Reply::Status(status) => Ok(*status),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the active machine config.
    pub fn config(&mut self) -> Result<Option<MachineConfig>, ClientError> {
        match self.call(&Request::GetConfig)? {
            Reply::Config(config) => Ok(config.map(|config| *config)),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the source text of the active machine config.
    pub fn config_text(&mut self) -> Result<String, ClientError> {
        match self.call(&Request::GetConfigText)? {
            Reply::Text(text) => Ok(text),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Applies or tries a machine config; see [`Request::Configure`].
    pub fn configure(
        &mut self,
        text: String,
        limit: Duration,
        dry_run: bool,
    ) -> Result<ConfigPlan, ClientError> {
        match self.call(&Request::Configure { text, limit, dry_run })? {
            Reply::Plan(plan) => Ok(plan),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Reports the node's status to PID 1, which shows it on the console.
    pub fn report(&mut self, report: NodeReport) -> Result<(), ClientError> {
        self.call(&Request::ReportNode(report)).map(|_| ())
    }

    /// Terminates the pods, then shuts the machine down.
    pub fn shutdown(
        &mut self,
        kind: ShutdownKind,
        reason: &str,
        grace: Duration,
    ) -> Result<(), ClientError> {
        self.call(&Request::Shutdown { kind, reason: reason.to_owned(), grace }).map(|_| ())
    }

    /// Terminates the pods, then reboots into another version.
    pub fn boot_slot(&mut self, version: OsVersion, grace: Duration) -> Result<(), ClientError> {
        self.call(&Request::BootSlot { version, grace }).map(|_| ())
    }

    /// Turns the connection into a stream of events.
    pub fn subscribe(mut self) -> Result<Events, ClientError> {
        if self.call(&Request::Subscribe)? != Reply::Accepted {
            return Err(ClientError::Unexpected);
        }
        self.stream.set_read_timeout(None).map_err(ClientError::Io)?;
        Ok(Events { stream: self.stream, inbox: self.inbox })
    }
}

/// A connection to PID 1 for events.
#[derive(Debug)]
pub struct Events {
    stream: UnixStream,
    inbox: FrameBuffer,
}

impl Events {
    /// Blocks until the next event. Returns [`ClientError::Closed`] if PID 1 closes the connection.
    pub fn wait(&mut self) -> Result<Event, ClientError> {
        receive(&mut self.stream, &mut self.inbox)
    }
}

/// Blocks until a complete frame has arrived, and decodes it. `inbox` keeps the bytes that follow it.
fn receive<T: DeserializeOwned>(
    stream: &mut UnixStream,
    inbox: &mut FrameBuffer,
) -> Result<T, ClientError> {
    let mut buffer = [0u8; 4096];
    loop {
        if let Some(value) = inbox.next()? {
            return Ok(value);
        }
        match stream.read(&mut buffer) {
            Ok(0) => return Err(ClientError::Closed),
            Ok(count) => inbox.push(buffer.get(..count).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(ClientError::Io(error)),
        }
    }
}
