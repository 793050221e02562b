//! The superblock, inodes, extents and directories of an ext4 image.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;

use super::{Image, journal};
use crate::stream::Attributes;

pub(super) const BLOCK_BYTES: u64 = 4096;
pub(super) const ROOT: u32 = 2;
const SUPERBLOCK_AT: usize = 1024;
const DESCRIPTOR_BYTES: u64 = 64;
const DESCRIPTORS_PER_BLOCK: u64 = BLOCK_BYTES / DESCRIPTOR_BYTES;
const NEEDS_RECOVERY: u64 = 0x4;
const META_BG: u64 = 0x10;
/// `filetype`, `extent` and `64bit`.
const REQUIRED_FEATURES: u64 = 0xc2;
/// `flex_bg` and `metadata_csum_seed` too.
const KNOWN_FEATURES: u64 = REQUIRED_FEATURES | NEEDS_RECOVERY | META_BG | 0x2200;
const SPARSE_SUPER: u64 = 0x1;
const BIGALLOC: u64 = 0x200;
/// The size of `i_block`, which has the root of the extent tree or a short symbolic link.
const INLINE_BYTES: usize = 60;
const EXTENT_BYTES: usize = 12;
const EXTENT_MAGIC: u64 = 0xf30a;
const EXTENT_DEPTH_MAX: u64 = 5;
/// A longer extent is allocated but unwritten, and reads as zeros.
const WRITTEN_BLOCKS_MAX: u64 = 32_768;

pub(super) struct FileSystem<'a> {
    image: &'a mut dyn Image,
    superblock: Vec<u8>,
    /// The blocks whose newest version is in the journal.
    journaled: BTreeMap<u64, journal::Copy>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    File,
    SymbolicLink,
    Special { mode: u32, device: u64 },
}

pub(super) struct Inode {
    pub(super) kind: Kind,
    pub(super) size: u64,
    pub(super) links: u64,
    pub(super) attributes: Attributes,
    inline: Vec<u8>,
}

/// In blocks. None of the numbers exceeds 48 bits.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    pub(super) logical: u64,
    pub(super) physical: u64,
    pub(super) count: u64,
}

pub(super) fn report_damage() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the file system is damaged")
}

pub(super) fn report_unknown_format() -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        "the volume has no ext4 file system that Podium has made",
    )
}

