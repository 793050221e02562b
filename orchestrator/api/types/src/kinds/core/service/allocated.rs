//! Preservation of a Service's allocated cluster IPs and node ports when an update omits them.

use serde_json::{Map, Value, json};

use crate::object::{self, at, child_mut, ensure_map};
use crate::strategy::keep;

/// Copies the cluster IPs and node ports that an update omits from the stored Service, and drops unchanged ones that
/// its new type does not use.
pub(super) fn keep_allocated(new: &mut Value, old: &Value) {
    let service_type =
        |object| object::str_at(object, &["spec", "type"]).unwrap_or_default().to_owned();
    let new_type = service_type(new);
    let old_type = service_type(old);
    let spec = child_mut(ensure_map(new), "spec");
    let old_spec = at(old, &["spec"]);
    let is_empty = |value: Option<&Value>| {
        value.is_none_or(|value| value.is_null() || value == "" || value == &json!([]))
    };
    if new_type == "ExternalName" {
        for field in ["clusterIP", "clusterIPs"] {
            if spec.get(field) == old_spec.get(field) {
                spec.remove(field);
            }
        }
    } else if old_type != "ExternalName" {
        for field in ["clusterIP", "clusterIPs"] {
            if is_empty(spec.get(field)) {
                keep(spec, old_spec, field);
            }
        }
    }
    let has_node_ports = |service_type: &str| matches!(service_type, "NodePort" | "LoadBalancer");
    if has_node_ports(&new_type) && has_node_ports(&old_type) {
        // With node port allocation disabled, omitting a node port releases it.
        if spec.get("allocateLoadBalancerNodePorts") != Some(&json!(false))
            || new_type == "NodePort"
        {
            keep_node_ports(spec, object::list_at(old, &["spec", "ports"]));
        }
    } else if has_node_ports(&old_type) {
        drop_old_node_ports(spec, object::list_at(old, &["spec", "ports"]));
    }
}

fn is_same_port(a: &Value, b: &Value) -> bool {
    ["port", "protocol"].iter().all(|field| a.get(field) == b.get(field))
}

fn keep_node_ports(spec: &mut Map<String, Value>, old: &[Value]) {
    for port in spec.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
        let submitted = port.get("nodePort").and_then(Value::as_i64).unwrap_or_default();
        let allocated =
            old.iter().find(|old| is_same_port(port, old)).and_then(|old| old.get("nodePort"));
        if let (0, Some(number)) = (submitted, allocated) {
            ensure_map(port).insert("nodePort".to_owned(), number.clone());
        }
    }
}

fn drop_old_node_ports(spec: &mut Map<String, Value>, old: &[Value]) {
    for port in spec.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
        let number = port.get("nodePort");
        if old.iter().any(|old| old.get("nodePort") == number) {
            ensure_map(port).remove("nodePort");
        }
    }
}
