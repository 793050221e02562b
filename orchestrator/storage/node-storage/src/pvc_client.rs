//! The node agent's client for storage API objects, and its PersistentVolumeClaim (PVC) usage metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use podium_agent::{BoxFuture, PodVolumeUsage, StorageApi, StorageError, VolumeUsage};
use podium_api::client::{ApiError, SharedClient};
use podium_store::StoreHandle;
use podium_telemetry::Exposition;
use podium_types::node_scope::is_bound_to;
use podium_types::{GroupResource, ObjectKey, Step};
use serde_json::Value;

/// A `kubelet_volume_stats_` metric: name, help text and value getter.
type VolumeMetric = (&'static str, &'static str, fn(&VolumeUsage) -> u64);

const METRICS: [VolumeMetric; 6] = [
    ("kubelet_volume_stats_capacity_bytes", "Capacity of the volume in bytes.", |usage| {
        usage.bytes.total
    }),
    ("kubelet_volume_stats_used_bytes", "Used bytes in the volume.", |usage| usage.bytes.used),
    ("kubelet_volume_stats_available_bytes", "Available bytes in the volume.", |usage| {
        usage.bytes.available
    }),
    ("kubelet_volume_stats_inodes", "Maximum number of inodes in the volume.", |usage| {
        usage.inodes.total
    }),
    ("kubelet_volume_stats_inodes_used", "Used inodes in the volume.", |usage| usage.inodes.used),
    ("kubelet_volume_stats_inodes_free", "Free inodes in the volume.", |usage| {
        usage.inodes.available
    }),
];

/// Reads from the local store, and calls the API with this node's identity.
pub struct Storage {
    store: Arc<dyn StoreHandle>,
    client: SharedClient,
}

impl Storage {
    pub fn new(store: &Arc<dyn StoreHandle>, client: &SharedClient) -> Self {
        Self { store: Arc::clone(store), client: Arc::clone(client) }
    }
}

impl StorageApi for Storage {
    fn view(&self, key: &ObjectKey) -> Option<Value> {
        serde_json::from_slice(&self.store.local().get(&key.storage_key())?.value).ok()
    }

    fn list_on_node(&self, resource: &GroupResource, node: &str) -> Vec<Value> {
        let view = self.store.local();
        let prefix = ObjectKey::prefix(resource, None);
        let objects =
            view.range(&prefix).filter_map(|record| serde_json::from_slice(&record.value).ok());
        objects.filter(|object| is_bound_to(object, node)).collect()
    }

    fn read<'a>(
        &'a self,
        key: &'a ObjectKey,
    ) -> BoxFuture<'a, Result<Option<Value>, StorageError>> {
        Box::pin(async move { self.client.get(key).await.map_err(to_storage_error) })
    }

    fn write(&self, step: Step) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move { self.client.call(step).await.map(drop).map_err(to_storage_error) })
    }
}

fn to_storage_error(error: ApiError) -> StorageError {
    match error.reason.as_str() {
        "Conflict" | "AlreadyExists" => StorageError::Conflict,
        _ if error.is_transient() => StorageError::Unavailable(error.message),
        _ => StorageError::Refused(error.message),
    }
}

/// Writes the usage of each PVC once, regardless of how many pods mount it.
pub fn write_volume_metrics(exposition: &mut Exposition, volumes: &[PodVolumeUsage]) {
    let claims: BTreeMap<(&str, &str), &VolumeUsage> = volumes
        .iter()
        .filter_map(|volume| {
            Some(((volume.pod.namespace.as_str(), volume.claim.as_deref()?), &volume.usage))
        })
        .collect();
    if claims.is_empty() {
        return;
    }
    for (name, help, getter) in METRICS {
        exposition.gauge(name, help);
        for (&(namespace, claim), usage) in &claims {
            exposition.count(
                &[("namespace", namespace), ("persistentvolumeclaim", claim)],
                getter(usage),
            );
        }
    }
}
