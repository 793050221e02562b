//! Interface from the API server to nodes for pod logs, exec, attach and port connections (the kubelet's streaming
//! API).
//!
//! The API server has already looked up the pod, authorized the request and selected the container.

use std::pin::Pin;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use jiff::Timestamp;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::status::Status;

/// A byte source.
pub type Reader = Pin<Box<dyn AsyncRead + Send>>;
/// A byte sink. Shutting it down closes the container's input.
pub type Writer = Pin<Box<dyn AsyncWrite + Send>>;

/// Access to pods' streams. Unimplemented methods return an error.
pub trait PodStreams: Send + Sync {
    /// Streams a container's log. With `follow`, the stream ends when the container is gone. Dropping the stream
    /// cancels the read, and an error ends the response.
    ///
    /// `pod` is the full object. Without a UID it means the last deleted pod of that name on its node: the log is empty
    /// if there was none, and the container name is optional if it had only one.
    fn logs<'a>(
        &'a self,
        _pod: &'a Value,
        _options: LogOptions,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, Status>> {
        refuse()
    }

    /// Runs a command in a container. Dropping the session closes the connection, but may not stop the process.
    fn exec<'a>(
        &'a self,
        _pod: &'a Value,
        _request: ExecRequest,
    ) -> BoxFuture<'a, Result<ExecSession, Status>> {
        refuse()
    }

    /// Attaches to a container's main process. `request.command` is empty.
    fn attach<'a>(
        &'a self,
        _pod: &'a Value,
        _request: ExecRequest,
    ) -> BoxFuture<'a, Result<ExecSession, Status>> {
        refuse()
    }

    /// Connects to a port on the pod's loopback address.
    fn connect<'a>(
        &'a self,
        _pod: &'a Value,
        _port: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        refuse()
    }

    /// Connects to a port on the pod's IP. Cannot reach listeners bound only to loopback. Whatever the Pod object says,
    /// never connects to anything outside the pod.
    fn connect_to_pod_ip<'a>(
        &'a self,
        _pod: &'a Value,
        _port: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        refuse()
    }
}

/// A connection to a pod's port. Dropping both ends closes it.
pub struct Connection {
    /// Data from the pod.
    pub reader: Reader,
    /// Data to the pod. Shutting it down sends EOF.
    pub writer: Writer,
}

/// Log options (PodLogOptions).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// The container's name. Never empty.
    pub container: String,
    /// Stream new lines.
    pub follow: bool,
    /// Return the log of the container instance before the last restart.
    pub previous: bool,
    /// Return only lines from this time on.
    pub since: Option<Timestamp>,
    /// Return only this many lines from the end. Applied before `since`.
    pub tail_lines: Option<u64>,
    /// Prefix each line with its time (RFC 3339 with nanoseconds) and a space.
    pub timestamps: bool,
    /// End after this many bytes.
    pub limit_bytes: Option<u64>,
    /// Return only this output stream. `None` means both stdout and stderr.
    pub output: Option<LogOutput>,
}

/// The output stream of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard output, or the terminal.
    Stdout,
    /// Standard error.
    Stderr,
}

/// An exec or attach request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecRequest {
    /// The container's name. Never empty.
    pub container: String,
    /// The command and its arguments. Empty only for attach.
    pub command: Vec<String>,
    /// Whether the client sends input.
    pub stdin: bool,
    /// Whether the client reads stdout.
    pub stdout: bool,
    /// Whether the client reads stderr separately. Never set with `tty`.
    pub stderr: bool,
    /// Whether to allocate a terminal.
    pub tty: bool,
}

/// The size of a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    /// The width, in characters.
    pub columns: u16,
    /// The height, in lines.
    pub rows: u16,
}

/// A running process. Streams that were not requested are `None`.
pub struct ExecSession {
    pub stdin: Option<Writer>,
    /// The process's standard output. With a terminal, it includes stderr.
    pub stdout: Option<Reader>,
    pub stderr: Option<Reader>,
    /// Receives terminal resizes.
    pub resize: Option<mpsc::UnboundedSender<TerminalSize>>,
    /// The exit status, awaited after all output has been read.
    pub exit: BoxFuture<'static, ExecExit>,
}

/// A process's exit status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExecExit {
    /// The exit code, or 128 plus the signal number.
    Code(i32),
    /// The process could not start or was lost. Holds a human-readable reason.
    Failed(String),
}

/// An implementation without containers, which rejects every request.
#[derive(Debug, Default)]
pub struct NoPodStreams;

impl PodStreams for NoPodStreams {}

fn refuse<T: Send>() -> BoxFuture<'static, Result<T, Status>> {
    Box::pin(async { Err(Status::service_unavailable("this server runs no containers")) })
}
