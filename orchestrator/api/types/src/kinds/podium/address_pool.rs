//! AddressPool, our own kind: `podium.dev/v1`, cluster-scoped. Addresses for Services of the type LoadBalancer, and for the API.
//!
//! Deliberately elsewhere: that it overlaps nothing else (`podium_api::admission`), and giving from it (`podium_controllers::load_balancer`).

mod range;

use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::GroupResource;
use crate::defaults::absent;
use crate::object::{at, child_mut, list_at, map_of};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::table::{self, AGE, Column, NAME, integer, name, since_creation, string};
use crate::validation::selector::label_selector;
use crate::validation::{Path, Report, items, text};

pub use range::{AddressRange, SpanError};

/// `addresspools.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "addresspools");

/// The `loadBalancerClass` that means pools and nothing else.
pub const CLASS: &str = "podium.dev/pool";
/// The annotation by which a Service names its pool.
pub const WANTED_POOL: &str = "podium.dev/address-pool";
/// The annotation by which a Service names its addresses: one of each family, with a comma between them.
pub const WANTED_ADDRESSES: &str = "podium.dev/addresses";
/// The condition that a Service has, `False`, while it waits for an address of a pool.
pub const GIVEN: &str = "podium.dev/AddressGiven";

/// Each is compared with each.
const SPANS_MAX: usize = 64;
/// With these a route still fits one message many times over.
const COMMUNITIES_MAX: usize = 32;
/// No host has an address in these: this network, loopback, link-local, multicast and beyond, and IPv4 written as IPv6.
const SPECIAL: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/80", "fe80::/10", "ff00::/8"];

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct AddressPool {
    /// Standard metadata.
    pub metadata: ObjectMeta,
    /// Which addresses, and for whom.
    pub spec: AddressPoolSpec,
    /// How many are used.
    pub status: AddressPoolStatus,
}

/// Which addresses, and for whom. A selector that is not there selects all.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AddressPoolSpec {
    /// As they are written: [`AddressPoolSpec::spans`].
    pub addresses: Vec<String>,
    /// Only for Services that name the pool or one of its addresses.
    pub on_request: bool,
    /// Of the namespaces of Services.
    pub namespace_selector: LabelSelector,
    /// Of Services.
    pub service_selector: LabelSelector,
    /// Of those that announce.
    pub node_selector: LabelSelector,
    /// How the network learns of them.
    pub announce: AnnounceMode,
    /// Of routes, as they are written: [`community`].
    pub communities: Vec<String>,
    /// The one that is the API's.
    pub api_address: Option<IpAddr>,
}

/// How many are used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressPoolStatus {
    /// How many addresses it has, as far as this number goes.
    pub size: i64,
    /// How many are given.
    pub used: i64,
}

/// How the network learns where an address is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AnnounceMode {
    /// One node answers ARP or NDP.
    #[default]
    Link,
    /// Nodes tell routers.
    #[serde(rename = "BGP")]
    Bgp,
}

impl AddressPoolSpec {
    /// Its addresses, in the order in which they are given.
    pub fn spans(&self) -> impl Iterator<Item = AddressRange> {
        self.addresses.iter().filter_map(|text| text.parse().ok())
    }

    /// Whether an address is one of its own.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.spans().any(|span| span.contains(address))
    }
}

/// The number of a community (RFC 1997) that is written as `64512:100`, or by its name.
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
        counts_generations: true,
        ..ResourceDefinition::new(RESOURCE, "AddressPool", PoolRules)
    }
}

struct PoolRules;

impl Rules for PoolRules {
    fn set_defaults(&self, object: &mut Value) {
        absent(child_mut(map_of(object), "spec"), "announce", "Link");
    }

