//! NetworkPolicy compiler: produces the kernel firewall rules for one node. Does no I/O.
//!
//! ```text
//! policies × local pods ─► per-pod allow lists, in terms of groups ──┐
//! groups × local pods and other nodes' PodRosters ─► group members ──┴─► Rules ─► podium_dataplane::network_policy
//! ```
//!
//! A group is the set of pods that a policy rule selects. A node has rules only for its own pods, and only the groups
//! that those rules refer to. When another node's pods change, only that node's PodRoster (the object that lists its
//! pods' labels and addresses) is re-evaluated.
//!
//! Policy semantics are in `podium-network-policy`, and `podium-node` watches the store. This crate's tests compare
//! the rules with a reference model, and those of `podium-node-network` load them into the kernel and send packets.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod allow_rules;
mod pod_groups;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use podium_dataplane::link_name;
use podium_dataplane::network_policy::{Member, PodRules, Rules};
use podium_network_policy::allow_list::Omission;
use podium_network_policy::pod_roster::PodRoster;
use podium_network_policy::{Direction, GatewayPort, Identity, Labels, METADATA_LABEL, Policy};

use allow_rules::RuleBuilder;
use pod_groups::Groups;

/// Objects by their names.
pub type ByName<T> = BTreeMap<Arc<str>, Arc<T>>;

/// Which pod groups (sets of pods that policy rules refer to) the pods of one node belong to.
type Members = Arc<BTreeSet<Member>>;

/// A node's snapshot of the cluster at one revision.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// All NetworkPolicies. The keys must order those of a namespace by name.
    pub policies: &'a ByName<Policy>,
    /// The labels of each namespace.
    pub namespaces: &'a ByName<Labels>,
    /// The PodRoster (list of pod identities) of each node. A PodRoster whose `Arc` is unchanged since the previous
    /// compilation is not re-evaluated.
    pub rosters: &'a ByName<PodRoster>,
    /// The addresses of all machines.
    pub machines: &'a Arc<BTreeSet<IpAddr>>,
    /// The endpoints of the Service `kubernetes`.
    pub api: &'a [IpAddr],
    pub api_port: u16,
    /// The ports of the Gateways and classes that have their own address, by Service.
    pub gateway_ports: &'a ByName<Vec<GatewayPort>>,
}

/// The local node.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    pub name: &'a str,
    /// The node's own addresses in the pod network.
    pub addresses: &'a [IpAddr],
    /// The addresses that policies see for the node's cluster DNS server, IPv4 first.
    pub dns_sources: &'a [IpAddr],
    /// The cluster's DNS address.
    pub dns: IpAddr,
    /// The pods that have a network interface, ordered by its name.
    pub pods: &'a [Pod],
}

/// A pod of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// The name of the pod's network interface.
    pub link: String,
    pub addresses: Vec<IpAddr>,
    /// The pod's namespace, labels and named ports. If `None`, all of the pod's traffic is denied as long as the
    /// cluster has any policy.
    pub identity: Option<Arc<Identity>>,
}

/// The result of [`Compiler::compile`].
#[derive(Clone, Debug, Default)]
pub struct CompiledRules {
    /// The rules to program into the kernel.
    pub rules: Rules,
    /// The interfaces of pods that are omitted from the rules and therefore blocked, with the reason.
    pub closed: BTreeMap<String, DenyReason>,
    /// The policies that exceed a limit, by the interface of the affected pod.
    pub omissions: BTreeMap<String, Vec<Omission>>,
}

/// The reason all of a pod's traffic is denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenyReason {
    /// The pod's identity is not known.
    Unknown,
    /// Other nodes still attribute this address to a previous pod.
    Inherited(IpAddr),
}

/// Incremental policy compiler. Its caches do not affect the meaning of the rules.
#[derive(Debug, Default)]
pub struct Compiler {
    groups: Groups,
    namespaces: ByName<Labels>,
    /// For each node, its PodRoster (list of pod identities) and the pod group memberships computed from it.
    members: BTreeMap<Arc<str>, (Arc<PodRoster>, Members)>,
}

