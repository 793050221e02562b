//! ext4 support for STATE: creation from the image's template, detection by superblock, and online resize.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

pub(crate) use podium_init::ext4::{BLOCK_BYTES, TemplateError, make, unpack};
use podium_init::ext4::{BLOCKS_MAX, UNFORMATTED, has_backup_superblock, resize, set_uuid};
use rustix::mount::MountFlags;

use super::{repair, scan};
use crate::console::warn;
use crate::hardware_wait;

/// The empty file system, in the initramfs.
pub(crate) const TEMPLATE: &str = "/lib/podium/state.template";
const SUPERBLOCK_AT: usize = 1024;
/// The description of [`PartitionContents::Zeroed`].
pub(crate) const ZEROED: &str = "holds a file system whose first MiB is zeroed; it is left alone, so that e2fsck on another \
computer can recover files";

/// Result of probing a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartitionContents {
    /// The first block starts with [`UNFORMATTED`], or is zeroed and no used file system follows.
    Empty,
    /// An ext4 file system.
    Ext4,
    /// A used file system without its first MiB: damage, or a reset by 0.3.0 or earlier. It is neither repaired nor
    /// formatted.
    Zeroed,
    /// Unrecognized data.
    Foreign,
}

/// Classifies a partition by its first blocks.
pub(crate) fn probe(device: &Path) -> io::Result<PartitionContents> {
    let mut start = vec![0u8; usize::try_from(scan::END_BYTES).map_err(io::Error::other)?];
    fs::File::open(device)?.read_exact_at(&mut start, 0)?;
    let contents = classify(&start);
    let is_certain = contents == PartitionContents::Ext4 || start.starts_with(UNFORMATTED);
    if is_certain || !has_lost_superblock(device, &start)? {
        return Ok(contents);
    }
    let is_zeroed = start.iter().all(|byte| *byte == 0);
    Ok(if is_zeroed { PartitionContents::Zeroed } else { PartitionContents::Ext4 })
}

/// Whether the partition holds a used file system whose first superblock is damaged. Another file system that has
/// replaced ours may have left a backup superblock, so the first group descriptor must also match its backup in the
/// block numbers, which never change.
fn has_lost_superblock(device: &Path, start: &[u8]) -> io::Result<bool> {
    const BACKUP_DESCRIPTOR_AT: u64 = 32769 * BLOCK_BYTES;
    let mut block_numbers = [0; 12];
    match fs::File::open(device)?.read_exact_at(&mut block_numbers, BACKUP_DESCRIPTOR_AT) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
        read => read?,
    }
    let matches_backup = start.get(4096..4108) == Some(&block_numbers);
    let is_zeroed = classify(start) == PartitionContents::Empty;
    Ok((matches_backup || is_zeroed) && has_backup_superblock(device)?)
}

/// Whether the partition starts with a superblock or with [`UNFORMATTED`]. Any other signature on it is then a
/// leftover.
pub(super) fn has_signature(partition: &fs::File) -> io::Result<bool> {
    let mut start = [0; 2 * SUPERBLOCK_AT];
    partition.read_exact_at(&mut start, 0)?;
    Ok(start.starts_with(UNFORMATTED) || classify(&start) == PartitionContents::Ext4)
}

/// Classifies a partition by its first bytes: the marker of an unformatted partition, ext4's magic number, or zeroes.
fn classify(start: &[u8]) -> PartitionContents {
    if start.starts_with(UNFORMATTED) {
        return PartitionContents::Empty;
    }
    if start.get(SUPERBLOCK_AT + 56..SUPERBLOCK_AT + 58) == Some(&[0x53, 0xEF]) {
        return PartitionContents::Ext4;
    }
    // Check only the first block. It is written last, so a file system whose creation was interrupted counts as empty
    // and is recreated.
    let first = start.get(..usize::try_from(BLOCK_BYTES).unwrap_or_default()).unwrap_or_default();
    if first.iter().all(|byte| *byte == 0) {
        PartitionContents::Empty
    } else {
        PartitionContents::Foreign
    }
}

