//! The nodes and pods of a cluster that shuts down as a whole.

use podium_types::kinds::podium::machine::CORDONED_IN_BOOT;
use serde_json::json;

use crate::cluster::objects::{NODES, Node, Pod};
use crate::connect::Api;

pub(super) const PODS: &str =
    "/api/v1/pods?fieldSelector=status.phase!%3DSucceeded,status.phase!%3DFailed";

/// Cordons a node until its next boot. A node that is already cordoned stays so.
pub(super) fn cordon(api: &Api, name: &str) -> anyhow::Result<()> {
    let path = format!("{NODES}/{name}");
    let node: Node = api.read_as(&path)?;
    if !node.spec.unschedulable {
        let annotations = json!({CORDONED_IN_BOOT: node.status.node_info.boot_id});
        api.send(
            "PATCH",
            &path,
            &json!({"metadata": {"annotations": annotations}, "spec": {"unschedulable": true}}),
        )?;
    }
    Ok(())
}

/// Whether a controller would recreate the pod on another node.
pub(super) fn is_movable(pod: &Pod) -> bool {
    pod.metadata.controller().is_some_and(|owner| owner.kind != "DaemonSet")
}

pub(super) fn pod_path(pod: &Pod) -> String {
    format!("/api/v1/namespaces/{}/pods/{}", pod.metadata.namespace, pod.metadata.name)
}