impl Compiler {
    /// Compiles the rules for a node.
    pub fn compile(&mut self, cluster: Cluster<'_>, node: Node<'_>) -> CompiledRules {
        let mut compiled = CompiledRules::default();
        let previous_groups = self.groups.begin();
        let mut builder = RuleBuilder::new(cluster, node, &mut self.groups);
        let inherited = list_inherited(cluster, node);
        let mut admitted = Vec::new();
        for pod in node.pods {
            if let Some(reason) = find_deny_reason(cluster, pod, &inherited) {
                compiled.closed.insert(pod.link.clone(), reason);
                continue;
            }
            let mut rules =
                PodRules { link: pod.link.clone(), ingress: None, egress: None, metadata: false };
            if let Some(identity) = pod.identity.as_deref() {
                let mut omissions = Vec::new();
                rules.ingress = builder.build(identity, Direction::Ingress, &mut omissions);
                rules.egress = builder.build(identity, Direction::Egress, &mut omissions);
                rules.metadata = allows_metadata(cluster, &identity.namespace);
                if !omissions.is_empty() {
                    compiled.omissions.insert(pod.link.clone(), omissions);
                }
                admitted.push((identity, pod.addresses.as_slice()));
            }
            compiled
                .rules
                .pods
                .extend(pod.addresses.iter().map(|address| (*address, rules.clone())));
        }
        if self.groups.end() != previous_groups || self.namespaces != *cluster.namespaces {
            self.members.clear();
            self.namespaces.clone_from(cluster.namespaces);
        }
        compiled.rules.nodes = Arc::clone(cluster.machines);
        compiled.rules.members = self.remote_members(cluster, node.name);
        let mut local_members = BTreeSet::new();
        for (identity, addresses) in admitted {
            self.groups.add(
                &mut local_members,
                &self.namespaces,
                identity,
                addresses.iter().copied(),
            );
        }
        // Besides cluster DNS, which has rules of its own, only the gateway is subject to policy on the way from a node
        // to its own pods.
        self.groups.add_gateway(&mut local_members, &self.namespaces, node.addresses);
        compiled.rules.members.insert(node.name.into(), Arc::new(local_members));
        compiled
    }

    fn remote_members(
        &mut self,
        cluster: Cluster<'_>,
        local_node: &str,
    ) -> BTreeMap<Arc<str>, Members> {
        let is_current = |node: &Arc<str>, roster: &Arc<PodRoster>| {
            cluster.rosters.get(node).is_some_and(|current| Arc::ptr_eq(current, roster))
        };
        self.members.retain(|node, (roster, _)| is_current(node, roster));
        if self.groups.is_empty() {
            return BTreeMap::new();
        }
        for (node, roster) in cluster.rosters.iter().filter(|(node, _)| ***node != *local_node) {
            self.members.entry(Arc::clone(node)).or_insert_with(|| {
                (Arc::clone(roster), Arc::new(self.groups.members(&self.namespaces, roster)))
            });
        }
        self.members
            .iter()
            .map(|(node, (_, members))| (Arc::clone(node), Arc::clone(members)))
            .collect()
    }
}

fn find_deny_reason(
    cluster: Cluster<'_>,
    pod: &Pod,
    inherited: &BTreeSet<IpAddr>,
) -> Option<DenyReason> {
    if pod.identity.is_none() && !cluster.policies.is_empty() {
        return Some(DenyReason::Unknown);
    }
    pod.addresses
        .iter()
        .copied()
        .find(|address| inherited.contains(address))
        .map(DenyReason::Inherited)
}

/// Whether the namespace's pods may reach the cloud metadata service.
fn allows_metadata(cluster: Cluster<'_>, namespace: &str) -> bool {
    let labels = cluster.namespaces.get(namespace);
    labels.and_then(|labels| labels.get(METADATA_LABEL)).is_some_and(|value| value == "allow")
}

/// Returns the addresses that the node's PodRoster (published list of pods) still assigns to removed pods. Pods that
/// are still on the node are excluded, because the PodRoster follows pod status, which is written only after the pod's
/// traffic is allowed.
fn list_inherited(cluster: Cluster<'_>, node: Node<'_>) -> BTreeSet<IpAddr> {
    if cluster.policies.is_empty() {
        return BTreeSet::new();
    }
    let Some(roster) = cluster.rosters.get(node.name) else { return BTreeSet::new() };
    let listed = roster.identities.iter().flat_map(|group| &group.pods);
    let links: BTreeSet<&str> = node.pods.iter().map(|pod| pod.link.as_str()).collect();
    let removed = listed.filter(|pod| !links.contains(link_name(&pod.uid).as_str()));
    removed.flat_map(|pod| pod.addresses.iter().copied()).collect()
}
