//! Sets the role labels on the Nodes that are Raft voters or witnesses, so that `kubectl get nodes` shows their role.

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::core::node::is_witness;
use podium_types::{Machine, ObjectKey, Step};
use serde_json::json;

use crate::cache::Cache;

/// The Kubernetes label for control-plane nodes.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
const WITNESS: &str = "node-role.kubernetes.io/witness";

/// The step that adds or removes the control-plane label according to the Machine's voter status, and labels a witness.
pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, node: &Node) -> Option<Step> {
    let is_voter = cache.named::<Machine>("", &key.name)?.status.as_ref()?.voter?;
    let has_label = |name| node.metadata.labels.iter().any(|labels| labels.contains_key(name));
    let labels = if has_label(CONTROL_PLANE) != is_voter {
        json!({CONTROL_PLANE: is_voter.then_some("")})
    } else if is_witness(node) && !has_label(WITNESS) {
        json!({WITNESS: ""})
    } else {
        return None;
    };
    let metadata = json!({
        "uid": node.metadata.uid, "resourceVersion": node.metadata.resource_version, "labels": labels,
    });
    Some(Step::Patch { key: key.clone(), subresource: None, patch: json!({"metadata": metadata}) })
}
