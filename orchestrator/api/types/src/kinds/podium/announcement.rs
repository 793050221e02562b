//! Announcement, our own kind: `podium.dev/v1`, cluster-scoped. An address of a pool that is given: whose it is, and which nodes
//! draw its packets. The leader writes it, and every node reads it.
//!
//! Its name is the address, written in the one usual way: so no address is given twice.
//!
//! Here is also what a node tells the leader of what it can announce: [`AnnounceCapabilities`].

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::address_pool::{AnnounceMode, check_way};
use crate::defaults::absent;
use crate::object::{at, child_mut, list_at, map_of};
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{self, AGE, Column, NAME, name, or_none, since_creation, string};
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, ObjectKey};

/// `announcements.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "announcements");

/// The annotation of a Node that holds its [`AnnounceCapabilities`], in JSON.
pub const OFFER: &str = "podium.dev/announces";

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Announcement {
    /// Standard metadata; the name is the address.
    pub metadata: ObjectMeta,
    /// Whose it is, and who announces it.
    pub spec: AnnouncementSpec,
}

/// Whose an address is, and who announces it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AnnouncementSpec {
    /// The name of its pool.
    pub pool: String,
    /// Who has it; `None` if the API does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<AnnouncedService>,
    /// As the pool says.
    pub announce: AnnounceMode,
    /// As the pool says.
    pub communities: Vec<String>,
    /// Who announces it, by name; on a link, one at most.
    pub nodes: Vec<String>,
}

/// A Service that has an address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AnnouncedService {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its uid.
    pub uid: String,
}

/// What a node can announce. One that says nothing is given nothing: it shuts down, or is of a version without pools.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AnnounceCapabilities {
    /// The networks of its links, as `192.0.2.0/24`.
    pub networks: Vec<String>,
    /// Its sessions by the names of the BGPPeers: `None` if established, or else why not.
    pub sessions: BTreeMap<String, Option<String>>,
}

impl AnnounceCapabilities {
    /// That of the Node with this metadata.
    #[must_use]
    pub fn of(node: &ObjectMeta) -> Option<Self> {
        serde_json::from_str(node.annotations.as_ref()?.get(OFFER)?).ok()
    }
}

impl Announcement {
    /// Where that of an address is.
    #[must_use]
    pub fn key(address: IpAddr) -> ObjectKey {
        ObjectKey::new(RESOURCE, "", address.to_string())
    }

    /// Its address.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.metadata.name.as_ref()?.parse().ok()
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        ..ResourceDefinition::new(RESOURCE, "Announcement", AnnouncementRules)
    }
}

struct AnnouncementRules;

impl Rules for AnnouncementRules {
    fn set_defaults(&self, object: &mut Value) {
        absent(child_mut(map_of(object), "spec"), "announce", "Link");
    }

    fn name_reasons(&self, name: &str) -> Vec<String> {
        match name.parse::<IpAddr>() {
            Ok(address) if address.to_string() == name => Vec::new(),
            Ok(address) => vec![format!("must be in canonical form (\"{address}\")")],
            Err(_) => vec!["must be an IP address".to_owned()],
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let (path, spec) = (Path::Root.child("spec"), at(object, &["spec"]));
        check_way(report, &path, spec);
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
            string("Pool", "Where the address is from."),
            string("For", "The Service that has it, or the API."),
            string("Nodes", "Who announces it."),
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
            since_creation(object, now),
        ]
    }
}
