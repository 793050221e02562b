//! The journal of a volume's file system: initializes its blocks, and enlarges it after an expansion.
//!
//! The kernel cannot resize a journal. A file of the new size is created in the mounted file system, and exchanges its
//! blocks with the journal while the file system is unmounted. Each step of the exchange writes one inode, and no block
//! ever has two owners. A power loss therefore leaves one of the two journals, and at worst leaks their blocks.

mod inode;

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use podium_init::ext4::{self, VOLUMES};
use rustix::fs::{
    AtFlags, FallocateFlags, Mode, OFlags, SeekFrom, fallocate, fstatvfs, openat, seek, unlinkat,
};

use crate::disk::VolumeFile;
use crate::error::{DiskError, failed};
use crate::ext4_metadata::{BLOCK_BYTES, FileSystem, SUPERBLOCK, SUPERBLOCK_CHECKSUM, checksum};
use crate::sparse_copy::{self, BUFFER_BYTES, Extent};
use inode::Inode;

/// The file in the volume's root directory that has the new journal's blocks, and then the old one's.
const SPARE_FILE: &str = ".podium-journal";
/// A journal is enlarged only if the free space is this many times its new size.
const FREE_SPACE_FACTOR: u64 = 4;
/// The offset of `s_jnl_blocks` in the superblock.
const JOURNAL_BACKUP: usize = 0x10c;

/// Fields of the journal's superblock (linux/jbd2.h), which are big-endian.
const JOURNAL_HEADER: [u8; 8] = [0xc0, 0x3b, 0x39, 0x98, 0, 0, 0, 4];
const JOURNAL_BLOCK_COUNT: std::ops::Range<usize> = 0x10..0x14;
/// `s_start`, which is zero while the journal is empty.
const JOURNAL_START: std::ops::Range<usize> = 0x1c..0x20;
const JOURNAL_CHECKSUM: std::ops::Range<usize> = 0xfc..0x100;
const JOURNAL_SUPERBLOCK_BYTES: usize = 1024;

/// Writes zeroes to the journal's blocks that were never written, which changes no contents. The first write to a block
/// of the file commits the disk's own journal, so each commit of the volume would cost one more flush.
///
/// Nothing else may write to the file meanwhile.
pub(crate) fn write_unwritten_blocks(volume: &VolumeFile) -> Result<(), DiskError> {
    let file = File::options().read(true).write(true).open(&volume.path);
    let file = file.map_err(failed("open", &volume.path))?;
    let extents = read_journal(&file).and_then(|(_, journal)| journal.extents());
    // Cached zeroes would count as data.
    sparse_copy::drop_cache(&file);
    for extent in extents.into_iter().flatten().filter(|extent| extent.end() <= volume.bytes) {
        fill_holes(&file, extent).map_err(failed("write to", &volume.path))?;
    }
    file.sync_all().map_err(failed("sync", &volume.path))?;
    sparse_copy::drop_cache(&file);
    Ok(())
}

fn fill_holes(file: &File, extent: Extent) -> io::Result<()> {
    let mut offset = extent.offset;
    while offset < extent.end() {
        let start = seek(file, SeekFrom::Hole(offset))?.min(extent.end());
        offset = match seek(file, SeekFrom::Data(start)) {
            Err(rustix::io::Errno::NXIO) => extent.end(),
            end => end?.min(extent.end()),
        };
        write_zeroes(file, Extent { offset: start, bytes: offset.saturating_sub(start) })?;
    }
    Ok(())
}

fn write_zeroes(file: &File, extent: Extent) -> io::Result<()> {
    let zeroes = vec![0; BUFFER_BYTES as usize];
    for offset in (extent.offset..extent.end()).step_by(zeroes.len()) {
        let bytes = BUFFER_BYTES.min(extent.end().saturating_sub(offset));
        file.write_all_at(&zeroes[..bytes as usize], offset)?;
    }
    Ok(())
}

/// Returns the size of the journal that a new volume of this size has, if the present one is smaller.
pub(crate) fn find_larger_size(device: &Path) -> Option<u64> {
    let (file_system, journal) = read_journal(&File::open(device).ok()?)?;
    let size_mib = file_system.blocks.saturating_mul(BLOCK_BYTES as u64) >> 20;
    let template = VOLUMES.iter().rfind(|template| u64::from(template.size_mib) <= size_mib)?;
    let bytes = u64::from(template.journal_mib) << 20;
    (journal.extents().is_some() && journal.size() < bytes).then_some(bytes)
}

