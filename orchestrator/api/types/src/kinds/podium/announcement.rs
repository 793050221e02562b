//! Announcement (`podium.dev/v1`, cluster-scoped): an allocated load balancer IP address, its owner, and the nodes that
//! advertise it by ARP, NDP or BGP. The load balancer controller writes it, and every node reads it.
//!
//! The name is the address in canonical form, so an address cannot be assigned twice.
//!
//! Also defines [`AnnounceCapabilities`], in which a node tells the controller which addresses it is able to advertise.

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::address_pool::{AnnounceMode, check_announcement};
use crate::defaults::set_default;
use crate::object::{at, child_mut, ensure_map, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, SystemWrites};
use crate::table::{self, AGE, Column, NAME, age_cell, name, or_none, string};
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, ObjectKey};

/// The API resource `announcements.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "announcements");

/// The annotation of a Node that holds its [`AnnounceCapabilities`], in JSON.
pub const OFFER: &str = "podium.dev/announces";

/// An assigned load balancer address.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Announcement {
    /// Standard metadata; the name is the address.
    pub metadata: ObjectMeta,
    pub spec: AnnouncementSpec,
}

/// The owner of an address and the nodes that announce it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AnnouncementSpec {
    /// The name of the AddressPool.
    pub pool: String,
    /// The owning Service, or `None` for the API server's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<AnnouncedService>,
    /// How the address is announced. Copied from the AddressPool.
    pub announce: AnnounceMode,
    /// The BGP communities of the address's route. Copied from the AddressPool.
    pub communities: Vec<String>,
    /// Names of the announcing nodes; at most one in Link mode.
    pub nodes: Vec<String>,
}

/// A reference to the Service that owns an address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AnnouncedService {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// The ways in which a node can advertise load balancer addresses. A node that reports none is assigned no addresses:
/// it is shutting down, or runs a release that does not support AddressPools.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AnnounceCapabilities {
    /// The subnets of the node's interfaces, such as `192.0.2.0/24`.
    pub networks: Vec<String>,
    /// BGP session states by BGPPeer name: `None` if established, otherwise the error.
    pub sessions: BTreeMap<String, Option<String>>,
}

impl AnnounceCapabilities {
    /// Reads the capabilities from a Node's annotation.
    #[must_use]
    pub fn from_node(node: &ObjectMeta) -> Option<Self> {
        serde_json::from_str(node.annotations.as_ref()?.get(OFFER)?).ok()
    }
}

impl Announcement {
    /// The key of the Announcement for an address.
    #[must_use]
    pub fn key(address: IpAddr) -> ObjectKey {
        ObjectKey::new(RESOURCE, "", address.to_string())
    }

    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.metadata.name.as_ref()?.parse().ok()
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "Announcement", AnnouncementRules)
    }
}

struct AnnouncementRules;

impl Rules for AnnouncementRules {
    fn set_defaults(&self, object: &mut Value) {
        set_default(child_mut(ensure_map(object), "spec"), "announce", "Link");
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        match name.parse::<IpAddr>() {
            Ok(address) if address.to_string() == name => Vec::new(),
            Ok(address) => vec![format!("must be in canonical form (\"{address}\")")],
            Err(_) => vec!["must be an IP address".to_owned()],
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        check_announcement(report, &path, spec);
        let nodes = items(spec, "nodes").len();
        if text(spec, "announce") == "Link" && nodes > 1 {
            report.too_many(&path.child("nodes"), nodes, 1);
        }
        if let Some(old) = old {
            let before = at(old, &["spec", "service"]);
            report.immutable(&path.child("service"), &spec["service"], before);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Pool", "AddressPool of the address."),
            string("For", "Service that owns the address, or the API."),
            string("Nodes", "Nodes that announce the address."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let holder = match at(object, &["spec", "service"]) {
            Value::Null => "the API".to_owned(),
            service => format!("{}/{}", text(service, "namespace"), text(service, "name")),
        };
        let nodes = list_at(object, &["spec", "nodes"]).iter().filter_map(Value::as_str);
        vec![
            name(object),
            table::text(object, &["spec", "pool"], ""),
            holder.into(),
            or_none(&nodes.collect::<Vec<_>>().join(",")).into(),
            age_cell(object, now),
        ]
    }
}
