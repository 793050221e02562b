//! Annotations that request Docker's behaviour from nodes and controllers. `podium stack` sets them, and any object may.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// `true` on a Service: its cluster IPs also forward the ports and protocols that it does not list, unchanged.
pub const ALL_PORTS: &str = "podium.dev/all-ports";
/// On a Service named [`NETWORK_PREFIX`] and a network: the namespaces with which it shares DNS aliases, separated by
/// commas.
pub const DNS_PEERS: &str = "podium.dev/dns-peers";
/// On a pod: the Services with [`DNS_PEERS`] below which its resolver searches, separated by commas.
pub const DNS_NETWORKS: &str = "podium.dev/dns-networks";
/// On a pod: [`HostNames`] in JSON.
pub const HOST_NAMES: &str = "podium.dev/host-names";
/// `true` on a pod: the first client that attaches to a container gets its output from the start.
pub const AWAIT_ATTACH: &str = "podium.dev/await-attach";
/// `true` on a Deployment's pod template: a pod that has succeeded is not replaced.
pub const FINISH_ON_SUCCESS: &str = "podium.dev/finish-on-success";
/// On a Deployment that was scaled to zero because all its pods have succeeded: its earlier replicas.
pub const FINISHED_REPLICAS: &str = "podium.dev/finished-replicas";

/// The start of the name of the Service that stands for a shared network.
pub const NETWORK_PREFIX: &str = "network-";
/// The start of the label of a network's pods. All namespaces with that label are peers on the network.
pub const NETWORK_LABEL_PREFIX: &str = "network.podium.dev/";

/// Further entries of a pod's `/etc/hosts`, whose addresses only the node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostNames {
    /// The names of the pod's own addresses.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub pod: BTreeSet<String>,
    /// The names of its node's addresses.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub node: BTreeSet<String>,
}

#[must_use]
pub fn is_true(metadata: &ObjectMeta, annotation: &str) -> bool {
    let value = metadata.annotations.as_ref().and_then(|annotations| annotations.get(annotation));
    value.is_some_and(|value| value == "true")
}

/// Whether Docker accepts this name for a host. Unlike DNS, it allows capitals and underscores.
#[must_use]
pub fn is_host_name(name: &str) -> bool {
    !name.is_empty()
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
