//! Operations on volumes that are already mounted: online expansion, and the repeated `NodePublishVolume` calls of CSI
//! drivers with `requiresRepublish`.

use std::time::Duration;

use podium_pod_lifecycle::LifecycleEvent;
use podium_types::Severity;

use super::VolumeReconciler;
use crate::volume_manager::driver::NodeVolume;
use crate::volume_manager::record::PodMount;
use crate::volume_manager::source::{PodContext, Source};
use crate::volume_manager::state::{BlockReason, Outcome};
use crate::volume_manager::storage_api;

/// Republish interval for `requiresRepublish` drivers. Equals the kubelet's sync period, and a tenth of the shortest
/// token lifetime.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);

impl VolumeReconciler {
    /// Keeps a published volume current: restores its `volumesInUse` entry, expands it, and republishes it if its
    /// driver requires that. Returns the delay until the next republish, if any.
    pub(super) async fn maintain(&mut self, requester: &PodContext) -> Outcome {
        let record = self.record();
        let source = self.source(requester)?;
        let Some(user) = record.users.get(&requester.pod.uid) else { return Ok(None) };
        let api = &*self.manager.env.storage;
        let node = &self.manager.node;
        if let Some(name) = &record.listed_as {
            // A recreated Node has lost its `volumesInUse`.
            let cached_node = self.get(&storage_api::node_key(node));
            if cached_node.is_some_and(|node| !storage_api::is_in_use(&node, name)) {
                storage_api::set_in_use(api, node, name, true).await?;
            }
        }
        let expanded = if self.is_expansion_deferred {
            Ok(())
        } else {
            self.expand(&source, requester, user).await
        };
        let csi_driver = self.csi_driver();
        if csi_driver["spec"]["requiresRepublish"] != true {
            return expanded.map(|()| None);
        }
        let mut volume = source.describe(&record, requester);
        volume.attachment = self.attachment(&source, &csi_driver).await?;
        let republished = self.republish(&source, volume, requester, user).await;
        if let Err(reason) = &republished {
            self.warn(requester, "FailedMount", "MountVolume.SetUp", reason);
        }
        expanded.and(republished).map(|()| Some(REPUBLISH_INTERVAL))
    }

    async fn republish(
        &self,
        source: &Source,
        volume: NodeVolume,
        requester: &PodContext,
        user: &PodMount,
    ) -> Result<(), BlockReason> {
        let call = self.prepare_publish(source, volume, requester).await?;
        Ok(self.node_publish(call, user).await?)
    }

    pub(super) fn warn(
        &self,
        requester: &PodContext,
        reason: &str,
        operation: &str,
        obstacle: &BlockReason,
    ) {
        let message = obstacle.clone().during(operation, &self.record().name).into_message();
        self.record_event(requester, Severity::Warning, reason, message);
    }

    pub(super) fn record_event(
        &self,
        requester: &PodContext,
        severity: Severity,
        reason: &str,
        message: String,
    ) {
        let occurrence =
            LifecycleEvent { severity, reason: reason.to_owned(), message, field_path: None };
        self.manager.env.events.record(&requester.pod, &occurrence);
    }
}
