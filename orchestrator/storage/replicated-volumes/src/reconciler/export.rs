//! Mount requests of a shared volume (rule 9 in the crate documentation).
//!
//! They are derived from the record on which a takeover is conditional. A node that has not yet learned of its
//! successor therefore cannot take the volume back.

use podium_types::kinds::podium::replicated_volume::export::NfsExport;

use super::{PendingRequest, ReconcilePass, VolumeReconciler};
use crate::interface::{MountRequest, ObservedVolume};

impl VolumeReconciler {
    /// The volume's export, if this node is to serve it.
    #[must_use]
    pub fn served_export(&self) -> Option<&NfsExport> {
        self.export().filter(|export| export.server_name() == Some(&self.local_node.node))
    }

    fn export(&self) -> Option<&NfsExport> {
        self.store.record.as_ref()?.volume.spec.export.as_ref()
    }

    /// Answers a caller's request for a shared volume, and requests the mount or unmount that its export needs.
    pub(super) fn follow_export(&mut self, observed: &ObservedVolume) {
        let is_shared = self.export().is_some();
        match self.request.filter(|request| !request.is_for_export).map(|request| request.kind) {
            Some(_) if !is_shared => return,
            Some(MountRequest::Mount) => self.finish_request(Err(
                "the volume is shared now; all of its pods on this node must restart".to_owned(),
            )),
            Some(MountRequest::Unmount) => self.finish_request(Ok(())),
            None => {}
        }
        let is_mounted = observed.open_volume.as_ref().is_some_and(|open| open.mounted);
        let needed = if self.served_export().is_some() {
            (!is_mounted || !observed.has_nfs_server).then_some(MountRequest::Mount)
        } else {
            let is_served = is_mounted && (is_shared || observed.has_nfs_server);
            is_served.then_some(MountRequest::Unmount)
        };
        if needed == self.request.map(|request| request.kind) {
            return;
        }
        if needed != Some(MountRequest::Mount) {
            self.session.mount.cancel();
        }
        self.request = needed.map(|kind| PendingRequest { kind, epoch: None, is_for_export: true });
    }
}

impl ReconcilePass<'_> {
    /// Records why this node cannot serve the volume. Its clients only see silence.
    pub(super) fn report_export_error(&mut self) {
        if self.reconciler.served_export().is_none() {
            self.reconciler.export_error.clear();
        }
        let (id, error) = (self.own_replica.id, &self.reconciler.export_error);
        if self.volume.status.copy(id).export_error != *error {
            self.next_status.copy_mut(id).export_error.clone_from(error);
        }
    }
}
