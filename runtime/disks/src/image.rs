//! A reader for the contents of a volume at one instant. It skips the ranges that were never written, and bypasses the
//! page cache.

use std::fs::File;
use std::path::PathBuf;
use std::time::SystemTime;

use podium_init::ext4::BLOCK_BYTES;
use rustix::fs::{OFlags, SeekFrom, seek};

use crate::capture::Capture;
use crate::disk::{Disk, VolumeFile};
use crate::error::{DiskError, failed};
use crate::free_blocks::{FreeBlocks, clear_free};
use crate::sparse_copy::{self, BUFFER_BYTES, Buffer, Data, Extent, open_direct};

/// The contents of a volume at one instant. Dropping it frees its temporary space, and can block.
#[derive(Debug)]
pub struct VolumeImage {
    /// The file whose extents show the written ranges. A volume's file gets no new holes while it has a snapshot.
    file: File,
    /// The open snapshot that has the data, if `file` may change.
    snapshot: Option<(File, Capture)>,
    /// For error messages.
    path: PathBuf,
    header_bytes: u64,
    bytes: u64,
    is_block: bool,
    pub(crate) captured_at: SystemTime,
}

impl VolumeImage {
    /// Opens a file, which must not change while it is read.
    pub(crate) fn of_file(source: &VolumeFile) -> Result<Self, DiskError> {
        let file =
            open_direct(&source.path, OFlags::RDONLY).map_err(failed("open", &source.path))?;
        // Cached zeroes would count as data.
        sparse_copy::drop_cache(&file);
        Ok(Self {
            file,
            snapshot: None,
            path: source.path.clone(),
            header_bytes: source.kind.header_bytes(),
            bytes: source.bytes,
            is_block: source.kind.block,
            captured_at: SystemTime::now(),
        })
    }

    pub(crate) fn of_capture(source: &VolumeFile, capture: Capture) -> Result<Self, DiskError> {
        let path = &capture.snapshot.path;
        let device = open_direct(path, OFlags::RDONLY).map_err(failed("open", path))?;
        Ok(Self { snapshot: Some((device, capture)), ..Self::of_file(source)? })
    }

    /// The volume's size.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads the written data in aligned chunks of `chunk_bytes`, a power of two from 4 KiB to 1 MiB, with their
    /// offsets.
    pub fn into_chunks(
        self,
        chunk_bytes: u64,
    ) -> impl Iterator<Item = Result<(u64, Vec<u8>), DiskError>> {
        let mut buffer = Buffer::new();
        let mut offset = 0;
        let mut read_next = move || {
            let Some(chunk) = self.find_chunk(offset, chunk_bytes)? else { return Ok(None) };
            offset = chunk.end();
            Ok(Some((chunk.offset, self.read(&mut buffer, chunk)?.to_vec())))
        };
        std::iter::from_fn(move || read_next().transpose())
    }

    /// Like [`Self::into_chunks`] for 1 MiB, with the free blocks of a file system zeroed. A chunk that is all free is
    /// empty and is not read.
    pub fn into_used_chunks(self) -> impl Iterator<Item = Result<(u64, Vec<u8>), DiskError>> {
        self.into_used_chunks_from(0)
    }

    /// Like [`Self::into_used_chunks`], from the chunk that has `offset` on.
    pub fn into_used_chunks_from(
        self,
        mut offset: u64,
    ) -> impl Iterator<Item = Result<(u64, Vec<u8>), DiskError>> {
        let mut buffer = Buffer::new();
        let mut free_blocks = if self.is_block {
            None
        } else {
            FreeBlocks::open(&mut |block| self.read_block(&mut buffer, block))
        };
        let mut read_next = move || {
            let Some(chunk) = self.find_chunk(offset, BUFFER_BYTES)? else { return Ok(None) };
            offset = chunk.end();
            let bits = free_blocks.as_mut().map(|free| {
                free.read_bits(chunk, &mut |block| self.read_block(&mut buffer, block))
            });
            if bits.is_some_and(|bits| bits.iter().all(|byte| *byte == 0)) {
                return Ok(Some((chunk.offset, Vec::new())));
            }
            let mut data = self.read(&mut buffer, chunk)?.to_vec();
            if let Some(bits) = bits {
                clear_free(&mut data, bits);
            }
            Ok(Some((chunk.offset, data)))
        };
        std::iter::from_fn(move || read_next().transpose())
    }

