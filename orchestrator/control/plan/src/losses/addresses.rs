//! Reports the addresses at which clients outside the cluster no longer reach a Service.

use std::collections::BTreeSet;

use podium_types::kind::resources::SERVICES;
use podium_types::object::{list_at, text};
use podium_types::{ObjectKey, k8s::api::core::v1::Service};
use serde_json::Value;

use super::{Comparison, join_names};
use crate::findings::{Endpoints, Findings, describe, find_serving_pod};

pub(super) const ADDRESS_LOST: &str = "AddressLost";

pub(super) fn report(comparison: &Comparison<'_>, findings: &mut Findings) {
    let changed = comparison.list_changed().filter(|key| key.resource == SERVICES);
    let changed: Vec<&ObjectKey> = changed.collect();
    // Another Service may take an address over.
    let successors = changed.iter().filter_map(|key| comparison.after.get(key));
    let remaining: BTreeSet<String> =
        successors.flat_map(|service| list_addresses(&service, true)).collect();
    for key in changed {
        let Some(service) = comparison.before.get(key) else { continue };
        // The node ports of a LoadBalancer are a detail of its implementation.
        let mut lost = list_addresses(&service, service["spec"]["type"] == "NodePort");
        lost.retain(|address| !remaining.contains(address));
        if lost.is_empty() {
            continue;
        }
        let message = format!("is no longer reachable at {}", join_names(lost));
        if is_in_use(comparison, key) {
            findings.block_loss(ADDRESS_LOST, describe("Service", key), message);
        } else {
            findings.list_loss(ADDRESS_LOST, describe("Service", key), message);
        }
    }
}

fn list_addresses(service: &Value, with_node_ports: bool) -> Vec<String> {
    let is_balanced = service["spec"]["type"] == "LoadBalancer";
    let balancers = list_at(service, &["status", "loadBalancer", "ingress"]).iter();
    let balancers = balancers.filter(|_| is_balanced).map(|balancer| &balancer["ip"]);
    let hosts = balancers.chain(list_at(service, &["spec", "externalIPs"]));
    let hosts: Vec<&str> = hosts.filter_map(Value::as_str).collect();
    let mut addresses = Vec::new();
    for port in list_at(service, &["spec", "ports"]) {
        let protocol = text(port, "protocol");
        addresses
            .extend(hosts.iter().map(|host| format!("{host} {protocol} port {}", port["port"])));
        if let Some(number) = port["nodePort"].as_u64().filter(|_| with_node_ports) {
            addresses.push(format!("{protocol} node port {number}"));
        }
    }
    addresses
}

/// Whether a Service had ready pods that keep running. Without a selector, it counts as in use while it has an address.
fn is_in_use(comparison: &Comparison<'_>, key: &ObjectKey) -> bool {
    let Comparison { before, after, .. } = comparison;
    match before.read_endpoints(key) {
        Endpoints::Empty => false,
        Endpoints::Unmanaged => {
            after.get(key).is_some_and(|service| !list_addresses(&service, false).is_empty())
        }
        Endpoints::Ready => before.cache.get::<Service>(key).is_some_and(|service| {
            let is_up = |node: &str| after.is_up(node);
            find_serving_pod(after.cache, &key.namespace, service, &is_up).is_some()
        }),
    }
}
