//! BGPPeer (`podium.dev/v1`, cluster-scoped): a router to which nodes advertise AddressPool addresses.
//!
//! The protocol is implemented in `podium_announce::bgp`.

use std::net::{IpAddr, SocketAddr};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::defaults::set_default;
use crate::object::{at, child_mut, ensure_map, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource, SystemWrites};
use crate::table::{self, AGE, Column, NAME, age_cell, integer, name, string};
use crate::validation::selector::validate_label_selector;
use crate::validation::{Path, Report, text};
use crate::{GroupResource, names};

/// The API resource `bgppeers.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "bgppeers");

const PORT: u16 = 179;
/// Default BGP hold time. The protocol's minimum of 3 seconds overloads some routers' CPUs, and the customary 90
/// seconds would mean a long outage after a failure.
const HOLD_SECONDS: u16 = 9;
/// The reserved placeholder for a four-byte ASN in a two-byte field (RFC 6793).
const AS_TRANS: i64 = 23_456;

/// A BGP router that nodes peer with.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct BgpPeer {
    pub metadata: ObjectMeta,
    pub spec: BgpPeerSpec,
    pub status: BgpPeerStatus,
}

/// The peering settings for a router.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpPeerSpec {
    pub address: Option<IpAddr>,
    pub port: u16,
    /// The router's autonomous system number.
    #[serde(rename = "peerASN")]
    pub peer_asn: u32,
    /// The nodes' autonomous system number.
    #[serde(rename = "localASN")]
    pub local_asn: u32,
    /// The BGP hold time.
    pub hold_seconds: u16,
    /// Selects the nodes that peer with the router.
    pub node_selector: LabelSelector,
}

/// The states of the BGP sessions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BgpPeerStatus {
    /// One session per node, by node name.
    pub sessions: Vec<BgpSession>,
}

/// The state of one node's session with a router.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BgpSession {
    pub node: String,
    /// Whether the session is established and routes are advertised.
    pub established: bool,
    /// Why the session is not established.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}

impl BgpPeerSpec {
    /// The router's socket address.
    #[must_use]
    pub fn socket(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.address?, self.port))
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        has_generation: true,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "BGPPeer", PeerRules)
    }
}

struct PeerRules;

impl Rules for PeerRules {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        set_default(spec, "port", PORT);
        set_default(spec, "holdSeconds", HOLD_SECONDS);
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        let is_host = |address: IpAddr| match address {
            IpAddr::V6(address)
                if address.is_unicast_link_local() || address.to_ipv4_mapped().is_some() =>
            {
                false
            }
            _ => !address.is_unspecified() && !address.is_multicast(),
        };
        let address = text(spec, "address");
        if !address.parse().is_ok_and(is_host) {
            let detail = "must be a unicast IP address, and not link-local";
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
        validate_label_selector(report, &path.child("nodeSelector"), &spec["nodeSelector"]);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Address", "IP address of the router."),
            integer("ASN", "Autonomous system number of the router."),
            string("Established", "Number of established sessions out of the total."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let sessions = list_at(object, &["status", "sessions"]);
        let established = sessions.iter().filter(|session| session["established"] == true).count();
        vec![
            name(object),
            table::text(object, &["spec", "address"], ""),
            table::number(object, &["spec", "peerASN"]),
            format!("{established}/{}", sessions.len()).into(),
            age_cell(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kinds::podium::identity_provider::tests::invalid_fields;

    #[test]
    fn bgp_peer_validation_names_the_invalid_field() {
        let spec = json!({"address": "192.0.2.1", "peerASN": 64512, "localASN": 64513});
        let refused = |place, value| invalid_fields("BGPPeer", spec.clone(), place, value);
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
