//! Workaround for gRPC clients that send an invalid `:authority` header: a stream filter that replaces the header in HTTP/2 requests (RFC
//! 9113).
//!
//! A Go client that dials a socket by its bare path, as most device plugins do, sends that path as the authority. Go servers accept it, but
//! hyper resets the stream. HPACK is stateful, so the filter decodes and encodes every header block.

use std::io::{self, ErrorKind};

use loona_hpack::{Decoder, Encoder};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::unix::OwnedReadHalf;

/// The initial `SETTINGS_MAX_FRAME_SIZE`, which the server does not raise. It also limits a header block.
pub(crate) const FRAME_BYTES_MAX: usize = 1 << 14;
/// The initial `SETTINGS_HEADER_TABLE_SIZE`.
const TABLE_BYTES: usize = 4096;
const PREFACE_BYTES: usize = 24;

const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

/// Copies a client's frames to the server until either disconnects or a frame is malformed.
pub(crate) async fn replace(mut client: OwnedReadHalf, mut server: DuplexStream) -> io::Result<()> {
    let mut preface = [0; PREFACE_BYTES];
    client.read_exact(&mut preface).await?;
    server.write_all(&preface).await?;
    let (mut decoder, mut encoder) = (Decoder::new(), Encoder::new());
    decoder.set_max_allowed_table_size(TABLE_BYTES);
    loop {
        let mut frame = read(&mut client).await?;
        if frame.kind == HEADERS {
            let mut block = header_fragment(&frame).ok_or(ErrorKind::InvalidData)?.to_vec();
            while frame.flags & END_HEADERS == 0 {
                let next = read(&mut client).await?;
                block.extend(next.payload);
                frame.flags |= next.flags & END_HEADERS;
                if next.kind != CONTINUATION || block.len() > FRAME_BYTES_MAX {
                    return Err(ErrorKind::InvalidData.into());
                }
            }
            let headers = decoder.decode(&block).map_err(|_| ErrorKind::InvalidData)?;
            frame.flags &= END_STREAM | END_HEADERS;
            frame.payload = encoder.encode(headers.iter().map(|(name, value)| {
                (&name[..], if name == b":authority" { &b"localhost"[..] } else { &value[..] })
            }));
        }
        let length = u16::try_from(frame.payload.len()).map_err(|_| ErrorKind::InvalidData)?;
        let [high, low] = length.to_be_bytes();
        server.write_all(&[0, high, low, frame.kind, frame.flags]).await?;
        server.write_u32(frame.stream).await?;
        server.write_all(&frame.payload).await?;
    }
}

async fn read(client: &mut OwnedReadHalf) -> io::Result<Frame> {
    let mut head = [0; 9];
    client.read_exact(&mut head).await?;
    let [high, middle, low, kind, flags, stream @ ..] = head;
    let length = u32::from_be_bytes([0, high, middle, low]) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut payload = vec![0; length];
    client.read_exact(&mut payload).await?;
    Ok(Frame { kind, flags, stream: u32::from_be_bytes(stream), payload })
}

/// Returns the payload of a HEADERS frame without its padding and priority fields.
fn header_fragment(frame: &Frame) -> Option<&[u8]> {
    let mut fragment = &frame.payload[..];
    if frame.flags & PADDED != 0 {
        let (padding, rest) = fragment.split_first()?;
        fragment = rest.get(..rest.len().checked_sub(usize::from(*padding))?)?;
    }
    fragment.get(if frame.flags & PRIORITY == 0 { 0 } else { 5 }..)
}
