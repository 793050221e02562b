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

    /// The history to save before the operations of the last [`Self::plan`] start. A lost one is replaced only
    /// once the volume has resumed, so that a restart does not take the replacement for the node's own knowledge.
    #[must_use]
    pub fn history(&self) -> Option<&ReplicaHistory> {
        self.history.as_ref().filter(|_| !self.is_history_lost)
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

    /// Stops all writes to the local replica after a rollback of the store, by closing the volume or revoking the
    /// replica's export. Returns the next status to commit, if any. That is first one which reports the replica's saved
    /// history. Later it is one which resumes the volume, if the replica is unused and is the one to resume from.
    pub(super) fn suspend(
        &mut self,
        volume: &ReplicatedVolume,
        local_replica: CopyId,
        observed: &ObservedVolume,
        operations: &mut PendingOperations,
    ) -> Option<ReplicatedVolumeStatus> {
        let is_open_here = observed.open_volume.is_some();
        let is_exported = observed.export_name.is_some();
        if is_open_here {
            self.self_fence("the cluster's state was rolled back, so the volume may lack writes");
        } else if is_exported {
            operations.disk.push(DiskOperation::Fence);
        }
        let saved_history = self.history.as_ref()?;
        // A machine that was reinstalled cannot confirm that its earlier replica had no newer writes.
        let awaits_confirmation =
            volume.suspension().is_some_and(|rollback| rollback.newest().is_none());
        if awaits_confirmation && !saved_history.newer && observed.bytes.is_none() {
            return None;
        }
        // A replica whose history is lost may have any writes, so only an administrator can decide.
        let may_report = !self.is_history_lost || observed.bytes.is_none();
        let status_with_history = volume.report_history(saved_history);
        if may_report && status_with_history != volume.status {
            return Some(status_with_history);
        }
        let is_unused = !is_open_here && !is_exported && self.running_operation().is_none();
        if !is_unused || volume.find_replica_to_resume() != Some(local_replica) {
            return None;
        }
        // A replica whose file is missing has no size, and cannot be resumed from.
        let replica_bytes = observed.bytes?;
        Some(volume.resume_from(local_replica, replica_bytes))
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
