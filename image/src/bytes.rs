//! Bounds-checked helpers for reading and writing binary formats.

/// The buffer ends before the requested field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the data ends before byte {0}")]
pub struct Truncated(pub usize);

/// Returns `length` bytes at `offset`.
pub fn slice(bytes: &[u8], offset: usize, length: usize) -> Result<&[u8], Truncated> {
    let end = offset.checked_add(length).ok_or(Truncated(usize::MAX))?;
    bytes.get(offset..end).ok_or(Truncated(end))
}

fn array<const N: usize>(bytes: &[u8], offset: usize) -> Result<[u8; N], Truncated> {
    slice(bytes, offset, N)?.try_into().map_err(|_| Truncated(offset))
}

/// Reads a little-endian `u16` at `offset`.
pub fn u16_le(bytes: &[u8], offset: usize) -> Result<u16, Truncated> {
    array(bytes, offset).map(u16::from_le_bytes)
}

/// Reads a little-endian `u32` at `offset`.
pub fn u32_le(bytes: &[u8], offset: usize) -> Result<u32, Truncated> {
    array(bytes, offset).map(u32::from_le_bytes)
}

/// Reads a little-endian `u64` at `offset`.
pub fn u64_le(bytes: &[u8], offset: usize) -> Result<u64, Truncated> {
    array(bytes, offset).map(u64::from_le_bytes)
}

/// Overwrites the bytes at `offset`.
pub fn put(bytes: &mut [u8], offset: usize, value: &[u8]) -> Result<(), Truncated> {
    let end = offset.checked_add(value.len()).ok_or(Truncated(usize::MAX))?;
    bytes.get_mut(offset..end).ok_or(Truncated(end))?.copy_from_slice(value);
    Ok(())
}

/// Rounds up to a multiple of `alignment` (a power of two).
pub fn align(value: usize, alignment: usize) -> usize {
    value.div_ceil(alignment.max(1)) * alignment.max(1)
}

/// SHA-256 as lower-case hexadecimal.
pub fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref())
}
