//! NetworkPolicies as rules for one node's kernel. Pure.
//!
//! ```text
//!  policies × this node's pods ─► what each is allowed, in terms of groups ─┐
//!  groups × this node's pods, and the rosters of the others ─► members ─────┴─► Rules ─► podium_dataplane::filter
//! ```
//!
//! A node has rules for its own pods only, and only the groups that those name. When another node's pods change, that node's roster
//! is looked at and no other.
//!
//! Deliberately elsewhere: what a policy means (`podium-network-policy`); following the store (`podium-node`). The tests of this crate try the
//! way from the object to the packet.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod allow_rules;
mod ip_blocks;
mod pod_groups;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use podium_dataplane::link_name;
use podium_dataplane::network_policy::{Member, PodRules, Rules};
use podium_network_policy::pod_roster::PodRoster;
use podium_network_policy::{Direction, Identity, Labels, METADATA_LABEL, Policy};

pub use allow_rules::RULES_MAX;

use allow_rules::RuleBuilder;
use pod_groups::Groups;

/// Objects by their names.
pub type ByName<T> = BTreeMap<Arc<str>, Arc<T>>;

/// Who of one node's pods is in which group.
type Members = Arc<BTreeSet<Member>>;

/// What a node knows of its cluster, all as of one revision.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// Under any names.
    pub policies: &'a ByName<Policy>,
    /// The labels of each.
    pub namespaces: &'a ByName<Labels>,
    /// One that is the same `Arc` as the last time is not looked into.
    pub rosters: &'a ByName<PodRoster>,
    /// The addresses of all machines.
    pub machines: &'a Arc<BTreeSet<IpAddr>>,
    /// The endpoints of the Service `kubernetes`.
    pub api: &'a [SocketAddr],
}

/// The node itself.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its own among the pod addresses.
    pub addresses: &'a [IpAddr],
    /// The cluster's DNS address.
    pub dns: IpAddr,
    /// Those that have a link.
    pub pods: &'a [Pod],
}

/// A pod of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// The name of its link.
    pub link: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// Without one it is closed, if the cluster has any policy.
    pub identity: Option<Arc<Identity>>,
}

/// What [`Compiler::compile`] gives.
#[derive(Clone, Debug, Default)]
pub struct CompiledRules {
    /// For the kernel.
    pub rules: Rules,
    /// The links of pods that are left out of them, and why.
    pub closed: BTreeMap<String, DenyReason>,
    /// The namespaces with a pod that got only some of its rules: it has more than [`RULES_MAX`], or its namespace too many in all.
    pub cut: BTreeSet<String>,
}

/// Why a pod is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenyReason {
    /// Nobody knows who it is.
    Unknown,
    /// Other nodes still take this address of it for an earlier pod's.
    Inherited(IpAddr),
}

/// Remembers what need not be worked out again. The rules mean the same without that.
#[derive(Debug, Default)]
pub struct Compiler {
    groups: Groups,
    namespaces: ByName<Labels>,
    /// By the node, with the roster that they are of.
    members: BTreeMap<Arc<str>, (Arc<PodRoster>, Members)>,
}

impl Compiler {
    /// The rules of a node.
    pub fn compile(&mut self, cluster: Cluster<'_>, node: Node<'_>) -> CompiledRules {
        let mut compiled = CompiledRules::default();
        let before = self.groups.begin();
        let mut allowing = RuleBuilder {
            cluster,
            node,
            groups: &mut self.groups,
            cut: &mut compiled.cut,
            shares: BTreeMap::new(),
        };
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
            let guard = PodRules {
                link: pod.link.clone(),
                ingress: identity.and_then(|it| allowing.of(it, Direction::Ingress)),
                egress: identity.and_then(|it| allowing.of(it, Direction::Egress)),
                metadata: labels
                    .and_then(|it| it.get(METADATA_LABEL))
                    .is_some_and(|it| it == "allow"),
            };
            compiled.rules.pods.extend(pod.addresses.iter().map(|it| (*it, guard.clone())));
            open.extend(identity.map(|identity| (identity, pod.addresses.as_slice())));
        }
        if self.groups.end() != before || self.namespaces != *cluster.namespaces {
            self.members.clear();
            self.namespaces.clone_from(cluster.namespaces);
        }
        compiled.rules.nodes = Arc::clone(cluster.machines);
        compiled.rules.members = self.of_others(cluster, node.name);
        let mut own = BTreeSet::new();
        for (identity, addresses) in open {
            self.groups.add(&mut own, &self.namespaces, identity, addresses.iter().copied());
        }
        // Of all that the node sends its own pods, only the gateway's is judged.
        self.groups.add_gateway(&mut own, &self.namespaces, node.addresses);
        compiled.rules.members.insert(node.name.into(), Arc::new(own));
        compiled
    }

    fn of_others(&mut self, cluster: Cluster<'_>, own: &str) -> BTreeMap<Arc<str>, Members> {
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

/// The addresses that the node's roster still gives to pods that have left it. One that is still here waits for nobody: its status,
/// which the roster follows, is written when it is open.
fn inherited(cluster: Cluster<'_>, node: Node<'_>) -> BTreeSet<IpAddr> {
    let roster = cluster.rosters.get(node.name).filter(|_| !cluster.policies.is_empty());
    let listed = roster.into_iter().flat_map(|it| &it.identities).flat_map(|alike| &alike.pods);
    let here: BTreeSet<&str> = node.pods.iter().map(|pod| pod.link.as_str()).collect();
    let gone = listed.filter(|pod| !here.contains(link_name(&pod.uid).as_str()));
    gone.flat_map(|pod| pod.addresses.iter().copied()).collect()
}
