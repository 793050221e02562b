//! Bounded reads from a block device whose contents are untrusted.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::{Advice, OFlags, fadvise};

pub(super) struct Reader {
    file: File,
    /// The size of the device.
    pub(super) bytes: u64,
}

impl Reader {
    pub(super) fn open(node: &Path, bytes: u64) -> io::Result<Self> {
        let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
        let file = File::options().read(true).custom_flags(nonblocking).open(node)?;
        // Turns off read-ahead.
        fadvise(&file, 0, None, Advice::Random)?;
        Ok(Self { file, bytes })
    }

    /// Returns no bytes for a range that is not entirely on the device.
    pub(super) fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        if offset.saturating_add(length as u64) > self.bytes {
            return Ok(Vec::new());
        }
        let mut buffer = vec![0; length];
        self.file.read_exact_at(&mut buffer, offset)?;
        Ok(buffer)
    }

    pub(super) fn has(&self, offset: u64, expected: &[u8]) -> io::Result<bool> {
        Ok(self.read(offset, expected.len())? == expected)
    }

    /// Reads a little-endian number. It is 0 beyond the end of the device.
    pub(super) fn read_u32(&self, offset: u64) -> io::Result<u32> {
        Ok(self.read(offset, 4)?.try_into().map_or(0, u32::from_le_bytes))
    }
}
