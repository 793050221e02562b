//! SPDY session: one connection and its streams.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use podium_limits::sizing::PORT_FORWARD_STREAMS;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::sync::{Semaphore, mpsc};

use crate::http::streams::multiplex::{self, CHUNK_BYTES, Input, LINGER, Output, StreamChunk};

use super::frame::{self, Decoder, Frame, SpdyError};
use super::headers::Headers;

/// Length of the outgoing frame queue shared by all streams.
const FRAMES_WAITING: usize = 8;

/// A stream that the client opened.
pub(in super::super) struct Stream {
    pub(in super::super) headers: Headers,
    pub(in super::super) input: Input,
    pub(in super::super) output: Output,
}

/// Serves a connection, passing new streams to `work`. Returns when the client disconnects, or when `work` is done and
/// its output is sent.
pub(in super::super) async fn serve<S, W>(
    connection: S,
    work: impl FnOnce(mpsc::Receiver<Stream>) -> W,
) -> Result<(), SpdyError>
where
    S: AsyncRead + AsyncWrite,
    W: Future<Output = ()>,
{
    let (mut reader, writer) = split(connection);
    let (opened, streams) = mpsc::channel(1);
    let (frames, waiting) = mpsc::channel(FRAMES_WAITING);
    let work = work(streams);
    // Both futures hold frame senders. The writer finishes once they are dropped.
    let serving = async {
        tokio::select! {
            result = Incoming::new(opened, frames).read_frames(&mut reader) => result,
            () = work => Ok(()),
        }
    };
    tokio::try_join!(serving, write(writer, waiting))?;
    // Closing with unread input causes a TCP reset, which discards sent data.
    let mut sink = tokio::io::sink();
    let rest = tokio::io::copy(&mut reader, &mut sink);
    let _ = tokio::time::timeout(LINGER, rest).await;
    Ok(())
}

/// Writes frames until all senders are dropped, then shuts down the writer.
async fn write(
    mut writer: impl AsyncWrite + Unpin,
    mut frames: mpsc::Receiver<Bytes>,
) -> Result<(), SpdyError> {
    let broken = |_| SpdyError::Broken;
    while let Some(frame) = frames.recv().await {
        writer.write_all(&frame).await.map_err(broken)?;
        if frames.is_empty() {
            writer.flush().await.map_err(broken)?;
        }
    }
    writer.shutdown().await.map_err(broken)
}

/// Dispatches client frames to streams.
struct Incoming {
    opened: mpsc::Sender<Stream>,
    frames: mpsc::Sender<Bytes>,
    stream_permits: Arc<Semaphore>,
    streams: BTreeMap<u32, mpsc::Sender<StreamChunk>>,
    replied: bool,
}

impl Incoming {
    fn new(opened: mpsc::Sender<Stream>, frames: mpsc::Sender<Bytes>) -> Self {
        let stream_permits = Arc::new(Semaphore::new(PORT_FORWARD_STREAMS.get()));
        Self { opened, frames, stream_permits, streams: BTreeMap::new(), replied: false }
    }

    /// Reads and dispatches frames. Also returns an error at EOF, so that other tasks stop waiting for the client.
    async fn read_frames(mut self, reader: &mut (impl AsyncRead + Unpin)) -> Result<(), SpdyError> {
        let mut decoder = Decoder::default();
        loop {
            while let Some(frame) = decoder.next()? {
                self.dispatch(frame).await?;
            }
            decoder.bytes.reserve(CHUNK_BYTES);
            let read = reader.read_buf(&mut decoder.bytes).await;
            if read.map_err(|_| SpdyError::Broken)? == 0 {
                return Err(SpdyError::Broken);
            }
        }
    }

    /// Acts on one frame from the client.
    async fn dispatch(&mut self, frame: Frame) -> Result<(), SpdyError> {
        match frame {
            Frame::Open { stream, headers, last } => self.open(stream, headers, last).await?,
            Frame::Data { stream, part, last } => {
                // Data for an unknown stream was in flight when the stream closed.
                let Some(parts) = self.streams.get(&stream) else { return Ok(()) };
                if !part.is_empty() {
                    let _ = parts.send(StreamChunk::Data(part)).await;
                }
                if last {
                    let _ = parts.send(StreamChunk::End).await;
                }
            }
            Frame::Reset { stream } => drop(self.streams.remove(&stream)),
            // Client pings have odd IDs. Even IDs would be replies to the server's.
            Frame::Ping(id) if id % 2 == 1 => self.send_frame(frame::ping(id)).await?,
            Frame::Ping(_) => {}
        }
        Ok(())
    }

    /// Accepts a new stream and passes it on, or refuses it if its ID is in use or there are too many.
    async fn open(&mut self, stream: u32, headers: Headers, last: bool) -> Result<(), SpdyError> {
        self.streams.retain(|_, parts| !parts.is_closed());
        let permit = Arc::clone(&self.stream_permits)
            .try_acquire_owned()
            .map_err(|_| PORT_FORWARD_STREAMS.report());
        let permit = match permit {
            Ok(permit) if !self.streams.contains_key(&stream) => permit,
            _ => return self.send_frame(frame::refuse(stream)).await,
        };
        let (parts, input) = multiplex::input();
        if last {
            let _ = parts.send(StreamChunk::End).await;
        }
        self.streams.insert(stream, parts);
        self.send_frame(frame::reply(stream, !self.replied)).await?;
        self.replied = true;
        let output = Output {
            stream,
            frames: self.frames.clone(),
            frame: frame::data,
            _permit: Some(permit),
        };
        self.opened.send(Stream { headers, input, output }).await.map_err(|_| SpdyError::Broken)
    }

    async fn send_frame(&self, frame: Bytes) -> Result<(), SpdyError> {
        self.frames.send(frame).await.map_err(|_| SpdyError::Broken)
    }
}

#[cfg(test)]
mod tests;
