//! Defaulting and validation of a Service's external access fields: externalIPs and LoadBalancer settings.

use std::net::IpAddr;

use serde_json::{Map, Value, json};

use crate::names;
use crate::object::{at, child_mut, ensure_map, i64_at, list_at};
use crate::validation::{Path, Report, ip, items, text};

/// The legacy annotation form of `spec.loadBalancerSourceRanges`.
pub const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

const HEALTH_PORT: &str = "healthCheckNodePort";
const BALANCED: &str = "may only be used when `type` is 'LoadBalancer'";

/// Parses a client source range, ignoring surrounding spaces.
#[must_use]
pub fn source_range(text: &str) -> Option<(IpAddr, u8)> {
    let (address, prefix) = text.trim().split_once('/')?;
    let address: IpAddr = address.parse().ok()?;
    let prefix: u8 = prefix.parse().ok()?;
    (prefix <= if address.is_ipv4() { 32 } else { 128 }).then_some((address, prefix))
}

/// Whether this `spec` needs a health check node port, on which nodes report local endpoints to the load balancer.
#[must_use]
pub fn needs_health_port(spec: &Value) -> bool {
    is_load_balancer(spec) && spec["externalTrafficPolicy"] == "Local"
}

fn is_load_balancer(spec: &Value) -> bool {
    spec["type"] == "LoadBalancer"
}

fn is_reached_from_outside(spec: &Value) -> bool {
    let has_addresses = spec["type"] == "ClusterIP" && !items(spec, "externalIPs").is_empty();
    is_load_balancer(spec) || spec["type"] == "NodePort" || has_addresses
}

/// Clears fields that no longer apply to the Service, unless this update changes them. Keeps the health check node port
/// while it is needed.
pub(super) fn drop_unused_fields(new: &mut Value, old: &Value) {
    let spec = at(new, &["spec"]);
    let old_spec = at(old, &["spec"]);
    let is_balanced = is_load_balancer(spec);
    let has_health_port = needs_health_port(spec);
    let fields = [
        (HEALTH_PORT, has_health_port),
        ("externalTrafficPolicy", is_reached_from_outside(spec)),
        ("allocateLoadBalancerNodePorts", is_balanced),
        ("loadBalancerClass", is_balanced),
    ];
    let spec = child_mut(ensure_map(new), "spec");
    for (field, is_used) in fields {
        if !is_used && spec.get(field) == old_spec.get(field) {
            spec.remove(field);
        }
    }
    if has_health_port && spec.get(HEALTH_PORT).is_none_or(|port| port == 0) {
        crate::strategy::keep(spec, old_spec, HEALTH_PORT);
    }
    if !is_balanced {
        child_mut(ensure_map(new), "status").insert("loadBalancer".to_owned(), json!({}));
    }
}

/// Defaults the ipMode of load balancer IPs to VIP: packets arrive addressed to that IP.
pub(super) fn default_modes(object: &mut Value) {
    let points = object.pointer_mut("/status/loadBalancer/ingress").and_then(Value::as_array_mut);
    let points = points.into_iter().flatten().filter_map(Value::as_object_mut);
    let has_address = |point: &&mut Map<String, Value>| point.get("ip").is_some_and(|ip| ip != "");
    for point in points.filter(has_address) {
        crate::defaults::set_default(point, "ipMode", "VIP");
    }
}

/// Validates the external IPs and the load balancer settings, which only some types of Service may have.
pub(super) fn validate(report: &mut Report, object: &Value, old: Option<&Value>) {
    let root = Path::Root;
    let path = root.child("spec");
    let spec = at(object, &["spec"]);
    for (index, address) in items(spec, "externalIPs").iter().filter_map(Value::as_str).enumerate()
    {
        if let Some(detail) = address.parse().ok().and_then(names::special_address) {
            report.invalid(&path.child("externalIPs").index(index), address, detail);
        }
    }
    let policy = text(spec, "externalTrafficPolicy");
    if !policy.is_empty() && !is_reached_from_outside(spec) {
        let detail = "may only be set for externally-accessible services";
        report.invalid(&path.child("externalTrafficPolicy"), policy, detail);
    }
    for field in ["allocateLoadBalancerNodePorts", "loadBalancerClass"] {
        if !spec[field].is_null() && !is_load_balancer(spec) {
            report.forbidden(&path.child(field), BALANCED);
        }
    }
    if let Some(class) = spec["loadBalancerClass"].as_str() {
        report.reasons(&path.child("loadBalancerClass"), class, names::qualified_name(class));
    }
    validate_health_port(report, &path.child(HEALTH_PORT), spec, old.map(|old| at(old, &["spec"])));
    validate_source_ranges(report, object);
}

