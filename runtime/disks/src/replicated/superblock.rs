//! The header of a volume replica's file: the first MiB, with the md RAID superblock (version 1.2), the bitmap superblock and the
//! write-intent bitmap.
//!
//! An all-zero header is valid and has no dirty bits. Layouts: linux/raid/md_p.h and drivers/md/md-bitmap.h.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;

/// The header size, and so the offset of the volume data.
pub(crate) const HEAD_BYTES: u64 = 1 << 20;
/// The bytes per bitmap bit. The first write to a clean chunk waits for its bit, and a resync copies whole chunks. The header has bits for
/// 127 TiB.
const CHUNK_BYTES: u32 = 16 << 20;
/// A chunk becomes clean after two to three such periods without a write.
const CLEANING_SECONDS: u32 = 5;
/// The maximum number of members, including dropped ones that have not been removed.
pub(super) const NUMBERS: u32 = 16;

const SECTOR_BYTES: u64 = 512;
const SUPERBLOCK_AT: u64 = 4096;
const BITMAP_AT: u64 = 8192;
const BITMAP_HEAD_BYTES: usize = 256;
const SPARE: u16 = 0xffff;
/// md ignores the bitmap at assembly if the event count equals the count at the last clearing, which is 0 here.
const EVENTS_AT_OPENING: u64 = 2;
/// md fully resyncs a replica whose event count predates the last clearing. A high count leaves that decision to the caller.
const EVENTS_AT_JOINING: u64 = 1 << 62;

/// The parameters that all replicas of an open volume share.
#[derive(Debug, Clone, Copy)]
pub(super) struct ArrayGeometry {
    pub(super) id: [u8; 16],
    pub(super) bytes: u64,
    pub(super) width: u32,
}

/// Writes the header of the replica that starts the array, and keeps its dirty bits.
pub(super) fn write_first(copy: &File, shape: ArrayGeometry) -> io::Result<()> {
    copy.write_all_at(&superblock(shape, 0, EVENTS_AT_OPENING), SUPERBLOCK_AT)?;
    copy.write_all_at(&bitmap(shape), BITMAP_AT)?;
    copy.sync_all()
}

/// Writes the superblock of a replica that joins as member `number`. If the named slot is taken, md picks an empty one.
pub(super) fn write_joining(copy: &File, shape: ArrayGeometry, number: u32) -> io::Result<()> {
    copy.write_all_at(&superblock(shape, number, EVENTS_AT_JOINING), SUPERBLOCK_AT)?;
    copy.sync_all()
}

/// The number of bitmap chunks in a volume of this size.
pub(super) fn chunks(bytes: u64) -> u64 {
    bytes.div_ceil(CHUNK_BYTES.into())
}

/// Reads a replica's dirty chunks.
pub(super) fn dirty(copy: &File, shape: ArrayGeometry) -> io::Result<Vec<RangeInclusive<usize>>> {
    let chunks = usize::try_from(chunks(shape.bytes)).map_err(io::Error::other)?;
    let mut bits = vec![0; chunks.div_ceil(8)];
    copy.read_exact_at(&mut bits, BITMAP_AT.saturating_add(BITMAP_HEAD_BYTES as u64))?;
    Ok(ranges(&bits, chunks))
}

fn ranges(bits: &[u8], chunks: usize) -> Vec<RangeInclusive<usize>> {
    let mut ranges: Vec<RangeInclusive<usize>> = Vec::new();
    for chunk in (0..chunks).filter(|chunk| bits[chunk / 8] >> (chunk % 8) & 1 == 1) {
        match ranges.last_mut() {
            Some(last) if last.end() + 1 == chunk => *last = *last.start()..=chunk,
            _ => ranges.push(chunk..=chunk),
        }
    }
    ranges
}

/// `struct mdp_superblock_1` of a RAID1 that is clean, with a bitmap and without a list of bad blocks.
fn superblock(shape: ArrayGeometry, number: u32, events: u64) -> Vec<u8> {
    const SUM_AT: usize = 216;
    const SLOTS_AT: usize = 256;
    let sectors = |bytes: u64| (bytes / SECTOR_BYTES).to_le_bytes();
    let mut block = vec![0; 4096];
    let mut put = |at: usize, bytes: &[u8]| block[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &0xa92b_4efc_u32.to_le_bytes());
    put(4, &[1]); // major_version
    put(8, &[1]); // feature_map: a bitmap
    put(16, &shape.id);
    put(32, b"podium");
    put(72, &[1]); // level
    put(80, &sectors(shape.bytes));
    put(92, &shape.width.to_le_bytes());
    put(96, &sectors(BITMAP_AT - SUPERBLOCK_AT)[..4]);
    put(128, &sectors(HEAD_BYTES));
    put(136, &sectors(shape.bytes));
    put(144, &sectors(SUPERBLOCK_AT));
    put(160, &number.to_le_bytes());
    put(200, &events.to_le_bytes());
    put(208, &u64::MAX.to_le_bytes()); // resync_offset
    put(220, &NUMBERS.to_le_bytes());
    for each in 0..NUMBERS {
        put(SLOTS_AT + 2 * each as usize, &if each == number { 0 } else { SPARE }.to_le_bytes());
    }
    let words = block.as_chunks::<4>().0.iter();
    let sum: u64 = words.map(|word| u64::from(u32::from_le_bytes(*word))).sum();
    let folded = (sum & 0xffff_ffff).saturating_add(sum >> 32);
    block[SUM_AT..SUM_AT + 4].copy_from_slice(&folded.to_le_bytes()[..4]);
    block
}

/// `bitmap_super_t`
fn bitmap(shape: ArrayGeometry) -> [u8; BITMAP_HEAD_BYTES] {
    let mut block = [0; BITMAP_HEAD_BYTES];
    let mut put = |at: usize, bytes: &[u8]| block[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, b"bitm");
    put(4, &[4]); // version
    put(8, &shape.id);
    put(24, &EVENTS_AT_OPENING.to_le_bytes());
    put(40, &(shape.bytes / SECTOR_BYTES).to_le_bytes());
    put(52, &CHUNK_BYTES.to_le_bytes());
    put(56, &CLEANING_SECONDS.to_le_bytes());
    put(64, &((HEAD_BYTES - BITMAP_AT) / SECTOR_BYTES).to_le_bytes()[..4]);
    block
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dirty_bits_merge_into_ranges_within_the_volume() {
        assert_eq!(ranges(&[0b1000_0101, 0b1111_0011], 13), [0..=0, 2..=2, 7..=9, 12..=12]);
    }

    #[test]
    fn replica_header_format_matches_its_fixtures() {
        let shape = ArrayGeometry { id: [7; 16], bytes: 1 << 30, width: 3 };
        let block = superblock(shape, 0, EVENTS_AT_OPENING);
        podium_formats::Format::new("replica-header", 1)
            .bytes("superblock", &block[..288])
            .bytes("bitmap", bitmap(shape))
            .check();
    }
}
