//! Service defaulting.

use serde_json::{Map, Value};

use crate::defaults::{list_items_mut, set_default, text};
use crate::object::{child_mut, ensure_map};

/// The default timeout of `ClientIP` session affinity: three hours.
const AFFINITY_SECONDS: i64 = 10_800;

pub(super) fn set_defaults(object: &mut Value) {
    let spec = child_mut(ensure_map(object), "spec");
    text(spec, "type", "ClusterIP");
    set_affinity_defaults(spec);
    let service_type = spec.get("type").and_then(Value::as_str).unwrap_or_default().to_owned();
    for port in list_items_mut(spec, "ports") {
        text(port, "protocol", "TCP");
        let number = port.get("port").and_then(Value::as_i64).unwrap_or_default();
        if port.get("targetPort").is_none_or(|target| target == 0 || target == "") {
            port.insert("targetPort".to_owned(), number.into());
        }
    }
    let has_external_ips =
        spec.get("externalIPs").and_then(Value::as_array).is_some_and(|list| !list.is_empty());
    let is_load_balancer = service_type == "LoadBalancer";
    if is_load_balancer
        || service_type == "NodePort"
        || (service_type == "ClusterIP" && has_external_ips)
    {
        text(spec, "externalTrafficPolicy", "Cluster");
    }
    if is_load_balancer {
        set_default(spec, "allocateLoadBalancerNodePorts", true);
    }
    if service_type != "ExternalName" {
        set_default(spec, "internalTrafficPolicy", "Cluster");
    }
}

fn set_affinity_defaults(spec: &mut Map<String, Value>) {
    text(spec, "sessionAffinity", "None");
    match spec.get("sessionAffinity").and_then(Value::as_str) {
        Some("None") => {
            spec.remove("sessionAffinityConfig");
        }
        Some("ClientIP") => {
            let config = child_mut(spec, "sessionAffinityConfig");
            set_default(child_mut(config, "clientIP"), "timeoutSeconds", AFFINITY_SECONDS);
        }
        _ => {}
    }
}
