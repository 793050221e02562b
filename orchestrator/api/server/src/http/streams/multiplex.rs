//! Many streams over one connection: what SPDY and the channels of a WebSocket have in common.
//!
//! One reader takes the connection apart and one writer puts it together; between them and who uses a stream are short
//! queues. So a slow user slows the whole connection down, and fills no memory: the clients know no windows.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::streams::{Connection, Reader, Writer};

/// What is read of a program or a connection at once.
pub(super) const PIECE_BYTES: usize = 16 * 1024;
/// How long a client may take to read the last output and close the connection. If the server closed first, the client's next ping
/// would cause a TCP reset, which discards the undelivered output. Five minutes allow for a pager.
pub(super) const LINGER: Duration = Duration::from_secs(5 * 60);
/// Parts that wait for a stream's user.
const PARTS_WAITING: usize = 2;

/// A part of what the client sends on a stream.
pub(super) enum StreamChunk {
    Data(Bytes),
    /// It sends no more.
    End,
}

/// The client gave the stream up, or is gone.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StreamClosed;

/// What the client sends on a stream.
pub(super) struct Input(mpsc::Receiver<StreamChunk>);

/// A stream's input, and where its parts go. Dropping the sender is giving the stream up.
pub(super) fn input() -> (mpsc::Sender<StreamChunk>, Input) {
    let (parts, input) = mpsc::channel(PARTS_WAITING);
    (parts, Input(input))
}

impl Input {
    /// The next part; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, StreamClosed> {
        match self.0.recv().await {
            Some(StreamChunk::Data(part)) => Ok(Some(part)),
            Some(StreamChunk::End) => Ok(None),
            None => Err(StreamClosed),
        }
    }

    /// Waits until the client has given the stream up. What it still sends is dropped.
    pub(super) async fn gone(&mut self) {
        while self.0.recv().await.is_some() {}
    }

    /// Passes everything on, and the end, until the client has given the stream up.
    pub(super) async fn feed(&mut self, writer: Option<Writer>) {
        let mut writer = writer;
        while let Ok(Some(part)) = self.next().await {
            if let Some(open) = &mut writer
                && (open.write_all(&part).await.is_err() || open.flush().await.is_err())
            {
                // Who reads no more may still have something to say.
                writer = None;
            }
        }
        if let Some(mut writer) = writer {
            let _ = writer.shutdown().await;
        }
        self.gone().await;
    }
}

/// What the client hears on a stream.
pub(super) struct Output {
    pub(super) stream: u32,
    pub(super) frames: mpsc::Sender<Bytes>,
    /// Makes a frame of a stream's bytes; true: they are its last.
    pub(super) frame: fn(u32, &[u8], bool) -> Bytes,
    /// Its place among the streams of the connection.
    pub(super) _place: Option<OwnedSemaphorePermit>,
}

impl Output {
    pub(super) async fn send(&self, bytes: &[u8]) -> Result<(), StreamClosed> {
        self.frames.send((self.frame)(self.stream, bytes, false)).await.map_err(|_| StreamClosed)
    }

    /// Says that there will be no more.
    pub(super) async fn finish(self) {
        // Who is gone does not wait for an end.
        let _ = self.frames.send((self.frame)(self.stream, &[], true)).await;
    }

    /// Passes everything on until the reader ends, or the client is gone.
    pub(super) async fn carry(&self, reader: Option<Reader>) {
        let Some(mut reader) = reader else { return };
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        // A terminal whose program has ended gives an error instead of an end.
        while reader.read_buf(&mut piece).await.is_ok_and(|count| count > 0) {
            if self.send(&piece).await.is_err() {
                return;
            }
            piece.clear();
        }
    }
}

/// Joins a stream with a connection until the other end has said everything, or the client has given the stream up.
pub(super) async fn join(input: &mut Input, output: &Output, connection: Connection) {
    let Connection { reader, writer } = connection;
    tokio::select! {
        () = output.carry(Some(reader)) => {}
        () = input.feed(Some(writer)) => {}
    }
}
