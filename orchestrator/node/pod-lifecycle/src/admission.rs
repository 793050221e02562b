//! Node-level pod admission (the kubelet's admission checks).
//!
//! The node repeats the scheduler's checks, because its own accounting is authoritative and setting `nodeName` bypasses
//! the scheduler.

use podium_types::k8s::api::core::v1::{Pod, PodSpec};
use podium_types::problem::PodFailure;
use podium_types::requirements::is_extended;

use crate::resources::{Resources, Usage, host_ports, pod_requests};

/// The `reason` and `message` in the status of a failed pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The status reason: one CamelCase word.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

/// The node's allocatable resources and their use by other pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeAllocatable {
    pub allocatable: Resources,
    /// Usage by all other pods that have not terminated.
    pub used: Usage,
}

/// Admits or rejects a pod.
///
/// # Errors
/// Rejects the pod for another operating system, insufficient resources or a host port conflict.
pub fn admit(pod: &Pod, node: &NodeAllocatable) -> Result<(), Rejection> {
    let Some(spec) = &pod.spec else { return Ok(()) };
    if spec.os.as_ref().is_some_and(|os| os.name == "windows") {
        return Err(Rejection {
            reason: "PodOSNotSupported".to_owned(),
            message: "Failed to admit pod as the OS field doesn't match node OS".to_owned(),
        });
    }
    check_resources(pod, node)?;
    check_host_ports(spec, node)
}

/// Rejects a pod if the node is at its pod limit or cannot satisfy one of its requests. Extended resources are not
/// checked here.
fn check_resources(pod: &Pod, node: &NodeAllocatable) -> Result<(), Rejection> {
    let max_pods = node.allocatable.get("pods");
    let pods = i64::try_from(node.used.pods).unwrap_or(i64::MAX);
    if pods >= max_pods {
        return Err(out_of("pods", 1, pods, max_pods));
    }
    for (name, requested) in pod_requests(pod).iter().filter(|(name, _)| !is_extended(name)) {
        let used = node.used.requests.get(name);
        let capacity = node.allocatable.get(name);
        if requested > 0 && requested > capacity.saturating_sub(used) {
            return Err(out_of(name, requested, used, capacity));
        }
    }
    Ok(())
}

pub(crate) fn out_of(resource: &str, requested: i64, used: i64, capacity: i64) -> Rejection {
    Rejection {
        reason: format!("OutOf{resource}"),
        message: format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        ),
    }
}

/// Rejects a pod that would forward one of Podium's own ports, or whose host ports another pod uses.
fn check_host_ports(spec: &PodSpec, node: &NodeAllocatable) -> Result<(), Rejection> {
    let ports = host_ports(spec);
    if spec.host_network != Some(true)
        && let Some(reserved) =
            ports.iter().find(|port| podium_types::ports::is_reserved(&port.protocol, port.port))
    {
        let port = &format!("{}/{}", reserved.port, reserved.protocol);
        let message = PodFailure::ReservedPort { port }.to_string();
        return Err(Rejection { reason: "NodePorts".to_owned(), message });
    }
    if ports.iter().any(|port| node.used.host_ports.keys().any(|used| used.conflicts(port))) {
        return Err(Rejection {
            reason: "NodePorts".to_owned(),
            message: "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports".to_owned(),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{NodeAllocatable, admit};
    use crate::resources::{Resources, Usage};
    use podium_types::k8s::api::core::v1::Pod;
    use podium_types::k8s::apimachinery::pkg::api::resource::Quantity;
    use serde_json::{Value, json};
    use std::collections::BTreeMap;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).expect("a pod")
    }

    fn node(others: &[Pod]) -> NodeAllocatable {
        let list = [("cpu", "1"), ("memory", "1Gi"), ("pods", "3")];
        let list: BTreeMap<_, _> = list
            .into_iter()
            .map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())))
            .collect();
        let mut used = Usage::default();
        for other in others {
            used.add(other);
        }
        NodeAllocatable { allocatable: Resources::from(&list), used }
    }

    #[test]
    fn admission_rejects_windows_pods() {
        let admit = |os| admit(&pod(json!({"os": {"name": os}, "containers": []})), &node(&[]));
        assert_eq!(admit("linux"), Ok(()));
        assert_eq!(admit("windows").expect_err("a rejection").reason, "PodOSNotSupported");
    }

    #[test]
    fn admission_rejection_names_the_insufficient_resource() {
        let half =
            pod(json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "600m"}}}]}));
        assert_eq!(admit(&half, &node(&[])), Ok(()));
        let refusal =
            admit(&half, &node(std::slice::from_ref(&half))).expect_err("two times 600m in 1");
        assert_eq!(refusal.reason, "OutOfcpu");
        assert_eq!(
            refusal.message,
            "Node didn't have enough resource: cpu, requested: 600, used: 600, capacity: 1000"
        );
    }

    #[test]
    fn pod_beyond_max_pods_is_rejected() {
        let small = pod(json!({"containers": [{"name": "c"}]}));
        let refusal = admit(&small, &node(&[small.clone(), small.clone(), small.clone()]))
            .expect_err("a fourth pod");
        assert_eq!(refusal.reason, "OutOfpods");
    }

    #[test]
    fn conflicting_host_port_is_rejected() {
        let web = pod(
            json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]}),
        );
        assert_eq!(admit(&web, &node(&[])), Ok(()));
        assert_eq!(
            admit(&web, &node(std::slice::from_ref(&web))).expect_err("port 80 twice").reason,
            "NodePorts"
        );
    }

    #[test]
    fn host_ports_conflict_by_ip_and_protocol_or_if_reserved() {
        let with = |number: i32, address: &str, protocol: &str| {
            let port = json!({"containerPort": 80, "hostPort": number, "hostIP": address, "protocol": protocol});
            pod(json!({"containers": [{"name": "c", "ports": [port]}]}))
        };
        let room = node(&[with(80, "192.0.2.7", "TCP")]);
        assert_eq!(admit(&with(80, "192.0.2.8", "TCP"), &room), Ok(()));
        assert_eq!(admit(&with(80, "192.0.2.7", "UDP"), &room), Ok(()));
        for other in [with(80, "0.0.0.0", "TCP"), with(6443, "", "TCP")] {
            assert_eq!(admit(&other, &room).expect_err("a port that is taken").reason, "NodePorts");
        }
    }
}
