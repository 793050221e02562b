//! Detection of file systems, RAID members and encrypted volumes, with the names that blkid gives them.
//!
//! A magic number is enough, and no checksum is verified: a damaged superblock must not make a disk look blank.
//! `wipefs` erases the same bytes.

use std::io;

use super::description::{Description, encode, escape};
use super::reader::Reader;
use formats::FORMATS;

mod formats;

const MD_MAGIC: u32 = 0xa92b_4efc;
const ZFS_UBERBLOCK_MAGIC: u64 = 0x00ba_b10c;

/// The values of `ID_FS_USAGE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Usage {
    FileSystem,
    Raid,
    Crypto,
    Other,
}

/// The contents of a device.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Signature {
    kind: &'static str,
    usage: Usage,
    uuid: String,
    label: Vec<u8>,
}

/// The position of a magic number.
#[derive(Clone, Copy)]
enum Position {
    At(u64),
    /// The distance from the end of the device.
    BeforeEnd(u64),
}

/// The position and form of a format's UUID.
#[derive(Clone, Copy)]
enum Uuid {
    Absent,
    Binary(u64),
    /// The 36 characters of the usual form.
    Text(u64),
    /// The four-byte volume serial number of FAT.
    FatSerial(u64),
    NtfsSerial(u64),
}

/// A format whose fields have fixed positions.
struct Format {
    kind: &'static str,
    usage: Usage,
    /// Any of these identifies the format.
    magic_numbers: &'static [(Position, &'static [u8])],
    uuid: Uuid,
    /// Offset and length.
    label: Option<(u64, usize)>,
}

impl Signature {
    /// Whether the first sector can be mistaken for an MBR.
    pub(super) fn has_boot_sector(&self) -> bool {
        ["vfat", "exfat", "ntfs", "BitLocker"].contains(&self.kind)
    }

    pub(super) fn describe(&self) -> Description {
        let usage = match self.usage {
            Usage::FileSystem => "filesystem",
            Usage::Raid => "raid",
            Usage::Crypto => "crypto",
            Usage::Other => "other",
        };
        let encoded_uuid = encode(self.uuid.as_bytes());
        let encoded_label = encode(&self.label);
        let mut description = Description::default();
        description.set("ID_FS_TYPE", self.kind);
        description.set("ID_FS_USAGE", usage);
        description.set("ID_FS_UUID", escape(self.uuid.as_bytes()));
        description.set("ID_FS_UUID_ENC", &encoded_uuid);
        description.set("ID_FS_LABEL", escape(&self.label));
        description.set("ID_FS_LABEL_ENC", &encoded_label);
        // All members of an array have its UUID and name.
        if self.usage != Usage::Raid {
            description.add_link("disk/by-uuid", &encoded_uuid);
            description.add_link("disk/by-label", &encoded_label);
        }
        description
    }
}

/// Returns the first signature that matches. RAID comes first, because a mirror's member also shows its file system.
pub(super) fn find(device: &Reader) -> io::Result<Option<Signature>> {
    for find_member in [find_md, find_old_md, find_lvm] {
        if let Some(signature) = find_member(device)? {
            return Ok(Some(signature));
        }
    }
    for format in FORMATS {
        if format.matches(device)? {
            return format.read(device).map(Some);
        }
    }
    find_zfs(device)
}

