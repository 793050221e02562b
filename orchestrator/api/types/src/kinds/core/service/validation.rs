//! Service validation.

use std::net::IpAddr;

use serde_json::{Value, json};

use crate::names;
use crate::object::{annotation, at, i64_at};
use crate::validation::{Path, Report, ip, items, metadata, text};

const HEADLESS: &str = "None";
const ADDRESS: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const DAY_SECONDS: i64 = 86_400;

pub(super) fn validate_service(report: &mut Report, object: &Value) {
    let root = Path::Root;
    let path = root.child("spec");
    let spec = at(object, &["spec"]);
    let kind = text(spec, "type");
    report.one_of(
        &path.child("type"),
        &spec["type"],
        &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"],
    );
    report.one_of(&path.child("sessionAffinity"), &spec["sessionAffinity"], &["ClientIP", "None"]);
    validate_affinity(report, spec);
    metadata::validate_labels(report, &path.child("selector"), &spec["selector"]);
    validate_addresses(report, &path, kind, spec);
    validate_ports(report, &path, kind, spec);
    if kind == "ExternalName" {
        let name = text(spec, "externalName");
        let bare = name.strip_suffix('.').unwrap_or(name);
        if bare.is_empty() {
            report.required(&path.child("externalName"), "");
        } else {
            report.reasons(&path.child("externalName"), name, names::dns_subdomain(bare));
        }
    }
    let policies = ["Cluster", "Local"];
    report.one_of(&path.child("externalTrafficPolicy"), &spec["externalTrafficPolicy"], &policies);
    report.one_of(&path.child("internalTrafficPolicy"), &spec["internalTrafficPolicy"], &policies);
    let families = ["SingleStack", "PreferDualStack", "RequireDualStack"];
    report.one_of(&path.child("ipFamilyPolicy"), &spec["ipFamilyPolicy"], &families);
    let distributions = ["PreferClose", "PreferSameNode", "PreferSameZone"];
    report.one_of(&path.child("trafficDistribution"), &spec["trafficDistribution"], &distributions);
    validate_topology_annotations(report.ratcheted(), object);
    warn_of_ignored_fields(report, spec);
}

fn validate_topology_annotations(report: &mut Report, object: &Value) {
    let legacy = "service.kubernetes.io/topology-aware-hints";
    let key = "service.kubernetes.io/topology-mode";
    let Some(hints) = annotation(object, legacy) else { return };
    report
        .warn(&Path::Root, &format!("annotation {legacy} is deprecated, please use {key} instead"));
    if let Some(mode) = annotation(object, key).filter(|mode| *mode != hints) {
        report.invalid(
            &Path::Root.child("metadata.annotations").key(key),
            mode,
            &format!("must match annotations[{legacy}] when both are specified"),
        );
    }
}

