//! The label that shows who votes, as `kubectl get nodes` draws it. Nothing is decided by it.

use podium_types::k8s::api::core::v1::Node;
use podium_types::{Machine, ObjectKey, Step};
use serde_json::json;

use crate::cache::Cache;

/// Kubernetes' name for those that keep the cluster's state.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// The step that gives a node the label or takes it, as its machine says whether it votes.
pub(super) fn correct(world: &Cache, key: &ObjectKey, node: &Node) -> Option<Step> {
    let votes = world.named::<Machine>("", &key.name)?.status.as_ref()?.voter?;
    let labels = node.metadata.labels.as_ref();
    if labels.is_some_and(|labels| labels.contains_key(CONTROL_PLANE)) == votes {
        return None;
    }
    let of = json!({
        "uid": node.metadata.uid, "resourceVersion": node.metadata.resource_version,
        "labels": {CONTROL_PLANE: votes.then_some("")},
    });
    Some(Step::Patch { key: key.clone(), subresource: None, patch: json!({"metadata": of}) })
}
