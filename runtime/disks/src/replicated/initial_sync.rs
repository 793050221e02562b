//! Initial sync (seeding) of a new replica: copies a volume's used blocks to the replica before it is added to the md
//! RAID array. md's own full recovery would send every block.
//!
//! The replica's slot in the array is empty meanwhile, so md keeps a dirty bit for every write that completes after
//! seeding has begun, and copies those chunks when the replica is added. Seeding therefore only has to be right for
//! blocks that are not written to.
//!
//! Data is read from the array. The extent map of the local replica shows which ranges need not be read, but only while
//! that replica is in sync. Unused ranges are cleared with Write Zeroes commands, which carry no data and keep the
//! replica's space reserved. The blocks of [deleted files](super::free_space) become unused before the copy reaches
//! them.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, OFlags, SeekFrom, fallocate, seek};

use super::io_hold::HoldStatus;
use super::raid::RaidArray;
use super::{HEADER_BYTES, MirroredVolume};
use crate::error::{DiskError, failed};
use crate::loop_device::LoopDevice;
use crate::sparse_copy::{self, BUFFER_BYTES, Buffer, Extent, open_direct};

/// The most bytes that one NVMe Write Zeroes command can cover with any sector size, because its sector count has 16
/// bits.
pub(super) const ZEROING_BYTES: u64 = 32 << 20;

/// The limits of one step of seeding.
#[derive(Clone, Copy)]
struct Pace {
    deadline: Option<Instant>,
    bytes_per_second: u64,
}

impl Pace {
    fn is_over(self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Sleeps until the rate allows the `bytes` that were copied since `started_at`.
    fn wait(self, started_at: Instant, bytes: u64) {
        let allowed_after = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        thread::sleep(allowed_after.saturating_sub(started_at.elapsed()));
    }
}

impl MirroredVolume<'_> {
    /// Copies the volume's initial data to a new member (seeding) for about the time `budget`, and adds the member to
    /// the array when the copy is complete. Does nothing for a member that is not being seeded. On an I/O error the
    /// member is dropped.
    pub fn seed(&self, member_id: u32, budget: Duration) -> Result<(), DiskError> {
        let _guard = self.lock()?;
        let array = self.running()?;
        self.prepare_change()?;
        let hold = self.hold(member_id).status()?.filter(|hold| array.member(hold).is_none());
        let Some((hold, from)) = hold.zip(self.runtime_state.seeded(member_id)) else {
            return Ok(());
        };
        self.seed_step(&array, member_id, &hold, from, budget)
            .inspect_err(|_| drop(self.give_up(member_id)))
    }

    /// Continues the initial copy to a new RAID member from the offset `from`, for about `budget`, and records the
    /// progress. Adds the member to the array if that completes the copy.
    fn seed_step(
        &self,
        array: &RaidArray,
        member_id: u32,
        hold: &HoldStatus,
        from: u64,
        budget: Duration,
    ) -> Result<(), DiskError> {
        let geometry = self.geometry(array);
        let local = self.local_replica();
        let target = self.open_replica(member_id)?;
        let deadline = Instant::now().checked_add(budget);
        let mut reached = from;
        loop {
            let end = self.zero_ahead(array, member_id, local.as_ref(), reached)?;
            let pace = Pace { deadline, bytes_per_second: self.share_of_rate() };
            let copied = copy_used(array, &target, local.as_ref(), reached..end, pace);
            reached = copied.map_err(failed("seed a replica of", &array.device()))?;
            if reached >= geometry.bytes || pace.is_over() {
                break;
            }
        }
        if local.is_some() && self.local_replica().is_none() {
            // Its disk failed during this step, so the step is repeated without its extent map.
            return Ok(());
        }
        if reached < geometry.bytes {
            return self.runtime_state.set_seeded(member_id, reached);
        }
        clear_excess(&target, geometry.bytes)
            .map_err(failed("seed a replica of", &array.device()))?;
        self.runtime_state.set_seeded(member_id, reached)?;
        // If the lock is taken, the next step tries again.
        let Ok(_generation) = self.lock_generation() else { return Ok(()) };
        self.share_generation(member_id, hold)?;
        let is_remote = self.runtime_state.offer(member_id).is_some();
        array.set_resync_rate(self.share_of_rate())?;
        array.add(hold, geometry, is_remote)?;
        self.runtime_state.end_seeding(member_id)
    }

