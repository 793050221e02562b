//! PodRoster, our own kind: `podium.dev/v1`, cluster-scoped. What NetworkPolicies need to know of one node's pods, for the other nodes.
//!
//! The leader writes one for each node as long as the cluster has a policy; nodes only read them.
//!
//! Deliberately elsewhere: what is in it (`podium_network_policy::pod_roster`).

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::object::list_at;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{AGE, Column, NAME, integer, name, since_creation};

/// `podrosters.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "podrosters");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition { scope: Scope::Cluster, ..ResourceDefinition::new(RESOURCE, "PodRoster", PodRoster) }
}

struct PodRoster;

impl Rules for PodRoster {
    fn columns(&self) -> Vec<Column> {
        vec![NAME, integer("Identities", "How many kinds of pods policies can tell apart."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let identities = list_at(object, &["identities"]).len();
        vec![name(object), identities.into(), since_creation(object, now)]
    }
}