/// Gives a file system an empty journal of `bytes`. `mounted` must be its only mount. Afterwards, also after an error,
/// the caller must mount it again and call [`remove_spare_file`].
pub(crate) fn enlarge(mounted: OwnedFd, device: &Path, bytes: u64) -> Result<(), DiskError> {
    let spare_inode =
        create_spare_file(&mounted, bytes).map_err(failed("create a file on", device))?;
    drop(mounted);
    // An exclusive open fails while the file system is mounted anywhere, and prevents a mount.
    let flags = OFlags::RDWR | OFlags::EXCL | OFlags::CLOEXEC;
    let opened = rustix::fs::open(device, flags, Mode::empty()).map_err(failed("open", device))?;
    exchange_blocks(&opened.into(), spare_inode).map_err(failed("replace the journal on", device))
}

/// Removes the file that [`enlarge`] has left, if there is one.
pub(crate) fn remove_spare_file(mounted: &OwnedFd) {
    // Usually there is none. One that cannot be removed only takes space.
    let _ = unlinkat(mounted, SPARE_FILE, AtFlags::empty());
}

/// Creates a file of zeroes, and returns its inode number.
fn create_spare_file(mounted: &OwnedFd, bytes: u64) -> io::Result<u32> {
    let space = fstatvfs(mounted)?;
    if space.f_bavail.saturating_mul(space.f_frsize) < bytes.saturating_mul(FREE_SPACE_FACTOR) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = File::from(openat(mounted, SPARE_FILE, flags, Mode::RUSR)?);
    fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
    write_zeroes(&file, Extent { offset: 0, bytes })?;
    file.sync_all()?;
    u32::try_from(file.metadata()?.ino()).map_err(io::Error::other)
}

fn exchange_blocks(device: &File, spare_inode: u32) -> io::Result<()> {
    let refusal = |reason: &str| io::Error::other(reason.to_owned());
    let (file_system, journal) = read_journal(device)
        .filter(|(file_system, _)| file_system.is_clean)
        .ok_or_else(|| refusal("the file system was not unmounted cleanly"))?;
    let spare = Inode::read(&file_system, spare_inode, &mut |block| read_block(device, block))
        .ok_or_else(|| refusal("the new file's inode is unreadable"))?;
    let find_start = |inode: &Inode| Some(inode.extents()?.first()?.offset);
    let (old_start, new_start) = find_start(&journal)
        .zip(find_start(&spare))
        .ok_or_else(|| refusal("the free space is too fragmented"))?;
    let header = read_block(device, old_start / ext4::BLOCK_BYTES)
        .and_then(|header| resize_header(header, spare.size()))
        .ok_or_else(|| refusal("the journal is not empty"))?;
    device.write_all_at(&header, new_start)?;
    spare.without_blocks().write(device)?;
    journal.with_blocks_of(&spare).write(device)?;
    spare.with_blocks_of(&journal).write(device)?;
    write_backup(device, &spare)
}

/// Changes the size in a journal's superblock. Returns `None` unless the journal is empty.
fn resize_header(mut header: Vec<u8>, bytes: u64) -> Option<Vec<u8>> {
    if !header.starts_with(&JOURNAL_HEADER) || header[JOURNAL_START] != [0; 4] {
        return None;
    }
    let blocks = u32::try_from(bytes / ext4::BLOCK_BYTES).ok()?;
    header[JOURNAL_BLOCK_COUNT].copy_from_slice(&blocks.to_be_bytes());
    header[JOURNAL_CHECKSUM].fill(0);
    let sum = checksum(!0, &header[..JOURNAL_SUPERBLOCK_BYTES]);
    header[JOURNAL_CHECKSUM].copy_from_slice(&sum.to_be_bytes());
    Some(header)
}

/// Updates the copy of the journal's inode from which e2fsck would restore it.
fn write_backup(device: &File, journal: &Inode) -> io::Result<()> {
    let mut superblock = vec![0; SUPERBLOCK.len()];
    device.read_exact_at(&mut superblock, SUPERBLOCK.start as u64)?;
    let backup = journal.backup();
    superblock[JOURNAL_BACKUP..][..backup.len()].copy_from_slice(&backup);
    let sum = checksum(!0, &superblock[..SUPERBLOCK_CHECKSUM]);
    superblock[SUPERBLOCK_CHECKSUM..].copy_from_slice(&sum.to_le_bytes());
    device.write_all_at(&superblock, SUPERBLOCK.start as u64)?;
    device.sync_data()
}

fn read_journal(device: &File) -> Option<(FileSystem, Inode)> {
    let read_block = &mut |block| read_block(device, block);
    let file_system = FileSystem::read(read_block)?;
    let journal = Inode::read(&file_system, file_system.journal_inode, read_block)?;
    Some((file_system, journal))
}

fn read_block(device: &File, number: u64) -> Option<Vec<u8>> {
    let mut block = vec![0; BLOCK_BYTES];
    device.read_exact_at(&mut block, number.checked_mul(BLOCK_BYTES as u64)?).ok()?;
    Some(block)
}
