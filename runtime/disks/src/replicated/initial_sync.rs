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

use super::io_hold::{HoldState, HoldStatus};
use super::raid::{MemberState, RaidArray};
use super::{HEAD_BYTES, MirroredVolume, superblock};
use crate::error::{DiskError, failed};
use crate::loop_device::LoopDevice;
use crate::sparse_copy::{self, BUFFER_BYTES, Buffer, Extent, open_direct};

/// The most that one NVMe Write Zeroes command can cover with any sector size: its sector count has 16 bits.
const ZEROING_BYTES: u64 = 32 << 20;

impl MirroredVolume<'_> {
    /// Copies the volume's initial data to a new member (seeding) for about `budget`, and adds the member to the array when the copy is
    /// complete. Does nothing for a member that is not being seeded. On an I/O error the member is dropped.
    pub fn seed(&self, leg: u32, budget: Duration) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        let array = self.running()?;
        let gate = self.gate(leg).look()?.filter(|it| array.member(it).is_none());
        let Some((gate, from)) = gate.zip(self.runtime_state.seeded(leg)) else { return Ok(()) };
        let step = || {
            let shape = superblock::ArrayGeometry {
                id: self.id,
                bytes: array.bytes(),
                width: array.width(),
            };
            let local = self.local_replica(&array);
            let copied = copy_used(&array, &gate, local.as_ref(), from, budget);
            let reached = copied.map_err(failed("seed a replica of", &array.device()))?;
            if local.is_some() && self.local_replica(&array).is_none() {
                // Its disk failed during this step, so the step is repeated without its extent map.
                return Ok(());
            }
            if reached < shape.bytes {
                return self.runtime_state.set_seeded(leg, reached);
            }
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
    fn local_replica(&self, array: &RaidArray) -> Option<File> {
        let path = self.copy().ok()?.path;
        let passage = HoldState::Open(LoopDevice::of(&path).ok()??.number().ok()?);
        let mut gates =
            self.runtime_state.legs().into_iter().filter_map(|leg| self.gate(leg).look().ok()?);
        gates.find(|gate| {
            gate.passage == passage && array.member(gate) == Some(MemberState::InSync)
        })?;
        File::open(path).ok().filter(|file| file.sync_data().is_ok())
    }
}

/// Makes the replica equal to the array from offset `at` on, and returns the offset that it has reached.
fn copy_used(
    array: &RaidArray,
    gate: &HoldStatus,
    local: Option<&File>,
    mut at: u64,
    budget: Duration,
) -> io::Result<u64> {
    let source = open_direct(&array.device(), OFlags::RDONLY)?;
    let target = open_direct(&gate.path(), OFlags::WRONLY)?;
    let (began, end, mut buffer, mut unused_until) =
        (Instant::now(), array.bytes(), Buffer::new(), at);
    while at < end {
        if unused_until <= at {
            unused_until = local.map_or(at, |file| next_data(file, at)).min(end);
        }
        if at < unused_until {
            let bytes = ZEROING_BYTES.min(unused_until.saturating_sub(at));
            zero(&target, HEAD_BYTES.saturating_add(at), bytes)?;
            at = at.saturating_add(bytes);
        } else {
            let bytes = BUFFER_BYTES.min(end.saturating_sub(at));
            let data = buffer.read(&source, 0, Extent { at, bytes })?;
            if sparse_copy::sum(&data.pieces()) < bytes {
                zero(&target, HEAD_BYTES.saturating_add(at), bytes)?;
            }
            data.write_to(&target, HEAD_BYTES)?;
            at = at.saturating_add(bytes);
        }
        if began.elapsed() >= budget {
            break;
        }
    }
    Ok(at)
}

/// The start of the first buffer-sized range from `at` on that may contain data.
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
