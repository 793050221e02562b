//! SPDY frame decoder, and encoders for the frames that the server sends. No I/O.
//!
//! ```text
//!  control   1 | version 3 (15 bits) | type (16) | flags (8) | length (24) | type's own fields
//!  data      0 | stream (31)                     | flags (8) | length (24) | bytes
//! ```

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use thiserror::Error;

use super::headers::{HeaderReader, Headers};

/// Size limit for control frames, which hold only a few short headers or numbers.
const CONTROL_BYTES_MAX: usize = 16 * 1024;

const CONTROL: u32 = 0x8000_0000;
const VERSION_3: u32 = 3 << 16;
const SYN_STREAM: u32 = 1;
const SYN_REPLY: u32 = 2;
const RST_STREAM: u32 = 3;
const PING: u32 = 6;
const HEADERS: u32 = 8;
/// The flag that marks the sender's last frame on a stream.
const FIN: u8 = 1;

/// A fatal connection error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(in super::super) enum SpdyError {
    /// The input is larger than any supported client sends.
    #[error("a SPDY frame or its headers are too large")]
    TooLarge,
    /// Invalid compression or header list.
    #[error("malformed SPDY frame headers")]
    Headers,
    /// The frame has an unsupported version, or is too short for its type.
    #[error("malformed SPDY frame")]
    Frame,
    #[error("the SPDY connection was lost")]
    Broken,
}

/// A frame from the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Frame {
    /// Opens a stream (SYN_STREAM).
    Open { stream: u32, headers: Headers, last: bool },
    /// Stream data. A long frame is split into several parts. `last` is the FIN flag.
    Data { stream: u32, part: Bytes, last: bool },
    /// Resets a stream (RST_STREAM).
    Reset { stream: u32 },
    /// A ping to echo.
    Ping(u32),
}

/// Incremental frame decoder.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    /// Buffered input that is not decoded yet.
    pub(super) bytes: BytesMut,
    headers: HeaderReader,
    /// The data frame that is being read.
    data: Option<PartialData>,
}

#[derive(Debug, Clone, Copy)]
struct PartialData {
    stream: u32,
    length: usize,
    last: bool,
}

impl Decoder {
    /// Returns the next frame, or `None` if more input is needed. Errors are fatal.
    pub(super) fn next(&mut self) -> Result<Option<Frame>, SpdyError> {
        loop {
            // A data frame is returned in parts, as its payload arrives.
            if let Some(rest) = self.data {
                return Ok(self.part(rest));
            }
            let Some(head) = self.bytes.first_chunk::<8>() else { return Ok(None) };
            // The header has a 32-bit word, flags and a 24-bit length. The word is a data frame's stream ID, or the
            // control bit, the version and a 16-bit frame type.
            let [a, b, c, d, flags, x, y, z] = *head;
            let word = u32::from_be_bytes([a, b, c, d]);
            let length = u32::from_be_bytes([0, x, y, z]) as usize;
            let last = flags & FIN != 0;
            if word & CONTROL == 0 {
                self.bytes.advance(8);
                if length > 0 {
                    self.data = Some(PartialData { stream: word, length, last });
                    continue;
                }
                return Ok(Some(Frame::Data { stream: word, part: Bytes::new(), last }));
            }
            if length > CONTROL_BYTES_MAX {
                return Err(SpdyError::TooLarge);
            }
            if self.bytes.len() < 8 + length {
                return Ok(None);
            }
            self.bytes.advance(8);
            let body = self.bytes.split_to(length);
            if word & !0xffff != CONTROL | VERSION_3 {
                return Err(SpdyError::Frame);
            }
            if let Some(frame) = self.control(word & 0xffff, last, &body)? {
                return Ok(Some(frame));
            }
        }
    }

    /// Returns the buffered part of a data frame.
    fn part(&mut self, rest: PartialData) -> Option<Frame> {
        if self.bytes.is_empty() {
            return None;
        }
        let part = self.bytes.split_to(rest.length.min(self.bytes.len())).freeze();
        let length = rest.length - part.len();
        self.data = (length > 0).then_some(PartialData { length, ..rest });
        Some(Frame::Data { stream: rest.stream, part, last: rest.last && length == 0 })
    }

    /// Decodes the body of a control frame. Returns `None` for one that needs no action.
    fn control(&mut self, kind: u32, last: bool, body: &[u8]) -> Result<Option<Frame>, SpdyError> {
        let read_id = || {
            let word = body.first_chunk::<4>().ok_or(SpdyError::Frame)?;
            Ok(u32::from_be_bytes(*word) & !CONTROL)
        };
        Ok(match kind {
            SYN_STREAM => {
                // Skip the associated stream ID and the priority.
                let headers = self.headers.read(body.get(10..).ok_or(SpdyError::Frame)?)?;
                Some(Frame::Open { stream: read_id()?, headers, last })
            }
            SYN_REPLY | HEADERS => {
                // The headers are unused, but later blocks depend on the compression state.
                self.headers.read(body.get(4..).ok_or(SpdyError::Frame)?)?;
                let stream = read_id()?;
                last.then(|| Frame::Data { stream, part: Bytes::new(), last })
            }
            RST_STREAM => Some(Frame::Reset { stream: read_id()? }),
            PING => Some(Frame::Ping(read_id()?)),
            // Ignore SETTINGS, WINDOW_UPDATE and GOAWAY.
            _ => None,
        })
    }
}

fn control(kind: u32, length: usize) -> BytesMut {
    let mut frame = BytesMut::with_capacity(8 + length);
    frame.put_u32(CONTROL | VERSION_3 | kind);
    frame.put_u32(length as u32);
    frame
}

/// Encodes a SYN_REPLY without headers. `first` marks the connection's first reply, which starts the zlib stream and
/// names the dictionary.
///
/// The header block is stored uncompressed, so it needs no compression state.
pub(super) fn reply(stream: u32, first: bool) -> Bytes {
    const ZLIB_HEADER: &[u8] = &[0x78, 0xbb, 0xe3, 0xc6, 0xa7, 0xc2];
    // A stored block with a zero pair count, then an empty block as a sync flush.
    const NO_HEADERS: &[u8] = &[0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];
    let block = [if first { ZLIB_HEADER } else { &[] }, NO_HEADERS].concat();
    let mut frame = control(SYN_REPLY, 4 + block.len());
    frame.put_u32(stream);
    frame.put_slice(&block);
    frame.freeze()
}

/// Encodes an RST_STREAM with REFUSED_STREAM.
pub(super) fn refuse(stream: u32) -> Bytes {
    const REFUSED_STREAM: u32 = 3;
    let mut frame = control(RST_STREAM, 8);
    frame.put_u32(stream);
    frame.put_u32(REFUSED_STREAM);
    frame.freeze()
}

/// Encodes the reply to a ping.
pub(super) fn ping(id: u32) -> Bytes {
    let mut frame = control(PING, 4);
    frame.put_u32(id);
    frame.freeze()
}

/// Encodes a data frame of less than 16 MiB. `last` sets FIN.
pub(super) fn data(stream: u32, bytes: &[u8], last: bool) -> Bytes {
    let mut frame = BytesMut::with_capacity(8 + bytes.len());
    frame.put_u32(stream);
    frame.put_u32((u32::from(if last { FIN } else { 0 }) << 24) | bytes.len() as u32);
    frame.put_slice(bytes);
    frame.freeze()
}

#[cfg(test)]
pub(in crate::http::streams) mod tests;