    /// After an error here, all blocks count as used, and reading them reports it.
    fn read_block(&self, buffer: &mut Buffer, block: u64) -> Option<Vec<u8>> {
        let offset = block.checked_mul(BLOCK_BYTES).filter(|offset| *offset < self.bytes)?;
        Some(self.read(buffer, Extent { offset, bytes: BLOCK_BYTES }).ok()?.to_vec())
    }

    /// Fails unless a sparse copy fits on the disk. Reads the data only if the written ranges do not fit, since many
    /// may be zeroes.
    pub(crate) fn check_space(&self, disk: &Disk) -> Result<(), DiskError> {
        let mut written_bytes = 0_u64;
        let mut offset = 0;
        while let Some(chunk) = self.find_chunk(offset, BUFFER_BYTES)? {
            written_bytes = written_bytes.saturating_add(chunk.bytes);
            offset = chunk.end();
        }
        if written_bytes <= disk.available_bytes()? {
            return Ok(());
        }
        let mut needed_bytes = 0_u64;
        self.scan(|data| {
            needed_bytes = needed_bytes.saturating_add(sparse_copy::sum(&data.pieces()));
            Ok(())
        })?;
        disk.check_space(needed_bytes)
    }

    /// Copies the data to a file without a header, and allocates only the ranges that it writes.
    pub(crate) fn copy_sparsely(&self, disk: &Disk, target: &File) -> Result<(), DiskError> {
        self.scan(|data| {
            disk.reserve(target, &data.pieces())?;
            data.write_to(target, 0).map_err(failed("write a snapshot to", &disk.folder))
        })
    }

    /// Returns an image that no longer depends on the volume's file.
    pub(crate) fn copy_to_temporary(&self, disk: &Disk) -> Result<Self, DiskError> {
        let file = disk.create_temporary()?;
        file.set_len(self.bytes).map_err(failed("lengthen a file in", &disk.folder))?;
        self.copy_sparsely(disk, &file)?;
        Ok(Self { file, snapshot: None, path: self.path.clone(), header_bytes: 0, ..*self })
    }

    pub(crate) fn scan(
        &self,
        mut visit: impl FnMut(Data<'_>) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let mut buffer = Buffer::new();
        let mut offset = 0;
        while let Some(chunk) = self.find_chunk(offset, BUFFER_BYTES)? {
            visit(self.read(&mut buffer, chunk)?)?;
            offset = chunk.end();
        }
        Ok(())
    }

    /// Finds the first chunk at or after `offset` that may contain data.
    fn find_chunk(&self, offset: u64, chunk_bytes: u64) -> Result<Option<Extent>, DiskError> {
        let data_offset =
            match seek(&self.file, SeekFrom::Data(self.header_bytes.saturating_add(offset))) {
                Err(rustix::io::Errno::NXIO) => return Ok(None),
                data_offset => data_offset
                    .map_err(failed("read", &self.path))?
                    .saturating_sub(self.header_bytes),
            };
        // The volume may have grown since it was captured.
        if data_offset >= self.bytes {
            return Ok(None);
        }
        let start = data_offset & !chunk_bytes.saturating_sub(1);
        Ok(Some(Extent { offset: start, bytes: chunk_bytes.min(self.bytes.saturating_sub(start)) }))
    }

    fn read<'a>(&self, buffer: &'a mut Buffer, chunk: Extent) -> Result<Data<'a>, DiskError> {
        let source = self.snapshot.as_ref().map_or(&self.file, |(device, _)| device);
        let data = buffer.read(source, self.header_bytes, chunk);
        if let Some((_, capture)) = &self.snapshot {
            capture.snapshot.check()?;
        }
        data.map_err(failed("read", &self.path))
    }
}
