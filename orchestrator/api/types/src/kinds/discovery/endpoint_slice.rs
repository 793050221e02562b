//! EndpointSlice defaulting, validation and table columns.

use std::net::IpAddr;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::defaults::{list_items_mut, set_default};
use crate::names;
use crate::object::{at, ensure_map, i64_at, list_at};
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{AGE, Column, NAME, NONE, UNSET, age_cell, name, string, text as text_cell};
use crate::validation::{Path, Report, items, text};

/// The API resource `endpointslices.discovery.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("discovery.k8s.io", "endpointslices");

const ENDPOINTS: usize = 1000;
const ENDPOINT_ADDRESSES: usize = 100;
const HINTS: usize = 8;
const SLICE_PORTS: usize = 20_000;
/// Maximum addresses or ports shown in a table cell. The rest are only counted.
const SHOWN: usize = 3;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        has_generation: true,
        ..ResourceDefinition::new(RESOURCE, "EndpointSlice", EndpointSlice)
    }
}

struct EndpointSlice;

impl Rules for EndpointSlice {
    fn set_defaults(&self, object: &mut Value) {
        // The field is not writable in v1.
        for endpoint in list_items_mut(ensure_map(object), "endpoints") {
            endpoint.remove("deprecatedTopology");
        }
        for port in list_items_mut(ensure_map(object), "ports") {
            set_default(port, "name", json!(""));
            set_default(port, "protocol", "TCP");
        }
    }

    fn changes_generation(&self, new: &Value, old: &Value) -> bool {
        let changed = |path: &[&str]| at(new, path) != at(old, path);
        ["addressType", "endpoints", "ports"].iter().any(|field| changed(&[field]))
            || changed(&["metadata", "labels"])
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        validate_endpoints(report, object);
        validate_ports(report, object);
        if old.is_none() && object["addressType"] == "FQDN" {
            report.warn(&Path::Root.child("spec.addressType"), "FQDN endpoints are deprecated");
        }
        if let Some(old) = old {
            let new = at(object, &["addressType"]);
            let old = at(old, &["addressType"]);
            report.immutable(&Path::Root.child("addressType"), new, old);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("AddressType", "The type of the addresses in the slice."),
            string("Ports", "The ports of all endpoints in the slice."),
            string("Endpoints", "The addresses of the endpoints."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        cells(object, now)
    }
}

fn validate_endpoints(report: &mut Report, object: &Value) {
    let root = Path::Root;
    let kind = text(object, "addressType");
    if kind.is_empty() {
        report.required(&root.child("addressType"), "");
    } else {
        report.one_of(
            &root.child("addressType"),
            &object["addressType"],
            &["FQDN", "IPv4", "IPv6"],
        );
    }
    let endpoints = items(object, "endpoints");
    if endpoints.len() > ENDPOINTS {
        report.too_many(&root.child("endpoints"), endpoints.len(), ENDPOINTS);
    }
    for (index, endpoint) in endpoints.iter().enumerate() {
        let list = root.child("endpoints");
        let path = list.index(index);
        let addresses = items(endpoint, "addresses");
        if addresses.is_empty() {
            report.required(&path.child("addresses"), "must contain at least 1 address");
        } else if addresses.len() > ENDPOINT_ADDRESSES {
            report.too_many(&path.child("addresses"), addresses.len(), ENDPOINT_ADDRESSES);
        }
        for (index, address) in addresses.iter().filter_map(Value::as_str).enumerate() {
            let path = path.child("addresses");
            validate_address(report, &path.index(index), kind, address);
        }
        let report = report.ratcheted();
        report.syntax_if_set(&path.child("hostname"), &endpoint["hostname"], names::dns_label);
        report.syntax_if_set(&path.child("nodeName"), &endpoint["nodeName"], names::dns_subdomain);
        validate_hints(report, &path.child("hints"), &endpoint["hints"]);
    }
}

fn validate_hints(report: &mut Report, path: &Path<'_>, hints: &Value) {
    for list in ["forNodes", "forZones"] {
        let rule = if list == "forNodes" { names::dns_subdomain } else { names::label_value };
        report.max_items(path, hints, list, HINTS);
        report.unique(path, hints, list, Some("name"));
        report.check_each(path, hints, list, |report, path, hint| {
            report.syntax(&path.child("name"), &hint["name"], rule);
        });
    }
}

fn validate_address(report: &mut Report, path: &Path<'_>, address_type: &str, address: &str) {
    if let Some(detail) = address.parse().ok().and_then(names::special_address) {
        report.invalid(path, address, detail);
    }
    match (address_type, address.parse::<IpAddr>()) {
        ("IPv4", Ok(IpAddr::V4(_))) => {}
        ("IPv6", Ok(IpAddr::V6(_))) => {
            report.ratcheted().reasons(path, address, names::ip_address(address));
        }
        ("IPv4", _) => report.invalid(path, address, "must be a valid IPv4 address"),
        ("IPv6", _) => report.invalid(path, address, "must be a valid IPv6 address"),
        _ => {
            let name = address.strip_suffix('.').unwrap_or(address);
            report.reasons(path, address, names::dns_subdomain(name));
            if !name.contains('.') {
                report.invalid(
                    path,
                    address,
                    "should be a domain with at least two segments separated by dots",
                );
            }
        }
    }
}

fn validate_ports(report: &mut Report, object: &Value) {
    let root = Path::Root;
    let list = root.child("ports");
    let ports = items(object, "ports");
    if ports.len() > SLICE_PORTS {
        report.too_many(&list, ports.len(), SLICE_PORTS);
    }
    let mut seen: Vec<&str> = Vec::new();
    for (index, port) in ports.iter().enumerate() {
        let path = list.index(index);
        let name = text(port, "name");
        if !name.is_empty() {
            report.reasons(&path.child("name"), name, names::dns_label(name));
        }
        if seen.contains(&name) {
            report.duplicate(&path.child("name"), name);
        }
        seen.push(name);
        report.one_of(&path.child("protocol"), &port["protocol"], &["SCTP", "TCP", "UDP"]);
        report.ratcheted().syntax_if_set(
            &path.child("appProtocol"),
            &port["appProtocol"],
            names::qualified_name,
        );
        if let Some(number) = i64_at(port, &["port"]) {
            for reason in names::port_number(number) {
                report.invalid(&path.child("port"), number, &reason);
            }
        }
    }
}

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let ports = list_at(object, &["ports"]).iter();
    let ports: Vec<String> = ports
        .map(|port| {
            i64_at(port, &["port"]).map_or_else(|| "*".to_owned(), |number| number.to_string())
        })
        .collect();
    let endpoints = list_at(object, &["endpoints"]).iter();
    let addresses: Vec<String> = endpoints
        .flat_map(|endpoint| list_at(endpoint, &["addresses"]))
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect();
    vec![
        name(object),
        text_cell(object, &["addressType"], NONE),
        Value::from(format_truncated(&ports)),
        Value::from(format_truncated(&addresses)),
        age_cell(object, now),
    ]
}

fn format_truncated(texts: &[String]) -> String {
    if texts.is_empty() {
        return UNSET.to_owned();
    }
    let shown = texts[..texts.len().min(SHOWN)].join(",");
    match texts.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} + {more} more..."),
    }
}
