//! Validation of a pod's containers.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{environment, ephemeral, probe, resize, restart, security, volume};
use crate::names;
use crate::object::{at, bool_at, i64_at};
use crate::quantity::{self, Quantity};
use crate::validation::{Path, Report, entries, items, resources, text};

/// Validates each container, and the fields that must be unique across containers.
pub(super) fn validate_containers(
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
    let mut seen_names: Vec<&str> = Vec::new();
    let host_network = bool_at(spec, &["hostNetwork"]);
    for (index, container) in containers.iter().enumerate() {
        let path = list.index(index);
        validate_unique_name(report, &path, container, &mut seen_names);
        validate_container(report, &path, container, volumes, host_network);
        restart::validate_policy(report, &path, container);
        probe::validate_all(report, &path, container, spec);
        resize::validate_policy(report, &path, container, spec);
    }
    validate_host_ports(report, &list, containers.iter().enumerate());
    let list = path.child("initContainers");
    for (index, container) in items(spec, "initContainers").iter().enumerate() {
        let path = list.index(index);
        validate_unique_name(report, &path, container, &mut seen_names);
        validate_container(report, &path, container, volumes, host_network);
        restart::validate_policy(report, &path, container);
        if text(container, "restartPolicy") == "Always" {
            probe::validate_all(report, &path, container, spec);
            resize::validate_policy(report, &path, container, spec);
        } else {
            resize::validate_policy(report.ratcheted(), &path, container, spec);
            // These containers run one at a time, so they may use the same port.
            validate_host_ports(report, &list, [(index, container)].into_iter());
            for field in ["livenessProbe", "readinessProbe", "startupProbe", "lifecycle"] {
                if !container[field].is_null() {
                    let detail = "may not be set for init containers without restartPolicy=Always";
                    report.forbidden(&path.child(field), detail);
                }
            }
        }
    }
    let init_containers = items(spec, "initContainers").iter().enumerate();
    validate_host_ports(
        report,
        &list,
        init_containers.filter(|(_, container)| container["restartPolicy"] == "Always"),
    );
    let list = path.child("ephemeralContainers");
    let targets = seen_names.clone();
    for (index, container) in items(spec, "ephemeralContainers").iter().enumerate() {
        let path = list.index(index);
        validate_unique_name(report, &path, container, &mut seen_names);
        validate_container(report, &path, container, volumes, host_network);
        resize::validate_policy(report.ratcheted(), &path, container, spec);
        ephemeral::validate_container(report, &path, container, &targets);
    }
}

fn validate_unique_name<'a>(
    report: &mut Report,
    path: &Path<'_>,
    container: &'a Value,
    seen_names: &mut Vec<&'a str>,
) {
    let name = text(container, "name");
    let path = path.child("name");
    if name.is_empty() {
        report.required(&path, "");
    } else {
        report.reasons(&path, name, names::dns_label(name));
    }
    if !name.is_empty() && seen_names.contains(&name) {
        report.duplicate(&path, name);
    }
    seen_names.push(name);
}

/// Validates the fields that all kinds of containers have. `volumes` are the names of the pod's volumes.
fn validate_container(
    report: &mut Report,
    path: &Path<'_>,
    container: &Value,
    volumes: &BTreeSet<&str>,
    host_network: bool,
) {
    let image = text(container, "image");
    if image.is_empty() {
        report.required(&path.child("image"), "");
    }
    let policies = ["Always", "IfNotPresent", "Never"];
    report.one_of(&path.child("imagePullPolicy"), &container["imagePullPolicy"], &policies);
    let policies = ["FallbackToLogsOnError", "File"];
    report.one_of(
        &path.child("terminationMessagePolicy"),
        &container["terminationMessagePolicy"],
        &policies,
    );
    validate_ports(report, &path.child("ports"), container, host_network);
    environment::validate_variables(report, &path.child("env"), container);
    environment::validate_sources(report, &path.child("envFrom"), container);
    volume::validate_mounts(report, &path.child("volumeMounts"), container, volumes);
    validate_requirements(report, &path.child("resources"), &container["resources"]);
    security::validate_container(
        report,
        &path.child("securityContext"),
        &container["securityContext"],
    );
}

