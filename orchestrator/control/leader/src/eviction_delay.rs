//! Publishes the cluster's eviction delay: the time from a node's last heartbeat until its pods are evicted. It is
//! written as an annotation on the `kube-system` namespace, which every node reads. A new cluster also gets its trash
//! retention there.

use podium_api::{Pipeline, Status, User, step_executor};
use podium_controllers::Settings;
use podium_types::kinds::core::namespace::{
    CLOUD_DEFAULTS, CLOUD_EVICTION_SECONDS, NODE_EVICTION_DEFAULTS, NODE_EVICTION_SECONDS,
    STANDARD_DEFAULTS,
};
use podium_types::namespace::{PUBLIC, SYSTEM};
use podium_types::{ObjectKey, Step, trash};
use serde_json::json;

/// Stores the configured pod eviction delay, or the default for a new cluster. Must run before the default objects are
/// created: a cluster is new while it has no `kube-public`. `kube-system` does not tell, because the DNS Service may
/// have needed it already.
pub(crate) async fn publish(pipeline: &Pipeline, settings: &Settings) -> Result<(), Status> {
    let key = ObjectKey::of_namespace(SYSTEM);
    let state = pipeline.store().read().await.map_err(|error| Status::from_store(&error))?;
    let is_new = state.get(&ObjectKey::of_namespace(PUBLIC).storage_key()).is_none();
    let mut annotations = match settings.eviction_seconds {
        Some(seconds) => json!({NODE_EVICTION_SECONDS: seconds.to_string()}),
        None if !is_new => return Ok(()),
        None if settings.on_cloud => {
            json!({NODE_EVICTION_DEFAULTS: CLOUD_DEFAULTS, NODE_EVICTION_SECONDS: CLOUD_EVICTION_SECONDS.to_string()})
        }
        None => json!({NODE_EVICTION_DEFAULTS: STANDARD_DEFAULTS}),
    };
    if is_new {
        annotations[trash::RETENTION] = json!(trash::DEFAULT_RETENTION);
    }
    let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": SYSTEM, "annotations": annotations}});
    let step = if state.get(&key.storage_key()).is_none() {
        Step::Create { resource: key.resource, object }
    } else {
        Step::Patch { key, subresource: None, patch: object }
    };
    let pipeline = pipeline.without_dynamic_admission();
    match step_executor::execute_step(&pipeline, &User::system("bootstrap"), step).await {
        // A rejection would repeat, and must not keep the controllers from starting.
        Err(status) if matches!(status.code, 403 | 422) => {
            tracing::error!("cannot apply cluster.nodeEvictionSeconds: {}", status.message);
            Ok(())
        }
        result => result.map(drop),
    }
}
