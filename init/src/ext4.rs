//! ext4 without mkfs: a file system is written from a template, and grown by the kernel once it is mounted.
//!
//! A template is a finished empty file system of which only the blocks are kept that hold something (the image crate's `template`
//! makes them). STATE and the disks of the config come from one, volumes from the largest of [`VOLUMES`] that fits. There is no fsck
//! either: after a power cut the journal does what it is for.

mod ioctl;

use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

pub use ioctl::{freeze, resize, set_uuid, thaw};

/// ext4's block in the templates.
pub const BLOCK_BYTES: u64 = 4096;
/// Where the initramfs has the templates.
pub const TEMPLATES: &str = "/lib/podium";
/// How the journal's own superblock begins, and where it has the number of its first transaction (linux/jbd2.h).
const JOURNAL: [u8; 8] = [0xc0, 0x3b, 0x39, 0x98, 0, 0, 0, 4];
const SEQUENCE_AT: u64 = 0x18;
const MAGIC: &[u8; 8] = b"PODEXT4\x01";
/// Where a file system has its superblock, and that its UUID and the two halves of its number of blocks (fs/ext4/ext4.h).
const SUPERBLOCK_AT: u64 = 1024;
const UUID_AT: u64 = 0x68;
const BLOCKS_AT: [u64; 2] = [0x04, 0x150];

/// An empty file system for volumes. They differ in their journals, which is the one thing that does not grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeTemplate {
    /// Its file among the [`TEMPLATES`].
    pub name: &'static str,
    /// The file system before it is grown.
    pub size_mib: u32,
    /// Its journal.
    pub journal_mib: u32,
}

/// The smallest has the least journal that ext4 can have, and is the smallest volume that there is.
pub const VOLUMES: [VolumeTemplate; 3] = [
    VolumeTemplate { name: "small.template", size_mib: 16, journal_mib: 4 },
    VolumeTemplate { name: "medium.template", size_mib: 256, journal_mib: 16 },
    VolumeTemplate { name: "large.template", size_mib: 2048, journal_mib: 64 },
];

/// That of all [`VOLUMES`]: a file system that has it was never used.
pub const VOLUME_UUID: [u8; 16] = *b"podium-volume-01";

/// A template that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TemplateError {
    /// The file is not there or not readable.
    #[error("reading the file-system template")]
    Read(#[source] io::Error),
    /// The file is damaged.
    #[error("the file-system template is damaged")]
    Damaged,
    /// The partition or the file did not take it.
    #[error("writing the file system")]
    Write(#[source] io::Error),
}

/// Writes the template to a partition or a file: all blocks but the first, then the first, which makes it a file system.
///
/// # Errors
/// [`TemplateError`].
pub fn make(template: &Path, device: &Path) -> Result<(), TemplateError> {
    let partition = fs::File::options().write(true).open(device).map_err(TemplateError::Write)?;
    write(template, &partition, 0, begin_elsewhere)
}

/// The same into a file that is all zeroes, so many bytes behind its beginning. It comes out the same each time.
///
/// # Errors
/// [`TemplateError`].
pub fn make_in_zeroes(template: &Path, file: &fs::File, from: u64) -> Result<(), TemplateError> {
    write(template, file, from, |_, _| Ok(()))
}

fn write(
    template: &Path,
    to: &fs::File,
    from: u64,
    at_journal: fn(&fs::File, u64) -> io::Result<()>,
) -> Result<(), TemplateError> {
    let template = fs::read(template).map_err(TemplateError::Read)?;
    let (_, blocks) = unpack(&template).ok_or(TemplateError::Damaged)?;
    let (first, rest): (Vec<_>, Vec<_>) = blocks.into_iter().partition(|(number, _)| *number == 0);
    for part in [rest, first] {
        for (number, block) in part {
            let at = from.saturating_add(u64::from(number).saturating_mul(BLOCK_BYTES));
            to.write_all_at(block, at).map_err(TemplateError::Write)?;
            if block.starts_with(&JOURNAL) {
                at_journal(to, at).map_err(TemplateError::Write)?;
            }
        }
        to.sync_all().map_err(TemplateError::Write)?;
    }
    Ok(())
}

/// The disk may hold the journal of an earlier file system from the same template. With the same numbers, its transactions would be
/// taken for this one's after a power cut.
fn begin_elsewhere(partition: &fs::File, journal_at: u64) -> io::Result<()> {
    let mut sequence = [0u8; 4];
    rustix::rand::getrandom(&mut sequence, rustix::rand::GetRandomFlags::empty())?;
    partition.write_all_at(&sequence, journal_at.saturating_add(SEQUENCE_AT))
}

/// Blocks by their numbers.
pub type Blocks<'a> = Vec<(u32, &'a [u8])>;

/// How many blocks the file system of a template has, and those that are not zero.
pub fn unpack(template: &[u8]) -> Option<(u32, Blocks<'_>)> {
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

/// What a file system says of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// Which it is.
    pub uuid: [u8; 16],
    /// How large it is.
    pub blocks: u64,
}

impl Superblock {
    /// Of the file system on a device, mounted or not.
    ///
    /// # Errors
    /// The device's.
    pub fn read(device: &fs::File) -> io::Result<Self> {
        let (mut uuid, mut blocks) = ([0; 16], [[0; 4]; 2]);
        device.read_exact_at(&mut uuid, SUPERBLOCK_AT + UUID_AT)?;
        for (half, at) in blocks.iter_mut().zip(BLOCKS_AT) {
            device.read_exact_at(half, SUPERBLOCK_AT.saturating_add(at))?;
        }
        let [low, high] = blocks.map(|half| u64::from(u32::from_le_bytes(half)));
        Ok(Self { uuid, blocks: (high << 32) | low })
    }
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
        make(&source, &device).expect("written");
        let bytes = fs::read(&device).expect("read");
        let fills: Vec<u8> = bytes.chunks(4096).map(|block| block[0]).collect();
        assert_eq!(fills, [7, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn a_cut_template_is_damaged_and_nothing_is_written() {
        let bytes = template(&[(0, 7)]);
        assert!(unpack(&bytes).is_some());
        assert!(unpack(&bytes[..bytes.len() - 1]).is_none());
        assert!(unpack(b"PODEXT4\x02").is_none());
    }
}
