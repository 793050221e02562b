//! Stream multiplexing shared by SPDY and WebSocket channels.
//!
//! One task reads from the connection and one writes to it, with a short queue to and from each stream. Clients do not
//! implement flow control windows, so a slow stream slows down the whole connection instead of filling memory.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::streams::{Connection, Reader, Writer};

/// Read size for process output and connections.
pub(super) const CHUNK_BYTES: usize = 16 * 1024;
/// How long a client may take to read the last output and close the connection. If the server closed first, the
/// client's next ping would cause a TCP reset, which discards the undelivered output. Five minutes allow for a pager.
pub(super) const LINGER: Duration = Duration::from_secs(5 * 60);
/// Maximum number of input chunks queued per stream.
const PARTS_WAITING: usize = 2;

/// A chunk of client input on a stream.
pub(super) enum StreamChunk {
    Data(Bytes),
    /// End of input.
    End,
}

/// The client reset the stream or disconnected.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StreamClosed;

/// The client-to-server half of a stream.
pub(super) struct Input(mpsc::Receiver<StreamChunk>);

/// Creates a stream's input and its sender. Dropping the sender resets the stream.
pub(super) fn input() -> (mpsc::Sender<StreamChunk>, Input) {
    let (parts, input) = mpsc::channel(PARTS_WAITING);
    (parts, Input(input))
}

impl Input {
    /// Returns the next chunk, or `None` at EOF.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, StreamClosed> {
        match self.0.recv().await {
            Some(StreamChunk::Data(part)) => Ok(Some(part)),
            Some(StreamChunk::End) => Ok(None),
            None => Err(StreamClosed),
        }
    }

    /// Discards input until the client resets the stream.
    pub(super) async fn gone(&mut self) {
        while self.0.recv().await.is_some() {}
    }

    /// Forwards data and EOF to `writer` until the client resets the stream.
    pub(super) async fn feed(&mut self, writer: Option<Writer>) {
        let mut writer = writer;
        while let Ok(Some(part)) = self.next().await {
            if let Some(open) = &mut writer
                && (open.write_all(&part).await.is_err() || open.flush().await.is_err())
            {
                // A peer that stopped reading may still send output.
                writer = None;
            }
        }
        if let Some(mut writer) = writer {
            let _ = writer.shutdown().await;
        }
        self.gone().await;
    }
}

/// The server-to-client half of a stream.
pub(super) struct Output {
    pub(super) stream: u32,
    pub(super) frames: mpsc::Sender<Bytes>,
    /// Encodes a data frame. The `bool` is true for the stream's last frame.
    pub(super) frame: fn(u32, &[u8], bool) -> Bytes,
    /// Permit against the connection's stream limit.
    pub(super) _permit: Option<OwnedSemaphorePermit>,
}

impl Output {
    pub(super) async fn send(&self, bytes: &[u8]) -> Result<(), StreamClosed> {
        self.frames.send((self.frame)(self.stream, bytes, false)).await.map_err(|_| StreamClosed)
    }

    /// Sends EOF.
    pub(super) async fn finish(self) {
        // Sending fails only if the client has disconnected.
        let _ = self.frames.send((self.frame)(self.stream, &[], true)).await;
    }

    /// Forwards `reader` until EOF or until the client disconnects.
    pub(super) async fn copy_from(&self, reader: Option<Reader>) {
        let Some(mut reader) = reader else { return };
        let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
        // A PTY returns an error instead of EOF after its process exits.
        while reader.read_buf(&mut buffer).await.is_ok_and(|count| count > 0) {
            if self.send(&buffer).await.is_err() {
                return;
            }
            buffer.clear();
        }
    }
}

/// Copies between a stream and a connection until the connection's EOF or a stream reset.
pub(super) async fn join(input: &mut Input, output: &Output, connection: Connection) {
    let Connection { reader, writer } = connection;
    tokio::select! {
        () = output.copy_from(Some(reader)) => {}
        () = input.feed(Some(writer)) => {}
    }
}