    /// Zeroes the next free blocks if the copy has reached them. Returns the offset up to which it may continue.
    fn zero_ahead(
        &self,
        array: &RaidArray,
        member_id: u32,
        local: Option<&File>,
        copied_bytes: u64,
    ) -> Result<u64, DiskError> {
        let mut zeroed_bytes = self.runtime_state.zeroed(member_id).unwrap_or(0);
        if zeroed_bytes <= copied_bytes {
            zeroed_bytes = self.zero_free_blocks(array, local, copied_bytes);
            self.runtime_state.set_zeroed(member_id, zeroed_bytes)?;
        }
        Ok(zeroed_bytes.min(array.bytes()))
    }

    /// Clears the replica's old dirty bits, which describe contents that are about to be replaced.
    pub(super) fn begin_seeding(&self, member_id: u32, hold: &HoldStatus) -> Result<(), DiskError> {
        let cleared = open_direct(&hold.path(), OFlags::WRONLY)
            .and_then(|device| zero(&device, 0, HEADER_BYTES));
        cleared.map_err(failed("clear the header of", &hold.path()))?;
        self.runtime_state.set_seeded(member_id, 0)
    }

    /// The file of the local replica, if it is in sync. It is flushed, so its extent map covers every completed write.
    fn local_replica(&self) -> Option<File> {
        let path = self.replica_file().ok()?.path;
        // The member may use a lost file of the same name.
        LoopDevice::of(&path).ok()??;
        if !self.observe_open().ok()?.is_local_replica_in_sync() {
            return None;
        }
        File::open(path).ok().filter(|file| file.sync_data().is_ok())
    }

    /// Opens a member's replica below its error filter, which does not support Write Zeroes.
    pub(super) fn open_replica(&self, member_id: u32) -> Result<File, DiskError> {
        let hold = self.hold(member_id);
        let _guard = self.disks.locks.take(hold.name())?;
        let path = hold.find_replica()?;
        open_direct(&path, OFlags::RDWR).map_err(failed("open", &path))
    }
}

/// Zeroes the part of a replica beyond the volume's size, as an expansion assumes. It can hold data after a loss was
/// accepted.
fn clear_excess(replica: &File, volume_bytes: u64) -> io::Result<()> {
    let end = seek(replica, SeekFrom::End(0))?;
    let mut offsets =
        (HEADER_BYTES.saturating_add(volume_bytes)..end).step_by(ZEROING_BYTES as usize);
    offsets
        .try_for_each(|offset| zero(replica, offset, ZEROING_BYTES.min(end.saturating_sub(offset))))
}

/// Copies a range of the array's data to the replica `target`, until the deadline. Returns the offset reached. Ranges
/// that are holes in the `local` replica's file are zeroed without being read.
fn copy_used(
    array: &RaidArray,
    target: &File,
    local: Option<&File>,
    Range { start: mut offset, end }: Range<u64>,
    pace: Pace,
) -> io::Result<u64> {
    let source = open_direct(&array.device(), OFlags::RDONLY)?;
    let mut buffer = Buffer::new();
    let mut unused_until = offset;
    while offset < end {
        if unused_until <= offset {
            unused_until = local.map_or(offset, |file| next_data(file, offset)).min(end);
        }
        if offset < unused_until {
            let bytes = ZEROING_BYTES.min(unused_until.saturating_sub(offset));
            zero(target, HEADER_BYTES.saturating_add(offset), bytes)?;
            offset = offset.saturating_add(bytes);
        } else {
            let started_at = Instant::now();
            let bytes = BUFFER_BYTES.min(end.saturating_sub(offset));
            // Unlike a replica, the array has no header.
            let data = buffer.read(&source, 0, Extent { offset, bytes })?;
            // Blocks of zeros are not written, and the target may have old data there.
            if sparse_copy::sum(&data.pieces()) < bytes {
                zero(target, HEADER_BYTES.saturating_add(offset), bytes)?;
            }
            data.write_to(target, HEADER_BYTES)?;
            pace.wait(started_at, bytes);
            offset = offset.saturating_add(bytes);
        }
        if pace.is_over() {
            break;
        }
    }
    Ok(offset)
}

/// Returns the start of the first buffer-sized range at or after `offset` that may contain data.
pub(super) fn next_data(replica: &File, offset: u64) -> u64 {
    match seek(replica, SeekFrom::Data(HEADER_BYTES.saturating_add(offset))) {
        Ok(found) => {
            (found.saturating_sub(HEADER_BYTES) / BUFFER_BYTES).saturating_mul(BUFFER_BYTES)
        }
        Err(rustix::io::Errno::NXIO) => u64::MAX,
        Err(_) => offset,
    }
}

pub(super) fn zero(device: &File, offset: u64, bytes: u64) -> io::Result<()> {
    Ok(fallocate(device, FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE, offset, bytes)?)
}
