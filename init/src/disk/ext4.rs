//! The STATE file system: made from the image's template, recognised by its superblock, grown to its partition.
//!
//! There is no mkfs and no fsck here: the template is a finished empty file system (see the image crate's
//! `template`), and after a power cut the journal does what it is for.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::mount::MountFlags;

use super::scan;
use crate::console::warn;

/// ext4's block in the template.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// The empty file system, in the initramfs.
pub(crate) const TEMPLATE: &str = "/lib/podium/state.template";
/// How the journal's own superblock begins, and where it has the number of its first transaction (linux/jbd2.h).
const JOURNAL: [u8; 8] = [0xc0, 0x3b, 0x39, 0x98, 0, 0, 0, 4];
const SEQUENCE_AT: u64 = 0x18;
const MAGIC: &[u8; 8] = b"PODEXT4\x01";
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

/// A template that cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TemplateError {
    /// The file is not there or not readable.
    #[error("reading the file-system template")]
    Read(#[source] io::Error),
    /// The file is damaged.
    #[error("the file-system template is damaged")]
    Damaged,
    /// The partition did not take it.
    #[error("writing the file system")]
    Write(#[source] io::Error),
}

/// Writes the template to a partition: all blocks but the first, then the first, which makes it a file system.
///
/// # Errors
/// [`TemplateError`].
pub(crate) fn make(template: &Path, device: &Path) -> Result<(), TemplateError> {
    let template = fs::read(template).map_err(TemplateError::Read)?;
    let (_, blocks) = unpack(&template).ok_or(TemplateError::Damaged)?;
    let partition = fs::File::options().write(true).open(device).map_err(TemplateError::Write)?;
    let (first, rest): (Vec<_>, Vec<_>) = blocks.into_iter().partition(|(number, _)| *number == 0);
    for part in [rest, first] {
        for (number, block) in part {
            let at = u64::from(number) * BLOCK_BYTES;
            partition.write_all_at(block, at).map_err(TemplateError::Write)?;
            if block.starts_with(&JOURNAL) {
                begin_elsewhere(&partition, at).map_err(TemplateError::Write)?;
            }
        }
        partition.sync_all().map_err(TemplateError::Write)?;
    }
    Ok(())
}

/// The disk may hold the journal of an earlier file system from the same template. With the same numbers, its transactions would be
/// taken for this one's after a power cut.
fn begin_elsewhere(partition: &fs::File, journal_at: u64) -> io::Result<()> {
    let mut sequence = [0u8; 4];
    rustix::rand::getrandom(&mut sequence, rustix::rand::GetRandomFlags::empty())?;
    partition.write_all_at(&sequence, journal_at + SEQUENCE_AT)
}

/// Blocks by their numbers.
pub(crate) type Blocks<'a> = Vec<(u32, &'a [u8])>;

/// How many blocks the file system of a template has, and those that are not zero.
pub(crate) fn unpack(template: &[u8]) -> Option<(u32, Blocks<'_>)> {
    let rest = template.strip_prefix(MAGIC)?;
    let (size, rest) = take_number(rest)?;
    let (count, mut rest) = take_number(rest)?;
    let mut blocks = Vec::new();
    for _ in 0..count {
        let (number, after) = take_number(rest)?;
        let (block, after) = after.split_at_checked(usize::try_from(BLOCK_BYTES).ok()?)?;
        blocks.push((number, block));
        rest = after;
    }
    rest.is_empty().then_some((size, blocks))
}

fn take_number(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (number, rest) = bytes.split_first_chunk::<4>()?;
    Some((u32::from_le_bytes(*number), rest))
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
    let wanted = partition_bytes / BLOCK_BYTES;
    let statistics = rustix::fs::statvfs(mount_point)?;
    let present = statistics.f_blocks * statistics.f_frsize / BLOCK_BYTES;
    // What statvfs counts lacks the file system's own tables, so the kernel is asked when in doubt: it knows.
    if present + present / 16 >= wanted {
        return Ok(false);
    }
    super::ioctl::ext4_resize(&fs::File::open(mount_point)?, wanted)?;
    Ok(true)
}

/// Gives the file system a UUID of its own: the template's is the same on every machine.
///
/// # Errors
/// The kernel's.
fn new_uuid(mount_point: &Path) -> io::Result<()> {
    let mut uuid = [0u8; 16];
    rustix::rand::getrandom(&mut uuid, rustix::rand::GetRandomFlags::empty())?;
    super::ioctl::ext4_set_uuid(&fs::File::open(mount_point)?, uuid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(blocks: &[(u32, u8)]) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(1024u32.to_le_bytes());
        bytes.extend(u32::try_from(blocks.len()).expect("few").to_le_bytes());
        for (number, fill) in blocks {
            bytes.extend(number.to_le_bytes());
            bytes.extend(vec![*fill; 4096]);
        }
        bytes
    }

    #[test]
    fn a_template_lands_on_its_blocks() {
        let folder = tempfile::tempdir().expect("a folder");
        let (source, device) = (folder.path().join("template"), folder.path().join("device"));
        fs::write(&source, template(&[(0, 7), (3, 9)])).expect("written");
        fs::File::create(&device).expect("made").set_len(16 * 4096).expect("sized");
        assert_eq!(probe(&device).expect("read"), PartitionContents::Empty);
        make(&source, &device).expect("written");
        let bytes = fs::read(&device).expect("read");
        let fills: Vec<u8> = bytes.chunks(4096).map(|block| block[0]).collect();
        assert_eq!(fills, [7, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(probe(&device).expect("read"), PartitionContents::Foreign);
    }

    #[test]
    fn a_cut_template_is_damaged_and_nothing_is_written() {
        let bytes = template(&[(0, 7)]);
        assert!(unpack(&bytes).is_some());
        assert!(unpack(&bytes[..bytes.len() - 1]).is_none());
        assert!(unpack(b"PODEXT4\x02").is_none());
    }

    #[test]
    fn ext4_is_known_by_its_superblock() {
        let mut start = vec![0u8; 64 * 1024];
        start[SUPERBLOCK_AT + 56] = 0x53;
        start[SUPERBLOCK_AT + 57] = 0xEF;
        assert_eq!(classify(&start), PartitionContents::Ext4);
        assert_eq!(classify(&[]), PartitionContents::Empty);
    }
}
