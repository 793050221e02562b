//! Streams of a multiplexed connection: framing, buffering and flow control.
//!
//! Invariant: whatever the peer does, buffering is bounded by one window and one chunk per stream, plus twice
//! [`SEND_BUFFER_BYTES`]. An idle stream holds almost no buffer.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};

use podium_std_ext::MutexExt as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::SessionKind;
use super::byte_queue::ByteQueue;
use crate::transport::DialError;

/// Flow-control window per stream. It allows megabytes a second across a continent, and a full window takes one second
/// on the slowest link.
pub(super) const WINDOW_BYTES: usize = 128 * 1024;
/// Maximum concurrent streams. All pods of a node may make several calls at once.
pub(super) const STREAMS_MAX: usize = 256;
/// Extra streams reserved for heartbeats, so that a node whose calls are waiting on a busy voter is not considered
/// dead.
const HEARTBEAT_STREAMS: usize = 2;
/// Send buffer size at which writers block. The buffer reaches twice this size only if a peer opens and closes streams
/// without reading.
const SEND_BUFFER_BYTES: usize = 1024 * 1024;

const HEADER_BYTES: usize = 7;
const OPEN_CALLS: u8 = 0;
const OPEN_BEATS: u8 = 1;
const DATA: u8 = 2;
const WINDOW_UPDATE: u8 = 3;
const CLOSE: u8 = 4;

/// The streams of one connection. Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct MuxStreams(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    by_id: BTreeMap<u32, StreamState>,
    last_id: u32,
    /// The partially received frame header.
    header: Vec<u8>,
    /// The payload bytes of the current frame that have not arrived yet.
    payload_left: usize,
    /// The stream of the current frame, if it is a data frame.
    payload_stream: Option<u32>,
    send_buffer: ByteQueue,
    driver: Option<Waker>,
    /// When data was first sent after the last receipt, if it has been.
    unanswered_since: Option<Instant>,
    response_waker: Option<Waker>,
    is_closed: bool,
}

/// The local state of a stream.
#[derive(Default)]
struct StreamState {
    inbox: ByteQueue,
    /// Bytes read but not yet returned to the peer as flow-control credit.
    read_bytes: usize,
    /// Bytes written for which the peer has not yet returned flow-control credit.
    written_bytes: usize,
    is_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

/// A stream within a connection. Dropping it closes it after any written data.
pub(super) struct MuxStream {
    streams: MuxStreams,
    id: u32,
}

impl MuxStreams {
    /// Opens a stream with the next unused ID, and queues the frame that announces it to the peer.
    pub(super) fn open(&self, purpose: SessionKind) -> Result<MuxStream, DialError> {
        let mut state = self.lock();
        if state.is_closed {
            return Err(DialError::ConnectionClosed);
        }
        if state.is_full(purpose == SessionKind::Beats) {
            return Err(DialError::TooManyStreams);
        }
        let mut id = state.last_id.wrapping_add(1);
        while state.by_id.contains_key(&id) {
            id = id.wrapping_add(1);
        }
        state.last_id = id;
        state.by_id.insert(id, StreamState::default());
        let kind = match purpose {
            SessionKind::Calls => OPEN_CALLS,
            SessionKind::Beats => OPEN_BEATS,
        };
        state.queue_frame(kind, id, &[]);
        Ok(MuxStream { streams: self.clone(), id })
    }

    /// Processes received bytes and returns any streams that the peer has opened.
    pub(super) fn receive(&self, bytes: &[u8]) -> io::Result<Vec<(SessionKind, MuxStream)>> {
        let opened = self.lock().receive(bytes)?;
        Ok(opened
            .into_iter()
            .map(|(purpose, id)| (purpose, MuxStream { streams: self.clone(), id }))
            .collect())
    }

    /// Stops new output from waking the connection's task, until the next [`Self::poll_send`].
    pub(super) fn suspend_wakeups(&self) {
        self.lock().driver = None;
    }

