//! Sets the control-plane role label on the Nodes that are Raft voters, so that `kubectl get nodes` shows their role.
//! The label is informational.

use podium_types::k8s::api::core::v1::Node;
use podium_types::{Machine, ObjectKey, Step};
use serde_json::json;

use crate::cache::Cache;

/// The Kubernetes label for control-plane nodes.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// The step that adds or removes the label according to the Machine's voter status.
pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, node: &Node) -> Option<Step> {
    let is_voter = cache.named::<Machine>("", &key.name)?.status.as_ref()?.voter?;
    let labels = node.metadata.labels.as_ref();
    if labels.is_some_and(|labels| labels.contains_key(CONTROL_PLANE)) == is_voter {
        return None;
    }
    let metadata = json!({
        "uid": node.metadata.uid, "resourceVersion": node.metadata.resource_version,
        "labels": {CONTROL_PLANE: is_voter.then_some("")},
    });
    Some(Step::Patch { key: key.clone(), subresource: None, patch: json!({"metadata": metadata}) })
}
