//! Finds the blocks that a replay of the JBD2 journal would write. A backup may have captured a volume as after a power
//! loss, when synced files exist only there.

use std::collections::BTreeMap;
use std::io;

use super::file_system::{BLOCK_BYTES, Extent, FileSystem, report_damage, report_unknown_format};

const MAGIC: u32 = 0xc03b_3998;
const DESCRIPTOR: u32 = 1;
const COMMIT: u32 = 2;
const REVOCATION: u32 = 5;
const HEADER_BYTES: usize = 12;
const TAG_BYTES: usize = 16;
const UUID_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;
const ESCAPED: u32 = 0x1;
const SAME_UUID: u32 = 0x2;
const LAST_TAG: u32 = 0x8;
/// `64bit` and `checksum_v3`, which the kernel sets for the volumes' file systems.
const REQUIRED_FEATURES: u32 = 0x12;
const REVOKE_FEATURE: u32 = 0x1;

/// The copy of a block in the journal.
#[derive(Clone, Copy)]
pub(super) struct Copy {
    /// Its position in the image.
    pub(super) block: u64,
    /// Whether the block starts with the journal's magic number, which the copy has as zeros.
    is_escaped: bool,
}

impl Copy {
    pub(super) fn unescape(self, block: &mut [u8]) {
        if self.is_escaped {
            block[..size_of::<u32>()].copy_from_slice(&MAGIC.to_be_bytes());
        }
    }
}

fn read_word(bytes: &[u8], offset: usize) -> u32 {
    bytes.get(offset..).and_then(<[u8]>::first_chunk).map_or(0, |word| u32::from_be_bytes(*word))
}

/// Returns the newest committed copy of each block. `extents` are those of the journal's inode.
pub(super) fn scan(
    files: &mut FileSystem<'_>,
    extents: &[Extent],
) -> io::Result<BTreeMap<u64, Copy>> {
    let locate = |position: u32| {
        let position = u64::from(position);
        let extent = extents.iter().rfind(|extent| extent.logical <= position);
        let extent = extent.filter(|extent| position < extent.logical + extent.count);
        extent.map(|extent| extent.physical + position - extent.logical).ok_or_else(report_damage)
    };
    let superblock = files.read_blocks(locate(0)?, 1)?;
    let [magic, end, first, mut sequence, start, features] =
        [0x0, 0x10, 0x14, 0x18, 0x1c, 0x28].map(|offset| read_word(&superblock, offset));
    let mut committed = BTreeMap::new();
    if magic != MAGIC {
        return Err(report_damage());
    } else if start == 0 {
        return Ok(committed);
    } else if features & !REVOKE_FEATURE != REQUIRED_FEATURES {
        return Err(report_unknown_format());
    }
    let seed = crc32c::crc32c(&superblock[0x30..][..UUID_BYTES]);
    let mut positions = (start..end).chain(first..start);
    let mut written = Vec::new();
    let mut revoked = Vec::new();
    while let Some(position) = positions.next() {
        let mut block = files.read_blocks(locate(position)?, 1)?;
        let kind = read_word(&block, 4);
        let is_next = read_word(&block, 0) == MAGIC && read_word(&block, 8) == sequence;
        if !is_next || !has_valid_checksum(&mut block, kind, seed) {
            break;
        }
        match kind {
            DESCRIPTOR => {
                for ((target, is_escaped), position) in
                    list_tags(&block).into_iter().zip(&mut positions)
                {
                    written.push((target, Copy { block: locate(position)?, is_escaped }));
                }
            }
            REVOCATION => revoked.extend(list_revoked(&block)),
            COMMIT => {
                committed.extend(written.drain(..));
                for target in revoked.drain(..) {
                    committed.remove(&target);
                }
                sequence = sequence.wrapping_add(1);
            }
            _ => break,
        }
    }
    Ok(committed)
}

/// Checks a descriptor, revocation or commit block, and clears its checksum.
fn has_valid_checksum(block: &mut [u8], kind: u32, seed: u32) -> bool {
    let offset = if kind == COMMIT { 0x10 } else { BLOCK_BYTES as usize - CHECKSUM_BYTES };
    let stored = read_word(block, offset);
    block[offset..][..CHECKSUM_BYTES].fill(0);
    // The kernel does not invert the result.
    stored == !crc32c::crc32c_append(seed, block)
}

/// Lists the target of each block that follows a descriptor, and whether its copy is escaped.
fn list_tags(descriptor: &[u8]) -> Vec<(u64, bool)> {
    let mut tags = Vec::new();
    let mut offset = HEADER_BYTES;
    while offset + TAG_BYTES <= descriptor.len() - CHECKSUM_BYTES {
        let [low, flags, high] = [0, 4, 8].map(|field| read_word(descriptor, offset + field));
        tags.push((u64::from(high) << 32 | u64::from(low), flags & ESCAPED != 0));
        if flags & LAST_TAG != 0 {
            break;
        }
        offset += TAG_BYTES + if flags & SAME_UUID == 0 { UUID_BYTES } else { 0 };
    }
    tags
}

fn list_revoked(block: &[u8]) -> impl Iterator<Item = u64> {
    let used_bytes = read_word(block, HEADER_BYTES) as usize;
    let records = block.get(HEADER_BYTES + size_of::<u32>()..used_bytes).unwrap_or_default();
    records.as_chunks().0.iter().map(|record| u64::from_be_bytes(*record))
}
