//! AddressPool (`podium.dev/v1`, cluster-scoped): IP addresses for LoadBalancer Services and for the API server.
//!
//! Overlap checks are in `podium_api::admission`, and allocation is in `podium_controllers::networking::load_balancer`.

mod publication;
mod range;

use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::GroupResource;
use crate::defaults::set_default;
use crate::object::{at, child_mut, ensure_map, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource, SystemWrites};
use crate::table::{self, AGE, Column, NAME, age_cell, integer, name, string};
use crate::validation::selector::validate_label_selector;
use crate::validation::{Path, Report, items, text};

pub use publication::{PUBLISHED, Publication};
pub use range::{AddressRange, SpanError};

/// The API resource `addresspools.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "addresspools");

/// The `loadBalancerClass` that is served only by AddressPools.
pub const CLASS: &str = "podium.dev/pool";
/// The annotation with which a Service requests a pool.
pub const WANTED_POOL: &str = "podium.dev/address-pool";
/// The annotation with which a Service requests addresses: comma-separated, one per IP family.
pub const WANTED_ADDRESSES: &str = "podium.dev/addresses";
/// The Service annotations that request a pool, in their order of precedence.
pub const POOL_ANNOTATIONS: [&str; 3] =
    [WANTED_POOL, "metallb.io/address-pool", "metallb.universe.tf/address-pool"];
/// The Service annotations that request addresses, in their order of precedence.
pub const ADDRESS_ANNOTATIONS: [&str; 6] = [
    WANTED_ADDRESSES,
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
    "kube-vip.io/loadbalancerIPs",
];
/// The Service annotations whose value must be equal for Services to share an address.
pub const SHARING_ANNOTATIONS: [&str; 4] = [
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
    "lbipam.cilium.io/sharing-key",
    "io.cilium/lb-ipam-sharing-key",
];
/// The Service condition that is `False` while the Service waits for a pool address.
pub const ADDRESS_ASSIGNED: &str = "podium.dev/AddressGiven";

/// Maximum ranges per pool. The overlap check is quadratic.
const SPANS_MAX: usize = 64;
/// Maximum number of BGP communities. With this many, a route still fits easily in one BGP message.
const COMMUNITIES_MAX: usize = 32;
/// Ranges that contain no host addresses: "this network", loopback, link-local, multicast and reserved, and IPv4-mapped
/// IPv6.
const SPECIAL: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/80", "fe80::/10", "ff00::/8"];

/// A pool of load balancer IP addresses.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct AddressPool {
    pub metadata: ObjectMeta,
    pub spec: AddressPoolSpec,
    pub status: AddressPoolStatus,
}

/// A pool's addresses and the Services that may use them. An absent selector matches everything.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AddressPoolSpec {
    /// The address ranges as written; [`AddressPoolSpec::spans`] parses them.
    pub addresses: Vec<String>,
    /// Whether Services are published on the nodes' own addresses instead.
    pub node_addresses: bool,
    /// The ports of the nodes that Services may take. Empty allows any.
    pub ports: Vec<i32>,
    /// If true, the pool serves only Services that request it by name or request one of its addresses.
    pub on_request: bool,
    /// Selects the namespaces of eligible Services.
    pub namespace_selector: LabelSelector,
    /// Selects eligible Services.
    pub service_selector: LabelSelector,
    /// Selects the nodes that announce the pool's addresses.
    pub node_selector: LabelSelector,
    pub announce: AnnounceMode,
    /// The BGP communities as written; [`community`] parses them.
    pub communities: Vec<String>,
    /// The address reserved for the API server.
    pub api_address: Option<IpAddr>,
}

/// Pool usage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressPoolStatus {
    /// Number of addresses in the pool, capped at `i64::MAX`.
    pub size: i64,
    /// Number of assigned addresses.
    pub used: i64,
}

/// The protocol that announces an address to the network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AnnounceMode {
    /// One node answers ARP or NDP.
    #[default]
    Link,
    /// Nodes advertise routes to BGP peers.
    #[serde(rename = "BGP")]
    Bgp,
}

impl AddressPoolSpec {
    /// The pool's ranges, in allocation order.
    pub fn spans(&self) -> impl Iterator<Item = AddressRange> {
        self.addresses.iter().filter_map(|text| text.parse().ok())
    }

    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.spans().any(|span| span.contains(address))
    }
}

/// Parses a BGP community (RFC 1997), written as `64512:100` or as a well-known name.
#[must_use]
pub fn community(text: &str) -> Option<u32> {
    match text {
        "no-export" => Some(0xffff_ff01),
        "no-advertise" => Some(0xffff_ff02),
        _ => {
            let half = |half: &str| half.parse::<u16>().ok().map(u32::from);
            let (system, value) = text.split_once(':')?;
            Some((half(system)? << 16) | half(value)?)
        }
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        has_generation: true,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "AddressPool", PoolRules)
    }
}

struct PoolRules;

