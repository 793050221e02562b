//! Decisions of a replicated volume's primary, the node that has it open: checks whether the node may keep writing, and
//! plans volume-wide operations such as expansion and snapshots.

use std::time::Duration;

use podium_types::kinds::podium::replicated_volume::{CopyId, CopySnapshot, SnapshotPhase};

use super::ReconcilePass;
use crate::interface::{DiskOperation, OpenVolume, RaidMemberState};
use crate::planted_bugs::{self, Bug};

/// After a freeze that did not succeed, the filesystem stays thawed for the freeze time multiplied by this factor.
const THAW_FACTOR: u32 = 10;

/// Whether the file system is frozen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum FreezeState {
    /// A previous reconciler may have left the filesystem frozen.
    #[default]
    Unknown,
    None,
    Since(Duration),
}

impl ReconcilePass<'_> {
    /// Reconciles a volume that is open on this node. Self-fences if the node may no longer write; otherwise plans the
    /// mount, the RAID members, snapshots and resizing.
    pub(super) fn reconcile_open(&mut self, open: &OpenVolume) {
        let status = &self.volume.status;
        let is_primary = status.writer == Some(self.own_replica.id)
            || planted_bugs::active(Bug::IgnoreSuccessor);
        if !(is_primary && status.open) {
            self.reconciler.self_fence("another node has taken over the volume");
        } else if self.has_accepted_loss() {
            self.reconciler.self_fence("data loss was accepted for the volume");
        } else if self.volume.spec.erase {
            self.reconciler.self_fence("the volume is being erased");
        } else if self.must_stop_writes(open) {
            self.reconciler.self_fence("fewer replicas are in sync than minInSyncCopies requires");
        }
        // Kernel state is unreliable while the volume is opening or closing.
        let is_changing = matches!(
            self.reconciler.running_operation(),
            Some(DiskOperation::Open { .. } | DiskOperation::Close)
        );
        if self.reconciler.session.self_fence.is_some() || is_changing {
            return;
        }
        self.next_status.serving = self.is_wanted();
        self.mount_when_redundant(open);
        self.reconcile_members(open);
        self.take_snapshot(open);
        if open.raid_members.values().all(|member| member.state == RaidMemberState::InSync) {
            self.resize_or_close(open);
        }
    }

    /// Plans the operations that the kernel performs only while all RAID members are in sync: changing the number of
    /// RAID slots, growing the volume, and closing it once it is no longer needed.
    fn resize_or_close(&mut self, open: &OpenVolume) {
        let (spec, status) = (&self.volume.spec, &self.volume.status);
        if open.raid_slots != self.width(open) {
            self.operations.disk.push(DiskOperation::SetWidth(self.width(open)));
        }
        let grown_to = self.reconciler.session.grown_to;
        let have_grown = open.raid_members.keys().all(|id| status.copy(*id).bytes >= spec.bytes);
        if grown_to > status.bytes {
            self.next_status.bytes = grown_to;
        } else if status.bytes < spec.bytes && have_grown {
            self.operations.disk.push(DiskOperation::Grow(spec.bytes));
        }
        let is_wanted =
            self.is_wanted() || self.reconciler.session.mount.expects_retry(self.now.monotonic);
        if (!is_wanted && !self.needs_maintenance()) || self.yields_to_snapshot() {
            self.operations.disk.push(DiskOperation::Close);
        }
    }

    /// Advances a requested snapshot. The local replica is captured directly. A remote replica, which the leader
    /// chooses only if the local one is unusable, takes several passes: freeze the filesystem, detach the replica by
    /// marking it stale, wait until it has left the array, and thaw. A freeze that lasts too long is ended and retried
    /// later.
    fn take_snapshot(&mut self, open: &OpenVolume) {
        let now = self.now.monotonic;
        let max_freeze = self.reconciler.timings.max_freeze;
        let request = self.volume.spec.snapshot.as_ref();
        let is_healthy = |id: CopyId| {
            self.volume.is_in_sync(id)
                && open
                    .raid_members
                    .get(&id)
                    .is_some_and(|member| member.state == RaidMemberState::InSync)
        };
        let can_detach = |id: CopyId| {
            self.count_others(id, open, &[RaidMemberState::InSync]) >= self.required_replicas()
        };
        let due_request = request.filter(|request| {
            self.snapshot_due(request.copy).is_some() && is_healthy(request.copy)
        });
        let local_request = due_request.filter(|request| request.copy == self.own_replica.id);
        let remote_request = due_request
            .filter(|request| request.copy != self.own_replica.id && can_detach(request.copy));
        let is_being_dropped = request.is_some_and(|request| {
            self.is_detached(request.copy) && open.raid_members.contains_key(&request.copy)
        });
        match (self.reconciler.session.freeze_state, remote_request) {
            (FreezeState::Since(since), _) if now >= since.saturating_add(max_freeze) => {
                self.reconciler.session.next_freeze_at =
                    now.saturating_add(max_freeze.saturating_mul(THAW_FACTOR));
                self.operations.disk.insert(0, DiskOperation::Thaw);
            }
            (FreezeState::Since(_), Some(request)) => {
                self.mark_stale(request.copy);
                let snapshot = CopySnapshot {
                    name: request.name.clone(),
                    phase: SnapshotPhase::Detached,
                    message: String::new(),
                };
                self.next_status.copy_mut(request.copy).snapshot = Some(snapshot);
            }
            (FreezeState::Since(_), None) if is_being_dropped => {}
            (FreezeState::Since(_) | FreezeState::Unknown, _) => {
                self.operations.disk.insert(0, DiskOperation::Thaw);
            }
            (FreezeState::None, Some(_)) if now >= self.reconciler.session.next_freeze_at => {
                self.operations.disk.push(DiskOperation::Freeze);
            }
            (FreezeState::None, _) => {}
        }
        if open.mounted
            && let Some(request) = local_request
        {
            let block = self.volume.spec.block;
            self.operations.disk.push(DiskOperation::CopyOut { name: request.name.clone(), block });
        }
    }
}
