//! PodNetwork, our own kind: `podium.dev/v1`, cluster-scoped. The network of which nodes get their parts for pods, where that of the
//! machine config is too small. There is one, or none.
//!
//! It holds the config's network, so it is still one prefix and no address changes its meaning.
//!
//! Deliberately elsewhere: what it must hold and must not, which depends on the cluster (`podium_api`).

use jiff::Timestamp;
use serde_json::Value;

use crate::cidr::Cidr;
use crate::object::str_at;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{AGE, Column, NAME, name, since_creation, string};
use crate::validation::{Path, Report};
use crate::{GroupResource, ObjectKey};

/// `podnetworks.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "podnetworks");

/// The name of the one there may be.
pub const CLUSTER: &str = "cluster";

/// The length of the prefix that each node gets: 253 pods, more than a machine takes.
pub const NODE_PREFIX: u8 = 24;

/// As for the config's: all of 10.0.0.0/8, and 65,536 nodes.
const SHORTEST_PREFIX: u8 = 8;

/// Where it is.
#[must_use]
pub fn key() -> ObjectKey {
    ObjectKey::new(RESOURCE, "", CLUSTER)
}

/// The network that an object of this kind names.
#[must_use]
pub fn cidr(object: &Value) -> Option<Cidr> {
    str_at(object, &["spec", "cidr"])?.parse().ok()
}

/// The pod network of a cluster whose config says `first`, and that has this PodNetwork in its stored form.
#[must_use]
pub fn in_force(first: Cidr, stored: Option<&[u8]>) -> Cidr {
    let object = stored.and_then(|stored| serde_json::from_slice(stored).ok());
    object.as_ref().and_then(cidr).filter(|grown| grown.holds(first)).unwrap_or(first)
}

/// For how many nodes a network has parts.
#[must_use]
pub fn room(network: Cidr) -> usize {
    1 << NODE_PREFIX.saturating_sub(network.prefix())
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        counts_generations: true,
        ..ResourceDefinition::new(RESOURCE, "PodNetwork", PodNetwork)
    }
}

struct PodNetwork;

impl Rules for PodNetwork {
    fn name_reasons(&self, name: &str) -> Vec<String> {
        let reason = format!("there is one PodNetwork, and its name is {CLUSTER:?}");
        if name == CLUSTER { Vec::new() } else { vec![reason] }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let spec = Path::Root.child("spec");
        let path = spec.child("cidr");
        let text = str_at(object, &["spec", "cidr"]).unwrap_or_default();
        let is_fit = |it: &Cidr| !it.is_ipv6() && it.prefix() >= SHORTEST_PREFIX;
        match cidr(object).filter(is_fit) {
            None if text.is_empty() => report.required(&path, "the network, (e.g. 10.192.0.0/10)"),
            None => {
                let why = "must be a range of IPv4, of at most a /8, (e.g. 10.192.0.0/10)";
                report.invalid(&path, text, why);
            }
            Some(cidr) if cidr.to_string() == text => {}
            Some(cidr) => {
                report.invalid(&path, text, &format!("must be in canonical form (\"{cidr}\")"));
            }
        }
    }

    fn columns(&self) -> Vec<Column> {
        let room = string("Room", "For how many nodes it has parts.");
        vec![NAME, string("CIDR", "The addresses of pods."), room, AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let text = str_at(object, &["spec", "cidr"]).unwrap_or_default();
        let room = format!("{} nodes", cidr(object).map_or(0, room));
        vec![name(object), text.into(), room.into(), since_creation(object, now)]
    }
}
