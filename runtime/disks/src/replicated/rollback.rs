//! Writes and checks the [generation record](super::generation) at the start of each replica.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::OFlags;

use super::generation::{GenerationRecord, RECORD_BYTES, ReplicaAge};
use super::io_hold::{HoldState, HoldStatus};
use super::runtime_state::Flag;
use super::{MirroredVolume, Resync, VolumeGuard, superblock};
use crate::error::{DiskError, failed};
use crate::sparse_copy::open_direct;

/// The entries of the runtime state: the primary's record, and the members' write counts when it was last advanced.
const RECORD: &str = "generation";
const WRITE_COUNTS: &str = "write-counts";

#[repr(align(4096))]
struct Block([u8; 4096]);

#[derive(Clone, Copy, PartialEq, Eq)]
enum OnMemberFailure {
    /// Waits in the I/O hold until the member is reconnected or dropped.
    Wait,
    /// Bypasses the hold. A process with a held write could not exit.
    Fail,
}

impl MirroredVolume<'_> {
    /// Marks the writes so far, so that a replica that loses them is recognized. Call it more often than md clears
    /// dirty bits. Does nothing for an idle volume, and fails while a member does.
    pub fn advance_generation(&self) -> Result<(), DiskError> {
        let _generation = self.lock_generation()?;
        self.advance_after_writes()
    }

    /// Whether this replica could not join because it has writes that the primary's replica has lost.
    #[must_use]
    pub fn is_replica_newer(&self, replica: u32) -> bool {
        self.runtime_state.has(Flag::Newer(replica))
    }

    /// Keeps the generation from advancing while members are added or closed. With the volume's own lock, slow flushes
    /// would hold up mounts.
    pub(super) fn lock_generation(&self) -> Result<VolumeGuard<'_>, DiskError> {
        self.disks.locks.take(&self.generation_lock)
    }

    pub(super) fn advance_after_writes(&self) -> Result<(), DiskError> {
        let members = self.list_members()?;
        let counts: Vec<u8> =
            members.iter().flat_map(|(_, hold)| hold.count_writes().to_le_bytes()).collect();
        if members.is_empty() || self.runtime_state.read(WRITE_COUNTS).as_ref() == Some(&counts) {
            return Ok(());
        }
        // A crash can explain a difference of one generation.
        self.write_generation(&members, OnMemberFailure::Fail)?;
        self.write_generation(&members, OnMemberFailure::Fail)?;
        self.runtime_state.put(WRITE_COUNTS, counts)
    }

    /// Continues from the record of the replica that opens the volume.
    pub(super) fn open_generation(&self, own_id: u32, hold: &HoldStatus) -> Result<(), DiskError> {
        let stored = self.read_record(&self.open_replica(own_id)?, &hold.path())?;
        let record =
            stored.unwrap_or_else(|| GenerationRecord::new(RandomState::new().hash_one(self.id)));
        self.save_record(&record)?;
        self.write_generation(&[(own_id, hold.clone())], OnMemberFailure::Wait)
    }

    /// Gives a replica the record before md adds it. It comes last, so that the other members know of its generation.
    pub(super) fn share_generation(
        &self,
        replica: u32,
        hold: &HoldStatus,
    ) -> Result<(), DiskError> {
        let mut members = self.list_members()?;
        members.push((replica, hold.clone()));
        self.write_generation(&members, OnMemberFailure::Wait)
    }

    /// Checks whether the dirty bits cover all that a returning replica lacks.
    pub(super) fn choose_resync(
        &self,
        replica: u32,
        hold: &HoldStatus,
    ) -> Result<Resync, DiskError> {
        let stored = self.read_record(&self.open_replica(replica)?, &hold.path())?;
        let mut record = self.load_record()?;
        match record.compare(replica, stored.as_ref()) {
            ReplicaAge::Expected => Ok(Resync::Partial),
            ReplicaAge::Older => {
                tracing::warn!(
                    volume = self.name,
                    replica,
                    "a replica may have been rolled back, so it is copied in full"
                );
                record.invalidate(replica);
                self.save_record(&record)?;
                self.write_generation(&self.list_members()?, OnMemberFailure::Wait)?;
                Ok(Resync::Whole)
            }
            ReplicaAge::Newer => {
                self.runtime_state.set(Flag::Newer(replica))?;
                Err(DiskError::RolledBack(self.name.to_owned()))
            }
        }
    }

    /// Makes the replicas other than these get a full copy when they return.
    pub(super) fn invalidate_absent_replicas(&self, present: &[u32]) -> Result<(), DiskError> {
        let _generation = self.lock_generation()?;
        let mut record = self.load_record()?;
        if !record.invalidate_others(present) {
            return Ok(());
        }
        self.save_record(&record)?;
        self.write_generation(&self.list_members()?, OnMemberFailure::Fail)
    }

    /// Checks a member before it is reconnected. A snapshot with memory keeps the machine's boot ID.
    pub(super) fn check_generation(&self, replica: u32, device: &Path) -> Result<(), DiskError> {
        let file = open_direct(device, OFlags::RDONLY).map_err(failed("open", device))?;
        let stored = self.read_record(&file, device)?;
        match self.load_record()?.compare(replica, stored.as_ref()) {
            ReplicaAge::Expected => Ok(()),
            ReplicaAge::Older | ReplicaAge::Newer => {
                Err(DiskError::RolledBack(self.name.to_owned()))
            }
        }
    }

    /// Writes a new generation record, which detects rolled-back replicas, to the header of each member. The local
    /// record is saved before the writes as a proposal, and after them with the members that have confirmed it.
    fn write_generation(
        &self,
        members: &[(u32, HoldStatus)],
        on_failure: OnMemberFailure,
    ) -> Result<(), DiskError> {
        let ids: Vec<u32> = members.iter().map(|(id, _)| *id).collect();
        let mut record = self.load_record()?;
        let mut block = Block([0; 4096]);
        block.0[..RECORD_BYTES].copy_from_slice(&record.propose(&ids).encode(self.id));
        self.save_record(&record)?;
        let mut confirmed = Vec::new();
        for (id, hold) in members {
            let path = hold.path();
            let file = match on_failure {
                OnMemberFailure::Wait => {
                    open_direct(&path, OFlags::WRONLY).map_err(failed("open", &path))?
                }
                OnMemberFailure::Fail => self.open_replica(*id)?,
            };
            let written = file.write_all_at(&block.0, 0).and_then(|()| file.sync_data());
            // A member that was dropped while the write waited is skipped: it is neither an error nor confirmed.
            if on_failure == OnMemberFailure::Fail || self.find_hold(*id)?.is_some() {
                written.map_err(failed("write the generation record of", &path))?;
                confirmed.push(*id);
            }
        }
        record.confirm(&confirmed);
        self.save_record(&record)
    }

    /// Lists the replicas that receive the array's writes.
    fn list_members(&self) -> Result<Vec<(u32, HoldStatus)>, DiskError> {
        let mut members = Vec::new();
        for id in self.runtime_state.member_ids() {
            if let Some(hold) = self.find_hold(id)?
                && self.array().member(&hold).is_some()
            {
                members.push((id, hold));
            }
        }
        Ok(members)
    }

    fn find_hold(&self, member: u32) -> Result<Option<HoldStatus>, DiskError> {
        Ok(self.hold(member).status()?.filter(|hold| hold.state != HoldState::GivenUp))
    }

    /// Ignores the record of a replica that an earlier release has used since.
    fn read_record(
        &self,
        replica: &File,
        path: &Path,
    ) -> Result<Option<GenerationRecord>, DiskError> {
        let read = |offset| read_block(replica, offset).map_err(failed("read the header of", path));
        if !superblock::has_bad_block_log(&read(superblock::SUPERBLOCK_OFFSET)?.0) {
            return Ok(None);
        }
        Ok(GenerationRecord::decode(&read(0)?.0, self.id))
    }

    fn load_record(&self) -> Result<GenerationRecord, DiskError> {
        let record = self
            .runtime_state
            .read(RECORD)
            .and_then(|bytes| GenerationRecord::decode(&bytes, self.id));
        record.ok_or_else(|| DiskError::Closed(self.name.to_owned()))
    }

    fn save_record(&self, record: &GenerationRecord) -> Result<(), DiskError> {
        self.runtime_state.put(RECORD, record.encode(self.id))
    }
}

fn read_block(file: &File, offset: u64) -> io::Result<Block> {
    let mut block = Block([0; 4096]);
    file.read_exact_at(&mut block.0, offset)?;
    Ok(block)
}
