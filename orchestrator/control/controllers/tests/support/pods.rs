//! Test accessors for the API Pod type. Controllers use the cached [`podium_controllers::pod::Pod`] instead.

use podium_types::k8s::api::core::v1::{Pod, PodCondition};

pub use podium_controllers::pod::NODE_NOT_READY;

/// `spec.nodeName`; empty if the pod is unbound.
pub fn node_name(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default()
}

/// Whether the pod has a deletion timestamp.
pub fn terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Whether the pod counts as a replica: neither finished nor terminating.
pub fn active(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    !matches!(phase, Some("Succeeded" | "Failed")) && !terminating(pod)
}

/// The pod condition of type `kind`.
pub fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == kind)
}

/// Whether the pod is Ready.
pub fn ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready.status == "True")
}
