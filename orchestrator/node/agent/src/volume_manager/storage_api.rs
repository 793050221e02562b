//! API writes of the volume manager: `volumesInUse` and CSINode.

use std::collections::BTreeMap;

use podium_types::kind::resources;
use podium_types::object::{self, child_mut, ensure_map, list_at};
use podium_types::{GroupResource, ObjectKey, Step};
use serde_json::{Value, json};
use thiserror::Error;

use crate::interface::BoxFuture;

/// Node annotation with each CSI driver's node ID, as JSON.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";

/// Maximum update attempts on conflict.
const ATTEMPTS: usize = 8;

/// The agent's access to storage-related API objects.
pub trait StorageApi: Send + Sync + 'static {
    /// Reads an object from the node's cache. Must not block for long.
    fn view(&self, key: &ObjectKey) -> Option<Value>;

    /// Lists the cached objects of a resource whose `spec.nodeName` is `node`. May block.
    fn list_on_node(&self, resource: &GroupResource, node: &str) -> Vec<Value>;

    /// Reads the current object, with its `resourceVersion`.
    fn read<'a>(&'a self, key: &'a ObjectKey)
    -> BoxFuture<'a, Result<Option<Value>, StorageError>>;

    /// Performs one API write.
    fn write(&self, step: Step) -> BoxFuture<'_, Result<(), StorageError>>;
}

/// A failed API request.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum StorageError {
    /// The object was modified concurrently.
    #[error("the update conflicted with concurrent changes to the object")]
    Conflict,
    /// A transient failure that should be retried.
    #[error("the API server is unreachable: {0}")]
    Unavailable(String),
    /// The API server rejected the request. Retrying will not help.
    #[error("{0}")]
    Refused(String),
}

/// A driver's `NodeGetInfo` response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NodeInfo {
    pub(super) id: String,
    /// Maximum number of the driver's volumes on this node. 0 means no limit.
    pub(super) volumes_max: u64,
    /// Topology labels.
    pub(super) topology: BTreeMap<String, String>,
}

pub(super) fn node_key(node: &str) -> ObjectKey {
    ObjectKey::new(resources::NODES, "", node)
}

pub(super) fn driver_key(driver: &str) -> ObjectKey {
    ObjectKey::new(resources::CSI_DRIVERS, "", driver)
}

/// Whether a Node lists a volume as in use.
pub(super) fn is_in_use(node: &Value, volume: &str) -> bool {
    list_at(node, &["status", "volumesInUse"]).iter().any(|name| name == volume)
}

/// Whether a Node lists a volume as attached.
pub(super) fn is_attached(node: &Value, volume: &str) -> bool {
    list_at(node, &["status", "volumesAttached"]).iter().any(|attached| attached["name"] == volume)
}

/// Adds a volume to `volumesInUse` or removes it. Returns the updated Node.
pub(super) async fn set_in_use(
    api: &dyn StorageApi,
    node: &str,
    volume: &str,
    in_use: bool,
) -> Result<Value, StorageError> {
    let change = |node: &mut Value| {
        if is_in_use(node, volume) != in_use {
            let mut names = list_at(node, &["status", "volumesInUse"]).to_vec();
            names.retain(|name| name != volume);
            if in_use {
                names.push(json!(volume));
            }
            child_mut(ensure_map(node), "status").insert("volumesInUse".to_owned(), names.into());
        }
        Ok(())
    };
    edit(api, &node_key(node), Some("status"), &change).await
}

