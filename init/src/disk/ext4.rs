//! The STATE file system: made from the image's template, recognised by its superblock, grown to its partition.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

pub(crate) use podium_init::ext4::{BLOCK_BYTES, TemplateError, make, unpack};
use podium_init::ext4::{resize, set_uuid};
use rustix::mount::MountFlags;

use super::scan;
use crate::console::warn;
use crate::hardware_wait;

/// The empty file system, in the initramfs.
pub(crate) const TEMPLATE: &str = "/lib/podium/state.template";
const SUPERBLOCK_AT: usize = 1024;

/// What a partition holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartitionContents {
    /// Nothing: its beginning is zero.
    Empty,
    /// An ext4 file system.
    Ext4,
    /// Something else.
    Foreign,
}

/// Looks at the beginning of a partition.
///
/// # Errors
/// The device's.
pub(crate) fn probe(device: &Path) -> io::Result<PartitionContents> {
    let mut start = vec![0u8; 64 * 1024];
    fs::File::open(device)?.read_exact_at(&mut start, 0)?;
    Ok(classify(&start))
}

fn classify(start: &[u8]) -> PartitionContents {
    if start.get(SUPERBLOCK_AT + 56..SUPERBLOCK_AT + 58) == Some(&[0x53, 0xEF]) {
        return PartitionContents::Ext4;
    }
    // Only the first block counts: the template's is written last, so a file system whose making was cut short is
    // empty here whatever follows, and is made again.
    let first = start.get(..usize::try_from(BLOCK_BYTES).unwrap_or_default()).unwrap_or_default();
    if first.iter().all(|byte| *byte == 0) {
        PartitionContents::Empty
    } else {
        PartitionContents::Foreign
    }
}

/// Mounts a file system, grows it to its device, and gives it a UUID of its own if it was `made` just now.
pub(crate) fn mount(device: &Path, folder: &Path, options: &CStr, made: bool) -> io::Result<()> {
    let flags = MountFlags::NOATIME | MountFlags::NODEV;
    rustix::mount::mount(device, folder, "ext4", flags, Some(options))?;
    if let Err(error) = grow(folder, scan::bytes_of(device)) {
        warn(&format!("{} could not be grown to its partition: {error}", folder.display()));
    }
    if made && let Err(error) = new_uuid(folder) {
        warn(&format!("{} keeps the template's UUID: {error}", folder.display()));
    }
    Ok(())
}

/// Grows the mounted file system to the partition's size, if it is smaller.
///
/// # Errors
/// The kernel's.
fn grow(mount_point: &Path, partition_bytes: u64) -> io::Result<bool> {
    let _wait = hardware_wait::begin(hardware_wait::GROW_TIMEOUT);
    let wanted = partition_bytes / BLOCK_BYTES;
    let statistics = rustix::fs::statvfs(mount_point)?;
    let present = statistics.f_blocks.saturating_mul(statistics.f_frsize) / BLOCK_BYTES;
    // What statvfs counts lacks the file system's own tables, so the kernel is asked when in doubt: it knows.
    if present.saturating_add(present / 16) >= wanted {
        return Ok(false);
    }
    resize(&fs::File::open(mount_point)?, wanted)?;
    Ok(true)
}

/// Gives the file system a UUID of its own: the template's is the same on every machine.
///
/// # Errors
/// The kernel's.
fn new_uuid(mount_point: &Path) -> io::Result<()> {
    let mut uuid = [0u8; 16];
    rustix::rand::getrandom(&mut uuid, rustix::rand::GetRandomFlags::empty())?;
    set_uuid(&fs::File::open(mount_point)?, uuid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ext4_is_known_by_its_superblock() {
        let mut start = vec![0u8; 64 * 1024];
        start[SUPERBLOCK_AT + 56] = 0x53;
        start[SUPERBLOCK_AT + 57] = 0xEF;
        assert_eq!(classify(&start), PartitionContents::Ext4);
        assert_eq!(classify(&[]), PartitionContents::Empty);
        assert_eq!(classify(&[7; 4096]), PartitionContents::Foreign);
    }
}