fn validate_health_port(report: &mut Report, path: &Path<'_>, spec: &Value, old: Option<&Value>) {
    let number = |spec| i64_at(spec, &[HEALTH_PORT]).unwrap_or_default();
    let old_port = old.filter(|old| needs_health_port(old)).map_or(0, number);
    if !needs_health_port(spec) {
        if number(spec) != 0 {
            let detail = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
            report.invalid(path, number(spec), detail);
        }
    } else if old_port != 0 && number(spec) != old_port {
        report.forbidden(path, "field is immutable");
    }
}

/// Validates the client source ranges in the spec and in the legacy annotation.
fn validate_source_ranges(report: &mut Report, object: &Value) {
    let root = Path::Root;
    let spec = at(object, &["spec"]);
    let mut check = |path: &Path<'_>, ranges: Vec<&str>| {
        if !ranges.is_empty() && !is_load_balancer(spec) {
            report.forbidden(path, BALANCED);
        }
        for (index, range) in ranges.into_iter().enumerate() {
            let path = if matches!(path, Path::Key(..)) { *path } else { path.index(index) };
            ip::validate_cidr(report, &path, range.trim());
        }
    };
    let listed = items(spec, "loadBalancerSourceRanges").iter().filter_map(Value::as_str);
    check(&root.child("spec").child("loadBalancerSourceRanges"), listed.collect());
    let annotated =
        crate::object::annotation(object, SOURCE_RANGES).filter(|ranges| !ranges.trim().is_empty());
    let annotated = annotated.into_iter().flat_map(|ranges| ranges.split(','));
    check(&root.child("metadata").child("annotations").key(SOURCE_RANGES), annotated.collect());
}

pub(super) fn validate_status(report: &mut Report, object: &Value) {
    let root = Path::Root;
    let status = root.child("status");
    let balancer = status.child("loadBalancer");
    let list = balancer.child("ingress");
    let ingresses = list_at(object, &["status", "loadBalancer", "ingress"]);
    if !ingresses.is_empty() && !is_load_balancer(at(object, &["spec"])) {
        report.forbidden(&list, "may only be used when `spec.type` is 'LoadBalancer'");
    }
    for (index, ingress) in ingresses.iter().enumerate() {
        let path = list.index(index);
        let address = text(ingress, "ip");
        let name = text(ingress, "hostname");
        if !address.is_empty() {
            ip::parse(report, &path.child("ip"), address);
            ip::warn_if_not_canonical(report, &path, address);
        } else if !ingress["ipMode"].is_null() {
            report.forbidden(&path.child("ipMode"), "may not be used when `ip` is not set");
        }
        report.one_of(&path.child("ipMode"), &ingress["ipMode"], &["Proxy", "VIP"]);
        if !name.is_empty() {
            report.reasons(&path.child("hostname"), name, names::dns_subdomain(name));
        }
        if name.parse::<IpAddr>().is_ok() {
            report.ratcheted().invalid(
                &path.child("hostname"),
                name,
                "must be a DNS name, not an IP address",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invalid_fields(spec: Value) -> Vec<String> {
        let mut report = Report::default();
        validate(&mut report, &json!({"spec": spec}), None);
        report.into_causes().into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn load_balancer_fields_are_rejected_on_other_service_types() {
        for (field, value) in [
            (HEALTH_PORT, json!(30_000)),
            ("loadBalancerSourceRanges", json!([" 192.0.2.0/24", "::/0"])),
            ("allocateLoadBalancerNodePorts", json!(false)),
            ("loadBalancerClass", json!("example.com/ours")),
        ] {
            let spec = |kind| json!({"type": kind, "externalTrafficPolicy": "Local", field: value});
            assert_eq!(invalid_fields(spec("NodePort")), [format!("spec.{field}")]);
            assert_eq!(invalid_fields(spec("LoadBalancer")), Vec::<String>::new());
        }
        let wrong = json!({"type": "LoadBalancer", "externalIPs": ["127.0.0.1"], "loadBalancerSourceRanges": ["10.0.0.0/33"]});
        assert_eq!(
            invalid_fields(wrong),
            ["spec.externalIPs[0]", "spec.loadBalancerSourceRanges[0]"]
        );
    }

    #[test]
    fn update_keeps_health_check_node_port_until_a_type_change_clears_load_balancer_fields() {
        let old = json!({
            "spec": {"type": "LoadBalancer", "externalTrafficPolicy": "Local", HEALTH_PORT: 30_000, "allocateLoadBalancerNodePorts": true},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
        let mut applied = old.clone();
        ensure_map(&mut applied["spec"]).remove(HEALTH_PORT);
        drop_unused_fields(&mut applied, &old);
        assert_eq!(applied, old);
        applied["spec"]["type"] = json!("ClusterIP");
        drop_unused_fields(&mut applied, &old);
        assert_eq!(applied, json!({"spec": {"type": "ClusterIP"}, "status": {"loadBalancer": {}}}));
    }
}
