//! Length-prefixed framing: a little-endian u32 length, then the payload.
//!
//! Beyond a first buffer, memory is allocated as bytes arrive. A declared length above the limit closes the connection.

use std::io;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

/// One TLS record.
const FIRST_BUFFER_BYTES: usize = 16 * 1024;

/// An error from reading or writing a frame.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("a frame of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// The length in the frame's header, in bytes.
        bytes: usize,
        limit: usize,
    },
    /// End of stream, within or between frames.
    #[error("the peer closed the connection")]
    Closed,
    /// A read or write timed out.
    #[error("timed out after {0:?}")]
    Slow(Duration),
    #[error("malformed frame: {0}")]
    Malformed(#[from] postcard::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Reads one frame of at most `limit` bytes.
///
/// # Errors
/// Every [`FrameError`] but `Slow` and `Malformed`.
pub async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    limit: usize,
) -> Result<Vec<u8>, FrameError> {
    let bytes = read_length(stream, limit).await?;
    read_body(stream, bytes).await
}

/// Reads the length of the next frame.
pub(crate) async fn read_length(
    stream: &mut (impl AsyncRead + Unpin),
    limit: usize,
) -> Result<usize, FrameError> {
    let mut head = [0; 4];
    match stream.read_exact(&mut head).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(FrameError::Closed),
        Err(error) => Err(error.into()),
        Ok(_) => match u32::from_le_bytes(head) as usize {
            bytes if bytes > limit => Err(FrameError::TooLarge { bytes, limit }),
            bytes => Ok(bytes),
        },
    }
}

/// Reads a frame's payload.
pub(crate) async fn read_body(
    stream: &mut (impl AsyncRead + Unpin),
    bytes: usize,
) -> Result<Vec<u8>, FrameError> {
    let mut body = Vec::with_capacity(bytes.min(FIRST_BUFFER_BYTES));
    stream.take(bytes as u64).read_to_end(&mut body).await?;
    if body.len() == bytes { Ok(body) } else { Err(FrameError::Closed) }
}

/// Reads and decodes one frame, with a timeout.
pub async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    limit: usize,
    time_limit: Duration,
) -> Result<T, FrameError> {
    let bytes = timeout(time_limit, read(stream, limit)).await;
    Ok(postcard::from_bytes(&bytes.map_err(|_| FrameError::Slow(time_limit))??)?)
}

/// Encodes and writes a value as one frame, with a timeout.
pub async fn send<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    value: &T,
    time_limit: Duration,
) -> Result<(), FrameError> {
    let mut frame = vec![0; 4];
    // `to_extend` would copy byte by byte.
    postcard::to_io(value, &mut frame)?;
    set_length(&mut frame);
    write(stream, &frame, time_limit).await
}

/// Writes already framed bytes, with a timeout.
pub(crate) async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    frames: &[u8],
    time_limit: Duration,
) -> Result<(), FrameError> {
    let written = timeout(time_limit, async {
        stream.write_all(frames).await?;
        stream.flush().await
    });
    Ok(written.await.map_err(|_| FrameError::Slow(time_limit))??)
}

fn set_length(frame: &mut [u8]) {
    let length = frame.len().saturating_sub(4) as u32;
    if let Some(head) = frame.first_chunk_mut::<4>() {
        *head = length.to_le_bytes();
    }
}

/// Appends a frame that holds a request number and a payload.
pub(crate) fn append_numbered(buffer: &mut Vec<u8>, number: u64, bytes: &[u8]) {
    buffer.extend_from_slice(&(bytes.len() as u32).saturating_add(8).to_le_bytes());
    buffer.extend_from_slice(&number.to_le_bytes());
    buffer.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn oversized_truncated_or_stalled_frame_is_an_error() {
        let mut huge: &[u8] = &[0xff, 0xff, 0xff, 0xff, 1, 2, 3];
        let refused = read(&mut huge, 1024).await;
        assert!(matches!(refused, Err(FrameError::TooLarge { limit: 1024, .. })));
        let mut cut: &[u8] = &[9, 0, 0, 0, 1, 2, 3];
        assert!(matches!(read(&mut cut, 1024).await, Err(FrameError::Closed)));
        let (mut here, _there) = tokio::io::duplex(64);
        let slow = receive::<u8>(&mut here, 1024, Duration::from_millis(5)).await;
        assert!(matches!(slow, Err(FrameError::Slow(_))));
    }

    #[tokio::test]
    async fn frame_round_trips() {
        let (mut here, mut there) = tokio::io::duplex(64);
        let time_limit = Duration::from_secs(10);
        send(&mut here, &(7u8, "word"), time_limit).await.expect("written");
        let heard: (u8, String) = receive(&mut there, 64, time_limit).await.expect("read");
        assert_eq!(heard, (7, "word".to_owned()));
        send(&mut here, &(7u8, "word"), time_limit).await.expect("written");
        let mut said = [0; 10];
        there.read_exact(&mut said).await.expect("read");
        assert_eq!(&said, b"\x06\0\0\0\x07\x04word", "versions understand each other");
        let mut numbered = Vec::new();
        append_numbered(&mut numbered, 5, b"abc");
        assert_eq!(numbered, [11, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, b'a', b'b', b'c']);
    }

    #[test]
    fn peer_frame_format_matches_its_fixtures() {
        let (mut plain, mut numbered) = (*b"....body", Vec::new());
        set_length(&mut plain);
        append_numbered(&mut numbered, 7, b"body");
        podium_formats::Format::new("peer-frame", 1)
            .bytes("plain", plain)
            .bytes("numbered", numbered)
            .check();
    }
}
