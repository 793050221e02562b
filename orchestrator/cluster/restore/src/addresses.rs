//! Gives a Service each of its addresses and ports back that is still free, and reports the others.

use std::collections::BTreeSet;

use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use podium_types::trash::PREVIOUS_ADDRESSES;
use serde_json::Value;

use crate::Item;
use crate::observe::Observation;
use crate::rewrite::remove_fields;

/// Gives up what other Services have. Such a Service is created last, so that its new values are not those of another item.
pub(crate) fn plan(item: &mut Item, observed: &Observation) {
    let previous = list_external(&item.original);
    object::set_annotation(
        &mut item.object,
        PREVIOUS_ADDRESSES,
        (!previous.is_empty()).then(|| previous.join(",")).as_deref(),
    );
    let wanted = item.object.clone();
    for (_, other) in observed.list(&resources::SERVICES).filter(|(key, _)| **key != item.key) {
        if list_cluster_ips(other).iter().any(|address| list_cluster_ips(&wanted).contains(address))
        {
            release_cluster_ips(&mut item.object);
        }
        let taken = list_node_ports(other);
        release_ports(&mut item.object, &|port| taken.contains(&port));
        if list_external(other).iter().any(|address| previous.contains(address)) {
            item.wave = usize::MAX;
        }
    }
    if item.object != wanted {
        item.wave = usize::MAX;
    }
}

/// Describes what a restored Service has not got back.
pub(crate) fn describe_changes(original: &Value, live: &Value) -> Vec<String> {
    let list_ports = |service| list_node_ports(service).iter().map(u64::to_string).collect();
    let pairs: [(&str, [Vec<String>; 2]); 3] = [
        ("cluster IP", [original, live].map(list_cluster_ips)),
        ("node port", [original, live].map(list_ports)),
        ("load balancer address", [original, live].map(list_external)),
    ];
    let describe = |(what, [before, after]): (&str, [Vec<String>; 2])| {
        let subtract = |all: &[String], kept: &[String]| {
            all.iter().filter(|value| !kept.contains(value)).cloned().collect::<Vec<_>>().join(", ")
        };
        match (subtract(&before, &after), subtract(&after, &before)) {
            (lost, _) if lost.is_empty() => None,
            (lost, new) if new.is_empty() => Some(format!("it does not have its {what} {lost}")),
            (lost, new) => Some(format!("its {what} has changed from {lost} to {new}")),
        }
    };
    pairs.into_iter().filter_map(describe).collect()
}

/// Lets the API server choose a Service's cluster IPs, and their families unless it requires both.
pub fn release_cluster_ips(service: &mut Value) {
    if service["spec"]["clusterIP"] != "None" {
        remove_fields(service, "/spec", &["clusterIP", "clusterIPs"]);
    }
    if service["spec"]["ipFamilyPolicy"] == "PreferDualStack" {
        remove_fields(service, "/spec", &["ipFamilies"]);
    }
}

pub fn release_node_ports(service: &mut Value) {
    release_ports(service, &|_| true);
}

fn release_ports(service: &mut Value, is_taken: &dyn Fn(u64) -> bool) {
    if service["spec"]["healthCheckNodePort"].as_u64().is_some_and(is_taken) {
        remove_fields(service, "/spec", &["healthCheckNodePort"]);
    }
    for port in
        service.pointer_mut("/spec/ports").and_then(Value::as_array_mut).into_iter().flatten()
    {
        if port["nodePort"].as_u64().is_some_and(is_taken) {
            remove_fields(port, "", &["nodePort"]);
        }
    }
}

pub(crate) fn list_external(service: &Value) -> Vec<String> {
    list_at(service, &["status", "loadBalancer", "ingress"])
        .iter()
        .filter_map(|ingress| ingress["ip"].as_str())
        .map(str::to_owned)
        .collect()
}

fn list_cluster_ips(service: &Value) -> Vec<String> {
    list_at(service, &["spec", "clusterIPs"])
        .iter()
        .filter_map(Value::as_str)
        .filter(|address| *address != "None")
        .map(str::to_owned)
        .collect()
}

fn list_node_ports(service: &Value) -> BTreeSet<u64> {
    let ports = list_at(service, &["spec", "ports"]).iter().map(|port| &port["nodePort"]);
    ports.chain([&service["spec"]["healthCheckNodePort"]]).filter_map(Value::as_u64).collect()
}
