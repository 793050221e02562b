//! PodRoster: the per-node list of pod identities and addresses that other nodes use to enforce NetworkPolicy.
//!
//! It contains no pod specs or names, and only the label values that policies refer to. The leader builds it from Pod
//! objects, so a node cannot forge its pods' identities, and includes only addresses within the node's pod CIDRs.
//!
//! Invariant: a PodRoster that is older than a policy may allow too little, but never too much
//! ([`Identity::other_labels`]).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use podium_types::k8s::api::networking::v1::NetworkPolicy;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use podium_types::kinds::networking::network_policy::block;
use serde::{Deserialize, Serialize};

use crate::identity::ANY_KEY;
use crate::{Identity, Labels, NamedPort};

/// Maximum JSON size of a pod identity; pods with a larger one are omitted from the PodRoster. This ensures that a
/// node's 253 pods fit in one object, whatever tenants write. A PodRoster too large to update would keep listing
/// deleted pods.
const IDENTITY_BYTES_MAX: usize = 3 * 1024;

/// The UID under which a node's cluster DNS server is listed. It is not empty, because release 0.3.0 would take that
/// for the gateway.
const DNS_UID: &str = "cluster-dns";

/// The identities and addresses of one node's pods.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodRoster {
    /// The object's metadata. Its name is the node's name.
    pub metadata: ObjectMeta,
    /// The node's pods, grouped and sorted by identity.
    pub identities: Vec<IdentityGroup>,
}

impl PodRoster {
    /// Returns the addresses of the pods that a newer version of this PodRoster no longer lists.
    #[must_use]
    pub fn released_in(&self, newer: &Self) -> Vec<IpAddr> {
        let remaining: BTreeSet<&str> = newer.pods().map(|pod| pod.uid.as_str()).collect();
        let ended = self.pods().filter(|pod| !remaining.contains(pod.uid.as_str()));
        ended.flat_map(|pod| pod.addresses.iter().copied()).collect()
    }

    fn pods(&self) -> impl Iterator<Item = &RosterPod> {
        self.identities.iter().flat_map(|group| &group.pods)
    }
}

/// Pods that no NetworkPolicy can tell apart, because they have the same identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityGroup {
    #[serde(flatten)]
    pub identity: Identity,
    #[serde(default)]
    pub pods: Vec<RosterPod>,
}

/// A pod's entry in a PodRoster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RosterPod {
    /// The pod's UID. Empty for the node's gateway proxy, and `cluster-dns` for its DNS server.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// The pod's addresses within its node's pod CIDRs.
    pub addresses: Vec<IpAddr>,
}

/// The label keys and port names that policies match on remote pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReferencedFields<'a> {
    labels: BTreeSet<&'a str>,
    ports: BTreeSet<&'a str>,
}

impl<'a> ReferencedFields<'a> {
    /// Collects the fields that these policies refer to.
    pub fn by(policies: impl IntoIterator<Item = &'a NetworkPolicy>) -> Self {
        let mut referenced = Self::default();
        for spec in policies.into_iter().filter_map(|policy| policy.spec.as_ref()) {
            let egress = spec.egress.iter().flatten();
            let from = spec.ingress.iter().flatten().flat_map(|rule| rule.from.iter().flatten());
            let peers = from.chain(egress.clone().flat_map(|rule| rule.to.iter().flatten()));
            for selector in peers.filter_map(|peer| peer.pod_selector.as_ref()) {
                let label_keys =
                    selector.match_labels.iter().flatten().map(|(key, _)| key.as_str());
                let expression_keys = selector
                    .match_expressions
                    .iter()
                    .flatten()
                    .map(|expression| expression.key.as_str());
                referenced.labels.extend(label_keys.chain(expression_keys));
            }
            for port in egress.flat_map(|rule| rule.ports.iter().flatten()) {
                if let Some(IntOrString::String(name)) = &port.port {
                    referenced.ports.insert(name);
                }
            }
        }
        referenced
    }

