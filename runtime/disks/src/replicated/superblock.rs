//! The header of a volume replica's file: the first MiB, with the md RAID superblock (version 1.2), the bitmap
//! superblock and the write-intent bitmap.
//!
//! An all-zero header is valid and has no dirty bits. Layouts: linux/raid/md_p.h and drivers/md/md-bitmap.h.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;

/// The size of a replica's header (RAID superblock and bitmap), and so the offset of the volume data.
pub(crate) const HEADER_BYTES: u64 = 1 << 20;
/// The number of volume bytes that one bit of the write-intent bitmap covers. The first write to a clean chunk waits
/// until its bit is set, and a resync copies whole chunks. The header has bits for 127 TiB.
const CHUNK_BYTES: u32 = 16 << 20;
/// The period at which md clears the dirty bits of an idle volume.
pub(super) const CLEANING_SECONDS: u32 = 5;
/// The maximum number of RAID members, including dropped ones that have not been removed.
pub(super) const MEMBERS_MAX: u32 = 16;

const SECTOR_BYTES: u64 = 512;
pub(super) const SUPERBLOCK_OFFSET: u64 = 4096;
const BITMAP_OFFSET: u64 = 8192;
/// The distance from the superblock to the bitmap.
pub(super) const BITMAP_OFFSET_SECTORS: u64 = (BITMAP_OFFSET - SUPERBLOCK_OFFSET) / SECTOR_BYTES;
const BITMAP_HEADER_BYTES: usize = 256;
const SPARE: u16 = 0xffff;
/// The superblock's event count for the replica that starts the array. It must differ from the count at which the
/// bitmap was last cleared (0 here), or md ignores the bitmap at assembly.
const EVENTS_AT_OPENING: u64 = 2;
/// The superblock's event count for a joining replica. md fully resyncs a replica whose count predates the last
/// clearing of the bitmap, so a high count leaves that decision to the caller.
const EVENTS_AT_JOINING: u64 = 1 << 62;

/// The parameters that all replicas of an open volume share.
#[derive(Debug, Clone, Copy)]
pub(super) struct ArrayGeometry {
    pub(super) id: [u8; 16],
    pub(super) bytes: u64,
    pub(super) width: u32,
}

/// Writes the header of the replica that starts the array, and keeps its dirty bits.
pub(super) fn write_first(replica: &File, geometry: ArrayGeometry) -> io::Result<()> {
    replica.write_all_at(
        &add_bad_block_log(superblock(geometry, 0, EVENTS_AT_OPENING)),
        SUPERBLOCK_OFFSET,
    )?;
    replica.write_all_at(&bitmap(geometry, EVENTS_AT_OPENING), BITMAP_OFFSET)?;
    replica.sync_all()
}

/// Writes the superblock of a replica that joins as member `number`. If the RAID slot that it names is taken, md picks
/// an empty one.
pub(super) fn write_joining(
    replica: &File,
    geometry: ArrayGeometry,
    number: u32,
) -> io::Result<()> {
    replica.write_all_at(
        &add_bad_block_log(superblock(geometry, number, EVENTS_AT_JOINING)),
        SUPERBLOCK_OFFSET,
    )?;
    replica.sync_all()
}

/// The number of bitmap chunks in a volume of this size.
fn chunks(bytes: u64) -> u64 {
    bytes.div_ceil(CHUNK_BYTES.into())
}

/// Reads a replica's dirty chunks.
pub(super) fn dirty(
    replica: &File,
    geometry: ArrayGeometry,
) -> io::Result<Vec<RangeInclusive<usize>>> {
    let chunks = usize::try_from(chunks(geometry.bytes)).map_err(io::Error::other)?;
    Ok(ranges(&read_bits(replica, geometry)?, chunks))
}

pub(super) fn read_bits(replica: &File, geometry: ArrayGeometry) -> io::Result<Vec<u8>> {
    let mut bits =
        vec![0; usize::try_from(chunks(geometry.bytes).div_ceil(8)).map_err(io::Error::other)?];
    replica.read_exact_at(&mut bits, BITMAP_OFFSET.saturating_add(BITMAP_HEADER_BYTES as u64))?;
    Ok(bits)
}

