//! Reads the superblock and the group descriptors of a volume's ext4 (Linux, Documentation/filesystems/ext4).
//!
//! It accepts only the layout of the volume templates, and only blocks whose checksums match.

pub(crate) const BLOCK_BYTES: usize = 4096;
pub(crate) const GROUP_BLOCKS: usize = 8 * BLOCK_BYTES;
pub(crate) const INODE_BYTES: usize = 256;
/// The position of the superblock in block 0.
pub(crate) const SUPERBLOCK: std::ops::Range<usize> = 1024..2048;
/// The offset of `s_checksum`, which covers the fields before it.
pub(crate) const SUPERBLOCK_CHECKSUM: usize = 0x3fc;
const DESCRIPTOR_BYTES: usize = 64;
const DESCRIPTORS_PER_BLOCK: usize = BLOCK_BYTES / DESCRIPTOR_BYTES;
/// `filetype`, `meta_bg`, `extent`, `64bit`, `flex_bg` and `metadata_csum_seed`.
const INCOMPATIBLE_FEATURES: u32 = 0x22d2;
const NEEDS_RECOVERY: u32 = 0x4;
const SPARSE_SUPER: u32 = 0x1;
const BIGALLOC: u32 = 0x200;
const METADATA_CSUM: u32 = 0x400;
const ERROR_STATE: u32 = 2;

/// Reads the block with this number. It returns `None` for an error or a block outside the image.
pub(crate) type ReadBlock<'a> = &'a mut dyn FnMut(u64) -> Option<Vec<u8>>;

/// The fields of a superblock that locate the other metadata.
#[derive(Debug)]
pub(crate) struct FileSystem {
    pub(crate) checksum_seed: u32,
    pub(crate) blocks: u64,
    pub(crate) inodes_per_group: u32,
    /// The inode of the journal, or 0.
    pub(crate) journal_inode: u32,
    /// Whether the file system is frozen or cleanly unmounted. Otherwise the journal may have newer metadata.
    pub(crate) is_clean: bool,
}

impl FileSystem {
    /// Reads the superblock. Returns `None` unless the file system is free of errors and has the expected layout.
    pub(crate) fn read(read_block: ReadBlock<'_>) -> Option<Self> {
        let block = read_block(0)?;
        let superblock = block.get(SUPERBLOCK)?;
        let field = |offset, bytes| read_number(superblock, offset, bytes);
        // Pairs of a field and its expected value.
        let checks = [
            (field(0x38, 2), 0xef53), // s_magic
            (field(SUPERBLOCK_CHECKSUM, 4), checksum(!0, &superblock[..SUPERBLOCK_CHECKSUM])),
            (field(0x3a, 2) & ERROR_STATE, 0),     // s_state
            (field(0x18, 4), 2),                   // s_log_block_size: 4 KiB
            (field(0x20, 4), GROUP_BLOCKS as u32), // s_blocks_per_group
            (field(0x58, 2), INODE_BYTES as u32),  // s_inode_size
            (field(0x60, 4) & !NEEDS_RECOVERY, INCOMPATIBLE_FEATURES), // s_feature_incompat
            (
                field(0x64, 4) & (SPARSE_SUPER | BIGALLOC | METADATA_CSUM), // s_feature_ro_compat
                SPARSE_SUPER | METADATA_CSUM,
            ),
            (field(0xfe, 2), DESCRIPTOR_BYTES as u32), // s_desc_size
        ];
        let file_system = Self {
            checksum_seed: field(0x270, 4),
            // s_blocks_count_hi and s_blocks_count_lo.
            blocks: u64::from(field(0x150, 4)) << 32 | u64::from(field(0x4, 4)),
            inodes_per_group: field(0x28, 4),
            journal_inode: field(0xe0, 4),
            is_clean: field(0x60, 4) & NEEDS_RECOVERY == 0,
        };
        checks.iter().all(|(found, expected)| found == expected).then_some(file_system)
    }

    /// Reads the descriptor of a block group. Returns `None` if there is no such group, or the checksum is wrong.
    pub(crate) fn read_descriptor(
        &self,
        group: usize,
        read_block: ReadBlock<'_>,
    ) -> Option<Vec<u8>> {
        if group as u64 >= self.blocks.div_ceil(GROUP_BLOCKS as u64) {
            return None;
        }
        // The descriptors start their meta group. Of the groups that have a superblock, only group 0 starts one.
        let first_group = group - group % DESCRIPTORS_PER_BLOCK;
        let mut descriptors = read_block((first_group * GROUP_BLOCKS).max(1) as u64)?;
        let descriptor = descriptors.chunks_exact_mut(DESCRIPTOR_BYTES).nth(group - first_group)?;
        // bg_checksum covers the descriptor with that field zeroed.
        let stored = read_number(descriptor, 0x1e, 2);
        descriptor[0x1e..0x20].fill(0);
        let group_seed = checksum(self.checksum_seed, &(group as u32).to_le_bytes());
        let computed = checksum(group_seed, descriptor) & 0xffff;
        (stored == computed).then(|| descriptor.to_vec())
    }
}

/// Reads a little-endian number of up to four bytes.
pub(crate) fn read_number(data: &[u8], offset: usize, bytes: usize) -> u32 {
    data[offset..offset + bytes].iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte))
}

/// The kernel's CRC-32C, which does not invert its input and output.
pub(crate) fn checksum(seed: u32, data: &[u8]) -> u32 {
    !crc32c::crc32c_append(!seed, data)
}