impl Format {
    fn matches(&self, device: &Reader) -> io::Result<bool> {
        for (position, magic) in self.magic_numbers {
            let offset = match *position {
                Position::At(offset) => offset,
                Position::BeforeEnd(distance) => device.bytes.saturating_sub(distance),
            };
            if device.has(offset, magic)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn read(&self, device: &Reader) -> io::Result<Signature> {
        let kind = if self.kind == "ext" { name_ext(device)? } else { self.kind };
        let mut label = match self.label {
            Some((offset, length)) => read_text(device, offset, length)?,
            None => Vec::new(),
        };
        if kind == "vfat" && label == b"NO NAME" {
            label.clear();
        }
        Ok(Signature { kind, usage: self.usage, uuid: self.uuid.read(device)?, label })
    }
}

impl Uuid {
    fn read(self, device: &Reader) -> io::Result<String> {
        let read_reversed = |offset, length| {
            let bytes = device.read(offset, length)?;
            io::Result::Ok(hex::encode_upper(Vec::from_iter(bytes.into_iter().rev())))
        };
        Ok(match self {
            Self::Absent => String::new(),
            Self::Binary(offset) => format_uuid(&device.read(offset, 16)?),
            Self::Text(offset) => escape(&read_text(device, offset, 36)?),
            Self::FatSerial(offset) => insert_hyphens(&read_reversed(offset, 4)?, &[4, 4]),
            Self::NtfsSerial(offset) => read_reversed(offset, 8)?,
        })
    }
}

/// Reads a field that is padded with NUL or spaces.
fn read_text(device: &Reader, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let field = device.read(offset, length)?;
    let text = field.split(|byte| *byte == 0).next().unwrap_or_default();
    Ok(text.trim_ascii_end().to_vec())
}

/// The nil UUID has no text.
fn format_uuid(bytes: &[u8]) -> String {
    if bytes.iter().all(|byte| *byte == 0) {
        return String::new();
    }
    insert_hyphens(&hex::encode(bytes), &[8, 4, 4, 4, 12])
}

fn insert_hyphens(text: &str, group_lengths: &[usize]) -> String {
    let mut characters = text.chars();
    let groups = group_lengths.iter().map(|length| characters.by_ref().take(*length).collect());
    Vec::<String>::from_iter(groups).join("-")
}

/// Names a file system of the ext family by its features (ext4(5)).
fn name_ext(device: &Reader) -> io::Result<&'static str> {
    const HAS_JOURNAL: u32 = 0x4;
    const JOURNAL_DEVICE: u32 = 0x8;
    /// `filetype`, `needs_recovery` and `meta_bg`.
    const EXT3_INCOMPATIBLE: u32 = 0x16;
    /// `sparse_super`, `large_file` and `btree_dir`.
    const EXT3_READ_ONLY: u32 = 0x7;
    let compatible = device.read_u32(0x45c)?;
    let incompatible = device.read_u32(0x460)?;
    let read_only = device.read_u32(0x464)?;
    Ok(if incompatible & JOURNAL_DEVICE != 0 {
        "jbd"
    } else if incompatible & !EXT3_INCOMPATIBLE != 0 || read_only & !EXT3_READ_ONLY != 0 {
        "ext4"
    } else if compatible & HAS_JOURNAL != 0 {
        "ext3"
    } else {
        "ext2"
    })
}

/// Finds an md superblock of version 1.0, 1.1 or 1.2 (linux/raid/md_p.h).
fn find_md(device: &Reader) -> io::Result<Option<Signature>> {
    let near_end = device.bytes.saturating_sub(8192) & !4095;
    for start in [near_end, 0, 4096] {
        let field = |offset: u64| start.saturating_add(offset);
        // A superblock records its sector. That of a disk's last partition does not belong to the disk.
        let sector = (start / 512).to_le_bytes();
        if device.read_u32(start)? == MD_MAGIC && device.has(field(144), &sector)? {
            let uuid = Uuid::Binary(field(16)).read(device)?;
            let label = read_text(device, field(32), 32)?;
            return Ok(Some(Signature {
                kind: "linux_raid_member",
                usage: Usage::Raid,
                uuid,
                label,
            }));
        }
    }
    Ok(None)
}

/// Finds an md superblock of version 0.90, whose UUID is four separate numbers.
fn find_old_md(device: &Reader) -> io::Result<Option<Signature>> {
    let start = (device.bytes & !0xffff).saturating_sub(0x1_0000);
    if device.read_u32(start)? != MD_MAGIC {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    for offset in [20, 52, 56, 60] {
        bytes.extend(device.read_u32(start.saturating_add(offset))?.to_be_bytes());
    }
    let uuid = format_uuid(&bytes);
    Ok(Some(Signature { kind: "linux_raid_member", usage: Usage::Raid, uuid, label: Vec::new() }))
}

/// The label of a physical volume is in one of the first four sectors.
fn find_lvm(device: &Reader) -> io::Result<Option<Signature>> {
    for start in [0_u64, 512, 1024, 1536] {
        if device.has(start, b"LABELONE")? && device.has(start.saturating_add(24), b"LVM2 001")? {
            let id = escape(&device.read(start.saturating_add(32), 32)?);
            let uuid = insert_hyphens(&id, &[6, 4, 4, 4, 4, 4, 6]);
            let label = Vec::new();
            return Ok(Some(Signature { kind: "LVM2_member", usage: Usage::Raid, uuid, label }));
        }
    }
    Ok(None)
}

/// A ZFS label has a list of properties at 16 KiB and a ring of uberblocks at 128 KiB. Older versions of `wipefs` erase
/// the uberblocks' magic numbers, and newer ones the header of the list.
fn find_zfs(device: &Reader) -> io::Result<Option<Signature>> {
    const XDR_LIST_HEADER: &[u8] = b"\x01\x01\0\0\0\0\0\0\0\0\0\x01";
    for label in [0_u64, 256 << 10] {
        if !device.has(label.saturating_add(16 << 10), XDR_LIST_HEADER)? {
            continue;
        }
        let ring = device.read(label.saturating_add(128 << 10), 128 << 10)?;
        if ring.chunks(1024).any(|slot| slot.starts_with(&ZFS_UBERBLOCK_MAGIC.to_le_bytes())) {
            let (uuid, label) = Default::default();
            return Ok(Some(Signature {
                kind: "zfs_member",
                usage: Usage::FileSystem,
                uuid,
                label,
            }));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proptest::prelude::*;

    use super::super::partitions;
    use super::*;

    /// The magic numbers near the start of a device, with their offsets.
    fn list_early_magic_numbers() -> Vec<(usize, &'static [u8])> {
        let all = FORMATS.iter().flat_map(|format| format.magic_numbers);
        let early = all.filter_map(|(position, magic)| match position {
            Position::At(offset) if *offset < 8000 => Some((*offset as usize, *magic)),
            Position::At(_) | Position::BeforeEnd(_) => None,
        });
        early.collect()
    }

    proptest! {
        #[test]
        fn damaged_superblock_is_reported_and_yields_only_safe_links(
            mut contents in prop::collection::vec(any::<u8>(), 0..8192),
            (offset, magic) in prop::sample::select(list_early_magic_numbers()),
        ) {
            contents.resize(contents.len().max(offset + magic.len()), 0);
            contents[offset..][..magic.len()].copy_from_slice(magic);
            let file = tempfile::NamedTempFile::new()?;
            fs::write(&file, &contents)?;
            let device = Reader::open(file.path(), contents.len() as u64)?;
            let mut description = find(&device)?.expect("a signature").describe();
            description.merge(partitions::describe(&device, 512, Some(1))?);
            for link in description.links {
                prop_assert!(link.starts_with("disk/by-") && link.matches('/').count() == 2);
                prop_assert!(!link.contains(char::is_whitespace));
            }
        }
    }
}