    /// Builds the identity that is published to other nodes. It keeps the labels and named ports that policies refer
    /// to, and only the keys of other labels. If those keys make it too large, a wildcard key replaces them.
    pub fn identity(
        &self,
        namespace: &str,
        labels: &Labels,
        ports: impl Iterator<Item = NamedPort>,
    ) -> Identity {
        let is_referenced = |(key, _): &(String, String)| self.labels.contains(key.as_str());
        let (labels, others): (Labels, Labels) =
            labels.clone().into_iter().partition(is_referenced);
        let mut identity = Identity {
            namespace: namespace.to_owned(),
            labels,
            other_labels: others.into_keys().collect(),
            ports: ports.filter(|port| self.ports.contains(port.name.as_str())).collect(),
        };
        let key_bytes: usize = identity.other_labels.iter().map(String::len).sum();
        // Ordinary pods are not serialized for this check.
        if key_bytes > IDENTITY_BYTES_MAX / 8 && !fits(&identity) {
            identity.other_labels = BTreeSet::from([ANY_KEY.to_owned()]);
        }
        identity
    }
}

/// Groups a node's pods by identity, given the node's pod CIDRs. Includes the node's gateway, which sends from the
/// first address of each range, and its cluster DNS server, which sends from the last.
pub fn identities(
    ranges: &[String],
    pods: impl Iterator<Item = (Identity, RosterPod)>,
) -> Vec<IdentityGroup> {
    let ranges: Vec<_> = ranges.iter().filter_map(|range| block(range)).collect();
    let first_addresses = ranges.iter().map(|range| *range.start()).collect();
    let gateway = RosterPod { uid: String::new(), addresses: first_addresses };
    let dns = RosterPod {
        uid: DNS_UID.to_owned(),
        addresses: ranges.iter().map(|range| *range.end()).collect(),
    };
    let mut taken: BTreeSet<IpAddr> =
        gateway.addresses.iter().chain(&dns.addresses).copied().collect();
    // Other nodes see it only as a client.
    let dns_client = Identity { ports: Vec::new(), ..Identity::names() };
    let mut groups =
        BTreeMap::from([(Identity::gateway(), vec![gateway]), (dns_client, vec![dns])]);
    // An address counts only within the node's ranges, and only for its first holder.
    for (identity, mut pod) in pods {
        pod.addresses.retain(|address| {
            ranges.iter().any(|range| range.contains(address)) && taken.insert(*address)
        });
        if !pod.addresses.is_empty() {
            groups.entry(identity).or_default().push(pod);
        }
    }
    let groups = groups.into_iter().filter(|(identity, _)| fits(identity));
    groups.map(|(identity, pods)| IdentityGroup { identity, pods }).collect()
}

fn fits(identity: &Identity) -> bool {
    serde_json::to_vec(identity).is_ok_and(|json| json.len() <= IDENTITY_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use podium_types::selector::LabelSelector;

    use super::*;

    #[test]
    fn pod_with_many_label_keys_still_matches_by_the_labels_that_policies_use() {
        let mut labels: Labels = (0..70).map(|key| (format!("{key:060}"), String::new())).collect();
        labels.insert("app".to_owned(), "web".to_owned());
        let referenced = ReferencedFields { labels: ["app"].into(), ..ReferencedFields::default() };
        let identity = referenced.identity("shop", &labels, std::iter::empty());
        assert!(fits(&identity));
        let unreferenced = format!("!{:060}", 0);
        for (selector, matches) in [("app=web", true), ("app=db", false), (&unreferenced, false)] {
            let parsed = LabelSelector::parse(selector).expect(selector);
            assert_eq!(identity.matches_selector(&parsed), matches, "{selector}");
        }
    }

    #[test]
    fn address_is_released_when_its_pod_ends_but_not_when_it_is_relabelled() {
        let roster = |namespace: &str, pods: [(&str, u8); 2]| {
            let pods = pods.into_iter().map(|(uid, last)| {
                let identity = Identity { namespace: namespace.to_owned(), ..Identity::default() };
                (
                    identity,
                    RosterPod { uid: uid.to_owned(), addresses: vec![[10, 244, 0, last].into()] },
                )
            });
            PodRoster {
                identities: identities(&["10.244.0.0/24".to_owned()], pods),
                ..PodRoster::default()
            }
        };
        let (old, new) =
            (roster("a", [("stays", 2), ("ends", 3)]), roster("b", [("stays", 2), ("next", 3)]));
        assert_eq!(old.released_in(&new), [IpAddr::from([10, 244, 0, 3])]);
    }
}
