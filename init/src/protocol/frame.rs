//! Length-prefixed frame codec for init's protocols. Performs no I/O and accepts input in arbitrary chunks.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::VERSION;

/// Larger than any status message. A longer frame is a protocol error.
pub const MAX_FRAME_BYTES: usize = 1 << 20;

/// Error encoding or decoding a frame.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The frame length exceeds the limit.
    #[error("the frame length of {0} bytes exceeds the limit of {MAX_FRAME_BYTES}")]
    TooLong(usize),
    /// The peer uses a different protocol version.
    #[error("the frame has protocol version {0}, expected {VERSION}")]
    Version(u8),
    /// The value could not be written.
    #[error("encoding a frame")]
    Encode(#[source] postcard::Error),
    /// The value could not be read.
    #[error("decoding a frame")]
    Decode(#[source] postcard::Error),
}

/// Encodes a value as one frame.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, FrameError> {
    let body = postcard::to_allocvec(value).map_err(FrameError::Encode)?;
    let length = body.len().saturating_add(1);
    if length > MAX_FRAME_BYTES {
        return Err(FrameError::TooLong(length));
    }
    let header = u32::try_from(length).map_err(|_| FrameError::TooLong(length))?;
    let mut frame = Vec::with_capacity(length.saturating_add(4));
    frame.extend_from_slice(&header.to_le_bytes());
    frame.push(VERSION);
    frame.extend_from_slice(&body);
    Ok(frame)
}

/// Receive buffer that reassembles frames.
#[derive(Debug, Default)]
pub struct FrameBuffer {
    bytes: Vec<u8>,
}

impl FrameBuffer {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Decodes and removes the first complete frame, if any. After an error the stream is unusable and must be closed.
    // Not an Iterator: the type can differ between frames, and an error is distinct from the end of input.
    #[allow(clippy::should_implement_trait)]
    pub fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>, FrameError> {
        let Some((header, rest)) = self.bytes.split_first_chunk::<4>() else { return Ok(None) };
        let length = usize::try_from(u32::from_le_bytes(*header)).unwrap_or(usize::MAX);
        if length > MAX_FRAME_BYTES {
            return Err(FrameError::TooLong(length));
        }
        let Some(body) = rest.get(..length) else { return Ok(None) };
        let value = match body.split_first() {
            Some((&VERSION, body)) => postcard::from_bytes(body).map_err(FrameError::Decode)?,
            Some((&other, _)) => return Err(FrameError::Version(other)),
            None => return Err(FrameError::Decode(postcard::Error::DeserializeUnexpectedEnd)),
        };
        self.bytes.drain(..length.saturating_add(4));
        Ok(Some(value))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::protocol::{Request, ShutdownKind};

    proptest! {
        #[test]
        fn frames_decode_from_arbitrary_chunks(grace in 0u64..1000, cuts in proptest::collection::vec(1usize..20, 0..20)) {
            let sent = vec![
                Request::GetStatus,
                Request::Shutdown {
                    kind: ShutdownKind::Reboot,
                    reason: "a test".to_owned(),
                    grace: std::time::Duration::from_secs(grace),
                },
                Request::Subscribe,
            ];
            let bytes: Vec<u8> = sent.iter().flat_map(|request| encode(request).expect("encodes")).collect();
            let mut rest = bytes.as_slice();
            let mut inbox = FrameBuffer::default();
            let mut received = Vec::new();
            for cut in cuts.into_iter().chain(std::iter::once(usize::MAX)) {
                let (now, later) = rest.split_at(cut.min(rest.len()));
                inbox.push(now);
                rest = later;
                while let Some(request) = inbox.next::<Request>().expect("decodes") {
                    received.push(request);
                }
            }
            prop_assert_eq!(received, sent);
        }

        #[test]
        fn decoder_never_panics_on_random_input(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let mut inbox = FrameBuffer::default();
            inbox.push(&bytes);
            let _ = inbox.next::<Request>();
        }
    }

    #[test]
    fn oversized_frame_is_rejected_from_header_alone() {
        let mut inbox = FrameBuffer::default();
        inbox.push(&u32::MAX.to_le_bytes());
        assert!(matches!(inbox.next::<Request>(), Err(FrameError::TooLong(_))));
    }
}
