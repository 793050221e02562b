//! Initial sync (seeding) of a new replica: copies a volume's used blocks to the replica before it is added to the md RAID array. md's own
//! full recovery would send every block.
//!
//! The replica's slot in the array is empty meanwhile, so md keeps a dirty bit for every write that completes after seeding has begun,
//! and copies those chunks when the replica is added. Seeding therefore only has to be right for blocks that are not written to.
//!
//! Data is read from the array. The extent map of the local replica shows which ranges need not be read, but only while that replica
//! is in sync. Unused ranges are cleared with Write Zeroes commands, which carry no data and keep the replica's space reserved.

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, OFlags, SeekFrom, fallocate, seek};

use super::io_hold::HoldStatus;
use super::raid::RaidArray;
use super::{HEAD_BYTES, MirroredVolume};
use crate::error::{DiskError, failed};
use crate::loop_device::LoopDevice;
use crate::sparse_copy::{self, BUFFER_BYTES, Buffer, Extent, open_direct};

/// The most bytes that one NVMe Write Zeroes command can cover with any sector size, because its sector count has 16 bits.
const ZEROING_BYTES: u64 = 32 << 20;

impl MirroredVolume<'_> {
    /// Copies the volume's initial data to a new member (seeding) for about the time `budget`, and adds the member to the array when the
    /// copy is complete. Does nothing for a member that is not being seeded. On an I/O error the member is dropped.
    pub fn seed(&self, leg: u32, budget: Duration) -> Result<(), DiskError> {
        let _turn = self.lock()?;
        let array = self.running()?;
        self.prepare_change()?;
        let gate = self.gate(leg).look()?.filter(|it| array.member(it).is_none());
        let Some((gate, from)) = gate.zip(self.runtime_state.seeded(leg)) else { return Ok(()) };
        let step = || {
            let shape = self.geometry(&array);
            let local = self.local_replica();
            let target = self.open_replica(leg)?;
            let copied = copy_used(&array, &target, local.as_ref(), from, budget);
            let reached = copied.map_err(failed("seed a replica of", &array.device()))?;
            if local.is_some() && self.local_replica().is_none() {
                // Its disk failed during this step, so the step is repeated without its extent map.
                return Ok(());
            }
            if reached < shape.bytes {
                return self.runtime_state.set_seeded(leg, reached);
            }
            clear_excess(&target, shape.bytes)
                .map_err(failed("seed a replica of", &array.device()))?;
            self.runtime_state.set_seeded(leg, reached)?;
            // The next step tries again.
            let Ok(_generation) = self.lock_generation() else { return Ok(()) };
            self.share_generation(leg, &gate)?;
            array.add(&gate, shape, self.runtime_state.offer(leg).is_some())?;
            self.runtime_state.end_seeding(leg)
        };
        step().inspect_err(|_| drop(self.give_up(leg)))
    }

    /// Clears the replica's old dirty bits, which describe contents that are about to be replaced.
    pub(super) fn begin_seeding(&self, leg: u32, gate: &HoldStatus) -> Result<(), DiskError> {
        let cleared =
            open_direct(&gate.path(), OFlags::WRONLY).and_then(|it| zero(&it, 0, HEAD_BYTES));
        cleared.map_err(failed("clear the header of", &gate.path()))?;
        self.runtime_state.set_seeded(leg, 0)
    }

    /// The file of the local replica, if it is in sync. It is flushed, so its extent map covers every completed write.
    fn local_replica(&self) -> Option<File> {
        let path = self.copy().ok()?.path;
        // The member may use a lost file of the same name.
        LoopDevice::of(&path).ok()??;
        if !self.observe_open().ok()?.is_local_replica_in_sync() {
            return None;
        }
        File::open(path).ok().filter(|file| file.sync_data().is_ok())
    }

    /// Opens a member's replica below its error filter, which does not support Write Zeroes.
    pub(super) fn open_replica(&self, leg: u32) -> Result<File, DiskError> {
        let gate = self.gate(leg);
        let _turn = self.disks.turns.take(gate.name())?;
        let path = gate.find_replica()?;
        open_direct(&path, OFlags::RDWR).map_err(failed("open", &path))
    }
}

/// Zeroes the part of a replica beyond the volume's size, as an expansion assumes. It can hold data after a loss was accepted.
fn clear_excess(replica: &File, volume_bytes: u64) -> io::Result<()> {
    let end = seek(replica, SeekFrom::End(0))?;
    let mut offsets =
        (HEAD_BYTES.saturating_add(volume_bytes)..end).step_by(ZEROING_BYTES as usize);
    offsets.try_for_each(|at| zero(replica, at, ZEROING_BYTES.min(end.saturating_sub(at))))
}

/// Copies the array's used data to the replica, starting at offset `at`. Returns the offset reached.
fn copy_used(
    array: &RaidArray,
    target: &File,
    local: Option<&File>,
    mut at: u64,
    budget: Duration,
) -> io::Result<u64> {
    let source = open_direct(&array.device(), OFlags::RDONLY)?;
    let (began, end, mut buffer, mut unused_until) =
        (Instant::now(), array.bytes(), Buffer::new(), at);
    while at < end {
        if unused_until <= at {
            unused_until = local.map_or(at, |file| next_data(file, at)).min(end);
        }
        if at < unused_until {
            let bytes = ZEROING_BYTES.min(unused_until.saturating_sub(at));
            zero(target, HEAD_BYTES.saturating_add(at), bytes)?;
            at = at.saturating_add(bytes);
        } else {
            let bytes = BUFFER_BYTES.min(end.saturating_sub(at));
            let data = buffer.read(&source, 0, Extent { at, bytes })?;
            if sparse_copy::sum(&data.pieces()) < bytes {
                zero(target, HEAD_BYTES.saturating_add(at), bytes)?;
            }
            data.write_to(target, HEAD_BYTES)?;
            at = at.saturating_add(bytes);
        }
        if began.elapsed() >= budget {
            break;
        }
    }
    Ok(at)
}

/// Returns the start of the first buffer-sized range at or after `at` that may contain data.
fn next_data(replica: &File, at: u64) -> u64 {
    match seek(replica, SeekFrom::Data(HEAD_BYTES.saturating_add(at))) {
        Ok(found) => (found.saturating_sub(HEAD_BYTES) / BUFFER_BYTES).saturating_mul(BUFFER_BYTES),
        Err(rustix::io::Errno::NXIO) => u64::MAX,
        Err(_) => at,
    }
}

fn zero(device: &File, at: u64, bytes: u64) -> io::Result<()> {
    Ok(fallocate(device, FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE, at, bytes)?)
}
