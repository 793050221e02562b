//! Decisions of a replicated volume's primary, the node that has it open: checks whether the node may keep writing, and plans volume-wide
//! operations such as expansion and snapshots.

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
    pub(super) fn write(&mut self, open: &OpenVolume) {
        let status = &self.volume.status;
        let is_writer =
            status.writer == Some(self.me.id) || planted_bugs::active(Bug::IgnoreSuccessor);
        if !(is_writer && status.open) {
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
            self.reconciler.work(),
            Some(DiskOperation::Open { .. } | DiskOperation::Close)
        );
        if self.reconciler.session.self_fence.is_some() || is_changing {
            return;
        }
        self.next.serving = self.is_wanted();
        self.mount_when_redundant(open);
        self.reconcile_members(open);
        self.take_snapshot(open);
        if open.raid_members.values().all(|leg| leg.state == RaidMemberState::InSync) {
            self.reshape(open);
        }
    }

    /// Plans the operations that the kernel performs only while all RAID members are in sync.
    fn reshape(&mut self, open: &OpenVolume) {
        let (spec, status) = (&self.volume.spec, &self.volume.status);
        if open.width != self.width(open) {
            self.todo.works.push(DiskOperation::SetWidth(self.width(open)));
        }
        let grown_to = self.reconciler.session.grown_to;
        let have_capacity = open.raid_members.keys().all(|id| status.copy(*id).bytes >= spec.bytes);
        if grown_to > status.bytes {
            self.next.bytes = grown_to;
        } else if status.bytes < spec.bytes && have_capacity {
            self.todo.works.push(DiskOperation::Grow(spec.bytes));
        }
        let is_wanted =
            self.is_wanted() || self.reconciler.session.mount.expects_retry(self.now.monotonic);
        if (!is_wanted && !self.needs_maintenance()) || self.yields_to_snapshot() {
            self.todo.works.push(DiskOperation::Close);
        }
    }

    /// Captures the local replica for a snapshot. A remote replica is detached instead, with the filesystem frozen; the leader chooses one
    /// only if the local replica is unusable.
    fn take_snapshot(&mut self, open: &OpenVolume) {
        let (now, freeze) = (self.now.monotonic, self.reconciler.timings.freeze);
        let order = self.volume.spec.snapshot.as_ref();
        let is_healthy = |id: CopyId| {
            self.volume.is_in_sync(id)
                && open
                    .raid_members
                    .get(&id)
                    .is_some_and(|leg| leg.state == RaidMemberState::InSync)
        };
        let due = order.filter(|it| self.snapshot_due(it.copy).is_some() && is_healthy(it.copy));
        let (own, other) =
            (due.filter(|it| it.copy == self.me.id), due.filter(|it| it.copy != self.me.id));
        let other = other.filter(|it| {
            self.count_others(it.copy, open, &[RaidMemberState::InSync]) >= self.required_replicas()
        });
        let is_leaving = order.is_some_and(|it| {
            self.is_detached(it.copy) && open.raid_members.contains_key(&it.copy)
        });
        match (self.reconciler.session.freeze_state, other) {
            (FreezeState::Since(since), _) if now >= since.saturating_add(freeze) => {
                self.reconciler.session.freeze_at =
                    now.saturating_add(freeze.saturating_mul(THAW_FACTOR));
                self.todo.works.insert(0, DiskOperation::Thaw);
            }
            (FreezeState::Since(_), Some(order)) => {
                self.mark_stale(order.copy);
                let (name, phase) = (order.name.clone(), SnapshotPhase::Detached);
                self.next.copy_mut(order.copy).snapshot =
                    Some(CopySnapshot { name, phase, message: String::new() });
            }
            (FreezeState::Since(_), None) if is_leaving => {}
            (FreezeState::Since(_) | FreezeState::Unknown, _) => {
                self.todo.works.insert(0, DiskOperation::Thaw);
            }
            (FreezeState::None, Some(_)) if now >= self.reconciler.session.freeze_at => {
                self.todo.works.push(DiskOperation::Freeze);
            }
            (FreezeState::None, _) => {}
        }
        if let Some(order) = own.filter(|_| open.mounted) {
            let block = self.volume.spec.block;
            self.todo.works.push(DiskOperation::CopyOut { name: order.name.clone(), block });
        }
    }
}
