//! NetworkPolicy compiler: produces the kernel firewall rules for one node. Does no I/O.
//!
//! ```text
//! policies × local pods ─► per-pod allow lists, in terms of groups ──┐
//! groups × local pods and other nodes' PodRosters ─► group members ──┴─► Rules ─► podium_dataplane::network_policy
//! ```
//!
//! A group is the set of pods that a policy rule selects. A node has rules only for its own pods, and only the groups that those rules
//! refer to. When another node's pods change, only that node's PodRoster (the object that lists its pods' labels and addresses) is
//! re-evaluated.
//!
//! Policy semantics are in `podium-network-policy`, and `podium-node` watches the store. This crate's tests cover the path from API object
//! to packet.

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
use podium_network_policy::{Direction, Identity, Labels, METADATA_LABEL, Policy};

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
    /// The PodRoster (list of pod identities) of each node. A PodRoster whose `Arc` is unchanged since the previous compilation is not
    /// re-evaluated.
    pub rosters: &'a ByName<PodRoster>,
    /// The addresses of all machines.
    pub machines: &'a Arc<BTreeSet<IpAddr>>,
    /// The endpoints of the Service `kubernetes`.
    pub api: &'a [IpAddr],
    pub api_port: u16,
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
    /// The pod's namespace, labels and named ports. If `None`, all of the pod's traffic is denied as long as the cluster has any policy.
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
        let before = self.groups.begin();
        let mut builder = RuleBuilder::new(cluster, node, &mut self.groups);
        let inherited = inherited(cluster, node);
        let mut open = Vec::new();
        for pod in node.pods {
            let identity = pod.identity.as_deref();
            let unknown =
                (identity.is_none() && !cluster.policies.is_empty()).then_some(DenyReason::Unknown);
            let early = pod.addresses.iter().find(|it| inherited.contains(*it));
            if let Some(why) = unknown.or(early.copied().map(DenyReason::Inherited)) {
                compiled.closed.insert(pod.link.clone(), why);
                continue;
            }
            let labels = identity.and_then(|it| cluster.namespaces.get(it.namespace.as_str()));
            let mut omissions = Vec::new();
            let guard = PodRules {
                link: pod.link.clone(),
                ingress: identity.and_then(|it| builder.of(it, Direction::Ingress, &mut omissions)),
                egress: identity.and_then(|it| builder.of(it, Direction::Egress, &mut omissions)),
                metadata: labels
                    .and_then(|it| it.get(METADATA_LABEL))
                    .is_some_and(|it| it == "allow"),
            };
            if !omissions.is_empty() {
                compiled.omissions.insert(pod.link.clone(), omissions);
            }
            compiled.rules.pods.extend(pod.addresses.iter().map(|it| (*it, guard.clone())));
            open.extend(identity.map(|identity| (identity, pod.addresses.as_slice())));
        }
        if self.groups.end() != before || self.namespaces != *cluster.namespaces {
            self.members.clear();
            self.namespaces.clone_from(cluster.namespaces);
        }
        compiled.rules.nodes = Arc::clone(cluster.machines);
        compiled.rules.members = self.remote_members(cluster, node.name);
        let mut own = BTreeSet::new();
        for (identity, addresses) in open {
            self.groups.add(&mut own, &self.namespaces, identity, addresses.iter().copied());
        }
        // Besides cluster DNS, which has rules of its own, only the gateway is subject to policy on the way from a node to its own pods.
        self.groups.add_gateway(&mut own, &self.namespaces, node.addresses);
        compiled.rules.members.insert(node.name.into(), Arc::new(own));
        compiled
    }

    fn remote_members(&mut self, cluster: Cluster<'_>, own: &str) -> BTreeMap<Arc<str>, Members> {
        let is_present = |node: &Arc<str>, roster: &Arc<PodRoster>| {
            cluster.rosters.get(node).is_some_and(|it| Arc::ptr_eq(it, roster))
        };
        self.members.retain(|node, (roster, _)| is_present(node, roster));
        if self.groups.is_empty() {
            return BTreeMap::new();
        }
        for (node, roster) in cluster.rosters.iter().filter(|(node, _)| ***node != *own) {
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

/// Returns the addresses that the node's PodRoster (published list of pods) still assigns to removed pods. Pods that are still on the node
/// are excluded, because the PodRoster follows pod status, which is written only after the pod's traffic is allowed.
fn inherited(cluster: Cluster<'_>, node: Node<'_>) -> BTreeSet<IpAddr> {
    let roster = cluster.rosters.get(node.name).filter(|_| !cluster.policies.is_empty());
    let listed = roster.into_iter().flat_map(|it| &it.identities).flat_map(|alike| &alike.pods);
    let here: BTreeSet<&str> = node.pods.iter().map(|pod| pod.link.as_str()).collect();
    let gone = listed.filter(|pod| !here.contains(link_name(&pod.uid).as_str()));
    gone.flat_map(|pod| pod.addresses.iter().copied()).collect()
}
