//! What a node needs for the claims of its pods: each claim, its volume, that volume's attachment to the node, and the Secrets
//! that the volume names for calls on a node. Those for its controller are not among them.
//!
//! Whoever writes a claim may name any volume in it. So a volume comes with a claim only if it names that claim in turn.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::kinds::resources;
use crate::object::{self, at, str_at};
use crate::{GroupResource, ObjectKey, storage};

/// The Secret for staging, as a field of a volume's source `csi`.
pub const STAGE_SECRET: &str = "nodeStageSecretRef";
/// That for publishing.
pub const PUBLISH_SECRET: &str = "nodePublishSecretRef";
/// That for growing.
pub const EXPAND_SECRET: &str = "nodeExpandSecretRef";

/// Finds an object in some state.
pub type Lookup<'a> = &'a dyn Fn(&ObjectKey) -> Option<Value>;

/// Whether objects of this resource can come with a claim.
#[must_use]
pub fn may_bring(resource: &GroupResource) -> bool {
    [resources::PERSISTENT_VOLUMES, resources::VOLUME_ATTACHMENTS, resources::SECRETS]
        .contains(resource)
}

/// The claims of a pod.
#[must_use]
pub fn of(pod: &Value) -> Vec<ObjectKey> {
    let namespace = object::namespace(pod);
    let key = |name| ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, namespace, name);
    storage::claims_of(pod).into_iter().map(key).collect()
}

/// The claim that a volume is for, or is reserved for.
#[must_use]
pub fn holder(volume: &Value) -> Option<ObjectKey> {
    referred(resources::PERSISTENT_VOLUME_CLAIMS, at(volume, &["spec", "claimRef"]))
}

/// The volume that a claim has.
#[must_use]
pub fn volume_of(claim: &Value, get: Lookup<'_>) -> Option<Value> {
    let name = str_at(claim, &["spec", "volumeName"]).filter(|name| !name.is_empty())?;
    let volume = get(&ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name))?;
    storage::is_bound_to(&volume, claim).then_some(volume)
}

/// The Secret that a volume names in one of the fields above.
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

/// All that comes with a claim to a node. Not all of it need be there.
#[must_use]
pub fn brought(claim: &ObjectKey, node: &str, get: Lookup<'_>) -> BTreeSet<ObjectKey> {
    let Some(volume) = get(claim).and_then(|claim| volume_of(&claim, get)) else {
        return BTreeSet::new();
    };
    let secrets = [STAGE_SECRET, PUBLISH_SECRET, EXPAND_SECRET].map(|it| secret_of(&volume, it));
    let itself = object::key_of(resources::PERSISTENT_VOLUMES, &volume);
    secrets.into_iter().chain([Some(itself), attachment_of(&volume, node)]).flatten().collect()
}

fn referred(resource: GroupResource, reference: &Value) -> Option<ObjectKey> {
    let field = |name| str_at(reference, &[name]);
    Some(ObjectKey::new(resource, field("namespace")?, field("name")?))
}