    /// Writes the buffered output to the connection. Ready once the buffer is empty; the task is woken when there is
    /// more.
    pub(super) fn poll_send(
        &self,
        context: &mut Context<'_>,
        mut session: Pin<&mut impl AsyncWrite>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.lock();
        state.driver = Some(context.waker().clone());
        while !state.send_buffer.is_empty() {
            let was_full = state.send_buffer.len() >= SEND_BUFFER_BYTES;
            match ready!(session.as_mut().poll_write(context, state.send_buffer.front()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => state.send_buffer.consume(written),
            }
            if was_full {
                state.by_id.values_mut().for_each(|stream| wake(&mut stream.writer));
            }
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn close_all(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        state.send_buffer = ByteQueue::default();
        state.driver = None;
        state.by_id.values_mut().for_each(StreamState::close);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    pub(super) fn unanswered_since(&self) -> Option<Instant> {
        self.lock().unanswered_since
    }

    pub(super) fn poll_answered(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if state.unanswered_since.is_none() {
            return Poll::Ready(());
        }
        state.response_waker = Some(context.waker().clone());
        Poll::Pending
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock_unpoisoned()
    }
}

impl State {
    fn is_full(&self, for_beats: bool) -> bool {
        self.by_id.len() >= STREAMS_MAX + if for_beats { HEARTBEAT_STREAMS } else { 0 }
    }

    fn queue_frame(&mut self, kind: u8, id: u32, bytes: &[u8]) {
        self.send_buffer.extend(&[kind]);
        self.send_buffer.extend(&id.to_le_bytes());
        self.send_buffer.extend(&(bytes.len() as u16).to_le_bytes());
        self.send_buffer.extend(bytes);
        wake(&mut self.driver);
    }

    /// Parses bytes from the connection, which may end within a frame, and passes payloads to their streams. Returns
    /// the type and ID of each stream that the peer has opened.
    fn receive(&mut self, mut bytes: &[u8]) -> io::Result<Vec<(SessionKind, u32)>> {
        self.unanswered_since = None;
        wake(&mut self.response_waker);
        let mut opened = Vec::new();
        while !bytes.is_empty() {
            let is_in_payload = self.payload_left > 0;
            let expected =
                if is_in_payload { self.payload_left } else { HEADER_BYTES - self.header.len() };
            let (taken, rest) = bytes.split_at(expected.min(bytes.len()));
            bytes = rest;
            if is_in_payload {
                self.payload_left -= taken.len();
                // Data for a locally closed stream is discarded.
                if let Some(stream) = self.payload_stream.and_then(|id| self.by_id.get_mut(&id)) {
                    stream.buffer(taken)?;
                }
                continue;
            }
            self.header.extend(taken);
            if let [kind, id_0, id_1, id_2, id_3, length_0, length_1] = self.header[..] {
                let id = u32::from_le_bytes([id_0, id_1, id_2, id_3]);
                self.header.clear();
                self.payload_left = u16::from_le_bytes([length_0, length_1]).into();
                self.payload_stream = (kind == DATA).then_some(id);
                if let Some(purpose) = self.handle_header(kind, id)? {
                    opened.push((purpose, id));
                }
            }
        }
        match self.send_buffer.len() > 2 * SEND_BUFFER_BYTES {
            true => Err(io::Error::other("the peer is not reading from the connection")),
            false => Ok(opened),
        }
    }

    /// Handles a frame header. Returns the stream type if it opens one.
    fn handle_header(&mut self, kind: u8, id: u32) -> io::Result<Option<SessionKind>> {
        let is_full = self.is_full(kind == OPEN_BEATS);
        match (kind, self.by_id.get_mut(&id)) {
            (OPEN_CALLS | OPEN_BEATS, Some(_)) => {
                return Err(io::Error::other("the peer opened a stream twice"));
            }
            (OPEN_CALLS | OPEN_BEATS, None) if is_full => self.queue_frame(CLOSE, id, &[]),
            (OPEN_CALLS | OPEN_BEATS, None) => {
                self.by_id.insert(id, StreamState::default());
                return Ok(Some(if kind == OPEN_CALLS {
                    SessionKind::Calls
                } else {
                    SessionKind::Beats
                }));
            }
            (WINDOW_UPDATE, Some(stream)) => {
                stream.written_bytes = stream.written_bytes.saturating_sub(WINDOW_BYTES / 2);
                wake(&mut stream.writer);
            }
            (CLOSE, Some(stream)) => stream.close(),
            _ => {}
        }
        Ok(None)
    }
}

impl StreamState {
    fn buffer(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.read_bytes + self.inbox.len() + bytes.len() > WINDOW_BYTES {
            return Err(io::Error::other("the peer exceeded the flow-control window"));
        }
        self.inbox.extend(bytes);
        wake(&mut self.reader);
        Ok(())
    }

    fn close(&mut self) {
        self.is_closed = true;
        wake(&mut self.reader);
        wake(&mut self.writer);
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl AsyncRead for MuxStream {
    /// Reads buffered data, and returns flow-control credit to the peer for each half window that has been read.
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.streams.lock();
        let Some(stream) = state.by_id.get_mut(&self.id) else { return Poll::Ready(Ok(())) };
        if stream.inbox.is_empty() && !stream.is_closed {
            stream.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let available = stream.inbox.front();
        let bytes = available.len().min(buffer.remaining()).min(WINDOW_BYTES / 2);
        buffer.put_slice(&available[..bytes]);
        stream.inbox.consume(bytes);
        stream.read_bytes += bytes;
        if stream.read_bytes >= WINDOW_BYTES / 2 && !stream.is_closed {
            stream.read_bytes -= WINDOW_BYTES / 2;
            state.queue_frame(WINDOW_UPDATE, self.id, &[]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MuxStream {
    /// Queues one data frame. Waits while the stream's flow-control window or the connection's send buffer is full.
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.streams.lock();
        let is_full = state.send_buffer.len() >= SEND_BUFFER_BYTES;
        let Some(stream) = state.by_id.get_mut(&self.id).filter(|stream| !stream.is_closed) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let allowed = (WINDOW_BYTES - stream.written_bytes).min(u16::MAX.into());
        if allowed == 0 || is_full {
            stream.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let bytes = &bytes[..bytes.len().min(allowed)];
        stream.written_bytes += bytes.len();
        state.unanswered_since.get_or_insert_with(Instant::now);
        state.queue_frame(DATA, self.id, bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    /// Does nothing, because written data is sent without an explicit flush.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Streams do not support half-close.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl Drop for MuxStream {
    fn drop(&mut self) {
        let mut state = self.streams.lock();
        if state.by_id.remove(&self.id).is_some_and(|stream| !stream.is_closed) {
            state.queue_frame(CLOSE, self.id, &[]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_trunk_format_matches_its_fixtures() {
        let mut state = State::default();
        for kind in [OPEN_CALLS, OPEN_BEATS, DATA, WINDOW_UPDATE, CLOSE] {
            state.queue_frame(kind, 7, if kind == DATA { b"body" } else { b"" });
        }
        podium_formats::Format::new("peer-trunk", 1)
            .bytes("frames", state.send_buffer.front())
            .bytes("window", (WINDOW_BYTES as u64).to_le_bytes())
            .check();
    }
}
