//! Container attach (`kubectl attach`): buffered copying of standard input and output.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};

use crate::log::Stream;
use crate::poll::{Poll, Source};

/// A client that reads nothing for this long is detached, because it blocks the container. This matches the API
/// server's timeout, which allows for a user who pauses in a pager.
const READ_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// How long a client whose input has ended waits for more output.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// The stdio descriptors of a client that is attached to a container.
#[derive(Debug)]
pub(crate) struct Attachment {
    /// The number that identifies the client in the poll set.
    pub(crate) client: u64,
    /// The client's end of the container's input, and its number in the poll set. `None` after end-of-file.
    pub(crate) stdin: Option<(u64, OwnedFd)>,
    /// When the client's input ended, if the container's input stays open for the next client.
    pub(crate) input_ended_at: Option<Instant>,
    stdout: OutputSink,
    stderr: OutputSink,
}

impl Attachment {
    /// Creates the attachment. `stdin` must already be in the poll set under the given number.
    pub(crate) fn new(
        client: u64,
        stdin: Option<(u64, OwnedFd)>,
        stdout: OwnedFd,
        stderr: OwnedFd,
    ) -> Self {
        Self {
            client,
            stdin,
            input_ended_at: None,
            stdout: OutputSink::new(stdout),
            stderr: OutputSink::new(stderr),
        }
    }

    fn sinks(&mut self) -> [&mut OutputSink; 2] {
        [&mut self.stdout, &mut self.stderr]
    }

    /// Forwards container output to the client.
    pub(crate) fn copy(&mut self, stream: Stream, bytes: &[u8]) {
        let sink = match stream {
            Stream::Stdout => &mut self.stdout,
            Stream::Stderr => &mut self.stderr,
        };
        if sink.pending.is_empty() {
            sink.progress_at = Instant::now();
        }
        sink.pending.extend_from_slice(bytes);
        sink.flush();
    }

    /// Writes as much buffered output as the client accepts.
    pub(crate) fn flush(&mut self) {
        self.sinks().into_iter().for_each(OutputSink::flush);
    }

    /// Polls for writability while output is buffered. Returns whether any output is buffered.
    pub(crate) fn watch(&mut self, poll: &mut Poll) -> bool {
        let client = self.client;
        let mut has_pending = false;
        for sink in self.sinks() {
            has_pending |= !sink.pending.is_empty();
            let is_polled = sink.number.is_some();
            if !sink.pending.is_empty() && !is_polled {
                // This fails only for files that are always writable.
                sink.number = poll.add(&sink.fd, Source::Outlet(client), EventFlags::OUT).ok();
            } else if sink.pending.is_empty() && is_polled {
                sink.forget(poll);
            }
        }
        has_pending
    }

    /// Whether the client's input has ended and the container has stopped responding to it.
    pub(crate) fn is_finished(&self) -> bool {
        let is_idle = |sink: &OutputSink| {
            sink.pending.is_empty() && sink.progress_at.elapsed() > OUTPUT_TIMEOUT
        };
        self.input_ended_at.is_some_and(|ended_at| ended_at.elapsed() > OUTPUT_TIMEOUT)
            && is_idle(&self.stdout)
            && is_idle(&self.stderr)
    }

    /// Whether the client has read nothing for longer than the read timeout.
    pub(crate) fn is_stuck(&self) -> bool {
        [&self.stdout, &self.stderr]
            .iter()
            .any(|sink| !sink.pending.is_empty() && sink.progress_at.elapsed() > READ_TIMEOUT)
    }

    /// Moves buffered output into the client's pipes after the container has exited, because the shim may exit before
    /// the client reads.
    pub(crate) fn flush_after_exit(&mut self) {
        for sink in self.sinks().into_iter().filter(|sink| !sink.pending.is_empty()) {
            let size = fcntl_getpipe_size(&sink.fd).unwrap_or(0) + sink.pending.len();
            // Double the size, because pipe pages need not be full. Output that does not fit is still in the log.
            let _ = fcntl_setpipe_size(&sink.fd, 2 * size);
            sink.flush();
        }
    }

    /// Removes the attachment from the poll set.
    pub(crate) fn detach(mut self, poll: &mut Poll) {
        if let Some((number, stdin)) = self.stdin.take() {
            poll.remove(&stdin, number);
        }
        self.sinks().into_iter().for_each(|sink| sink.forget(poll));
    }
}

/// One output stream to a client, with its buffer.
#[derive(Debug)]
struct OutputSink {
    fd: OwnedFd,
    pending: Vec<u8>,
    /// The number that identifies the descriptor in the poll set. It is in the set only while output is buffered.
    number: Option<u64>,
    /// When the client last accepted output, or when buffering started.
    progress_at: Instant,
}

impl OutputSink {
    fn new(fd: OwnedFd) -> Self {
        Self { fd, pending: Vec::new(), number: None, progress_at: Instant::now() }
    }

    fn flush(&mut self) {
        let mut written = 0;
        while let Some(rest) = self.pending.get(written..).filter(|rest| !rest.is_empty()) {
            match rustix::io::write(&self.fd, rest) {
                Ok(count) => {
                    written += count;
                    self.progress_at = Instant::now();
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::AGAIN) => break,
                // The reader has closed.
                Err(_) => written = self.pending.len(),
            }
        }
        self.pending.drain(..written);
    }

    fn forget(&mut self, poll: &mut Poll) {
        if let Some(number) = self.number.take() {
            poll.remove(&self.fd, number);
        }
    }
}

/// A container's standard input, with its buffer.
#[derive(Debug)]
pub(crate) struct Input {
    /// The number that identifies the descriptor in the poll set.
    pub(crate) number: u64,
    pub(crate) fd: OwnedFd,
    pending: Vec<u8>,
    /// Whether to close the input once the buffer has been written.
    pub(crate) closing: bool,
}

impl Input {
    pub(crate) fn new(number: u64, fd: OwnedFd) -> Self {
        Self { number, fd, pending: Vec::new(), closing: false }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.pending.is_empty()
    }

    /// Writes as much as the container accepts. An error means that the container has closed its input.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        while !self.pending.is_empty() {
            match rustix::io::write(&self.fd, &self.pending) {
                Ok(written) => drop(self.pending.drain(..written)),
                Err(rustix::io::Errno::AGAIN) => return Ok(()),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
