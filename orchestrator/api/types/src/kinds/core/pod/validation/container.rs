//! Validation of a pod's containers.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{environment, ephemeral, probe, resize, restart, security, volume};
use crate::names;
use crate::object::{at, bool_at, i64_at};
use crate::quantity::{self, Quantity};
use crate::validation::{Path, Report, entries, items, resources, text};

/// Validates each container, and the fields that must be unique across containers.
pub(super) fn containers(
    report: &mut Report,
    path: &Path<'_>,
    spec: &Value,
    volumes: &BTreeSet<&str>,
) {
    let list = path.child("containers");
    let containers = items(spec, "containers");
    if containers.is_empty() {
        report.required(&list, "");
    }
    let mut named: Vec<&str> = Vec::new();
    let host_network = bool_at(spec, &["hostNetwork"]);
    for (index, item) in containers.iter().enumerate() {
        let path = list.index(index);
        unique_name(report, &path, item, &mut named);
        container(report, &path, item, volumes, host_network);
        restart::policy(report, &path, item);
        probe::all(report, &path, item, spec);
        resize::policy(report, &path, item, spec);
    }
    host_ports(report, &list, containers.iter().enumerate());
    let list = path.child("initContainers");
    for (index, item) in items(spec, "initContainers").iter().enumerate() {
        let path = list.index(index);
        unique_name(report, &path, item, &mut named);
        container(report, &path, item, volumes, host_network);
        restart::policy(report, &path, item);
        if text(item, "restartPolicy") == "Always" {
            probe::all(report, &path, item, spec);
            resize::policy(report, &path, item, spec);
        } else {
            resize::policy(report.ratcheted(), &path, item, spec);
            // These containers run one at a time, so they may use the same port.
            host_ports(report, &list, [(index, item)].into_iter());
            for field in ["livenessProbe", "readinessProbe", "startupProbe", "lifecycle"] {
                if !item[field].is_null() {
                    let detail = "may not be set for init containers without restartPolicy=Always";
                    report.forbidden(&path.child(field), detail);
                }
            }
        }
    }
    let init = items(spec, "initContainers").iter().enumerate();
    host_ports(report, &list, init.filter(|(_, it)| it["restartPolicy"] == "Always"));
    let (list, targets) = (path.child("ephemeralContainers"), named.clone());
    for (index, item) in items(spec, "ephemeralContainers").iter().enumerate() {
        let path = list.index(index);
        unique_name(report, &path, item, &mut named);
        container(report, &path, item, volumes, host_network);
        resize::policy(report.ratcheted(), &path, item, spec);
        ephemeral::container(report, &path, item, &targets);
    }
}

fn unique_name<'a>(
    report: &mut Report,
    path: &Path<'_>,
    container: &'a Value,
    named: &mut Vec<&'a str>,
) {
    let name = text(container, "name");
    let path = path.child("name");
    if name.is_empty() {
        report.required(&path, "");
    } else {
        report.reasons(&path, name, names::dns_label(name));
    }
    if !name.is_empty() && named.contains(&name) {
        report.duplicate(&path, name);
    }
    named.push(name);
}

fn container(
    report: &mut Report,
    path: &Path<'_>,
    item: &Value,
    volumes: &BTreeSet<&str>,
    host_network: bool,
) {
    let image = text(item, "image");
    if image.is_empty() {
        report.required(&path.child("image"), "");
    }
    let policies = ["Always", "IfNotPresent", "Never"];
    report.one_of(&path.child("imagePullPolicy"), &item["imagePullPolicy"], &policies);
    let policies = ["FallbackToLogsOnError", "File"];
    report.one_of(
        &path.child("terminationMessagePolicy"),
        &item["terminationMessagePolicy"],
        &policies,
    );
    ports(report, &path.child("ports"), item, host_network);
    environment::variables(report, &path.child("env"), item);
    environment::sources(report, &path.child("envFrom"), item);
    volume::mounts(report, &path.child("volumeMounts"), item, volumes);
    requirements(report, &path.child("resources"), &item["resources"]);
    security::container(report, &path.child("securityContext"), &item["securityContext"]);
}