impl Rules for PoolRules {
    fn set_defaults(&self, object: &mut Value) {
        set_default(child_mut(ensure_map(object), "spec"), "announce", "Link");
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        let mut spans = Vec::new();
        if spec["nodeAddresses"] != true {
            spans = check_spans(report, &path.child("addresses"), items(spec, "addresses"));
        } else if !items(spec, "addresses").is_empty() {
            report.forbidden(
                &path.child("addresses"),
                "may not be set together with `nodeAddresses`",
            );
        }
        for field in ["namespaceSelector", "serviceSelector", "nodeSelector"] {
            validate_label_selector(report, &path.child(field), &spec[field]);
        }
        check_ports(report, &path.child("ports"), spec);
        check_announcement(report, &path, spec);
        let is_in_pool = |address: IpAddr| spans.iter().any(|span| span.contains(address));
        if let Some(api) =
            spec["apiAddress"].as_str().filter(|address| !address.parse().is_ok_and(is_in_pool))
        {
            report.invalid(&path.child("apiAddress"), api, "must be one of the pool's addresses");
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Addresses", "Address ranges of the pool."),
            string("Announce", "Announcement protocol."),
            integer("Used", "Number of assigned addresses."),
            integer("Size", "Total number of addresses."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spans = list_at(object, &["spec", "addresses"]).iter().filter_map(Value::as_str);
        vec![
            name(object),
            spans
                .chain((object["spec"]["nodeAddresses"] == true).then_some("<nodes>"))
                .collect::<Vec<_>>()
                .join(",")
                .into(),
            table::text(object, &["spec", "announce"], ""),
            table::number(object, &["status", "used"]),
            table::number(object, &["status", "size"]),
            age_cell(object, now),
        ]
    }
}

fn check_ports(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let ports = items(spec, "ports");
    if !ports.is_empty() && spec["nodeAddresses"] != true {
        report.forbidden(path, "may only be set together with `nodeAddresses`");
    }
    for (index, port) in ports.iter().enumerate() {
        let number = port.as_i64().unwrap_or_default();
        for problem in crate::names::port_number(number) {
            report.invalid(&path.index(index), number, &problem);
        }
    }
}

/// Validates the ranges and returns the valid ones.
fn check_spans(report: &mut Report, path: &Path<'_>, entries: &[Value]) -> Vec<AddressRange> {
    if entries.is_empty() {
        report.required(path, "at least one address or range is required");
    } else if entries.len() > SPANS_MAX {
        report.too_many(path, entries.len(), SPANS_MAX);
    }
    let mut spans: Vec<AddressRange> = Vec::new();
    for (index, text) in entries.iter().take(SPANS_MAX).enumerate() {
        let path = path.index(index);
        let text = text.as_str().unwrap_or_default();
        let mut special = SPECIAL.into_iter().filter_map(AddressRange::network);
        match text.parse::<AddressRange>() {
            Err(error) => report.invalid(&path, text, &error.to_string()),
            Ok(span) if special.any(|reserved| reserved.overlaps(span)) => {
                report.invalid(&path, text, "must not contain special-purpose addresses such as loopback, link-local or multicast");
            }
            Ok(span) if spans.iter().any(|earlier| earlier.overlaps(span)) => {
                report.duplicate(&path, text);
            }
            Ok(span) => spans.push(span),
        }
    }
    spans
}

/// Validates the announcement settings of an AddressPool or an Announcement.
pub(super) fn check_announcement(report: &mut Report, path: &Path<'_>, spec: &Value) {
    report.one_of(&path.child("announce"), &spec["announce"], &["BGP", "Link"]);
    let path = path.child("communities");
    let communities = items(spec, "communities");
    if communities.len() > COMMUNITIES_MAX {
        report.too_many(&path, communities.len(), COMMUNITIES_MAX);
    } else if !communities.is_empty() && text(spec, "announce") != "BGP" {
        report.forbidden(&path, "may only be set when `announce` is BGP");
    }
    for (index, entry) in communities.iter().enumerate() {
        if entry.as_str().and_then(community).is_none() {
            let detail = "must be two numbers below 65536 (64512:100), no-export or no-advertise";
            report.invalid(&path.index(index), entry.clone(), detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kinds::podium::identity_provider::tests::invalid_fields;

    #[test]
    fn address_pool_validation_names_the_invalid_field() {
        let spec = json!({"addresses": ["192.0.2.8-192.0.2.15", "fd00::100/120"]});
        let refused = |place, value| invalid_fields("AddressPool", spec.clone(), place, value);
        assert_eq!(refused("apiAddress", json!("192.0.2.8")), [""; 0]);
        for (place, value, field) in [
            ("addresses", json!([]), "addresses"),
            ("addresses", json!(["192.0.2"]), "addresses[0]"),
            ("addresses", json!(["126.0.0.1-128.0.0.1"]), "addresses[0]"),
            ("addresses", json!(["::ffff:192.0.2.1"]), "addresses[0]"),
            ("addresses", json!(["192.0.2.0/24", "192.0.2.7"]), "addresses[1]"),
            ("apiAddress", json!("192.0.2.7"), "apiAddress"),
            ("announce", json!("OSPF"), "announce"),
            ("ports", json!([80]), "ports"),
            ("communities", json!(["1:1"]), "communities"),
        ] {
            assert_eq!(refused(place, value), [format!("spec.{field}")]);
        }
        let nodes = json!({"nodeAddresses": true});
        assert_eq!(
            invalid_fields("AddressPool", nodes, "ports", json!([80, 0])),
            ["spec.ports[1]"]
        );
    }

    #[test]
    fn bgp_community_parses_from_numbers_or_name() {
        let read = ["64512:100", "no-export", "65536:1", "7"].map(super::community);
        assert_eq!(read, [Some(0xfc00_0064), Some(0xffff_ff01), None, None]);
    }
}
