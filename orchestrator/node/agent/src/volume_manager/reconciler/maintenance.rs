//! Operations on volumes that are already mounted: online expansion, and the repeated `NodePublishVolume` calls of CSI drivers with
//! `requiresRepublish`.

use std::time::Duration;

use podium_pod_lifecycle::LifecycleEvent;
use podium_types::kind::resources;
use podium_types::node_scope::pvcs::EXPAND_SECRET;
use podium_types::{Severity, object};

use super::VolumeReconciler;
use crate::volume_manager::record::PodMount;
use crate::volume_manager::source::{PodContext, Source};
use crate::volume_manager::state::{BlockReason, Outcome};
use crate::volume_manager::storage_api;

/// Republish interval for `requiresRepublish` drivers. Equals the kubelet's sync period, and a tenth of the shortest token lifetime.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);

impl VolumeReconciler {
    pub(super) async fn maintain(&self, requester: &PodContext) -> Outcome {
        let (record, source) = (self.record(), self.source(requester)?);
        let Some(user) = record.users.get(&requester.pod.uid) else { return Ok(None) };
        let (api, node) = (&*self.manager.env.storage, &self.manager.node);
        if let Some(name) = &record.listed_as {
            // A recreated Node has lost its `volumesInUse`.
            let cached_node = self.get(&storage_api::node_key(node));
            if cached_node.is_some_and(|node| !storage_api::is_in_use(&node, name)) {
                storage_api::set_in_use(api, node, name, true).await?;
            }
        }
        let expanded = self.expand(&source, requester, user).await;
        let csi_driver = self.csi_driver();
        if csi_driver["spec"]["requiresRepublish"] != true {
            return expanded.map(|()| None);
        }
        let mut volume = source.describe(&record, requester);
        volume.attachment = self.attachment(&source, &csi_driver).await?;
        let republished = self.node_publish(&source, volume, requester, user).await;
        if let Err(reason) = &republished {
            self.warn(requester, "FailedMount", "MountVolume.SetUp", reason);
        }
        expanded.and(republished).map(|()| Some(REPUBLISH_INTERVAL))
    }

    async fn expand(
        &self,
        source: &Source,
        requester: &PodContext,
        user: &PodMount,
    ) -> Result<(), BlockReason> {
        let is_due =
            |claim: &_| storage_api::needs_expansion(claim, &source.volume, self.is_built_in());
        let Some(cached_claim) = source.claim.as_ref().filter(|claim| is_due(claim)) else {
            return Ok(());
        };
        // The later write conflicts if the PVC changes after this read, so a newer resize is never marked complete.
        let api = &*self.manager.env.storage;
        let claim =
            api.read(&object::key_of(resources::PERSISTENT_VOLUME_CLAIMS, cached_claim)).await?;
        let Some(claim) = claim.filter(is_due) else { return Ok(()) };
        let current_volume =
            api.read(&object::key_of(resources::PERSISTENT_VOLUMES, &source.volume)).await?;
        if current_volume.is_none_or(|current_volume| {
            current_volume["spec"]["capacity"] != source.volume["spec"]["capacity"]
        }) {
            // The node's cache is stale. Its update triggers another reconcile.
            return Ok(());
        }
        let mut volume = source.describe(&self.record(), requester);
        volume.secrets = self.secrets(source, EXPAND_SECRET)?;
        let (driver, target) = (self.driver()?, user.target.clone());
        let expanded = self.run_on_thread(move || driver.expand(&volume, &target)).await;
        let operation = "MountVolume.NodeExpandVolume";
        expanded
            .inspect_err(|reason| self.warn(requester, "VolumeResizeFailed", operation, reason))?;
        storage_api::mark_expanded(api, claim, &source.volume).await?;
        let message = format!("{operation} succeeded for volume \"{}\"", self.record().name);
        self.record_event(requester, Severity::Normal, "FileSystemResizeSuccessful", message);
        Ok(())
    }

    fn warn(&self, requester: &PodContext, reason: &str, operation: &str, obstacle: &BlockReason) {
        let message = obstacle.clone().during(operation, &self.record().name).into_message();
        self.record_event(requester, Severity::Warning, reason, message);
    }

    fn record_event(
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
