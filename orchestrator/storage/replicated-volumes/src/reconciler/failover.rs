//! Failover of a replicated volume, on a node that does not have it open: decides when the node becomes the primary
//! (the node that writes), makes the two status updates of a takeover, and decides when to step down.
//!
//! A mount request on this node takes the volume over from any other node; whether this node may mount it is decided
//! elsewhere. Without a mount request, the node takes over only to resync replicas, and only if there is no primary, or
//! the primary is down and has no pods that need the volume.

use podium_types::kinds::podium::allotment::AllotmentPhase;
use podium_types::kinds::podium::replicated_volume::{CopyLag, CopyOrder};

use super::ReconcilePass;
use crate::interface::DiskOperation;
use crate::planted_bugs::{self, Bug};

impl ReconcilePass<'_> {
    /// Plans a takeover, or the end of this node's primary role, while the volume is not open here. A takeover spans
    /// several passes: begin a new epoch as the primary, fence the old primary, then open the volume.
    pub(super) fn reconcile_closed(&mut self) {
        let status = &self.volume.status;
        let id = self.own_replica.id;
        if matches!(
            self.reconciler.running_operation(),
            Some(DiskOperation::Open { .. } | DiskOperation::Close)
        ) {
            return;
        }
        let is_primary = status.writer == Some(id);
        let can_take_over =
            self.observed.bytes.is_some() && self.now.monotonic >= self.reconciler.takeover_at;
        let needs_volume =
            self.is_wanted() || (self.is_primary_role_vacant() && self.needs_maintenance());
        let is_in_sync = self.volume.is_in_sync(id)
            || (planted_bugs::active(Bug::StaleTakesOver) && status.copy(id).was_in_sync);
        if self.volume.is_loss_accepted(id) && can_take_over {
            // An administrator chose to resume from this replica and to lose newer writes.
            self.begin_epoch();
            self.mark_others_stale();
            for replica in &mut self.next_status.copies {
                replica.was_in_sync = replica.id == id;
            }
        } else if can_take_over && is_in_sync && self.has_accepted_loss() {
            // An in-sync replica has returned first, and a new epoch voids the accepted loss.
            self.begin_epoch();
        } else if !(can_take_over && needs_volume && is_in_sync) {
            if is_primary {
                self.step_down();
            }
        } else if is_primary && !status.open {
            self.fence_predecessor();
        } else if is_primary && self.is_only_replica() {
            // No other replica is in sync or joining, so the volume can open with the local one only.
            self.open();
        } else {
            self.begin_epoch();
        }
    }

    /// Returns whether data loss was accepted in this epoch and no node has resumed from the stale replica yet. A node
    /// could do so at any time, so no more writes are allowed in this epoch. An in-sync replica that returns first
    /// starts the next epoch.
    pub(super) fn has_accepted_loss(&self) -> bool {
        self.volume.spec.accepted_loss.is_some_and(|loss| loss.epoch == self.volume.status.epoch)
    }

    /// Returns whether the volume must be open for a resync or expansion, even without pods.
    pub(super) fn needs_maintenance(&self) -> bool {
        let (spec, status) = (&self.volume.spec, &self.volume.status);
        let awaits_resync = |replica: &CopyOrder| {
            !status.in_sync.contains(&replica.id)
                && status.copy(replica.id).phase == Some(AllotmentPhase::Ready)
                && !(self.is_down)(&replica.node_name)
        };
        // With no mounted filesystem to freeze, the local replica is snapshotted while the volume is closed.
        let must_close = self.snapshot_due(self.own_replica.id).is_some()
            && self.volume.is_in_sync(self.own_replica.id);
        !spec.erase
            && !must_close
            && (status.bytes < spec.bytes || spec.members().any(awaits_resync))
    }

    /// Returns whether no other node is a primary that must be left alone.
    fn is_primary_role_vacant(&self) -> bool {
        let (spec, status) = (&self.volume.spec, &self.volume.status);
        let Some(writer) = self.volume.writer().filter(|replica| replica.id != self.own_replica.id)
        else {
            return true;
        };
        let is_replaced =
            writer.erase || spec.members().any(|replica| status.copy(replica.id).wanted);
        let is_hung = status.copy(writer.id).hung && !self.volume.is_in_sync(writer.id);
        is_hung || ((!status.serving || is_replaced) && (self.is_down)(&writer.node_name))
    }

    /// Returns whether no other replica is in sync or joining.
    fn is_only_replica(&self) -> bool {
        let mut others =
            self.volume.spec.members().filter(|replica| replica.id != self.own_replica.id);
        !others.any(|replica| self.is_in_sync_or_joining(replica.id))
            || planted_bugs::active(Bug::OthersStayInSync)
    }

    fn begin_epoch(&mut self) {
        self.step_down();
        self.next_status.epoch = self.next_status.epoch.saturating_add(1);
        self.next_status.writer = Some(self.own_replica.id);
        self.next_status.serving = self.is_wanted();
    }

    /// Gives up the primary role. In-sync replicas stay in sync, because an old primary that is still running cannot
    /// complete a write without all of them.
    fn step_down(&mut self) {
        self.next_status.writer = None;
        self.next_status.open = false;
        self.next_status.serving = false;
        for replica in &mut self.next_status.copies {
            replica.offer = None;
            replica.lag.joining = false;
            replica.lag.bytes = None;
        }
    }

    /// Fences the old primary. A disk that cannot be flushed is detected here, while the other replicas are still in
    /// sync.
    fn fence_predecessor(&mut self) {
        let is_fenced = self.reconciler.file.fenced_in == Some(self.volume.status.epoch);
        if is_fenced || planted_bugs::active(Bug::OpenUnfenced) {
            self.next_status.open = true;
            if !planted_bugs::active(Bug::OthersStayInSync) {
                self.mark_others_stale();
            }
        } else {
            self.run_or_step_down(DiskOperation::Fence);
        }
    }

    fn mark_others_stale(&mut self) {
        let id = self.own_replica.id;
        for other in self.volume.status.in_sync.iter().filter(|other| **other != id) {
            self.mark_stale(*other);
        }
        self.next_status.in_sync = [id].into();
        self.next_status.copy_mut(id).lag = CopyLag::default();
    }

    /// Opens the volume, unless a pending commit could still revoke the primary role.
    fn open(&mut self) {
        if self.reconciler.store.pending.is_none() && !self.yields_to_snapshot() {
            let width = if planted_bugs::active(Bug::NoSlotsKept) {
                1
            } else {
                self.volume.spec.members().count()
            };
            self.run_or_step_down(DiskOperation::Open { own: self.own_replica.id, width });
        }
    }

    /// Plans the operation, unless it has failed recently. Then other nodes get the chance to take over.
    fn run_or_step_down(&mut self, operation: DiskOperation) {
        match self.reconciler.backoff_end(&operation) {
            Some(until) => {
                self.reconciler.takeover_at = until;
                self.step_down();
            }
            None => self.operations.disk.push(operation),
        }
    }
}
