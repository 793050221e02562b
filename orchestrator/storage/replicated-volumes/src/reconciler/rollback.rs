//! A node's part in the recovery from a rollback of the store (rule 8 in the crate documentation).

use podium_types::kinds::podium::replicated_volume::rollback::ReplicaHistory;
use podium_types::kinds::podium::replicated_volume::{
    CopyId, ReplicatedVolume, ReplicatedVolumeStatus,
};

use super::{PendingOperations, VolumeReconciler};
use crate::{DiskOperation, ObservedVolume};

impl VolumeReconciler {
    /// Supplies the history that an earlier reconciler has saved.
    #[must_use]
    pub fn with_history(self, history: Option<ReplicaHistory>) -> Self {
        Self { history, ..self }
    }

    /// The history to save before the operations of the last [`Self::plan`] start.
    #[must_use]
    pub fn history(&self) -> Option<&ReplicaHistory> {
        self.history.as_ref()
    }

    /// Suspends the volume, because this machine was rolled back and another replica has writes that it has lost.
    pub fn report_newer_replica(&mut self, id: CopyId) {
        let replica = self.store.record.as_ref().and_then(|record| record.volume.spec.copy(id));
        if let (Some(replica), Some(history)) = (replica, &mut self.history) {
            history.newer = true;
            history.in_sync = [replica.node_name.clone()].into();
        }
    }

    pub(super) fn is_suspended(&self, volume: &ReplicatedVolume) -> bool {
        volume.suspension().is_some() || self.history().is_some_and(|history| history.newer)
    }

    /// Stops all writes to the replica after a rollback of the store. Returns the status to commit, if any: first this
    /// replica's saved history, then the resumption if the volume is closed here and this replica is the one to resume
    /// from.
    pub(super) fn suspend(
        &mut self,
        volume: &ReplicatedVolume,
        own: CopyId,
        observed: &ObservedVolume,
        operations: &mut PendingOperations,
    ) -> Option<ReplicatedVolumeStatus> {
        if observed.open.is_some() {
            self.self_fence("machines were rolled back, so the volume may lack writes");
        } else if observed.offer.is_some() {
            operations.disk.push(DiskOperation::Fence);
        }
        let reported = volume.report_history(self.history()?);
        if reported != volume.status {
            return Some(reported);
        }
        let is_closed = observed.open.is_none()
            && observed.offer.is_none()
            && self.running_operation().is_none();
        if !is_closed || volume.find_replica_to_resume() != Some(own) {
            return None;
        }
        Some(volume.resume_from(own, observed.bytes?))
    }

    pub(super) fn increment_sequence(
        &self,
        mut status: ReplicatedVolumeStatus,
        own: CopyId,
    ) -> ReplicatedVolumeStatus {
        status.copy_mut(own).sequence =
            self.history().map(|history| history.sequence.saturating_add(1));
        status
    }
}
