//! Publishes the cluster's eviction delay: the time from a node's last heartbeat until its pods are evicted. It is written as an annotation
//! on the `kube-system` namespace, which every node reads.

use podium_api::{Pipeline, Status, User, step_executor};
use podium_controllers::Settings;
use podium_types::kinds::core::namespace::NODE_EVICTION_SECONDS;
use podium_types::namespace::SYSTEM;
use podium_types::{ObjectKey, Step};
use serde_json::json;

/// Twice the 30 s for which clouds pause a VM during host maintenance; the rest is for reconnecting.
const CLOUD_DEFAULT_SECONDS: u32 = 60;

/// Stores the configured delay, or the default of a new cluster. Must run before bootstrap: a cluster is new while it has no `kube-system`.
pub(crate) async fn publish(pipeline: &Pipeline, settings: &Settings) -> Result<(), Status> {
    let default = settings.on_cloud.then_some(CLOUD_DEFAULT_SECONDS);
    let Some(seconds) = settings.eviction_seconds.or(default) else { return Ok(()) };
    let key = ObjectKey::of_namespace(SYSTEM);
    let object = json!({
        "apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": SYSTEM, "annotations": {NODE_EVICTION_SECONDS: seconds.to_string()}},
    });
    let state = pipeline.store().read().await.map_err(|error| Status::from_store(&error))?;
    let step = match (state.get(&key.storage_key()), settings.eviction_seconds) {
        (None, _) => Step::Create { resource: key.resource, object },
        (Some(_), Some(_)) => Step::Patch { key, subresource: None, patch: object },
        (Some(_), None) => return Ok(()),
    };
    match step_executor::make(
        &pipeline.without_dynamic_admission(),
        &User::system("bootstrap"),
        step,
    )
    .await
    {
        // A rejection would repeat, and must not keep the controllers from starting.
        Err(status) if matches!(status.code, 403 | 422) => {
            tracing::error!("cannot apply cluster.nodeEvictionSeconds: {}", status.message);
            Ok(())
        }
        result => result.map(drop),
    }
}
