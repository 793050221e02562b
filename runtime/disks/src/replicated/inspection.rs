//! Inspection of each replica's file system before a repair. e2fsck on the mirror would read one replica and overwrite
//! all, even if only that one is damaged.

use std::fs::File;
use std::path::Path;

use podium_init::device_mapper::SNAPSHOT;
use podium_init::ext4;

use super::runtime_state::Flag;
use super::{HEADER_BYTES, MirroredVolume, RaidMemberState};
use crate::error::{DiskError, failed};
use crate::loop_device::LoopDevice;
use crate::repair::RepairReport;
use crate::snapshot::{Snapshot, TemporaryDevice};
use crate::{mapper, mount};

impl MirroredVolume<'_> {
    /// Fails if the file system is damaged while a replica is absent, unless a repair was requested. Any write, even
    /// that of a refused mount, would make the resync copy a whole chunk with the damage to that replica.
    pub(super) fn protect_absent_replicas(&self, device: &Path) -> Result<(), DiskError> {
        let open = self.observe_open()?;
        let is_requested = self.disks.repairs().requested.contains(self.name);
        if open.mounted || is_requested || open.legs.len() >= open.width as usize {
            return Ok(());
        }
        if !shows_damage(device)? {
            return Ok(());
        }
        // If a present replica is intact, the volume need not wait for the absent one.
        if !self.runtime_state.has(Flag::AwaitsReplica) {
            for member_id in self.list_settled_members()? {
                if self.is_intact(member_id)? {
                    return Ok(());
                }
            }
            self.runtime_state.set(Flag::AwaitsReplica)?;
        }
        let report = RepairReport::Failed {
            undo: None,
            cause: DiskError::AwaitsReplica(self.name.to_owned()),
        };
        self.disks.repairs().reports.insert(self.name.to_owned(), report);
        Err(DiskError::AwaitsReplica(self.name.to_owned()))
    }

    /// If some replicas are intact and others are not, marks the others as [`RaidMemberState::Damaged`] and fails. The
    /// volume must be locked and unmounted.
    pub(super) fn exclude_damaged_replicas(&self) -> Result<(), DiskError> {
        let members = self.list_settled_members()?;
        if members.len() < 2 {
            return Ok(());
        }
        let mut damaged = Vec::new();
        for &member_id in &members {
            if !self.is_intact(member_id)? {
                damaged.push(member_id);
            }
        }
        // A lost connection looks like damage.
        if self.list_settled_members()? != members {
            return Err(DiskError::Resyncing(self.name.to_owned()));
        }
        if damaged.is_empty() || damaged == members {
            return Ok(());
        }
        damaged
            .iter()
            .try_for_each(|member_id| self.runtime_state.set(Flag::Damaged(*member_id)))?;
        self.disks
            .repairs()
            .reports
            .insert(self.name.to_owned(), RepairReport::ReplicasDamaged(damaged));
        Err(DiskError::ReplicaDamaged(self.name.to_owned()))
    }

    /// Lists the in-sync members. Fails while another member, which may be intact, is about to be in sync.
    fn list_settled_members(&self) -> Result<Vec<u32>, DiskError> {
        let mut members = Vec::new();
        for (member_id, member) in self.observe_open()?.legs {
            match member.state {
                RaidMemberState::InSync => members.push(member_id),
                RaidMemberState::Seeding { .. } => {}
                _ => return Err(DiskError::Resyncing(self.name.to_owned())),
            }
        }
        Ok(members)
    }

    /// Checks a writable snapshot of the replica, because the journal must be replayed first.
    fn is_intact(&self, member_id: u32) -> Result<bool, DiskError> {
        let replica = mapper::read_number(&self.hold(member_id).find_replica()?)?;
        let data = TemporaryDevice::new(SNAPSHOT);
        let number =
            data.0.activate(&[mapper::linear(replica, HEADER_BYTES, self.array().bytes())])?;
        let disk = self.disks.choose_repair_disk(self.name)?;
        let snapshot = Snapshot::prepare(SNAPSHOT, &mapper::device_path(number), disk)?;
        snapshot.activate()?;
        let is_intact = ext4::is_intact(&snapshot.path)?;
        snapshot.check()?;
        Ok(is_intact)
    }
}

/// Whether the file system has a recorded error, or the kernel would refuse it. Writes nothing.
fn shows_damage(device: &Path) -> Result<bool, DiskError> {
    let file = File::open(device).map_err(failed("open", device))?;
    let read_only = LoopDevice::attach_open(&file, device, ext4::BLOCK_BYTES as u32)?;
    let is_refused =
        mount::probe_read_only(&read_only.path()).is_err_and(|error| ext4::is_damage(&error));
    Ok(is_refused || ext4::has_errors(device).map_err(failed("read", device))?)
}