/// Adds a driver to the Node and its CSINode, or removes it. Topology labels stay after removal, because volumes may
/// reference them.
pub(super) async fn set_driver(
    api: &dyn StorageApi,
    node: &str,
    driver: &str,
    info: Option<&NodeInfo>,
) -> Result<(), StorageError> {
    let owner =
        edit(api, &node_key(node), None, &|node| update_node_metadata(node, driver, info)).await?;
    let key = ObjectKey::new(resources::CSI_NODES, "", node);
    let desired = info.map(|info| entry(driver, info));
    if api.read(&key).await?.is_none() {
        let owner =
            json!({"apiVersion": "v1", "kind": "Node", "name": node, "uid": object::uid(&owner)});
        let object = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode",
            "metadata": {"name": node, "ownerReferences": [owner]}, "spec": {"drivers": desired.as_slice()}});
        return api.write(Step::Create { resource: key.resource, object }).await;
    }
    // CSINode entries are immutable, so remove the old entry before adding the new one.
    for may_add in [false, true] {
        let change = |csi_node: &mut Value| {
            let mut drivers = list_at(csi_node, &["spec", "drivers"]).to_vec();
            drivers.retain(|listed| listed["name"] != driver || Some(listed) == desired.as_ref());
            if may_add && drivers.iter().all(|listed| listed["name"] != driver) {
                drivers.extend(desired.clone());
            }
            child_mut(ensure_map(csi_node), "spec").insert("drivers".to_owned(), drivers.into());
            Ok(())
        };
        edit(api, &key, None, &change).await?;
    }
    Ok(())
}

/// Builds a driver's CSINode entry.
fn entry(driver: &str, info: &NodeInfo) -> Value {
    let mut entry = json!({"name": driver, "nodeID": info.id});
    if !info.topology.is_empty() {
        entry["topologyKeys"] = info.topology.keys().cloned().collect();
    }
    if info.volumes_max > 0 {
        entry["allocatable"] = json!({"count": info.volumes_max.min(i32::MAX as u64)});
    }
    entry
}

/// Updates a driver's labels and node ID annotation on a Node. `info` is `None` for a driver that has been removed.
fn update_node_metadata(
    node: &mut Value,
    driver: &str,
    info: Option<&NodeInfo>,
) -> Result<(), StorageError> {
    for (label, value) in info.iter().flat_map(|info| &info.topology) {
        if let Some(other) = object::label(node, label).filter(|existing| existing != value) {
            let message = format!(
                "topology label {label} is {other:?} on the node, but the driver reports {value:?}"
            );
            return Err(StorageError::Refused(message));
        }
        child_mut(object::metadata_mut(node), "labels").insert(label.clone(), json!(value));
    }
    // An unreadable annotation is replaced. Each driver adds its ID again when it next registers.
    let annotated =
        object::annotation(node, NODE_IDS).and_then(|text| serde_json::from_str(text).ok());
    let mut ids: BTreeMap<String, String> = annotated.unwrap_or_default();
    let id = info.map(|info| info.id.clone());
    let previous_id = ids.remove(driver);
    if previous_id != id {
        if let Some(id) = id {
            ids.insert(driver.to_owned(), id);
        }
        let annotations = child_mut(object::metadata_mut(node), "annotations");
        match ids.is_empty() {
            true => annotations.remove(NODE_IDS),
            false => annotations.insert(NODE_IDS.to_owned(), json!(json!(ids).to_string())),
        };
    }
    Ok(())
}

/// Performs a read-modify-write, skipping no-op updates. Returns the resulting object.
async fn edit(
    api: &dyn StorageApi,
    key: &ObjectKey,
    subresource: Option<&'static str>,
    change: &(dyn Fn(&mut Value) -> Result<(), StorageError> + Sync),
) -> Result<Value, StorageError> {
    for _ in 0..ATTEMPTS {
        let missing = || StorageError::Unavailable(format!("node {} is not registered", key.name));
        let before = api.read(key).await?.ok_or_else(missing)?;
        let mut after = before.clone();
        change(&mut after)?;
        if after == before {
            return Ok(after);
        }
        match api.write(Step::Update { key: key.clone(), subresource, object: after.clone() }).await
        {
            Err(StorageError::Conflict) => {}
            written => return written.map(|()| after),
        }
    }
    Err(StorageError::Conflict)
}