/// Mounts a file system and grows it to fill its device. If it was just created (`made`), also assigns a new UUID.
pub(crate) fn mount(device: &Path, folder: &Path, options: &CStr, made: bool) -> io::Result<()> {
    let flags = MountFlags::NOATIME | MountFlags::NODEV;
    repair::mount_repairing(device, folder, || {
        Ok(rustix::mount::mount(device, folder, "ext4", flags, Some(options))?)
    })?;
    if let Err(error) = grow(folder, scan::bytes_of(device)) {
        warn(&format!("{} could not be grown to its partition: {error}", folder.display()));
    }
    if made && let Err(error) = new_uuid(folder) {
        warn(&format!("cannot assign a new file system UUID to {}: {error}", folder.display()));
    }
    Ok(())
}

/// Grows the mounted file system to the partition's size, if it is smaller. Returns whether it requested a resize.
fn grow(mount_point: &Path, partition_bytes: u64) -> io::Result<bool> {
    let _wait = hardware_wait::begin(hardware_wait::GROW_TIMEOUT);
    let desired_blocks = (partition_bytes / BLOCK_BYTES).min(BLOCKS_MAX);
    if desired_blocks == BLOCKS_MAX {
        warn(&format!("{} uses only the first 63 TiB of its disk", mount_point.display()));
    }
    let statistics = rustix::fs::statvfs(mount_point)?;
    let current_blocks = statistics.f_blocks.saturating_mul(statistics.f_frsize) / BLOCK_BYTES;
    // statvfs excludes file system metadata, so the comparison is approximate. If in doubt, let the kernel decide.
    if current_blocks.saturating_add(current_blocks / 16) >= desired_blocks {
        return Ok(false);
    }
    resize(&fs::File::open(mount_point)?, desired_blocks)?;
    Ok(true)
}

/// Assigns a random UUID, because the template's is the same on every machine.
fn new_uuid(mount_point: &Path) -> io::Result<()> {
    let mut uuid = [0u8; 16];
    rustix::rand::getrandom(&mut uuid, rustix::rand::GetRandomFlags::empty())?;
    set_uuid(&fs::File::open(mount_point)?, uuid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ext4_is_detected_by_superblock() {
        let mut start = vec![0u8; 64 * 1024];
        start[SUPERBLOCK_AT + 56] = 0x53;
        start[SUPERBLOCK_AT + 57] = 0xEF;
        assert_eq!(classify(&start), PartitionContents::Ext4);
        assert_eq!(classify(&[]), PartitionContents::Empty);
        assert_eq!(classify(&[7; 4096]), PartitionContents::Foreign);
    }

    #[test]
    fn used_file_system_without_its_first_superblock_is_not_formatted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut mke2fs = std::process::Command::new("/usr/sbin/mke2fs");
        mke2fs.args(["-qFt", "ext4", "-b", "4096"]).arg(file.path()).arg("256M");
        assert!(mke2fs.status().unwrap().success());
        let probe_after = |offset, bytes: &[u8]| {
            file.as_file().write_all_at(bytes, offset).unwrap();
            probe(file.path()).unwrap()
        };
        assert_eq!(probe_after(0, &[0; 4096]), PartitionContents::Empty, "never mounted");
        assert_eq!(probe_after((128 << 20) + 0x2c, &[1; 4]), PartitionContents::Ext4);
        assert_eq!(probe_after(0, &[7; 4096]), PartitionContents::Ext4);
        assert_eq!(probe_after(0, &[7; 8192]), PartitionContents::Foreign);
        assert_eq!(probe_after(0, &vec![0; 1 << 20]), PartitionContents::Zeroed);
        assert_eq!(probe_after(0, UNFORMATTED), PartitionContents::Empty);
    }

    #[test]
    fn marked_partition_is_empty_whatever_follows_the_mark() {
        let mut start = [0x53, 0xEF].repeat(32 * 1024);
        assert_eq!(classify(&start), PartitionContents::Ext4);
        start[..19].copy_from_slice(b"PODIUM-UNFORMATTED\0");
        assert_eq!(classify(&start), PartitionContents::Empty);
    }
}
