//! Node expansion (the kubelet's `NodeExpander`): the last step of a mount, and an operation on mounted volumes.
//!
//! Every write to the PVC is conditional on the version that was read before the driver's call, so it never reports on
//! a newer resize.

use podium_plugin_api::Code;
use podium_types::kind::resources;
use podium_types::node_scope::pvcs::EXPAND_SECRET;
use podium_types::{Severity, Step, object, quantity};
use serde_json::Value;

use super::VolumeReconciler;
use crate::volume_manager::record::PodMount;
use crate::volume_manager::resize_status;
use crate::volume_manager::source::{PodContext, Source};
use crate::volume_manager::state::BlockReason;
use crate::volume_manager::storage_api::StorageError;

const OPERATION: &str = "MountVolume.NodeExpandVolume";

/// The current versions of a PVC that needs node expansion, and of its PersistentVolume.
struct PendingExpansion {
    claim: Value,
    volume: Value,
}

impl VolumeReconciler {
    /// Expands a published volume if its PVC asks for that. An error keeps a new pod from starting.
    pub(super) async fn expand(
        &mut self,
        source: &Source,
        requester: &PodContext,
        user: &PodMount,
    ) -> Result<(), BlockReason> {
        let Some(cached_claim) = &source.claim else { return Ok(()) };
        if !resize_status::is_due(cached_claim, &source.volume, self.is_built_in()) {
            return Ok(());
        }
        if user.read_only && !self.is_built_in() {
            let reason = BlockReason::Failed("requested read-only file system".to_owned());
            self.warn(requester, "VolumeResizeFailed", OPERATION, &reason);
            return Ok(());
        }
        let mut volume = source.describe(&self.record(), requester);
        volume.secrets = self.secrets(source, EXPAND_SECRET)?;
        let driver = self.driver()?;
        let Some(pending) = self.begin_expansion(cached_claim, &source.volume).await? else {
            return Ok(());
        };
        let size = resize_status::target_size(&pending.claim, &pending.volume);
        let bytes = quantity::from_value(size).and_then(|size| u64::try_from(size.value()).ok());
        volume.capacity_bytes = bytes.unwrap_or(volume.capacity_bytes);
        let target = user.target.clone();
        let expanded = self.run_on_thread(move || driver.expand(&volume, &target)).await;
        let Err(error) = expanded else {
            self.is_expansion_deferred = false;
            self.write_status(&pending.claim, resize_status::finish(&pending.claim, size)).await?;
            let message = format!("{OPERATION} succeeded for volume \"{}\"", self.record().name);
            self.record_event(requester, Severity::Normal, "FileSystemResizeSuccessful", message);
            return Ok(());
        };
        self.warn(requester, "VolumeResizeFailed", OPERATION, &error.clone().into());
        let failed = resize_status::fail(&pending.claim, size, &error, jiff::Timestamp::now());
        self.write_status(&pending.claim, failed).await?;
        // In CSI, this code means that the driver cannot expand a volume that is in use. The pod runs with the old
        // size.
        self.is_expansion_deferred = error.code == Some(Code::FailedPrecondition);
        if self.is_expansion_deferred { Ok(()) } else { Err(error.into()) }
    }

    /// Marks the expansion as in progress. Returns `None` if none is due after all, because the node's cache was stale.
    async fn begin_expansion(
        &self,
        cached_claim: &Value,
        cached_volume: &Value,
    ) -> Result<Option<PendingExpansion>, StorageError> {
        let Some(pending) = self.read_pending(cached_claim, cached_volume).await? else {
            return Ok(None);
        };
        let begun = resize_status::begin(&pending.claim);
        if begun == pending.claim {
            return Ok(Some(pending));
        }
        self.write_status(&pending.claim, begun).await?;
        self.read_pending(cached_claim, cached_volume).await
    }

    async fn read_pending(
        &self,
        cached_claim: &Value,
        cached_volume: &Value,
    ) -> Result<Option<PendingExpansion>, StorageError> {
        let api = &*self.manager.env.storage;
        let claim_key = object::key_of(resources::PERSISTENT_VOLUME_CLAIMS, cached_claim);
        let Some(claim) = api.read(&claim_key).await? else { return Ok(None) };
        let volume_key = object::key_of(resources::PERSISTENT_VOLUMES, cached_volume);
        let Some(volume) = api.read(&volume_key).await? else { return Ok(None) };
        let is_due = object::uid(&claim) == object::uid(cached_claim)
            && resize_status::is_due(&claim, &volume, self.is_built_in());
        Ok(is_due.then_some(PendingExpansion { claim, volume }))
    }

    /// Writes a PVC's status if it differs. A write triggers the next attempt at once, so repeating one would defeat
    /// the backoff.
    async fn write_status(&self, before: &Value, after: Value) -> Result<(), StorageError> {
        if after == *before {
            return Ok(());
        }
        let key = object::key_of(resources::PERSISTENT_VOLUME_CLAIMS, before);
        let update = Step::Update { key, subresource: Some("status"), object: after };
        self.manager.env.storage.write(update).await
    }
}
