//! Support for a cloud-controller-manager, like the kubelet's `--cloud-provider=external`.
//!
//! The Node is created with a taint and without a `providerID` ([`podium_api::client::JoinRequest::node_spec`]). The
//! cloud controller sets the ID, labels and addresses, and removes the taint.

use std::net::IpAddr;

use podium_types::object;
use serde_json::{Value, json};

/// Annotation that selects the node's primary address among those known to the cloud.
const PROVIDED_ADDRESS: &str = "alpha.kubernetes.io/provided-node-ip";
/// The Node condition that a cloud's route controller sets.
const ROUTES_CONDITION: &str = "NetworkUnavailable";

/// Annotates a Node with the machine's preferred address. Returns whether the Node changed.
pub(super) fn set_provided_ip(node: &mut Value, addresses: &[IpAddr]) -> bool {
    let first = addresses.first().map(ToString::to_string);
    let changed = first.is_some() && object::annotation(node, PROVIDED_ADDRESS) != first.as_deref();
    if changed {
        object::set_annotation(node, PROVIDED_ADDRESS, first.as_deref());
    }
    changed
}

/// Copies the cloud-owned fields into the status that the node is about to write.
pub(super) fn keep(current: &Value, status: &mut Value) {
    let addresses = object::list_at(current, &["status", "addresses"]);
    if current["spec"]["providerID"].is_string() && !addresses.is_empty() {
        status["addresses"] = json!(addresses);
    }
    let conditions = object::list_at(current, &["status", "conditions"]).iter();
    let routes = conditions.filter(|condition| condition["type"] == ROUTES_CONDITION).cloned();
    if let Some(conditions) = status["conditions"].as_array_mut() {
        conditions.splice(..0, routes);
    }
}

#[cfg(test)]
mod tests {
    use podium_api::client::JoinRequest;

    use super::*;

    #[test]
    fn cloud_owned_status_fields_are_preserved() {
        let own = json!({"addresses": [{"type": "InternalIP", "address": "10.0.0.5"}], "conditions": [{"type": "Ready"}]});
        let written = |present: &Value| {
            let mut status = own.clone();
            keep(present, &mut status);
            status
        };
        let mut node =
            json!({"spec": JoinRequest::node_spec("n1", true), "status": {"addresses": [{}]}});
        let addresses = [IpAddr::from([10, 0, 0, 5])];
        assert!(set_provided_ip(&mut node, &addresses) && !set_provided_ip(&mut node, &addresses));
        assert_eq!(
            written(&node),
            own,
            "until the cloud has come, the addresses are the node's word"
        );
        node["spec"] = json!({"providerID": "aws:///eu-west-1a/i-1"});
        node["status"] = json!({
            "addresses": [{"type": "ExternalIP", "address": "203.0.113.5"}],
            "conditions": [{"type": ROUTES_CONDITION, "status": "False"}, {"type": "Ready"}],
        });
        assert_eq!(written(&node), node["status"]);
    }
}
