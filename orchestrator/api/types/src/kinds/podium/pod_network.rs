//! PodNetwork (`podium.dev/v1`, cluster-scoped): an optional singleton that expands the cluster CIDR from which nodes
//! get their pod CIDRs.
//!
//! It must contain the machine config's CIDR, so the network remains a single prefix and existing addresses keep their
//! meaning.
//!
//! Containment and overlap checks depend on the cluster and are in `podium_api`.

use jiff::Timestamp;
use serde_json::Value;

use crate::cidr::AllocatableCidr;
use crate::object::str_at;
use crate::resource::{ResourceDefinition, Rules, Scope, SystemWrites};
use crate::table::{AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report};
use crate::{GroupResource, ObjectKey};

/// The API resource `podnetworks.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "podnetworks");

/// The name of the cluster's only PodNetwork.
pub const CLUSTER: &str = "cluster";

/// Prefix length of each node's pod CIDR. It allows 253 pods, more than a machine runs.
pub const NODE_PREFIX: u8 = 24;

/// The shortest prefix of the pod network, as in the machine config. It allows all of 10.0.0.0/8, or 65,536 nodes.
const SHORTEST_PREFIX: u8 = 8;

/// The key of the cluster's only PodNetwork.
#[must_use]
pub fn key() -> ObjectKey {
    ObjectKey::new(RESOURCE, "", CLUSTER)
}

/// The CIDR in a PodNetwork's spec.
#[must_use]
pub fn cidr(object: &Value) -> Option<AllocatableCidr> {
    str_at(object, &["spec", "cidr"])?.parse().ok()
}

/// The effective cluster CIDR, given the machine config's CIDR (`first`) and the stored PodNetwork.
#[must_use]
pub fn effective(first: AllocatableCidr, stored: Option<&[u8]>) -> AllocatableCidr {
    let object = stored.and_then(|stored| serde_json::from_slice(stored).ok());
    object.as_ref().and_then(cidr).filter(|grown| grown.contains(first)).unwrap_or(first)
}

/// The number of node pod CIDRs that fit in `network`.
#[must_use]
pub fn node_capacity(network: AllocatableCidr) -> usize {
    1 << NODE_PREFIX.saturating_sub(network.prefix())
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        system_writes: Some(SystemWrites::Admitted),
        ..ResourceDefinition::new(RESOURCE, "PodNetwork", PodNetwork)
    }
}

struct PodNetwork;

impl Rules for PodNetwork {
    fn name_errors(&self, name: &str) -> Vec<String> {
        let reason = format!("the PodNetwork is a singleton and must be named {CLUSTER:?}");
        if name == CLUSTER { Vec::new() } else { vec![reason] }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let spec = Path::Root.child("spec");
        let path = spec.child("cidr");
        let text = str_at(object, &["spec", "cidr"]).unwrap_or_default();
        let is_allowed =
            |network: &AllocatableCidr| !network.is_ipv6() && network.prefix() >= SHORTEST_PREFIX;
        match cidr(object).filter(is_allowed) {
            None if text.is_empty() => {
                report.required(&path, "must specify the pod network (e.g. 10.192.0.0/10)");
            }
            None => {
                let detail = "must be an IPv4 CIDR no larger than a /8 (e.g. 10.192.0.0/10)";
                report.invalid(&path, text, detail);
            }
            Some(cidr) if cidr.to_string() == text => {}
            Some(cidr) => {
                report.invalid(&path, text, &format!("must be in canonical form (\"{cidr}\")"));
            }
        }
    }

    fn columns(&self) -> Vec<Column> {
        let node_capacity = string("Room", "Number of nodes that the network can hold.");
        vec![NAME, string("CIDR", "Pod address range."), node_capacity, AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let text = str_at(object, &["spec", "cidr"]).unwrap_or_default();
        let room = format!("{} nodes", cidr(object).map_or(0, node_capacity));
        vec![name(object), text.into(), room.into(), age_cell(object, now)]
    }
}
