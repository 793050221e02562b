//! Endpoints: the legacy predecessor of EndpointSlice, kept for clients that still use it. For a Service with a
//! selector, it is derived from the slices. For a Service without one, user-written Endpoints are mirrored into slices.

use std::net::IpAddr;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::defaults::{list_items_mut, text as text_or};
use crate::object::{ensure_map, i64_at, list_at};
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{AGE, Column, NAME, age_cell, name, or_none, string};
use crate::validation::{Path, Report, ip, items, text};
use crate::{GroupResource, names};

/// The API resource `endpoints`.
pub const RESOURCE: GroupResource = GroupResource::new("", "endpoints");

/// Maximum addresses shown in a table cell. The rest are only counted.
const SHOWN: usize = 3;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::new(RESOURCE, "Endpoints", Endpoints).short(&["ep"])
}

struct Endpoints;

impl Rules for Endpoints {
    fn set_defaults(&self, object: &mut Value) {
        for subset in list_items_mut(ensure_map(object), "subsets") {
            list_items_mut(subset, "ports").for_each(|port| text_or(port, "protocol", "TCP"));
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let root = Path::Root;
        let list = root.child("subsets");
        for (index, subset) in items(object, "subsets").iter().enumerate() {
            let path = list.index(index);
            let lists = ["addresses", "notReadyAddresses"];
            if lists.iter().all(|field| items(subset, field).is_empty()) {
                report.required(&path, "must specify `addresses` or `notReadyAddresses`");
            }
            for field in lists {
                for (index, address) in items(subset, field).iter().enumerate() {
                    validate_address(report, &path.child(field).index(index), address);
                }
            }
            let ports = items(subset, "ports");
            for (index, port) in ports.iter().enumerate() {
                validate_port(report, &path.child("ports").index(index), port, ports.len() > 1);
            }
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("Endpoints", "The addresses that are ready, with their ports."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), Value::from(format_ready(object)), age_cell(object, now)]
    }
}

fn validate_address(report: &mut Report, path: &Path<'_>, address: &Value) {
    let ip_path = path.child("ip");
    let value = text(address, "ip");
    if let Some(detail) =
        ip::validate_address(report, &ip_path, value).and_then(names::special_address)
    {
        report.invalid(&ip_path, value, detail);
    }
    if !text(address, "hostname").is_empty() {
        report.syntax(&path.child("hostname"), &address["hostname"], names::dns_label);
    }
    report.ratcheted().syntax_if_set(
        &path.child("nodeName"),
        &address["nodeName"],
        names::dns_subdomain,
    );
}

fn validate_port(report: &mut Report, path: &Path<'_>, port: &Value, name_required: bool) {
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
    report.one_of(&path.child("protocol"), &port["protocol"], &["SCTP", "TCP", "UDP"]);
    report.ratcheted().syntax_if_set(
        &path.child("appProtocol"),
        &port["appProtocol"],
        names::qualified_name,
    );
}

/// Formats the ready endpoints for a table, such as `10.0.0.1:80,10.0.0.2:80 + 7 more...`.
fn format_ready(object: &Value) -> String {
    let mut endpoints = Vec::new();
    for subset in list_at(object, &["subsets"]) {
        let addresses = items(subset, "addresses").iter().map(|address| text(address, "ip"));
        let addresses: Vec<&str> = addresses.collect();
        let ports = items(subset, "ports");
        if ports.is_empty() {
            endpoints.extend(addresses.iter().map(|address| (*address).to_owned()));
        }
        for port in ports {
            let port = i64_at(port, &["port"]).unwrap_or_default();
            let print = |address: &&str| match address.contains(':') {
                true => format!("[{address}]:{port}"),
                false => format!("{address}:{port}"),
            };
            endpoints.extend(addresses.iter().map(print));
        }
    }
    let shown = endpoints[..endpoints.len().min(SHOWN)].join(",");
    match endpoints.len().saturating_sub(SHOWN) {
        0 => or_none(&shown),
        more => format!("{shown} + {more} more..."),
    }
}

/// Builds the Endpoints of the Service through which pods reach the API server. Its EndpointSlice is created
/// separately.
#[must_use]
pub fn of_servers(name: &str, labels: Value, servers: &[IpAddr], port: u16) -> Value {
    let mut labels = labels;
    labels["endpointslice.kubernetes.io/skip-mirror"] = json!("true");
    let addresses: Vec<Value> = servers.iter().map(|server| json!({"ip": server})).collect();
    json!({
        "apiVersion": "v1", "kind": "Endpoints",
        "metadata": {"name": name, "namespace": "default", "labels": labels},
        "subsets": [{"addresses": addresses, "ports": [{"name": "https", "port": port, "protocol": "TCP"}]}],
    })
}