/// Validates a container's ports. With the host's network, a host port must equal the container port.
fn validate_ports(report: &mut Report, list: &Path<'_>, container: &Value, host_network: bool) {
    let mut seen_names: Vec<&str> = Vec::new();
    for (index, port) in items(container, "ports").iter().enumerate() {
        let path = list.index(index);
        let name = text(port, "name");
        if !name.is_empty() {
            report.reasons(&path.child("name"), name, names::port_name(name));
            if seen_names.contains(&name) {
                report.duplicate(&path.child("name"), name);
            }
            seen_names.push(name);
        }
        let number = i64_at(port, &["containerPort"]).unwrap_or_default();
        if number == 0 {
            report.required(&path.child("containerPort"), "");
        } else {
            for reason in names::port_number(number) {
                report.invalid(&path.child("containerPort"), number, &reason);
            }
        }
        let host_port = i64_at(port, &["hostPort"]).unwrap_or_default();
        if host_port != 0 {
            for reason in names::port_number(host_port) {
                report.invalid(&path.child("hostPort"), host_port, &reason);
            }
            if !host_network {
                validate_host_address(report, &path.child("hostIP"), text(port, "hostIP"));
            } else if host_port != number {
                let detail = "must match `containerPort` when `hostNetwork` is true";
                report.invalid(&path.child("hostPort"), host_port, detail);
            }
        }
        report.one_of(&path.child("protocol"), &port["protocol"], &["SCTP", "TCP", "UDP"]);
    }
}

/// Validates a port's hostIP. The kernel cannot forward traffic from the IPv6 loopback address.
fn validate_host_address(report: &mut Report, path: &Path<'_>, address: &str) {
    match address.parse::<std::net::IpAddr>() {
        Ok(address) if address.is_loopback() && address.is_ipv6() => {
            report.reject_unimplemented(path);
        }
        Err(_) if !address.is_empty() => {
            report.invalid(path, address, "must be a valid IP address");
        }
        Ok(_) | Err(_) => {}
    }
}

/// Rejects duplicate host ports.
fn validate_host_ports<'a>(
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
pub(super) fn validate_quantities(report: &mut Report, path: &Path<'_>, amounts: &Value) {
    for (name, amount) in amounts.as_object().into_iter().flatten() {
        resources::validate_container_name(report, &path.key(name), name);
        resources::validate_amount(report, &path.key(name), name, amount);
    }
}

/// Validates a container's requests and limits, and each request against its limit.
fn validate_requirements(report: &mut Report, path: &Path<'_>, requirements: &Value) {
    for list in ["limits", "requests"] {
        validate_quantities(report, &path.child(list), &requirements[list]);
    }
    for (name, request) in entries(requirements, "requests") {
        match (
            quantity::from_value(request),
            quantity::from_value(at(requirements, &["limits", name])),
        ) {
            (Some(request), Some(limit)) => {
                check_request_within_limit(report, &path.child("requests"), name, request, limit);
            }
            (_, None) if !resources::is_native(name) => {
                let detail = "Limit must be set for non overcommitable resources";
                report.ratcheted().required(&path.child("limits"), detail);
            }
            _ => {}
        }
    }
}

fn check_request_within_limit(
    report: &mut Report,
    path: &Path<'_>,
    name: &str,
    request: Quantity,
    limit: Quantity,
) {
    // Extended resources cannot be overcommitted.
    if !resources::is_native(name) && request != limit {
        let detail = format!("must be equal to {name} limit of {limit}");
        report.invalid(path, request.to_string(), &detail);
    } else if request > limit {
        let detail = format!("must be less than or equal to {name} limit of {limit}");
        report.invalid(path, request.to_string(), &detail);
    }
}
