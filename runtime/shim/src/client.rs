//! The shim's side of a connection from a client, such as the node agent. All I/O is non-blocking.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;

use podium_shim_protocol::frame::{self, Decoder};
use podium_shim_protocol::{Reply, Request};
use rustix::event::epoll::EventFlags;

/// Maximum unsent output per client. A client with a larger backlog is disconnected, and can reconnect and request the
/// status.
const PENDING_BYTES_MAX: usize = 4 << 20;

/// The current use of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The client sends requests and receives replies.
    Requesting,
    /// The client has subscribed and receives events.
    Subscribed,
    /// The client waits for a container whose volumes are being populated.
    Populating,
    /// The client waits for the exit of the exec'd process with this PID.
    Exec(i32),
    /// The client is attached to the container with this number.
    Attached(u64),
}

#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) stream: UnixStream,
    pub(crate) mode: Mode,
    decoder: Decoder,
    pending: VecDeque<Pending>,
    pending_bytes: usize,
}

#[derive(Debug)]
struct Pending {
    bytes: Vec<u8>,
    sent: usize,
    fd: Option<OwnedFd>,
}

impl Client {
    pub(crate) fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream,
            mode: Mode::Requesting,
            decoder: Decoder::default(),
            pending: VecDeque::new(),
            pending_bytes: 0,
        })
    }

    /// Reads once. Returns false if the client has closed the connection or the read fails.
    pub(crate) fn receive(&mut self) -> bool {
        match self.decoder.receive(&self.stream) {
            Ok(length) => length > 0,
            Err(error) => error.kind() == io::ErrorKind::WouldBlock,
        }
    }

    /// The next complete request. After an error the connection must be closed.
    pub(crate) fn next(&mut self) -> Result<Option<Request>, frame::FrameError> {
        self.decoder.next_message()
    }

    /// Takes the file descriptors that have arrived with requests so far.
    pub(crate) fn take_fds(&mut self) -> Vec<OwnedFd> {
        std::iter::from_fn(|| self.decoder.take_fd()).collect()
    }

    /// Queues a reply and sends without blocking. Returns false if the client must be disconnected.
    pub(crate) fn send(&mut self, reply: &Reply, fd: Option<OwnedFd>) -> bool {
        let Ok(bytes) = frame::encode(reply) else { return false };
        self.pending_bytes += bytes.len();
        self.pending.push_back(Pending { bytes, sent: 0, fd });
        self.pending_bytes <= PENDING_BYTES_MAX && self.flush()
    }

    /// Sends queued data without blocking. Returns false if the client has closed the connection.
    pub(crate) fn flush(&mut self) -> bool {
        while let Some(first) = self.pending.front_mut() {
            let rest = first.bytes.get(first.sent..).unwrap_or_default();
            let fds: Vec<_> = first.fd.iter().map(|fd| fd.as_fd()).collect();
            match frame::send(&self.stream, rest, &fds) {
                Ok(sent) => {
                    first.fd = None;
                    first.sent += sent;
                    self.pending_bytes = self.pending_bytes.saturating_sub(sent);
                    if first.sent >= first.bytes.len() {
                        self.pending.pop_front();
                    }
                }
                Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
            }
        }
        true
    }

    /// The epoll events to wait for.
    pub(crate) fn interest(&self) -> EventFlags {
        if self.pending.is_empty() { EventFlags::IN } else { EventFlags::IN | EventFlags::OUT }
    }
}
