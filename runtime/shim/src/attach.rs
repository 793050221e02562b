//! A client that watches a container's output and types into it.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};

use crate::log::Stream;
use crate::poll::{Poll, Source};

/// A client that takes nothing for so long is let go: it holds up the container. As long as the API waits for those who read with a
/// pager.
const PATIENCE: Duration = Duration::from_secs(5 * 60);

/// An attached client's own descriptors.
#[derive(Debug)]
pub(crate) struct Attachment {
    /// The client's number.
    pub(crate) client: u64,
    /// Read from for the container; `None` after its end.
    pub(crate) stdin: Option<(u64, OwnedFd)>,
    stdout: OutputSink,
    stderr: OutputSink,
}

impl Attachment {
    /// `stdin` is watched already under the given number.
    pub(crate) fn new(
        client: u64,
        stdin: Option<(u64, OwnedFd)>,
        stdout: OwnedFd,
        stderr: OwnedFd,
    ) -> Self {
        Self { client, stdin, stdout: OutputSink::new(stdout), stderr: OutputSink::new(stderr) }
    }

    fn outlets(&mut self) -> [&mut OutputSink; 2] {
        [&mut self.stdout, &mut self.stderr]
    }

    /// Copies what the container wrote.
    pub(crate) fn copy(&mut self, stream: Stream, bytes: &[u8]) {
        let to = match stream {
            Stream::Stdout => &mut self.stdout,
            Stream::Stderr => &mut self.stderr,
        };
        if to.waiting.is_empty() {
            to.taken_at = Instant::now();
        }
        to.waiting.extend_from_slice(bytes);
        to.flush();
    }

    /// Gives the client what waits for it, as far as it takes it now.
    pub(crate) fn flush(&mut self) {
        self.outlets().into_iter().for_each(OutputSink::flush);
    }

    /// Has the poll set tell when a client that is late can take more. True if it is late.
    pub(crate) fn watch(&mut self, poll: &mut Poll) -> bool {
        let client = self.client;
        let mut late = false;
        for outlet in self.outlets() {
            late |= !outlet.waiting.is_empty();
            match (outlet.waiting.is_empty(), outlet.number) {
                (false, None) => {
                    // Refused only for what can always be written.
                    outlet.number =
                        poll.add(&outlet.fd, Source::Outlet(client), EventFlags::OUT).ok();
                }
                (true, Some(_)) => outlet.forget(poll),
                _ => {}
            }
        }
        late
    }

    /// Whether the client has been late for too long.
    pub(crate) fn is_stuck(&self) -> bool {
        [&self.stdout, &self.stderr]
            .iter()
            .any(|outlet| !outlet.waiting.is_empty() && outlet.taken_at.elapsed() > PATIENCE)
    }

    /// The container has ended, and the shim may end before a late client has read: what it has not taken yet stays in its pipes.
    pub(crate) fn leave_rest(&mut self) {
        for outlet in self.outlets().into_iter().filter(|outlet| !outlet.waiting.is_empty()) {
            let size = fcntl_getpipe_size(&outlet.fd).unwrap_or(0) + outlet.waiting.len();
            // Twice, as pages in it need not be full. What no pipe takes is lost to the client, not to the log.
            let _ = fcntl_setpipe_size(&outlet.fd, 2 * size);
            outlet.flush();
        }
    }

    /// Takes it out of the poll set.
    pub(crate) fn part(mut self, poll: &mut Poll) {
        if let Some((at, stdin)) = self.stdin.take() {
            poll.remove(&stdin, at);
        }
        self.outlets().into_iter().for_each(|outlet| outlet.forget(poll));
    }
}

/// Where a client reads an output, and what it has not taken yet.
#[derive(Debug)]
struct OutputSink {
    fd: OwnedFd,
    waiting: Vec<u8>,
    /// Its number in the poll set, while something waits.
    number: Option<u64>,
    /// When it took something last, or began to be late.
    taken_at: Instant,
}

impl OutputSink {
    fn new(fd: OwnedFd) -> Self {
        Self { fd, waiting: Vec::new(), number: None, taken_at: Instant::now() }
    }

    fn flush(&mut self) {
        let mut written = 0;
        while let Some(rest) = self.waiting.get(written..).filter(|rest| !rest.is_empty()) {
            match rustix::io::write(&self.fd, rest) {
                Ok(count) => {
                    written += count;
                    self.taken_at = Instant::now();
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::AGAIN) => break,
                // Nobody reads any more.
                Err(_) => written = self.waiting.len(),
            }
        }
        self.waiting.drain(..written);
    }

    fn forget(&mut self, poll: &mut Poll) {
        if let Some(number) = self.number.take() {
            poll.remove(&self.fd, number);
        }
    }
}

/// A container's standard input, and what it has not taken yet.
#[derive(Debug)]
pub(crate) struct Input {
    /// Its number in the poll set.
    pub(crate) number: u64,
    pub(crate) fd: OwnedFd,
    pending: Vec<u8>,
    /// Close once everything is written.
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

    /// Writes what the container takes now. An error means that nobody reads any more.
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
