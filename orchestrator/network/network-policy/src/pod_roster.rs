//! What a node is told of another node's pods: the object PodRoster.
//!
//! It has no spec of a pod and no name; of labels, the values that policies ask for. The leader makes it from the pods, so a node
//! cannot say who its pods are, and of their addresses it takes only those in the node's own ranges.
//!
//! Invariant: a roster that is older than a policy may make it allow too little, never too much ([`Identity::other_labels`]).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use podium_types::k8s::api::networking::v1::NetworkPolicy;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use podium_types::kinds::networking::network_policy::block;
use serde::{Deserialize, Serialize};

use crate::{Identity, Labels, NamedPort};

/// A pod whose identity takes more as JSON is left out. With that the 253 pods of a node fit into one object, whatever a tenant
/// writes into them: a roster that could not be written would go on naming pods that are gone.
const IDENTITY_BYTES_MAX: usize = 3 * 1024;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodRoster {
    /// Its name is the node's.
    pub metadata: ObjectMeta,
    /// In their order.
    pub identities: Vec<IdentityGroup>,
}

/// Pods that no policy can tell apart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityGroup {
    /// What they are.
    #[serde(flatten)]
    pub identity: Identity,
    /// Who they are.
    #[serde(default)]
    pub pods: Vec<RosterPod>,
}

/// One pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RosterPod {
    /// Empty for the node's gateway.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// Those in its node's ranges.
    pub addresses: Vec<IpAddr>,
}

/// What policies ask of pods on other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReferencedFields<'a> {
    labels: BTreeSet<&'a str>,
    ports: BTreeSet<&'a str>,
}

impl<'a> ReferencedFields<'a> {
    /// By all of these.
    pub fn by(policies: impl IntoIterator<Item = &'a NetworkPolicy>) -> Self {
        let mut asked = Self::default();
        for spec in policies.into_iter().filter_map(|policy| policy.spec.as_ref()) {
            let egress = spec.egress.iter().flatten();
            let from = spec.ingress.iter().flatten().flat_map(|rule| rule.from.iter().flatten());
            let peers = from.chain(egress.clone().flat_map(|rule| rule.to.iter().flatten()));
            for selector in peers.filter_map(|peer| peer.pod_selector.as_ref()) {
                let equal = selector.match_labels.iter().flatten().map(|(key, _)| key.as_str());
                let others = selector.match_expressions.iter().flatten().map(|it| it.key.as_str());
                asked.labels.extend(equal.chain(others));
            }
            for port in egress.flat_map(|rule| rule.ports.iter().flatten()) {
                if let Some(IntOrString::String(name)) = &port.port {
                    asked.ports.insert(name);
                }
            }
        }
        asked
    }

    /// What others learn of a pod.
    pub fn identity(
        &self,
        namespace: &str,
        labels: &Labels,
        ports: impl Iterator<Item = NamedPort>,
    ) -> Identity {
        let is_asked = |(key, _): &(String, String)| self.labels.contains(key.as_str());
        let (labels, others): (Labels, Labels) = labels.clone().into_iter().partition(is_asked);
        Identity {
            namespace: namespace.to_owned(),
            labels,
            other_labels: others.into_keys().collect(),
            ports: ports.filter(|port| self.ports.contains(port.name.as_str())).collect(),
        }
    }
}

/// The pods of a node that has these ranges of addresses, and its gateway, which sends from the address that a range begins with.
pub fn identities(
    ranges: &[String],
    pods: impl Iterator<Item = (Identity, RosterPod)>,
) -> Vec<IdentityGroup> {
    let ranges: Vec<_> = ranges.iter().filter_map(|range| block(range)).collect();
    let own = ranges.iter().map(|range| *range.start()).collect();
    let gateway = RosterPod { uid: String::new(), addresses: own };
    let mut taken: BTreeSet<IpAddr> = gateway.addresses.iter().copied().collect();
    let mut alike = BTreeMap::from([(Identity::gateway(), vec![gateway])]);
    for (identity, mut pod) in pods {
        pod.addresses
            .retain(|it| ranges.iter().any(|range| range.contains(it)) && taken.insert(*it));
        if !pod.addresses.is_empty() {
            alike.entry(identity).or_default().push(pod);
        }
    }
    let fits =
        |it: &Identity| serde_json::to_vec(it).is_ok_and(|it| it.len() <= IDENTITY_BYTES_MAX);
    let alike = alike.into_iter().filter(|(identity, _)| fits(identity));
    alike.map(|(identity, pods)| IdentityGroup { identity, pods }).collect()
}
