//! Reads a layer archive as a stream: decompresses it, enforces the size limit and computes its hash.

use std::io::{self, BufRead, BufReader, Read};

use sha2::{Digest as _, Sha256};

use super::UnpackError;
use crate::reference::Digest;

/// The largest window that a zstd frame may request, as a power of two: 128 MiB, as in the zstd CLI.
const ZSTD_WINDOW_LOG_MAX: u32 = 27;

/// Decompresses a layer by its magic number, ignoring the media type. Multiple gzip members or zstd frames are all
/// read, as in other runtimes.
pub(super) fn decompress<'a>(layer: impl Read + 'a) -> Result<Box<dyn Read + 'a>, UnpackError> {
    let mut layer = BufReader::with_capacity(128 << 10, layer);
    let start = layer.fill_buf().map_err(UnpackError::Read)?;
    match start {
        [0x1f, 0x8b, 0x08, ..] => Ok(Box::new(flate2::bufread::MultiGzDecoder::new(layer))),
        // A zstd stream may start with a skippable frame (RFC 8878, 3.1.2).
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            if read_zstd_window_bytes(start).is_some_and(|bytes| bytes > 1 << ZSTD_WINDOW_LOG_MAX) {
                return Err(UnpackError::TooLarge(format!(
                    "the layer's zstd window exceeds {} MiB; compress it with --long={ZSTD_WINDOW_LOG_MAX} or less",
                    1 << (ZSTD_WINDOW_LOG_MAX - 20)
                )));
            }
            let mut decoder =
                zstd::stream::read::Decoder::with_buffer(layer).map_err(UnpackError::Read)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(UnpackError::Read)?;
            Ok(Box::new(decoder))
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Err(UnpackError::Compression("xz")),
        [b'B', b'Z', b'h', _, b'1', b'A', b'Y', b'&', ..] => Err(UnpackError::Compression("bzip2")),
        _ => Ok(Box::new(layer)),
    }
}

/// Reads the window size from a zstd frame header (RFC 8878, 3.1.1.1). The decoder's own error for a large window has
/// no type.
fn read_zstd_window_bytes(frame: &[u8]) -> Option<u64> {
    const SINGLE_SEGMENT: u8 = 0x20;
    let [0x28, 0xb5, 0x2f, 0xfd, flags, window, ..] = *frame else { return None };
    if flags & SINGLE_SEGMENT != 0 {
        return zstd::zstd_safe::get_frame_content_size(frame).ok()?;
    }
    let base = 1024_u64.checked_shl(u32::from(window >> 3))?;
    base.checked_add((base / 8).checked_mul(u64::from(window & 7))?)
}

/// A reader that counts and hashes its data, and fails beyond a size limit.
pub(super) struct HashingReader<R> {
    inner: R,
    hash: Sha256,
    bytes: u64,
    allowed: u64,
    exhausted: bool,
}

impl<R: Read> HashingReader<R> {
    pub(super) fn new(inner: R, allowed: u64) -> Self {
        Self { inner, hash: Sha256::new(), bytes: 0, allowed, exhausted: false }
    }

    /// Whether the limit was exceeded.
    pub(super) fn is_exhausted(&self) -> bool {
        self.exhausted
    }

    /// Reads any trailing data, and returns the digest and length of the whole stream.
    pub(super) fn finish(mut self) -> io::Result<(Digest, u64)> {
        io::copy(&mut self, &mut io::sink())?;
        Ok((Digest::from_bytes(&self.hash.finalize()), self.bytes))
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.bytes = self.bytes.saturating_add(length as u64);
        if self.bytes > self.allowed {
            self.exhausted = true;
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.hash.update(buffer.get(..length).unwrap_or_default());
        Ok(length)
    }
}

/// Classifies a read error.
pub(super) fn read_error(error: io::Error, allowed: u64) -> UnpackError {
    match error.kind() {
        io::ErrorKind::FileTooLarge => {
            UnpackError::TooLarge(format!("the layer unpacks to more than {allowed} bytes"))
        }
        // Decompressors report damage as any of these.
        io::ErrorKind::InvalidData
        | io::ErrorKind::InvalidInput
        | io::ErrorKind::UnexpectedEof
        | io::ErrorKind::Other => UnpackError::Archive(error.to_string()),
        _ => UnpackError::Read(error),
    }
}
