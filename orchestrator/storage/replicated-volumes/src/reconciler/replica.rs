//! Manages this node's replica of a replicated volume, whether or not the node is the primary: creates, expands, exports, snapshots and
//! erases the replica file, and reports its status.

use podium_types::kinds::podium::allotment::AllotmentPhase;
use podium_types::kinds::podium::replicated_volume::{
    CopyOffer, CopySnapshot, FIRST_COPY, SnapshotPhase,
};

use super::ReconcilePass;
use super::Reservation;
use crate::interface::{DiskOperation, MountRequest};
use crate::planted_bugs::{self, Bug};

impl ReconcilePass<'_> {
    pub(super) fn reconcile_replica(&mut self) {
        let (id, reported) = (self.me.id, self.volume.status.copy(self.me.id));
        if self.seen.open.is_none() {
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
        if (reported.wanted, &reported.message) != (wanted, &self.reconciler.file.last_error) {
            let copy = self.next.copy_mut(id);
            (copy.wanted, copy.message) = (wanted, self.reconciler.file.last_error.clone());
        }
    }

    fn create(&mut self) {
        let (spec, id) = (&self.volume.spec, self.me.id);
        let Some(bytes) = self.reconciler.file.sized_for.and(self.seen.bytes) else {
            self.todo.works.push(DiskOperation::Make {
                bytes: self.volume.committed_bytes(),
                block: spec.block,
                disk: self.me.disk.clone(),
                source: if id == FIRST_COPY { spec.source.clone() } else { String::new() },
            });
            if !self.reconciler.file.last_error.is_empty() {
                self.next.copy_mut(id).phase = Some(AllotmentPhase::Refused);
            }
            return;
        };
        let founds = self.volume.is_initially_in_sync(id, bytes);
        let copy = self.next.copy_mut(id);
        (copy.phase, copy.bytes, copy.was_in_sync) = (Some(AllotmentPhase::Ready), bytes, founds);
        if founds {
            self.next.in_sync.insert(id);
            self.next.bytes = bytes;
        }
    }

    /// Checks a replica that has already been created. A missing file is not recreated: it may reappear, and the dirty bitmap would not
    /// apply to a blank file.
    fn check_replica(&mut self) {
        let (status, id) = (&self.volume.status, self.me.id);
        let Some(bytes) = self.seen.bytes else {
            self.next.copy_mut(id).phase = Some(AllotmentPhase::Lost);
            let is_last = status.in_sync.contains(&id) && self.others_in_sync(id).is_empty();
            if !is_last {
                self.mark_stale(id);
            }
            return;
        };
        self.next.copy_mut(id).phase = Some(AllotmentPhase::Ready);
        let size = self.volume.committed_bytes();
        // Before the volume is first opened, replicas of equal size are assumed identical, which an expanded one would not be.
        if status.epoch == 0 {
            return;
        }
        if status.copy(id).bytes >= size {
            self.reserve((self.volume.spec.bytes > size).then_some(self.volume.spec.bytes));
        } else if self.reconciler.file.sized_for >= Some(size) {
            let copy = self.next.copy_mut(id);
            copy.bytes = bytes;
            copy.reserved = None;
        } else {
            self.todo.works.push(DiskOperation::Enlarge(size));
        }
    }

    fn reserve(&mut self, bytes: Option<u64>) {
        let reported = self.volume.status.copy(self.me.id).reserved;
        match self.reconciler.file.reservation {
            Reservation::Made(made) if made == bytes => {
                self.next.copy_mut(self.me.id).reserved = bytes;
            }
            Reservation::Unknown if reported == bytes => {}
            Reservation::Failed => {
                self.next.copy_mut(self.me.id).reserved = Some(0);
                self.todo.works.push(DiskOperation::Reserve(bytes));
            }
            _ => self.todo.works.push(DiskOperation::Reserve(bytes)),
        }
    }

    fn erase(&mut self) {
        let id = self.me.id;
        if self.reconciler.file.is_erased && self.seen.bytes.is_none() {
            self.next.copy_mut(id).phase = Some(AllotmentPhase::Erased);
        } else if self.volume.status.copy(id).phase != Some(AllotmentPhase::Erased) {
            let is_free = match &self.seen.open {
                Some(open) => !open.raid_members.contains_key(&id),
                None => self.seen.offer.is_none(),
            };
            self.todo.works.extend(is_free.then_some(DiskOperation::Erase));
        }
    }

    /// Exports the replica while there is a primary to use it, and otherwise revokes the export (fences the replica).
    fn export_or_fence(&mut self) {
        let (status, id) = (&self.volume.status, self.me.id);
        let reported = status.copy(id);
        let copies_out = self.copies_out();
        let is_as_left = !self.counts(id)
            || reported.boot == self.reconciler.own.boot
            || planted_bugs::active(Bug::OfferAfterReboot);
        let offers = status.open
            && self.volume.writer().is_some_and(|writer| writer.id != id)
            && self.volume.spec.is_member(id)
            && reported.phase == Some(AllotmentPhase::Ready)
            && self.seen.bytes.is_some()
            && is_as_left
            && copies_out.is_none();
        if offers {
            return self.offer();
        }
        let is_unfenced =
            self.reconciler.file.fenced_in.is_none() && !planted_bugs::active(Bug::OpenUnfenced);
        let takes = status.writer == Some(id) && planted_bugs::active(Bug::OpenUnfenced);
        if (is_unfenced || self.seen.offer.is_some()) && !takes {
            self.todo.works.insert(0, DiskOperation::Fence);
        } else {
            self.todo.works.extend(copies_out);
        }
    }

    fn offer(&mut self) {
        let reported = self.volume.status.copy(self.me.id).offer.as_ref().map(|it| &it.name);
        let current = self.seen.offer.as_ref();
        if current.is_some() && current == reported {
            self.reconciler.file.fresh_offer = None;
            return;
        }
        // The export may have been published, used and dropped in a revision that this node has not seen.
        let published_at = self.reconciler.file.fresh_offer;
        let is_unused = published_at.is_some_and(|it| it.is_none_or(|it| it == self.revision));
        let Some(name) = current.filter(|_| is_unused) else {
            return self.todo.works.push(DiskOperation::Offer);
        };
        let (own, copy) = (&self.reconciler.own, self.next.copy_mut(self.me.id));
        copy.offer = Some(CopyOffer { name: name.clone(), address: own.address.clone() });
        copy.boot.clone_from(&own.boot);
    }

    /// Returns the operation that takes a snapshot from the local replica while the volume is not open on this node. This applies if the
    /// primary has detached the replica, or if no primary is available to detach it.
    pub(super) fn copies_out(&self) -> Option<DiskOperation> {
        let id = self.me.id;
        let name = self.snapshot_due(id)?.to_owned();
        let is_unattended =
            self.volume.writer().is_none_or(|it| it.id == id || (self.is_away)(&it.node_name));
        let is_whole = self.volume.is_in_sync(id) || planted_bugs::active(Bug::SnapshotOfStale);
        (self.is_detached(id) || (is_whole && is_unattended))
            .then_some(DiskOperation::CopyOut { name, block: self.volume.spec.block })
    }

    /// Fails a snapshot for which the primary will not detach this replica. The next attempt uses the primary's replica.
    fn reject_unsafe_snapshot(&mut self) {
        let id = self.me.id;
        let Some(name) = self.snapshot_due(id).map(str::to_owned) else { return };
        if self.volume.is_in_sync(id)
            && !self.volume.can_snapshot(id)
            && self.copies_out().is_none()
            && self.reconciler.work().is_none()
        {
            let message =
                "cannot detach this replica: fewer than minInSyncCopies replicas would remain in sync".to_owned();
            self.reconciler.file.snapshot =
                Some(CopySnapshot { name, phase: SnapshotPhase::Failed, message });
        }
    }

    fn report_snapshot(&mut self) {
        let id = self.me.id;
        let order = self.volume.spec.snapshot.as_ref().filter(|order| order.copy == id);
        let is_ordered = |name: &String| order.is_some_and(|order| order.name == *name);
        let kept = &mut self.reconciler.file.snapshot;
        kept.take_if(|it| !is_ordered(&it.name));
        let reported = self.volume.status.copy(id).snapshot.as_ref();
        let snapshot = kept.as_ref().or(reported.filter(|it| is_ordered(&it.name)));
        if snapshot != reported {
            self.next.copy_mut(id).snapshot = snapshot.cloned();
        }
    }
}