/// Reads a little-endian number. Bytes beyond the end are zero.
fn read_number(bytes: &[u8], offset: usize, length: usize) -> u64 {
    let field = bytes.iter().skip(offset).take(length);
    field.rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

impl<'a> FileSystem<'a> {
    pub(super) fn open(image: &'a mut dyn Image) -> io::Result<Self> {
        let mut files = Self { image, superblock: Vec::new(), journaled: BTreeMap::new() };
        files.load_superblock()?;
        if files.read_field(0x60, 4) & NEEDS_RECOVERY != 0 {
            let inode = files.read_inode(files.read_field(0xe0, 4) as u32)?;
            let extents = files.list_extents(&inode)?;
            files.journaled = journal::scan(&mut files, &extents)?;
            files.load_superblock()?;
        }
        Ok(files)
    }

    fn load_superblock(&mut self) -> io::Result<()> {
        self.superblock = self.read_blocks(0, 1)?.split_off(SUPERBLOCK_AT);
        let features = self.read_field(0x60, 4);
        let inode_bytes = self.read_field(0x58, 2);
        let is_known = self.read_field(0x38, 2) == 0xef53
            && self.read_field(0x18, 4) == 2 // s_log_block_size
            && self.read_field(0xfe, 2) == DESCRIPTOR_BYTES
            && features & REQUIRED_FEATURES == REQUIRED_FEATURES
            && features & !KNOWN_FEATURES == 0
            && self.read_field(0x64, 4) & (SPARSE_SUPER | BIGALLOC) == SPARSE_SUPER
            && self.read_field(0x28, 4) > 0 // s_inodes_per_group
            && inode_bytes.is_power_of_two()
            && (128..=BLOCK_BYTES).contains(&inode_bytes);
        if is_known { Ok(()) } else { Err(report_unknown_format()) }
    }

    fn read_field(&self, offset: usize, length: usize) -> u64 {
        read_number(&self.superblock, offset, length)
    }

    pub(super) fn read_blocks(&mut self, first: u64, count: u64) -> io::Result<Vec<u8>> {
        let mut data = vec![0; (count * BLOCK_BYTES) as usize];
        let offset = first.checked_mul(BLOCK_BYTES).ok_or_else(report_damage)?;
        self.image.read_at(&mut data, offset)?;
        for (number, copy) in self.journaled.range(first..first + count) {
            let block =
                &mut data[((number - first) * BLOCK_BYTES) as usize..][..BLOCK_BYTES as usize];
            self.image.read_at(block, copy.block * BLOCK_BYTES)?;
            copy.unescape(block);
        }
        Ok(data)
    }

    /// Returns the block with a group's descriptor. With `meta_bg`, it is in the first group that it describes.
    fn locate_descriptor(&self, group: u64) -> u64 {
        let index = group / DESCRIPTORS_PER_BLOCK;
        if self.read_field(0x60, 4) & META_BG == 0 || index < self.read_field(0x104, 4) {
            return 1 + index;
        }
        // Of the groups with a copy of the superblock, only 0 has an even number.
        let has_superblock = index == 0;
        index * DESCRIPTORS_PER_BLOCK * self.read_field(0x20, 4) + u64::from(has_superblock)
    }

    pub(super) fn read_inode(&mut self, number: u32) -> io::Result<Inode> {
        let index = u64::from(number.checked_sub(1).ok_or_else(report_damage)?);
        let per_group = self.read_field(0x28, 4);
        let inode_bytes = self.read_field(0x58, 2);
        let group = index / per_group;
        let descriptors = self.read_blocks(self.locate_descriptor(group), 1)?;
        let descriptor =
            &descriptors[(group % DESCRIPTORS_PER_BLOCK * DESCRIPTOR_BYTES) as usize..];
        let table = read_number(descriptor, 0x8, 4) | read_number(descriptor, 0x28, 2) << 32;
        let offset = index % per_group * inode_bytes;
        let block = self.read_blocks(table + offset / BLOCK_BYTES, 1)?;
        Ok(parse_inode(&block[(offset % BLOCK_BYTES) as usize..][..inode_bytes as usize]))
    }

    /// Lists a file's written extents, in order.
    pub(super) fn list_extents(&mut self, inode: &Inode) -> io::Result<Vec<Extent>> {
        let mut extents = Vec::new();
        let depth = read_number(&inode.inline, 6, 2).min(EXTENT_DEPTH_MAX);
        self.add_extents(&inode.inline, depth, &mut extents)?;
        extents.retain(|extent| extent.count > 0);
        Ok(extents)
    }

    /// Adds the extents below a node of the tree. An unwritten one has the count 0.
    fn add_extents(
        &mut self,
        node: &[u8],
        depth: u64,
        extents: &mut Vec<Extent>,
    ) -> io::Result<()> {
        let count = read_number(node, 2, 2) as usize;
        // A tree that has an empty node or repeats one could take for ever.
        let is_valid = read_number(node, 0, 2) == EXTENT_MAGIC
            && read_number(node, 6, 2) == depth
            && (count > 0 || node.len() == INLINE_BYTES);
        let entries = node.get(EXTENT_BYTES..(count + 1) * EXTENT_BYTES).filter(|_| is_valid);
        for entry in entries.ok_or_else(report_damage)?.chunks(EXTENT_BYTES) {
            if depth > 0 {
                let child = self.read_blocks(read_number(entry, 4, 6), 1)?;
                self.add_extents(&child, depth - 1, extents)?;
                continue;
            }
            let logical = read_number(entry, 0, 4);
            if extents.last().is_some_and(|last| logical < last.logical + last.count.max(1)) {
                return Err(report_damage());
            }
            let count = read_number(entry, 4, 2);
            extents.push(Extent {
                logical,
                physical: read_number(entry, 8, 4) | read_number(entry, 6, 2) << 32,
                count: if count > WRITTEN_BLOCKS_MAX { 0 } else { count },
            });
        }
        Ok(())
    }

    pub(super) fn read_link(&mut self, inode: &Inode) -> io::Result<Vec<u8>> {
        let mut target = if inode.size < INLINE_BYTES as u64 {
            inode.inline.clone()
        } else {
            let first = self.list_extents(inode)?.first().ok_or_else(report_damage)?.physical;
            self.read_blocks(first, 1)?
        };
        target.truncate(inode.size as usize);
        Ok(target)
    }

    /// Returns the inode of each name in a directory. The blocks of a hash index look like unused entries.
    pub(super) fn list(&mut self, directory: &Inode) -> io::Result<BTreeMap<OsString, u32>> {
        if directory.kind != Kind::Directory {
            return Err(rustix::io::Errno::NOTDIR.into());
        }
        let mut names = BTreeMap::new();
        for extent in self.list_extents(directory)? {
            let count =
                extent.count.min((directory.size / BLOCK_BYTES).saturating_sub(extent.logical));
            for block in extent.physical..extent.physical + count {
                parse_entries(&self.read_blocks(block, 1)?, &mut names)
                    .ok_or_else(report_damage)?;
            }
        }
        Ok(names)
    }
}

fn parse_entries(mut block: &[u8], names: &mut BTreeMap<OsString, u32>) -> Option<()> {
    const HEADER_BYTES: usize = 8;
    while !block.is_empty() {
        let (entry, rest) = block.split_at_checked(read_number(block, 4, 2) as usize)?;
        let name = entry.get(HEADER_BYTES..)?;
        let number = read_number(entry, 0, 4) as u32;
        if number != 0 {
            let name = name.get(..usize::from(entry[6]))?;
            if name.is_empty() || name.contains(&b'/') {
                return None;
            } else if name != b"." && name != b".." {
                names.insert(OsStr::from_bytes(name).to_owned(), number);
            }
        }
        block = rest;
    }
    Some(())
}

fn parse_inode(bytes: &[u8]) -> Inode {
    let field = |offset, length| read_number(bytes, offset, length);
    let mode = field(0, 2) as u32;
    let kind = match mode >> 12 {
        0x4 => Kind::Directory,
        0x8 => Kind::File,
        0xa => Kind::SymbolicLink,
        // The old encoding is in the first word and the new one in the second. Both equal the low bits of `dev_t`.
        _ => Kind::Special { mode, device: field(0x28, 4) | field(0x2c, 4) },
    };
    // It has two more bits of the seconds, and the nanoseconds.
    let extra_time = if field(0x80, 2) >= 12 { field(0x88, 4) as i64 } else { 0 };
    let attributes = Attributes {
        user: (field(0x2, 2) | field(0x78, 2) << 16) as u32,
        group: (field(0x18, 2) | field(0x7a, 2) << 16) as u32,
        mode: (kind != Kind::SymbolicLink).then_some(mode),
        seconds: i64::from(field(0x10, 4) as i32) + ((extra_time & 3) << 32),
        nanoseconds: extra_time >> 2,
        extended: BTreeMap::new(),
    };
    Inode {
        kind,
        size: field(0x4, 4) | field(0x6c, 4) << 32,
        links: field(0x1a, 2),
        attributes,
        inline: bytes[0x28..][..INLINE_BYTES].to_vec(),
    }
}
