//! BGPPeer, our own kind: `podium.dev/v1`, cluster-scoped. A router that nodes tell the addresses of pools.
//!
//! Deliberately elsewhere: the protocol (`podium_announce::bgp`).

use std::net::{IpAddr, SocketAddr};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::defaults::absent;
use crate::object::{at, child_mut, list_at, map_of};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::table::{self, AGE, Column, NAME, integer, name, since_creation, string};
use crate::validation::selector::label_selector;
use crate::validation::{Path, Report, text};
use crate::{GroupResource, names};

/// `bgppeers.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "bgppeers");

const PORT: u16 = 179;
/// The protocol's least, 3, is more than the processors of some routers keep up with; its usual 90 is an outage.
const HOLD_SECONDS: u16 = 9;
/// Stands for a number of four bytes where only two fit (RFC 6793), and is nobody's.
const AS_TRANS: i64 = 23_456;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct BgpPeer {
    /// Standard metadata.
    pub metadata: ObjectMeta,
    /// Where it is, and who speaks to it.
    pub spec: BgpPeerSpec,
    /// How the sessions are.
    pub status: BgpPeerStatus,
}

/// Where a router is, and who speaks to it.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpPeerSpec {
    /// Its address.
    pub address: Option<IpAddr>,
    /// Its port.
    pub port: u16,
    /// The number of its autonomous system.
    #[serde(rename = "peerASN")]
    pub peer_asn: u32,
    /// That of the nodes.
    #[serde(rename = "localASN")]
    pub local_asn: u32,
    /// The longest silence that ends no session.
    pub hold_seconds: u16,
    /// Of those that speak to it.
    pub node_selector: LabelSelector,
}

/// How the sessions are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BgpPeerStatus {
    /// By the names of their nodes.
    pub sessions: Vec<BgpSession>,
}

/// How one node stands with a router.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BgpSession {
    /// Whose it is.
    pub node: String,
    /// Whether routes are told.
    pub established: bool,
    /// Why not.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}

impl BgpPeerSpec {
    /// Where it listens.
    #[must_use]
    pub fn socket(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.address?, self.port))
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        counts_generations: true,
        ..ResourceDefinition::new(RESOURCE, "BGPPeer", PeerRules)
    }
}

struct PeerRules;

impl Rules for PeerRules {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(map_of(object), "spec");
        absent(spec, "port", PORT);
        absent(spec, "holdSeconds", HOLD_SECONDS);
    }

    fn prepare_create(&self, object: &mut Value) {
        map_of(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let (path, spec) = (Path::Root.child("spec"), at(object, &["spec"]));
        let is_host = |address: IpAddr| match address {
            IpAddr::V6(it) if it.is_unicast_link_local() || it.to_ipv4_mapped().is_some() => false,
            _ => !address.is_unspecified() && !address.is_multicast(),
        };
        let address = text(spec, "address");
        if !address.parse().is_ok_and(is_host) {
            let detail = "must be the address of one host, and not link-local";
            report.invalid(&path.child("address"), address, detail);
        }
        let number = |field: &str| spec[field].as_i64().unwrap_or_default();
        for reason in names::port_number(number("port")) {
            report.invalid(&path.child("port"), number("port"), &reason);
        }
        for field in ["peerASN", "localASN"] {
            if !(1..i64::from(u32::MAX)).contains(&number(field)) || number(field) == AS_TRANS {
                let detail = "must be from 1 to 4294967294, and not 23456";
                report.invalid(&path.child(field), number(field), detail);
            }
        }
        let hold = number("holdSeconds");
        if !(3..=i64::from(u16::MAX)).contains(&hold) {
            report.invalid(&path.child("holdSeconds"), hold, "must be from 3 to 65535");
        }
        label_selector(report, &path.child("nodeSelector"), &spec["nodeSelector"]);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Address", "Where the router is."),
            integer("ASN", "The number of its autonomous system."),
            string("Established", "How many of the nodes' sessions are."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let sessions = list_at(object, &["status", "sessions"]);
        let established = sessions.iter().filter(|it| it["established"] == true).count();
        vec![
            name(object),
            table::text(object, &["spec", "address"], ""),
            table::number(object, &["spec", "peerASN"]),
            format!("{established}/{}", sessions.len()).into(),
            since_creation(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kinds::podium::identity_provider::tests::refused;

    #[test]
    fn a_peer_is_refused_by_the_field_that_is_wrong() {
        let spec = json!({"address": "192.0.2.1", "peerASN": 64512, "localASN": 64513});
        let refused = |place, value| refused("BGPPeer", spec.clone(), place, value);
        assert_eq!(refused("localASN", json!(4_200_000_000_u32)), [""; 0]);
        for (field, value) in [
            ("address", json!("router")),
            ("address", json!("fe80::1")),
            ("port", json!(65_536)),
            ("peerASN", json!(0)),
            ("localASN", json!(23_456)),
            ("holdSeconds", json!(2)),
        ] {
            assert_eq!(refused(field, value), [format!("spec.{field}")]);
        }
    }
}
