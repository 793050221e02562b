//! The on-disk inode of a file whose extents fit into the inode, such as the journal.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use crate::ext4_metadata::{
    BLOCK_BYTES, FileSystem, INODE_BYTES, ReadBlock, checksum, read_number,
};
use crate::sparse_copy::Extent;

/// `i_size_lo`, `i_blocks_lo` and `i_block`: the fields that describe the contents of a file below 4 GiB.
const SIZE: Range<usize> = 0x4..0x8;
const SECTORS: Range<usize> = 0x1c..0x20;
const EXTENT_TREE: Range<usize> = 0x28..0x64;
/// The low and the high half of the checksum.
const CHECKSUM: [Range<usize>; 2] = [0x7c..0x7e, 0x82..0x84];
const GENERATION: Range<usize> = 0x64..0x68;
const EXTENT_MAGIC: u32 = 0xf30a;
/// The size of an extent, and of the header before the extents.
const EXTENT_BYTES: usize = 12;
/// A greater length marks an extent as unwritten.
const EXTENT_BLOCKS_MAX: u32 = 1 << 15;

#[derive(Debug, Clone)]
pub(super) struct Inode {
    /// The position on the device.
    offset: u64,
    checksum_seed: u32,
    bytes: Vec<u8>,
}

impl Inode {
    /// Returns `None` if the inode is unreadable or has a wrong checksum.
    pub(super) fn read(
        file_system: &FileSystem,
        number: u32,
        read_block: ReadBlock<'_>,
    ) -> Option<Self> {
        let index = number.checked_sub(1)?;
        let group = index.checked_div(file_system.inodes_per_group)?;
        let table_offset = index.checked_rem(file_system.inodes_per_group)? as usize * INODE_BYTES;
        let descriptor = file_system.read_descriptor(group as usize, read_block)?;
        // bg_inode_table_hi and bg_inode_table_lo.
        let table = u64::from(read_number(&descriptor, 0x28, 4)) << 32
            | u64::from(read_number(&descriptor, 0x8, 4));
        let block = read_block(table.checked_add((table_offset / BLOCK_BYTES) as u64)?)?;
        let bytes = block.get(table_offset % BLOCK_BYTES..)?.get(..INODE_BYTES)?.to_vec();
        let number_seed = checksum(file_system.checksum_seed, &number.to_le_bytes());
        let inode = Self {
            offset: table.checked_mul(BLOCK_BYTES as u64)?.checked_add(table_offset as u64)?,
            checksum_seed: checksum(number_seed, &bytes[GENERATION]),
            bytes,
        };
        (inode.encode() == inode.bytes).then_some(inode)
    }

    pub(super) fn size(&self) -> u64 {
        read_number(&self.bytes, SIZE.start, SIZE.len()).into()
    }

    /// The file's ranges on the device, in order. Returns `None` unless they are all written, all in the inode, and
    /// cover the file exactly.
    pub(super) fn extents(&self) -> Option<Vec<Extent>> {
        let tree = &self.bytes[EXTENT_TREE];
        let depth = read_number(tree, 6, 2);
        if read_number(tree, 0, 2) != EXTENT_MAGIC || depth != 0 {
            return None;
        }
        let count = read_number(tree, 2, 2) as usize;
        let mut extents = Vec::new();
        let mut file_blocks = 0_u32;
        for extent in tree.chunks_exact(EXTENT_BYTES).skip(1).take(count) {
            let blocks = read_number(extent, 4, 2);
            if read_number(extent, 0, 4) != file_blocks || blocks > EXTENT_BLOCKS_MAX {
                return None;
            }
            let start =
                u64::from(read_number(extent, 6, 2)) << 32 | u64::from(read_number(extent, 8, 4));
            extents.push(Extent { offset: to_bytes(start), bytes: to_bytes(blocks.into()) });
            file_blocks = file_blocks.checked_add(blocks)?;
        }
        let allocated_bytes = u64::from(read_number(&self.bytes, SECTORS.start, 4)) << 9;
        let file_bytes = to_bytes(file_blocks.into());
        (file_bytes == self.size() && file_bytes == allocated_bytes).then_some(extents)
    }

    /// Returns this inode with the blocks of another one.
    pub(super) fn with_blocks_of(&self, other: &Self) -> Self {
        let mut inode = self.clone();
        for field in [SIZE, SECTORS, EXTENT_TREE] {
            inode.bytes[field.clone()].copy_from_slice(&other.bytes[field]);
        }
        inode
    }

    /// Returns this inode as an empty file.
    pub(super) fn without_blocks(&self) -> Self {
        let mut inode = self.clone();
        inode.bytes[SIZE].fill(0);
        inode.bytes[SECTORS].fill(0);
        // eh_entries.
        inode.bytes[EXTENT_TREE][2..4].fill(0);
        inode
    }

    /// The superblock's copy of a journal inode, `s_jnl_blocks`: the extents, and the high and low half of the size.
    pub(super) fn backup(&self) -> Vec<u8> {
        [&self.bytes[EXTENT_TREE], &[0; 4], &self.bytes[SIZE]].concat()
    }

    /// Writes the inode durably. It lies within one sector, so the write is atomic.
    pub(super) fn write(&self, device: &File) -> io::Result<()> {
        device.write_all_at(&self.encode(), self.offset)?;
        device.sync_data()
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        CHECKSUM.into_iter().for_each(|half| bytes[half].fill(0));
        let sum = checksum(self.checksum_seed, &bytes).to_le_bytes();
        for (half, value) in CHECKSUM.into_iter().zip(sum.chunks(2)) {
            bytes[half].copy_from_slice(value);
        }
        bytes
    }
}

fn to_bytes(blocks: u64) -> u64 {
    blocks.saturating_mul(BLOCK_BYTES as u64)
}
