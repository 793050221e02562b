//! Finds the free blocks of an ext4 image by its block bitmaps (Linux, Documentation/filesystems/ext4).
//!
//! A block counts as free only if the file system is frozen or cleanly unmounted, has the layout of the volume
//! templates, and the checksums of the superblock, the group descriptor and the bitmap all match. In any other case it
//! counts as used.

use crate::ext4_metadata::{
    BLOCK_BYTES, FileSystem, GROUP_BLOCKS, ReadBlock, checksum, read_number,
};
use crate::sparse_copy::Extent;

const BLOCK_UNINIT: u32 = 2;

pub(crate) struct FreeBlocks {
    file_system: FileSystem,
    /// The last group that was read, and its bitmap.
    cached: Option<(usize, Vec<u8>)>,
}

impl FreeBlocks {
    /// Reads the ext4 superblock. Returns `None` unless the block bitmaps can be trusted.
    pub(crate) fn open(read_block: ReadBlock<'_>) -> Option<Self> {
        let file_system = FileSystem::read(read_block)?;
        file_system.is_clean.then_some(Self { file_system, cached: None })
    }

    /// Returns one bit for each block of an aligned extent of 1 MiB, set if the block is used.
    pub(crate) fn read_bits(&mut self, extent: Extent, read_block: ReadBlock<'_>) -> &[u8] {
        let first_block = extent.offset as usize / BLOCK_BYTES;
        let group = first_block / GROUP_BLOCKS;
        let bitmap = match self.cached.take() {
            Some((cached, bitmap)) if cached == group => bitmap,
            _ => self.read_bitmap(group, read_block).unwrap_or_else(|| vec![0xff; BLOCK_BYTES]),
        };
        let (_, bitmap) = self.cached.insert((group, bitmap));
        let first_byte = first_block % GROUP_BLOCKS / 8;
        let byte_count = (extent.bytes as usize).div_ceil(8 * BLOCK_BYTES);
        &bitmap[first_byte..][..byte_count]
    }

    /// Reads the block bitmap of an ext4 block group. Returns `None` if it is uninitialized, or if it or the group's
    /// descriptor fails a consistency check.
    fn read_bitmap(&self, group: usize, read_block: ReadBlock<'_>) -> Option<Vec<u8>> {
        let descriptor = self.file_system.read_descriptor(group, read_block)?;
        let field = |offset, bytes| read_number(&descriptor, offset, bytes);
        let flags = field(0x12, 2);
        if flags & BLOCK_UNINIT != 0 {
            return None;
        }
        // Each of these fields is stored as a high and a low half.
        let bitmap_block = u64::from(field(0x20, 4)) << 32 | u64::from(field(0, 4));
        let bitmap_checksum = field(0x38, 2) << 16 | field(0x18, 2);
        let free_count = field(0x2c, 2) << 16 | field(0xc, 2);
        let bitmap = read_block(bitmap_block)?;
        let has_checksum = checksum(self.file_system.checksum_seed, &bitmap) == bitmap_checksum;
        let has_count = bitmap.iter().map(|byte| byte.count_zeros()).sum::<u32>() == free_count;
        (has_checksum && has_count).then_some(bitmap)
    }
}

/// Zeroes the blocks whose bits are clear.
pub(crate) fn clear_free(data: &mut [u8], bits: &[u8]) {
    for (index, block) in data.chunks_mut(BLOCK_BYTES).enumerate() {
        if bits[index / 8] & (1 << (index % 8)) == 0 {
            block.fill(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn bitmap_in_a_later_meta_group_agrees_with_e2fsprogs() {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(20 << 30).unwrap();
        let run = |program: &str, arguments: &[&str]| {
            let output = Command::new(format!("/usr/sbin/{program}"))
                .args(arguments)
                .arg(image.path())
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        run(
            "mke2fs",
            &[
                "-qFb4096",
                "-I256",
                "-Onone,sparse_super,filetype,extent,flex_bg,metadata_csum,metadata_csum_seed,64bit,meta_bg",
            ],
        );
        let listing = run("dumpe2fs", &[]);
        let range =
            listing.split_once("Group 144:").unwrap().1.split_once("Free blocks: ").unwrap().1;
        let first_free: u64 = range.split_once('-').unwrap().0.parse().unwrap();
        let read_block = &mut |number: u64| {
            let mut block = vec![0; BLOCK_BYTES];
            image.as_file().read_exact_at(&mut block, number * 4096).ok().map(|()| block)
        };
        let mut free = FreeBlocks::open(read_block).unwrap();
        let mut data = vec![1; 1 << 20];
        clear_free(
            &mut data,
            free.read_bits(Extent { offset: (first_free / 256) << 20, bytes: 1 << 20 }, read_block),
        );
        let (used, cleared) = data.split_at(first_free as usize % 256 * BLOCK_BYTES);
        assert!(!used.is_empty() && !used.contains(&0) && !cleared.contains(&1));
    }
}
