//! PodRoster (`podium.dev/v1`, cluster-scoped): a summary of one node's pods, with just the data that other nodes need
//! to match them against NetworkPolicies.
//!
//! A controller writes one PodRoster per node while the cluster has at least one NetworkPolicy. Nodes only read them.
//!
//! The contents are defined in `podium_network_policy::pod_roster`.

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::object::list_at;
use crate::resource::{ResourceDefinition, Rules, Scope, SystemWrites};
use crate::table::{AGE, Column, NAME, age_cell, integer, name};

/// The API resource `podrosters.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "podrosters");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "PodRoster", PodRoster)
    }
}

struct PodRoster;

impl Rules for PodRoster {
    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            integer("Identities", "Number of pod groups that policies can distinguish."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let identities = list_at(object, &["identities"]).len();
        vec![name(object), identities.into(), age_cell(object, now)]
    }
}