/// Writes a bitmap for a running array to load. md would replace a bitmap with a lower event count than its own by one
/// that is all dirty.
pub(super) fn write_bitmap(replica: &File, geometry: ArrayGeometry, bits: &[u8]) -> io::Result<()> {
    replica.write_all_at(&[&bitmap(geometry, EVENTS_AT_JOINING), bits].concat(), BITMAP_OFFSET)?;
    replica.sync_all()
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

/// Encodes the `struct mdp_superblock_1` of a clean RAID 1 array that has a bitmap and no bad block list.
fn superblock(geometry: ArrayGeometry, number: u32, events: u64) -> Vec<u8> {
    const SLOTS_OFFSET: usize = 256;
    let sectors = |bytes: u64| (bytes / SECTOR_BYTES).to_le_bytes();
    let mut block = vec![0; 4096];
    let mut put =
        |offset: usize, bytes: &[u8]| block[offset..offset + bytes.len()].copy_from_slice(bytes);
    put(0, &0xa92b_4efc_u32.to_le_bytes());
    put(4, &[1]); // major_version
    put(8, &[1]); // feature_map: a bitmap
    put(16, &geometry.id);
    put(32, b"podium");
    put(72, &[1]); // level
    put(80, &sectors(geometry.bytes));
    put(92, &geometry.width.to_le_bytes());
    put(96, &sectors(BITMAP_OFFSET - SUPERBLOCK_OFFSET)[..4]);
    put(128, &sectors(HEADER_BYTES));
    put(136, &sectors(geometry.bytes));
    put(144, &sectors(SUPERBLOCK_OFFSET));
    put(160, &number.to_le_bytes());
    put(200, &events.to_le_bytes());
    put(208, &u64::MAX.to_le_bytes()); // resync_offset
    put(220, &MEMBERS_MAX.to_le_bytes());
    for member in 0..MEMBERS_MAX {
        put(
            SLOTS_OFFSET + 2 * member as usize,
            &if member == number { 0 } else { SPARE }.to_le_bytes(),
        );
    }
    set_checksum(block)
}

/// Gives a superblock a bad block log that cannot be written: it has 512 bytes, and the replica's sectors have 4096. md
/// writes the log only after an I/O error, and waits for that before it acknowledges the failed write. The resulting
/// `EIO` closes the replica's I/O hold.
fn add_bad_block_log(mut block: Vec<u8>) -> Vec<u8> {
    block[186..188].copy_from_slice(&1_u16.to_le_bytes()); // bblog_size, in sectors
    block[188..192].copy_from_slice(&(-8_i32).to_le_bytes()); // bblog_offset: the start of the file
    set_checksum(block)
}

/// Releases before 0.4.0 write a superblock without one.
pub(super) fn has_bad_block_log(block: &[u8; 4096]) -> bool {
    block[188..192] != [0; 4]
}

fn set_checksum(mut block: Vec<u8>) -> Vec<u8> {
    const CHECKSUM_OFFSET: usize = 216;
    block[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 4].fill(0);
    let words = block.as_chunks::<4>().0.iter();
    let sum: u64 = words.map(|word| u64::from(u32::from_le_bytes(*word))).sum();
    let folded = (sum & 0xffff_ffff).saturating_add(sum >> 32);
    block[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 4].copy_from_slice(&folded.to_le_bytes()[..4]);
    block
}

/// Encodes the header of the write-intent bitmap, the kernel's `bitmap_super_t`.
fn bitmap(geometry: ArrayGeometry, events: u64) -> [u8; BITMAP_HEADER_BYTES] {
    let mut block = [0; BITMAP_HEADER_BYTES];
    let mut put =
        |offset: usize, bytes: &[u8]| block[offset..offset + bytes.len()].copy_from_slice(bytes);
    put(0, b"bitm");
    put(4, &[4]); // version
    put(8, &geometry.id);
    put(24, &events.to_le_bytes());
    put(40, &(geometry.bytes / SECTOR_BYTES).to_le_bytes());
    put(52, &CHUNK_BYTES.to_le_bytes());
    put(56, &CLEANING_SECONDS.to_le_bytes());
    put(64, &((HEADER_BYTES - BITMAP_OFFSET) / SECTOR_BYTES).to_le_bytes()[..4]);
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
        let geometry = ArrayGeometry { id: [7; 16], bytes: 1 << 30, width: 3 };
        let block = superblock(geometry, 0, EVENTS_AT_OPENING);
        podium_formats::Format::new("replica-header", 2)
            .bytes("superblock", &block[..288])
            .bytes("bitmap", bitmap(geometry, EVENTS_AT_OPENING))
            .bytes("superblock-with-bad-block-log", &add_bad_block_log(block.clone())[..288])
            .check();
    }
}
