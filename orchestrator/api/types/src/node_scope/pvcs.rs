//! The objects that a node needs for its pods' PVCs: each PVC, its PersistentVolume, the node's VolumeAttachment, and
//! the Secrets for CSI node calls. Secrets for CSI controller calls are excluded.
//!
//! A PVC's author can put any volume name in it, so a PersistentVolume is included only if its `claimRef` points back
//! to that PVC.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::kinds::resources;
use crate::object::{self, at, str_at};
use crate::{GroupResource, ObjectKey, storage};

/// The field of a volume's `csi` source that references the Secret for NodeStageVolume.
pub const STAGE_SECRET: &str = "nodeStageSecretRef";
/// The field that references the Secret for NodePublishVolume.
pub const PUBLISH_SECRET: &str = "nodePublishSecretRef";
/// The field that references the Secret for NodeExpandVolume.
pub const EXPAND_SECRET: &str = "nodeExpandSecretRef";

/// Looks up an object by key.
pub type Lookup<'a> = &'a dyn Fn(&ObjectKey) -> Option<Value>;

/// Whether a node may need objects of this resource in order to use a PVC.
#[must_use]
pub fn may_be_related(resource: &GroupResource) -> bool {
    [resources::PERSISTENT_VOLUMES, resources::VOLUME_ATTACHMENTS, resources::SECRETS]
        .contains(resource)
}

/// The keys of a pod's PVCs.
#[must_use]
pub fn list_keys(pod: &Value) -> Vec<ObjectKey> {
    let namespace = object::namespace(pod);
    let key = |name| ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, namespace, name);
    storage::claims_of(pod).into_iter().map(key).collect()
}

/// The PVC that a volume is bound to or reserved for.
#[must_use]
pub fn holder(volume: &Value) -> Option<ObjectKey> {
    referred(resources::PERSISTENT_VOLUME_CLAIMS, at(volume, &["spec", "claimRef"]))
}

/// The volume bound to a PVC.
#[must_use]
pub fn volume_of(claim: &Value, get: Lookup<'_>) -> Option<Value> {
    let name = str_at(claim, &["spec", "volumeName"]).filter(|name| !name.is_empty())?;
    let volume = get(&ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name))?;
    storage::is_bound_to(&volume, claim).then_some(volume)
}

/// The Secret referenced by `field` of a volume's CSI source.
#[must_use]
pub fn secret_of(volume: &Value, field: &str) -> Option<ObjectKey> {
    referred(resources::SECRETS, at(volume, &["spec", "csi", field]))
}

/// The VolumeAttachment of a CSI driver's volume to a node.
#[must_use]
pub fn attachment_of(volume: &Value, node: &str) -> Option<ObjectKey> {
    let source = |field| str_at(volume, &["spec", "csi", field]);
    let name = storage::attachment_name(source("driver")?, source("volumeHandle")?, node);
    Some(ObjectKey::new(resources::VOLUME_ATTACHMENTS, "", name))
}

/// The keys of all objects that a node needs for a PVC. Some may not exist.
#[must_use]
pub fn related_objects(claim: &ObjectKey, node: &str, get: Lookup<'_>) -> BTreeSet<ObjectKey> {
    let Some(volume) = get(claim).and_then(|claim| volume_of(&claim, get)) else {
        return BTreeSet::new();
    };
    let secrets =
        [STAGE_SECRET, PUBLISH_SECRET, EXPAND_SECRET].map(|field| secret_of(&volume, field));
    let itself = object::key_of(resources::PERSISTENT_VOLUMES, &volume);
    secrets.into_iter().chain([Some(itself), attachment_of(&volume, node)]).flatten().collect()
}

fn referred(resource: GroupResource, reference: &Value) -> Option<ObjectKey> {
    let field = |name| str_at(reference, &[name]);
    Some(ObjectKey::new(resource, field("namespace")?, field("name")?))
}