/// Warns about fields that have no effect on this type of Service.
fn warn_of_ignored_fields(report: &mut Report, spec: &Value) {
    let is_headless = spec["clusterIP"] == HEADLESS;
    let is_external_name = spec["type"] == "ExternalName";
    let has_external = !items(spec, "externalIPs").is_empty();
    let requested = text(spec, "loadBalancerIP");
    let headless = "for headless services";
    for (field, is_ignored, when) in [
        ("loadBalancerIP", is_headless && !requested.is_empty(), headless),
        ("externalIPs", is_headless && has_external, headless),
        ("SessionAffinity", is_headless && spec["sessionAffinity"] != "None", headless),
        ("externalIPs", is_external_name && has_external, r#"when spec.type is "ExternalName""#),
        (
            "externalName",
            !is_external_name && !text(spec, "externalName").is_empty(),
            r#"when spec.type is not "ExternalName""#,
        ),
    ] {
        if is_ignored {
            report.warn(&Path::Root, &format!("spec.{field} is ignored {when}"));
        }
    }
    ip::warn_if_not_canonical(report, &Path::Root.child("spec.loadBalancerIP"), requested);
    if spec["trafficDistribution"] == "PreferClose" {
        report.warn(
            &Path::Root.child("spec.trafficDistribution"),
            r#""PreferClose" is deprecated; use "PreferSameZone""#,
        );
    }
}

fn validate_affinity(report: &mut Report, spec: &Value) {
    let root = Path::Root;
    let path = root.child("spec");
    let Some(seconds) = i64_at(spec, &["sessionAffinityConfig", "clientIP", "timeoutSeconds"])
    else {
        return;
    };
    if !(1..=DAY_SECONDS).contains(&seconds) {
        let path = path.child("sessionAffinityConfig");
        let path = path.child("clientIP");
        report.invalid(
            &path.child("timeoutSeconds"),
            seconds,
            "must be greater than 0 and less than 86400",
        );
    }
}

/// Validates `clusterIP`, `clusterIPs` and `externalIPs`.
fn validate_addresses(report: &mut Report, path: &Path<'_>, service_type: &str, spec: &Value) {
    let list = items(spec, "clusterIPs");
    let cluster_ip = text(spec, "clusterIP");
    if service_type == "ExternalName" {
        if !cluster_ip.is_empty() || !list.is_empty() {
            report.forbidden(&path.child("clusterIPs"), "may not be set for ExternalName services");
        }
    } else {
        let only_cluster_ip = [Value::from(cluster_ip)];
        let addresses =
            if list.is_empty() && !cluster_ip.is_empty() { &only_cluster_ip[..] } else { list };
        for (index, address) in addresses.iter().filter_map(Value::as_str).enumerate() {
            let list = path.child("clusterIPs");
            if address != HEADLESS && address.parse::<IpAddr>().is_err() {
                report.invalid(&list.index(index), address, ADDRESS);
            }
        }
        if !list.is_empty() && list[0] != cluster_ip {
            report.invalid(
                &path.child("clusterIPs"),
                list.to_vec(),
                "first value must match `clusterIP`",
            );
        }
    }
    if cluster_ip == HEADLESS && matches!(service_type, "LoadBalancer" | "NodePort") {
        let detail = format!("may not be set to 'None' for {service_type} services");
        report.invalid(&path.child("clusterIPs").index(0), cluster_ip, &detail);
    }
    for (index, address) in items(spec, "externalIPs").iter().filter_map(Value::as_str).enumerate()
    {
        ip::validate_address(report, &path.child("externalIPs").index(index), address);
    }
}

/// Validates a Service's ports, which must differ in name, in port and protocol, and in node port and protocol.
fn validate_ports(report: &mut Report, path: &Path<'_>, service_type: &str, spec: &Value) {
    let list = path.child("ports");
    let ports = items(spec, "ports");
    let is_headless = text(spec, "clusterIP") == HEADLESS;
    if ports.is_empty() && !is_headless && service_type != "ExternalName" {
        report.required(&list, "");
    }
    for (index, port) in ports.iter().enumerate() {
        let path = list.index(index);
        validate_port(report, &path, ports.len() > 1, port);
        let earlier = &ports[..index];
        let name = text(port, "name");
        if !name.is_empty() && earlier.iter().any(|other| text(other, "name") == name) {
            report.duplicate(&path.child("name"), name);
        }
        let is_taken = |field: &str| {
            earlier
                .iter()
                .any(|other| other[field] == port[field] && other["protocol"] == port["protocol"])
        };
        if is_taken("port") {
            report.duplicate(&path, json!({"protocol": port["protocol"], "port": port["port"]}));
        }
        if i64_at(port, &["nodePort"]).unwrap_or_default() != 0 {
            if service_type == "ClusterIP" {
                report.forbidden(
                    &path.child("nodePort"),
                    "may not be used when `type` is 'ClusterIP'",
                );
            } else if is_taken("nodePort") {
                report.duplicate(&path.child("nodePort"), port["nodePort"].clone());
            }
        }
    }
}

fn validate_port(report: &mut Report, path: &Path<'_>, name_required: bool, port: &Value) {
    let name = text(port, "name");
    if !name.is_empty() {
        report.reasons(&path.child("name"), name, names::dns_label(name));
    } else if name_required {
        report.required(&path.child("name"), "");
    }
    let number = i64_at(port, &["port"]).unwrap_or_default();
    for reason in names::port_number(number) {
        report.invalid(&path.child("port"), number, &reason);
    }
    if text(port, "protocol").is_empty() {
        report.required(&path.child("protocol"), "");
    } else {
        report.one_of(&path.child("protocol"), &port["protocol"], &["SCTP", "TCP", "UDP"]);
    }
    validate_port_or_name(report, &path.child("targetPort"), &port["targetPort"]);
    report.ratcheted().syntax_if_set(
        &path.child("appProtocol"),
        &port["appProtocol"],
        names::qualified_name,
    );
}

/// Validates a container port given by number or name.
pub(crate) fn validate_port_or_name(report: &mut Report, path: &Path<'_>, port: &Value) {
    match port {
        Value::String(name) => report.reasons(path, name, names::port_name(name)),
        Value::Number(number) => {
            for reason in names::port_number(number.as_i64().unwrap_or_default()) {
                report.invalid(path, port.clone(), &reason);
            }
        }
        Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_) => {
            validate_port_or_name(report, path, &json!(0));
        }
    }
}

/// Rejects changes to assigned cluster IPs while the Service's type uses them.
pub(super) fn validate_update(report: &mut Report, new: &Value, old: &Value) {
    let root = Path::Root;
    let service_type = |object| text(at(object, &["spec"]), "type").to_owned();
    if service_type(new) == "ExternalName" || service_type(old) == "ExternalName" {
        return;
    }
    let cluster_ip = |object| text(at(object, &["spec"]), "clusterIP").to_owned();
    let new_ip = cluster_ip(new);
    let old_ip = cluster_ip(old);
    if !old_ip.is_empty() && new_ip != old_ip {
        let path = root.child("spec");
        let path = path.child("clusterIPs");
        report.invalid(&path.index(0), json!([new_ip]), "may not change once set");
    }
    let class = |object| at(object, &["spec", "loadBalancerClass"]).clone();
    if service_type(new) == "LoadBalancer"
        && service_type(old) == "LoadBalancer"
        && class(new) != class(old)
    {
        report.invalid(
            &root.child("spec").child("loadBalancerClass"),
            class(new),
            "may not change once set",
        );
    }
}
