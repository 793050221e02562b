//! Gives a Service each of its addresses and ports back that is still free, and reports the others.

use std::collections::BTreeSet;

use podium_types::kind::resources;
use podium_types::object;
use podium_types::trash::PREVIOUS_ADDRESSES;
use podium_views::{ServicePort, ServiceSpec, ServiceStatus, decode_lossy};
use serde_json::Value;

use crate::Item;
use crate::observe::Observation;
use crate::rewrite::remove_fields;

/// The addresses and ports that are allocated to a Service.
struct Allocations {
    cluster_ips: Vec<String>,
    node_ports: BTreeSet<u16>,
    load_balancer_ips: Vec<String>,
}

impl Allocations {
    fn read(service: &Value) -> Self {
        let spec: ServiceSpec = decode_lossy(&service["spec"]);
        let mut cluster_ips = spec.cluster_ips;
        cluster_ips.retain(|address| address != "None");
        let node_ports = spec.ports.iter().filter_map(|port| port.node_port);
        Self {
            cluster_ips,
            node_ports: node_ports.chain(spec.health_check_node_port).collect(),
            load_balancer_ips: list_load_balancer_ips(service),
        }
    }
}

/// Removes from a Service to restore the cluster IPs and node ports that other Services hold, and records its previous
/// load balancer addresses in an annotation. A Service with any such conflict moves to the last wave of creation, so
/// that it is not allocated values that another item needs.
pub(crate) fn plan(item: &mut Item, observed: &Observation) {
    let previous_ips = list_load_balancer_ips(&item.original);
    let annotation = (!previous_ips.is_empty()).then(|| previous_ips.join(","));
    object::set_annotation(&mut item.object, PREVIOUS_ADDRESSES, annotation.as_deref());
    let wanted = item.object.clone();
    let wanted_cluster_ips = Allocations::read(&wanted).cluster_ips;
    let mut taken_ports = BTreeSet::new();
    for (_, other) in observed.list(&resources::SERVICES).filter(|(key, _)| **key != item.key) {
        let taken = Allocations::read(other);
        if taken.cluster_ips.iter().any(|address| wanted_cluster_ips.contains(address)) {
            release_cluster_ips(&mut item.object);
        }
        taken_ports.extend(taken.node_ports);
        if taken.load_balancer_ips.iter().any(|address| previous_ips.contains(address)) {
            item.wave = usize::MAX;
        }
    }
    release_ports(&mut item.object, &|port| taken_ports.contains(&port));
    if item.object != wanted {
        item.wave = usize::MAX;
    }
}

/// Records the addresses of a Gateway to restore, which its Service then prefers.
pub(crate) fn plan_gateway(item: &mut Item) {
    let entries = object::list_at(&item.original, &["status", "addresses"]).iter();
    let previous_ips: Vec<&str> = entries.filter_map(|entry| entry["value"].as_str()).collect();
    // More addresses than IP families are those of the nodes.
    if matches!(previous_ips.len(), 1 | 2) {
        object::set_annotation(&mut item.object, PREVIOUS_ADDRESSES, Some(&previous_ips.join(",")));
    }
}

/// Describes what a restored Service has not got back.
pub(crate) fn describe_changes(original: &Value, live: &Value) -> Vec<String> {
    let before = Allocations::read(original);
    let after = Allocations::read(live);
    let changes = [
        describe_change("cluster IP", &before.cluster_ips, &after.cluster_ips),
        describe_change(
            "node port",
            &Vec::from_iter(before.node_ports),
            &Vec::from_iter(after.node_ports),
        ),
        describe_change(
            "load balancer address",
            &before.load_balancer_ips,
            &after.load_balancer_ips,
        ),
    ];
    changes.into_iter().flatten().collect()
}

/// Returns `None` unless a value of `before` is lost.
fn describe_change<T: PartialEq + ToString>(
    field: &str,
    before: &[T],
    after: &[T],
) -> Option<String> {
    let lost = format_difference(before, after);
    let gained = format_difference(after, before);
    if lost.is_empty() {
        None
    } else if gained.is_empty() {
        Some(format!("it does not have its {field} {lost}"))
    } else {
        Some(format!("its {field} has changed from {lost} to {gained}"))
    }
}

fn format_difference<T: PartialEq + ToString>(values: &[T], excluded: &[T]) -> String {
    let remaining = values.iter().filter(|value| !excluded.contains(value));
    remaining.map(T::to_string).collect::<Vec<_>>().join(", ")
}

/// Lets the API server choose a Service's cluster IPs, and their families unless it requires both.
pub fn release_cluster_ips(service: &mut Value) {
    let spec: ServiceSpec = decode_lossy(&service["spec"]);
    let is_headless = spec.cluster_ip == "None";
    let prefers_dual_stack = spec.ip_family_policy == "PreferDualStack";
    if !is_headless {
        remove_fields(service, "/spec", &["clusterIP", "clusterIPs"]);
    }
    if prefers_dual_stack {
        remove_fields(service, "/spec", &["ipFamilies"]);
    }
}

pub fn release_node_ports(service: &mut Value) {
    release_ports(service, &|_| true);
}

fn release_ports(service: &mut Value, is_taken: &dyn Fn(u16) -> bool) {
    if decode_lossy::<ServiceSpec>(&service["spec"]).health_check_node_port.is_some_and(is_taken) {
        remove_fields(service, "/spec", &["healthCheckNodePort"]);
    }
    for port in
        service.pointer_mut("/spec/ports").and_then(Value::as_array_mut).into_iter().flatten()
    {
        if decode_lossy::<ServicePort>(port).node_port.is_some_and(is_taken) {
            remove_fields(port, "", &["nodePort"]);
        }
    }
}

pub(crate) fn list_load_balancer_ips(service: &Value) -> Vec<String> {
    let status: ServiceStatus = decode_lossy(&service["status"]);
    let addresses = status.load_balancer.ingress.into_iter().map(|entry| entry.ip);
    addresses.filter(|address| !address.is_empty()).collect()
}
