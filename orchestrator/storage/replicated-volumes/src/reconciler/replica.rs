//! Manages this node's replica of a replicated volume, whether or not the node is the primary: creates, expands,
//! exports, snapshots and erases the replica file, and reports its status.

use podium_types::kinds::podium::allotment::AllotmentPhase;
use podium_types::kinds::podium::replicated_volume::{
    CopyOffer, CopySnapshot, FIRST_COPY, SnapshotPhase,
};

use super::{ExportState, ReconcilePass, Reservation};
use crate::interface::{DiskOperation, MountRequest};
use crate::planted_bugs::{self, Bug};

impl ReconcilePass<'_> {
    /// Exports, creates, checks or erases the local replica, and reports its snapshot, its last error, and whether a
    /// mount waits for it to be in sync (`wanted`).
    pub(super) fn reconcile_replica(&mut self) {
        let id = self.own_replica.id;
        let reported = self.volume.status.copy(id);
        if self.observed.open_volume.is_none() {
            self.export_or_fence();
        }
        if !self.volume.spec.is_member(id) {
            self.erase();
        } else if matches!(reported.phase, None | Some(AllotmentPhase::Refused)) {
            self.create();
        } else {
            self.check_replica();
        }
        self.reject_unsafe_snapshot();
        self.report_snapshot();
        let wanted =
            self.reconciler.is_requested(MountRequest::Mount) && !self.volume.is_in_sync(id);
        if reported.wanted != wanted || reported.message != self.reconciler.file.last_error {
            let replica = self.next_status.copy_mut(id);
            replica.wanted = wanted;
            replica.message.clone_from(&self.reconciler.file.last_error);
        }
    }

    /// Creates the replica file, and reports it as ready once that has completed, or as refused if it has failed.
    fn create(&mut self) {
        let spec = &self.volume.spec;
        let id = self.own_replica.id;
        let is_created = self.reconciler.file.sized_for.is_some();
        let created_bytes = if is_created { self.observed.bytes } else { None };
        let Some(bytes) = created_bytes else {
            self.operations.disk.push(DiskOperation::Make {
                bytes: self.volume.committed_bytes(),
                block: spec.block,
                disk: self.own_replica.disk.clone(),
                source: if id == FIRST_COPY { spec.source.clone() } else { String::new() },
            });
            if !self.reconciler.file.last_error.is_empty() {
                self.next_status.copy_mut(id).phase = Some(AllotmentPhase::Refused);
            }
            return;
        };
        let is_in_sync = self.volume.is_initially_in_sync(id, bytes);
        let replica = self.next_status.copy_mut(id);
        replica.phase = Some(AllotmentPhase::Ready);
        replica.bytes = bytes;
        replica.was_in_sync = is_in_sync;
        if is_in_sync {
            self.next_status.in_sync.insert(id);
            self.next_status.bytes = bytes;
        }
    }

    /// Checks a replica that has already been created. A missing file is not recreated: it may reappear, and the dirty
    /// bitmap would not apply to a blank file.
    fn check_replica(&mut self) {
        let status = &self.volume.status;
        let id = self.own_replica.id;
        let Some(bytes) = self.observed.bytes else {
            self.next_status.copy_mut(id).phase = Some(AllotmentPhase::Lost);
            let is_last = status.in_sync.contains(&id) && self.others_in_sync(id).is_empty();
            if !is_last {
                self.mark_stale(id);
            }
            return;
        };
        self.next_status.copy_mut(id).phase = Some(AllotmentPhase::Ready);
        let size = self.volume.committed_bytes();
        // Before the volume is first opened, replicas of equal size are assumed identical, which an expanded one would
        // not be.
        if status.epoch == 0 {
            return;
        }
        // Reserve the space for a requested expansion, report a completed one, or expand the file.
        if status.copy(id).bytes >= size {
            self.reserve((self.volume.spec.bytes > size).then_some(self.volume.spec.bytes));
        } else if self.reconciler.file.sized_for >= Some(size) {
            let replica = self.next_status.copy_mut(id);
            replica.bytes = bytes;
            replica.reserved = None;
        } else {
            self.operations.disk.push(DiskOperation::Enlarge(size));
        }
    }

    /// Reserves disk space for an expansion to `bytes`, or releases it for `None`, and reports the result. A failure is
    /// reported as 0 and retried.
    fn reserve(&mut self, bytes: Option<u64>) {
        let reported = self.volume.status.copy(self.own_replica.id).reserved;
        match self.reconciler.file.reservation {
            Reservation::Made(made) if made == bytes => {
                self.next_status.copy_mut(self.own_replica.id).reserved = bytes;
            }
            Reservation::Unknown if reported == bytes => {}
            Reservation::Failed => {
                self.next_status.copy_mut(self.own_replica.id).reserved = Some(0);
                self.operations.disk.push(DiskOperation::Reserve(bytes));
            }
            _ => self.operations.disk.push(DiskOperation::Reserve(bytes)),
        }
    }

    /// Erases the replica file once it is neither a RAID member nor exported, and then reports it as erased.
    fn erase(&mut self) {
        let id = self.own_replica.id;
        if self.reconciler.file.is_erased && self.observed.bytes.is_none() {
            self.next_status.copy_mut(id).phase = Some(AllotmentPhase::Erased);
        } else if self.volume.status.copy(id).phase != Some(AllotmentPhase::Erased) {
            let is_free = match &self.observed.open_volume {
                Some(open) => !open.raid_members.contains_key(&id),
                None => self.observed.export_name.is_none(),
            };
            if is_free {
                self.operations.disk.push(DiskOperation::Erase);
            }
        }
    }

    /// Exports the replica while there is a primary to use it, and otherwise revokes the export (fences the replica).
    fn export_or_fence(&mut self) {
        let status = &self.volume.status;
        let id = self.own_replica.id;
        let reported = status.copy(id);
        // The operation that takes a due snapshot from this replica. It runs only once the replica is fenced.
        let capture = self.plan_capture();
        // A replica that counts as in sync or joining is exported again only in the boot in which it last was.
        let is_safe_to_export = !self.is_in_sync_or_joining(id)
            || reported.boot == self.reconciler.local_node.boot
            || planted_bugs::active(Bug::OfferAfterReboot);
        let should_export = status.open
            && self.volume.writer().is_some_and(|writer| writer.id != id)
            && self.volume.spec.is_member(id)
            && reported.phase == Some(AllotmentPhase::Ready)
            && self.observed.bytes.is_some()
            && is_safe_to_export
            && capture.is_none();
        if should_export {
            return self.publish_export();
        }
        let is_unfenced =
            self.reconciler.file.fenced_in.is_none() && !planted_bugs::active(Bug::OpenUnfenced);
        let skips_fence = status.writer == Some(id) && planted_bugs::active(Bug::OpenUnfenced);
        if (is_unfenced || self.observed.export_name.is_some()) && !skips_fence {
            self.operations.disk.insert(0, DiskOperation::Fence);
        } else {
            self.operations.disk.extend(capture);
        }
    }

    /// Publishes the replica's NVMe/TCP export (its *offer*) in the status. An export is never reused, so a new one is
    /// created if the current one may have been used.
    fn publish_export(&mut self) {
        let reported =
            self.volume.status.copy(self.own_replica.id).offer.as_ref().map(|offer| &offer.name);
        let current = self.observed.export_name.as_ref();
        if current.is_some() && current == reported {
            self.reconciler.file.export = ExportState::MaybeUsed;
            return;
        }
        let is_unused = match self.reconciler.file.export {
            ExportState::MaybeUsed => false,
            ExportState::Unpublished => true,
            // The export may have been published, used and dropped in a revision that this node has not seen.
            ExportState::PublishedAt(revision) => revision == self.revision,
        };
        match current {
            Some(name) if is_unused => {
                let own = &self.reconciler.local_node;
                let replica = self.next_status.copy_mut(self.own_replica.id);
                replica.offer =
                    Some(CopyOffer { name: name.clone(), address: own.address.clone() });
                replica.boot.clone_from(&own.boot);
            }
            Some(_) | None => self.operations.disk.push(DiskOperation::Export),
        }
    }

    /// Returns the operation that takes a snapshot from the local replica while the volume is not open on this node.
    /// This applies if the primary has detached the replica, or if no primary is available to detach it.
    pub(super) fn plan_capture(&self) -> Option<DiskOperation> {
        let id = self.own_replica.id;
        let name = self.snapshot_due(id)?.to_owned();
        let is_unattended = self
            .volume
            .writer()
            .is_none_or(|primary| primary.id == id || (self.is_down)(&primary.node_name));
        let is_in_sync = self.volume.is_in_sync(id) || planted_bugs::active(Bug::SnapshotOfStale);
        (self.is_detached(id) || (is_in_sync && is_unattended))
            .then_some(DiskOperation::CopyOut { name, block: self.volume.spec.block })
    }

    /// Fails a snapshot for which the primary will not detach this replica. The next attempt uses the primary's
    /// replica.
    fn reject_unsafe_snapshot(&mut self) {
        let id = self.own_replica.id;
        let Some(name) = self.snapshot_due(id).map(str::to_owned) else { return };
        if self.volume.is_in_sync(id)
            && !self.volume.can_snapshot(id)
            && self.plan_capture().is_none()
            && self.reconciler.running_operation().is_none()
        {
            let message =
                "cannot detach this replica: fewer than minInSyncCopies replicas would remain in sync".to_owned();
            self.reconciler.file.snapshot =
                Some(CopySnapshot { name, phase: SnapshotPhase::Failed, message });
        }
    }

    fn report_snapshot(&mut self) {
        let id = self.own_replica.id;
        let request = self.volume.spec.snapshot.as_ref().filter(|request| request.copy == id);
        let is_requested = |name: &String| request.is_some_and(|request| request.name == *name);
        let local = &mut self.reconciler.file.snapshot;
        local.take_if(|snapshot| !is_requested(&snapshot.name));
        let reported = self.volume.status.copy(id).snapshot.as_ref();
        let snapshot = local.as_ref().or(reported.filter(|snapshot| is_requested(&snapshot.name)));
        if snapshot != reported {
            self.next_status.copy_mut(id).snapshot = snapshot.cloned();
        }
    }
}
