//! ext4 support for STATE: creation from the image's template, detection by superblock, and online resize.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

pub(crate) use podium_init::ext4::{BLOCK_BYTES, TemplateError, make, unpack};
use podium_init::ext4::{BLOCKS_MAX, Repair, UNFORMATTED, has_errors, repair, resize, set_uuid};
use rustix::mount::MountFlags;

use super::scan;
use crate::console::warn;
use crate::hardware_wait;

/// The empty file system, in the initramfs.
pub(crate) const TEMPLATE: &str = "/lib/podium/state.template";
const SUPERBLOCK_AT: usize = 1024;

/// Result of probing a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartitionContents {
    /// The first block is zeroed or starts with [`UNFORMATTED`].
    Empty,
    /// An ext4 file system.
    Ext4,
    /// Unrecognized data.
    Foreign,
}

/// Classifies a partition by its first blocks.
pub(crate) fn probe(device: &Path) -> io::Result<PartitionContents> {
    let mut start = vec![0u8; 64 * 1024];
    fs::File::open(device)?.read_exact_at(&mut start, 0)?;
    Ok(classify(&start))
}

fn classify(start: &[u8]) -> PartitionContents {
    if start.starts_with(UNFORMATTED) {
        return PartitionContents::Empty;
    }
    if start.get(SUPERBLOCK_AT + 56..SUPERBLOCK_AT + 58) == Some(&[0x53, 0xEF]) {
        return PartitionContents::Ext4;
    }
    // Check only the first block. It is written last, so a file system whose creation was interrupted counts as empty and is recreated.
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
    if has_errors(device)? {
        let _wait = hardware_wait::begin(hardware_wait::GROW_TIMEOUT);
        warn(&format!("the file system on {} has errors; running e2fsck", device.display()));
        // A machine that does not boot cannot be inspected, and the store verifies its own files.
        if let Err(error) = repair(device, Repair::Safe) {
            warn(&format!("cannot repair the file system on {}: {error}", device.display()));
        }
    }
    rustix::mount::mount(device, folder, "ext4", flags, Some(options))?;
    if let Err(error) = grow(folder, scan::bytes_of(device)) {
        warn(&format!("{} could not be grown to its partition: {error}", folder.display()));
    }
    if made && let Err(error) = new_uuid(folder) {
        warn(&format!("cannot assign a new file system UUID to {}: {error}", folder.display()));
    }
    Ok(())
}

/// Grows the mounted file system to the partition's size, if it is smaller.
fn grow(mount_point: &Path, partition_bytes: u64) -> io::Result<bool> {
    let _wait = hardware_wait::begin(hardware_wait::GROW_TIMEOUT);
    let wanted = (partition_bytes / BLOCK_BYTES).min(BLOCKS_MAX);
    if wanted == BLOCKS_MAX {
        warn(&format!("{} uses only the first 63 TiB of its disk", mount_point.display()));
    }
    let statistics = rustix::fs::statvfs(mount_point)?;
    let present = statistics.f_blocks.saturating_mul(statistics.f_frsize) / BLOCK_BYTES;
    // statvfs excludes file system metadata, so the comparison is approximate. If in doubt, let the kernel decide.
    if present.saturating_add(present / 16) >= wanted {
        return Ok(false);
    }
    resize(&fs::File::open(mount_point)?, wanted)?;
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
    fn marked_partition_is_empty_whatever_follows_the_mark() {
        let mut start = [0x53, 0xEF].repeat(32 * 1024);
        assert_eq!(classify(&start), PartitionContents::Ext4);
        start[..19].copy_from_slice(b"PODIUM-UNFORMATTED\0");
        assert_eq!(classify(&start), PartitionContents::Empty);
    }
}