    fn prepare_create(&self, object: &mut Value) {
        map_of(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let (path, spec) = (Path::Root.child("spec"), at(object, &["spec"]));
        let spans = check_spans(report, &path.child("addresses"), items(spec, "addresses"));
        for field in ["namespaceSelector", "serviceSelector", "nodeSelector"] {
            label_selector(report, &path.child(field), &spec[field]);
        }
        check_way(report, &path, spec);
        let is_own = |address: IpAddr| spans.iter().any(|span| span.contains(address));
        if let Some(api) = spec["apiAddress"].as_str().filter(|it| !it.parse().is_ok_and(is_own)) {
            report.invalid(&path.child("apiAddress"), api, "must be one of the pool's addresses");
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Addresses", "What it gives."),
            string("Announce", "How the network learns of them."),
            integer("Used", "How many are given."),
            integer("Size", "How many it has."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spans = list_at(object, &["spec", "addresses"]).iter().filter_map(Value::as_str);
        vec![
            name(object),
            spans.collect::<Vec<_>>().join(",").into(),
            table::text(object, &["spec", "announce"], ""),
            table::number(object, &["status", "used"]),
            table::number(object, &["status", "size"]),
            since_creation(object, now),
        ]
    }
}

/// Gives those that are right.
fn check_spans(report: &mut Report, path: &Path<'_>, written: &[Value]) -> Vec<AddressRange> {
    if written.is_empty() {
        report.required(path, "which addresses shall be given?");
    } else if written.len() > SPANS_MAX {
        report.too_many(path, written.len(), SPANS_MAX);
    }
    let mut spans: Vec<AddressRange> = Vec::new();
    for (index, text) in written.iter().take(SPANS_MAX).enumerate() {
        let (path, text) = (path.index(index), text.as_str().unwrap_or_default());
        let mut special = SPECIAL.into_iter().filter_map(AddressRange::network);
        match text.parse::<AddressRange>() {
            Err(error) => report.invalid(&path, text, &error.to_string()),
            Ok(span) if special.any(|it| it.overlaps(span)) => {
                report.invalid(&path, text, "has addresses that no host may have");
            }
            Ok(span) if spans.iter().any(|it| it.overlaps(span)) => report.duplicate(&path, text),
            Ok(span) => spans.push(span),
        }
    }
    spans
}

/// How addresses are announced, in a pool and in what is given from it.
pub(super) fn check_way(report: &mut Report, path: &Path<'_>, spec: &Value) {
    report.one_of(&path.child("announce"), &spec["announce"], &["BGP", "Link"]);
    let (path, communities) = (path.child("communities"), items(spec, "communities"));
    if communities.len() > COMMUNITIES_MAX {
        report.too_many(&path, communities.len(), COMMUNITIES_MAX);
    } else if !communities.is_empty() && text(spec, "announce") != "BGP" {
        report.forbidden(&path, "only routes have them: set `announce` to BGP");
    }
    for (index, written) in communities.iter().enumerate() {
        if written.as_str().and_then(community).is_none() {
            let detail = "must be two numbers below 65536 (64512:100), no-export or no-advertise";
            report.invalid(&path.index(index), written.clone(), detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kinds::podium::identity_provider::tests::refused;

    #[test]
    fn a_pool_is_refused_by_the_field_that_is_wrong() {
        let spec = json!({"addresses": ["192.0.2.8-192.0.2.15", "fd00::100/120"]});
        let refused = |place, value| refused("AddressPool", spec.clone(), place, value);
        assert_eq!(refused("apiAddress", json!("192.0.2.8")), [""; 0]);
        for (place, value, field) in [
            ("addresses", json!([]), "addresses"),
            ("addresses", json!(["192.0.2"]), "addresses[0]"),
            ("addresses", json!(["126.0.0.1-128.0.0.1"]), "addresses[0]"),
            ("addresses", json!(["::ffff:192.0.2.1"]), "addresses[0]"),
            ("addresses", json!(["192.0.2.0/24", "192.0.2.7"]), "addresses[1]"),
            ("apiAddress", json!("192.0.2.7"), "apiAddress"),
            ("announce", json!("OSPF"), "announce"),
            ("communities", json!(["1:1"]), "communities"),
        ] {
            assert_eq!(refused(place, value), [format!("spec.{field}")]);
        }
    }

    #[test]
    fn a_community_is_two_halves_or_a_name() {
        let read = ["64512:100", "no-export", "65536:1", "7"].map(super::community);
        assert_eq!(read, [Some(0xfc00_0064), Some(0xffff_ff01), None, None]);
    }
}
