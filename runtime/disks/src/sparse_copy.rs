//! Buffers for sparse copies with direct I/O, which skip zeroes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::{Advice, Mode, OFlags, fadvise};

/// The size of one read. Volume sizes are multiples of it.
pub(crate) const BUFFER_BYTES: u64 = 1 << 20;
/// Zeroes to compare data with. Its length is the shortest run of zeroes that a copy skips; shorter runs would cost
/// more in requests and extents than they save.
static ZEROES: [u8; 64 << 10] = [0; 64 << 10];
/// A buffer alignment that suffices for direct I/O on any disk.
const ALIGNMENT: usize = 4096;

/// A byte range of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

impl Extent {
    pub(crate) fn end(self) -> u64 {
        self.offset.saturating_add(self.bytes)
    }
}

pub(crate) fn sum(pieces: &[Extent]) -> u64 {
    pieces.iter().map(|piece| piece.bytes).sum()
}

pub(crate) fn open_direct(path: &Path, access: OFlags) -> io::Result<File> {
    Ok(rustix::fs::open(path, access | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Memory for one read of up to [`BUFFER_BYTES`], aligned for direct I/O.
pub(crate) struct Buffer(Vec<u8>);

/// The contents of one extent.
pub(crate) struct Data<'a> {
    offset: u64,
    bytes: &'a [u8],
    /// The ranges of `bytes` that contain non-zero data. Everything else is zero.
    nonzero: Vec<Range<usize>>,
}

impl Buffer {
    pub(crate) fn new() -> Self {
        Self(vec![0; BUFFER_BYTES as usize + ALIGNMENT])
    }

    /// Reads an extent, whose offset is relative to the end of the file's header.
    pub(crate) fn read(
        &mut self,
        file: &File,
        header_bytes: u64,
        extent: Extent,
    ) -> io::Result<Data<'_>> {
        let start = self.0.as_ptr().align_offset(ALIGNMENT);
        let bytes = &mut self.0[start..start + extent.bytes as usize];
        file.read_exact_at(bytes, header_bytes.saturating_add(extent.offset))?;
        let mut nonzero: Vec<Range<usize>> = Vec::new();
        for (block, offset) in bytes.chunks(ZEROES.len()).zip((0..).step_by(ZEROES.len())) {
            match nonzero.last_mut() {
                _ if ZEROES.starts_with(block) => {}
                Some(last) if last.end == offset => last.end += block.len(),
                _ => nonzero.push(offset..offset + block.len()),
            }
        }
        Ok(Data { offset: extent.offset, bytes, nonzero })
    }
}

impl Data<'_> {
    pub(crate) fn to_vec(&self) -> Vec<u8> {
        self.bytes.to_vec()
    }

    /// The extents that [`Self::write_to`] writes.
    pub(crate) fn pieces(&self) -> Vec<Extent> {
        let piece = |range: &Range<usize>| Extent {
            offset: self.offset.saturating_add(range.start as u64),
            bytes: range.len() as u64,
        };
        self.nonzero.iter().map(piece).collect()
    }

    /// Writes the non-zero ranges to another file, at the same offsets relative to the end of its header.
    pub(crate) fn write_to(&self, file: &File, header_bytes: u64) -> io::Result<()> {
        self.nonzero.iter().try_for_each(|range| {
            file.write_all_at(
                &self.bytes[range.clone()],
                header_bytes.saturating_add(self.offset).saturating_add(range.start as u64),
            )
        })
    }
}

/// Drops the file from the page cache, which its loop device bypasses. This is only an optimization.
pub(crate) fn drop_cache(file: &File) {
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}
