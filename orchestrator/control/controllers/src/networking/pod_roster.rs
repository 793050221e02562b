//! Controller that writes a PodRoster for each node: a summary of the node's pods, which other nodes need to enforce
//! NetworkPolicies. PodRosters exist only while the cluster has a NetworkPolicy.
//!
//! Workers do not receive other nodes' Pod objects, so they build their firewall rules from the PodRosters.
//!
//! The contents are defined in `podium_network_policy::pod_roster`.

use podium_network_policy::pod_roster::{
    self, IdentityGroup, PodRoster, ReferencedFields, RosterPod,
};
use podium_network_policy::{NamedPort, Protocol};
use podium_types::k8s::api::core::v1::Node;
use podium_types::k8s::api::networking::v1::NetworkPolicy;
use podium_types::{Now, ObjectKey, Propagation, Step};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Typed;
use crate::plan::Plan;
use crate::pod::{Pod, Port};

#[derive(Debug, Clone, Copy, Default)]
pub struct RosterController;

impl Controller for RosterController {
    fn name(&self) -> &'static str {
        "pod-roster-controller"
    }

    /// Enqueues the PodRosters of all nodes if the NetworkPolicies need other pod data, and otherwise those of the
    /// nodes whose listed pods or pod CIDRs changed.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let resource = &change.key.resource;
        if *resource == PodRoster::RESOURCE {
            return vec![(*change.key).clone()];
        }
        if *resource == NetworkPolicy::RESOURCE {
            let [fields_before, fields_after] = [change.before::<NetworkPolicy>(), change.after()]
                .map(|side| ReferencedFields::by(side.map(|policy| &**policy)));
            let is_first_or_last = cache.list(resource).nth(1).is_none();
            if !is_first_or_last && fields_before == fields_after {
                return Vec::new();
            }
            return cache.list(&Node::RESOURCE).map(|node| key_of(&node.key.name)).collect();
        }
        let nodes: Vec<&str> = if *resource == Pod::RESOURCE {
            let [before, after] = [change.before::<Pod>(), change.after()]
                .map(|side| side.filter(|pod| is_listed(pod)));
            let is_same = before.zip(after).is_some_and(|(before, after)| {
                (&before.pod_class, &before.network, &before.metadata.uid)
                    == (&after.pod_class, &after.network, &after.metadata.uid)
            });
            if is_same {
                Vec::new()
            } else {
                before.into_iter().chain(after).map(|pod| &*pod.node).collect()
            }
        } else if *resource == Node::RESOURCE {
            let [before, after] = [change.before::<Node>(), change.after()]
                .map(|side| side.map(|node| pod_cidrs(node)));
            if before == after { Vec::new() } else { vec![&change.key.name] }
        } else {
            Vec::new()
        };
        if nodes.is_empty() || !has_policies(cache) {
            return Vec::new();
        }
        nodes.into_iter().map(key_of).collect()
    }

    /// Creates or updates a node's PodRoster, or deletes it if the node is gone or the cluster has no NetworkPolicy.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        // The node, if it should have a PodRoster.
        let node = if has_policies(cache) { cache.node(&key.name) } else { None };
        let step = match (node.map(|node| identities(cache, &key.name, node)), cache.object(key)) {
            (None, None) => None,
            (_, Some(object)) if object.terminating() && node.is_none() => None,
            (None, Some(object)) => Some(object.delete(Propagation::Background)),
            (Some(identities), None) => Some(Step::Create {
                resource: PodRoster::RESOURCE,
                object: json!({
                    "apiVersion": "podium.dev/v1", "kind": PodRoster::KIND,
                    "metadata": {"name": key.name}, "identities": identities,
                }),
            }),
            (Some(identities), Some(object)) => {
                let is_up_to_date = cache
                    .get::<PodRoster>(key)
                    .is_some_and(|roster| roster.identities == identities);
                (!is_up_to_date).then(|| object.patch(None, json!({"identities": identities})))
            }
        };
        Plan::from_steps(step.into_iter().collect())
    }
}

fn key_of(node: &str) -> ObjectKey {
    ObjectKey::new(PodRoster::RESOURCE, "", node)
}

fn has_policies(cache: &Cache) -> bool {
    cache.list(&NetworkPolicy::RESOURCE).next().is_some()
}

/// Whether a pod belongs in its node's PodRoster. A finished pod does not: its status lists IPs that it no longer
/// holds.
fn is_listed(pod: &Pod) -> bool {
    pod.bound() && !pod.finished() && !pod.network.addresses.is_empty()
}

/// A node's pod CIDRs, which the node itself cannot change.
pub(crate) fn pod_cidrs(node: &Node) -> &[String] {
    let Some(spec) = &node.spec else { return &[] };
    spec.pod_cidrs.as_deref().unwrap_or(spec.pod_cidr.as_slice())
}

/// Groups a node's pods by the labels and named ports that NetworkPolicies refer to.
fn identities(cache: &Cache, name: &str, node: &Node) -> Vec<IdentityGroup> {
    let referenced =
        ReferencedFields::by(cache.all::<NetworkPolicy>().map(|(_, policy)| &**policy));
    let to_named_port = |port: &Port| {
        let protocol = Protocol::named(&port.protocol)?;
        let number = u16::try_from(port.number).ok()?;
        Some(NamedPort { name: port.name.clone(), protocol, port: number })
    };
    let pods = cache.pods_on(name).filter(|pod| is_listed(pod)).map(|pod| {
        let ports = pod.spec.ports.iter().filter_map(to_named_port);
        let addresses =
            pod.network.addresses.iter().filter_map(|address| address.parse().ok()).collect();
        let identity = referenced.identity(&pod.key.namespace, &pod.pod_class.labels, ports);
        (identity, RosterPod { uid: (*pod.metadata.uid).to_owned(), addresses })
    });
    pod_roster::identities(pod_cidrs(node), pods)
}
