//! The table row for `kubectl get services`.

use jiff::Timestamp;
use serde_json::Value;

use crate::object::{at, i64_at, list_at, str_at};
use crate::table::{age_cell, name, or_none, pairs, text};

pub(super) fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let first = list_at(object, &["spec", "clusterIPs"]).first().and_then(Value::as_str);
    let address = first.or_else(|| str_at(object, &["spec", "clusterIP"])).unwrap_or_default();
    vec![
        name(object),
        text(object, &["spec", "type"], ""),
        Value::from(or_none(address)),
        Value::from(external_address(object)),
        Value::from(format_ports(object)),
        age_cell(object, now),
        Value::from(pairs(at(object, &["spec", "selector"]))),
    ]
}

fn external_address(service: &Value) -> String {
    let external_ips: Vec<&str> =
        list_at(service, &["spec", "externalIPs"]).iter().filter_map(Value::as_str).collect();
    match str_at(service, &["spec", "type"]) {
        Some("ExternalName") => {
            str_at(service, &["spec", "externalName"]).unwrap_or_default().to_owned()
        }
        Some("LoadBalancer") => {
            let ingresses = list_at(service, &["status", "loadBalancer", "ingress"]);
            let load_balancer_addresses = ingresses.iter().filter_map(|ingress| {
                str_at(ingress, &["ip"]).or_else(|| str_at(ingress, &["hostname"]))
            });
            let addresses: Vec<&str> = load_balancer_addresses.chain(external_ips).collect();
            if addresses.is_empty() { "<pending>".to_owned() } else { addresses.join(",") }
        }
        _ => or_none(&external_ips.join(",")),
    }
}

fn format_ports(service: &Value) -> String {
    let print = |port: &Value| {
        let number = i64_at(port, &["port"]).unwrap_or_default();
        let protocol = str_at(port, &["protocol"]).unwrap_or_default();
        match i64_at(port, &["nodePort"]).unwrap_or_default() {
            0 => format!("{number}/{protocol}"),
            node_port => format!("{number}:{node_port}/{protocol}"),
        }
    };
    let ports: Vec<String> = list_at(service, &["spec", "ports"]).iter().map(print).collect();
    or_none(&ports.join(","))
}
