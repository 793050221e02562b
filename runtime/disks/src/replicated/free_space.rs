//! Zeroes the blocks of deleted files ahead of a rebuild, which then skips them like blocks that were never written.
//!
//! Skipping them only on the new replica would leave the replicas different, and their comparison would report that.
//! They are therefore zeroed on every member, as `fstrim` would do, with commands that keep their space reserved.
//!
//! The block bitmaps are trusted only if the superblock is clean while no request can reach the array. The freeze makes
//! it clean, and the suspended linear device excludes writes even if another process thaws the file system.

use std::fs::File;
use std::time::{Duration, Instant};

use podium_init::ext4::BLOCK_BYTES;
use rustix::fs::OFlags;

use super::initial_sync::{ZEROING_BYTES, next_data, zero};
use super::raid::RaidArray;
use super::runtime_state::Flag;
use super::{HEADER_BYTES, MirroredVolume, RaidMemberState};
use crate::error::{DiskError, failed};
use crate::free_blocks::FreeBlocks;
use crate::sparse_copy::{BUFFER_BYTES, Buffer, Extent, open_direct};

/// The time for which one step looks for free blocks. Writes to the volume wait meanwhile.
const PAUSE: Duration = Duration::from_millis(100);
/// The least that one step covers, so that the copy between two pauses takes much longer than a pause.
const STEP_BYTES: u64 = 256 << 20;

impl MirroredVolume<'_> {
    /// Zeroes free blocks from the offset `from` on, and returns the offset at which the next step must start. `local`
    /// is the file of an in-sync replica. Needs the volume's lock.
    ///
    /// If the free blocks cannot be determined, the rebuild copies them.
    pub(super) fn zero_free_blocks(
        &self,
        array: &RaidArray,
        local: Option<&File>,
        from: u64,
    ) -> u64 {
        // Without the linear device, nothing can exclude writes.
        if self.runtime_state.is_block() || !self.runtime_state.has(Flag::Linear) {
            return u64::MAX;
        }
        let from = local.map_or(from, |file| next_data(file, from));
        if from >= array.bytes() {
            return u64::MAX;
        }
        let reached = self.zero_while_paused(array, local, from).unwrap_or_else(|error| {
            tracing::warn!(volume = self.name, ?error, "cannot skip deleted files in a rebuild");
            None
        });
        reached.unwrap_or(from.saturating_add(STEP_BYTES))
    }

    fn zero_while_paused(
        &self,
        array: &RaidArray,
        local: Option<&File>,
        from: u64,
    ) -> Result<Option<u64>, DiskError> {
        let members = self.observe_open()?.legs;
        let is_settled = members.values().all(|member| {
            matches!(member.state, RaidMemberState::InSync | RaidMemberState::Seeding { .. })
        });
        // A snapshot would save the old contents of every zeroed block.
        let has_snapshots =
            self.disks.origin(self.name)?.is_some_and(|origin| origin.has_snapshots());
        if !is_settled || has_snapshots {
            return Ok(None);
        }
        let member_ids: Vec<u32> = members.into_keys().collect();
        self.prepare_device(array)?;
        let work = || self.zero_on_members(array, &member_ids, local, from);
        self.disks.with_freeze(self.name, || self.linear().while_suspended(work))
    }

    /// Returns the offset reached, or `None` if the block bitmaps cannot be trusted.
    fn zero_on_members(
        &self,
        array: &RaidArray,
        member_ids: &[u32],
        local: Option<&File>,
        from: u64,
    ) -> Result<Option<u64>, DiskError> {
        let path = array.device();
        let source = open_direct(&path, OFlags::RDONLY).map_err(failed("open", &path))?;
        // A power loss must not bring back a state in which the blocks are used.
        source.sync_data().map_err(failed("sync", &path))?;
        let Some((ranges, reached)) = find_free_ranges(&source, array.bytes(), local, from) else {
            return Ok(None);
        };
        if ranges.is_empty() {
            return Ok(Some(reached));
        }
        // No dirty bit covers these changes.
        self.invalidate_absent_replicas(member_ids)?;
        for &member_id in member_ids {
            let replica = self.open_replica(member_id)?;
            for range in &ranges {
                zero(&replica, HEADER_BYTES.saturating_add(range.offset), range.bytes)
                    .map_err(failed("zero free blocks of", &path))?;
            }
            replica.sync_data().map_err(failed("sync a replica of", &path))?;
        }
        Ok(Some(reached))
    }
}

/// Finds the whole MiB that are free but may contain data, from the offset `from` on, for the duration of one step.
/// Returns them as ranges that one command can zero, with the offset reached.
fn find_free_ranges(
    source: &File,
    volume_bytes: u64,
    local: Option<&File>,
    from: u64,
) -> Option<(Vec<Extent>, u64)> {
    /// The number of ranges that take about as long to zero as [`PAUSE`].
    const RANGES_MAX: usize = 128;
    let started_at = Instant::now();
    let mut buffer = Buffer::new();
    let read_block = &mut |block: u64| {
        let extent = Extent { offset: block.checked_mul(BLOCK_BYTES)?, bytes: BLOCK_BYTES };
        Some(buffer.read(source, 0, extent).ok()?.to_vec())
    };
    let mut free_blocks = FreeBlocks::open(read_block)?;
    let mut ranges: Vec<Extent> = Vec::new();
    let mut offset = from;
    while offset < volume_bytes {
        let chunk = Extent { offset, bytes: BUFFER_BYTES };
        if free_blocks.read_bits(chunk, read_block).iter().all(|byte| *byte == 0) {
            match ranges.last_mut() {
                Some(last) if last.end() == offset && last.bytes < ZEROING_BYTES => {
                    last.bytes = last.bytes.saturating_add(BUFFER_BYTES);
                }
                Some(_) | None => ranges.push(chunk),
            }
        }
        offset = local.map_or(chunk.end(), |file| next_data(file, chunk.end()));
        let is_due = started_at.elapsed() >= PAUSE || ranges.len() >= RANGES_MAX;
        if is_due && offset.saturating_sub(from) >= STEP_BYTES {
            break;
        }
    }
    Some((ranges, offset))
}