fn ports(report: &mut Report, list: &Path<'_>, container: &Value, host_network: bool) {
    let mut named: Vec<&str> = Vec::new();
    for (index, port) in items(container, "ports").iter().enumerate() {
        let path = list.index(index);
        let name = text(port, "name");
        if !name.is_empty() {
            report.reasons(&path.child("name"), name, names::port_name(name));
            if named.contains(&name) {
                report.duplicate(&path.child("name"), name);
            }
            named.push(name);
        }
        let number = i64_at(port, &["containerPort"]).unwrap_or_default();
        if number == 0 {
            report.required(&path.child("containerPort"), "");
        } else {
            for reason in names::port_number(number) {
                report.invalid(&path.child("containerPort"), number, &reason);
            }
        }
        let on_host = i64_at(port, &["hostPort"]).unwrap_or_default();
        if on_host != 0 {
            for reason in names::port_number(on_host) {
                report.invalid(&path.child("hostPort"), on_host, &reason);
            }
            if !host_network {
                host_address(report, &path.child("hostIP"), text(port, "hostIP"));
            } else if on_host != number {
                let detail = "must match `containerPort` when `hostNetwork` is true";
                report.invalid(&path.child("hostPort"), on_host, detail);
            }
        }
        report.one_of(&path.child("protocol"), &port["protocol"], &["SCTP", "TCP", "UDP"]);
    }
}

/// Validates a port's hostIP. The kernel cannot forward traffic from the IPv6 loopback address.
fn host_address(report: &mut Report, path: &Path<'_>, address: &str) {
    match address.parse::<std::net::IpAddr>() {
        Ok(address) if address.is_loopback() && address.is_ipv6() => report.not_yet(path),
        Err(_) if !address.is_empty() => {
            report.invalid(path, address, "must be a valid IP address");
        }
        Ok(_) | Err(_) => {}
    }
}

/// Rejects duplicate host ports.
fn host_ports<'a>(
    report: &mut Report,
    list: &Path<'_>,
    containers: impl Iterator<Item = (usize, &'a Value)>,
) {
    let mut taken: Vec<String> = Vec::new();
    for (index, container) in containers {
        for (port_index, port) in items(container, "ports").iter().enumerate() {
            let number = i64_at(port, &["hostPort"]).unwrap_or_default();
            if number == 0 {
                continue;
            }
            let name = format!("{}/{}/{number}", text(port, "protocol"), text(port, "hostIP"));
            if taken.contains(&name) {
                let path = list.index(index);
                let path = path.child("ports");
                report.duplicate(&path.index(port_index).child("hostPort"), name);
            } else {
                taken.push(name);
            }
        }
    }
}

/// Validates a map of requests or limits.
pub(super) fn quantities(report: &mut Report, path: &Path<'_>, amounts: &Value) {
    for (name, amount) in amounts.as_object().into_iter().flatten() {
        resources::container_name(report, &path.key(name), name);
        resources::amount(report, &path.key(name), name, amount);
    }
}

fn requirements(report: &mut Report, path: &Path<'_>, requirements: &Value) {
    for list in ["limits", "requests"] {
        quantities(report, &path.child(list), &requirements[list]);
    }
    for (name, request) in entries(requirements, "requests") {
        match (quantity::of(request), quantity::of(at(requirements, &["limits", name]))) {
            (Some(request), Some(limit)) => {
                exceeds(report, &path.child("requests"), name, request, limit);
            }
            (_, None) if !resources::is_native(name) => {
                let detail = "Limit must be set for non overcommitable resources";
                report.ratcheted().required(&path.child("limits"), detail);
            }
            _ => {}
        }
    }
}

fn exceeds(report: &mut Report, path: &Path<'_>, name: &str, request: Quantity, limit: Quantity) {
    // Extended resources cannot be overcommitted.
    if !resources::is_native(name) && request != limit {
        let detail = format!("must be equal to {name} limit of {limit}");
        report.invalid(path, request.to_string(), &detail);
    } else if request > limit {
        let detail = format!("must be less than or equal to {name} limit of {limit}");
        report.invalid(path, request.to_string(), &detail);
    }
}
