//! Per-pod allow lists: the union of the rules of all NetworkPolicies that select a pod, as far as a node's limits
//! permit.
//!
//! Nodes, admission and diagnostics share this code, so that they agree on which policies are not fully applied.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use crate::{
    Direction, Identity, NamedPort, Peer, Policy, Port, Protocol, Rule, Selection, ip_blocks,
};

/// Maximum number of entries per pod and direction. A policy rule yields one or two per port. A tenant must not be able
/// to make the kernel reject a transaction, because one transaction contains all tenants' changes.
pub const RULES_MAX: usize = 1000;
/// Maximum number of entries per namespace on one node: ten pods at the per-pod limit. Pods with the same policies
/// count once.
const NAMESPACE_RULES_MAX: usize = 10 * RULES_MAX;
/// The number of address ranges that count as one additional entry.
const RANGES_PER_RULE: usize = 16;
/// Maximum number of distinct peer lists per namespace on one node, enough for several per pod. Each is a set, which
/// the kernel finds by linear search and which may hold every pod in the cluster.
const NAMESPACE_SETS_MAX: usize = 500;

/// The remedy for an [`Omission`].
pub const LIMIT_REMEDY: &str =
    "Merge rules that have the same ports, use port ranges, or split the namespace";

/// The connections that one kernel rule allows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    /// Connections with these peers, to a protocol's first to last port. `None` allows any protocol and port.
    Peers(PeerSet, Option<(Protocol, u16, u16)>),
    /// Connections to the members of the group with this ID, each on its own port.
    Listeners(u64),
}

/// The remote addresses that an entry matches.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerSet {
    Any,
    /// The pods of the group with this ID.
    Group(u64),
    /// Inclusive address ranges, sorted and neither overlapping nor adjacent.
    Ranges(Arc<[(IpAddr, IpAddr)]>),
}

/// Defines the members of a pod group: a set of pods that policy rules refer to.
#[derive(Debug)]
pub enum GroupSelector {
    /// Pods that match any of the selections, as peers of a rule in this direction.
    Pods(Vec<Selection>, Direction),
    /// The peers of a rule that have these named ports, each with the port numbers that the names resolve to.
    Listeners(Rule, Vec<(Protocol, String)>),
}

/// Returns the ID of a pod group. Equal selectors must get the same one.
pub type GroupIds<'a> = &'a mut dyn FnMut(GroupSelector) -> u64;

/// The entries for one pod and direction.
#[derive(Debug, Default)]
pub struct AllowList {
    pub entries: BTreeSet<Entry>,
    pub omissions: Vec<Omission>,
}

/// A policy whose later rules allow nothing for a pod, because they exceed a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Omission {
    /// The policy's name.
    pub policy: String,
    pub direction: Direction,
    /// The number of its rules in this direction that are fully applied.
    pub applied_rules: usize,
    pub limit: Limit,
}

/// A limit on the rules that a node applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    PodRules,
    NamespaceRules,
    NamespacePeerLists,
}

impl fmt::Display for Omission {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let field = if self.direction == Direction::Ingress { "ingress" } else { "egress" };
        let (number, unit) = match self.limit {
            Limit::PodRules => (RULES_MAX, "rules per pod"),
            Limit::NamespaceRules => (NAMESPACE_RULES_MAX, "rules per namespace and node"),
            Limit::NamespacePeerLists => (NAMESPACE_SETS_MAX, "peer lists per namespace and node"),
        };
        write!(
            formatter,
            "its rules from spec.{field}[{}] on exceed the limit of {number} {unit}",
            self.applied_rules
        )
    }
}

/// The inputs that determine an allow list: the direction, the names of the policies that select the pod, and its named
/// ports.
type ListKey = (Direction, Vec<String>, Vec<NamedPort>);

/// The kernel rules and sets that one namespace's pods use on one node. Earlier pods and policies take precedence.
#[derive(Debug, Default)]
pub struct Budget {
    lists: BTreeMap<ListKey, Arc<AllowList>>,
    rules: usize,
    sets: BTreeSet<PeerSet>,
}

impl Budget {
    /// Returns a pod's allow list, or `None` if no policy isolates the pod. `policies` must be ordered by name. Pods
    /// with the same policies and named ports get the same `Arc`.
    pub fn allow_list<'a>(
        &mut self,
        policies: impl Iterator<Item = &'a Policy>,
        pod: &Identity,
        direction: Direction,
        groups: GroupIds<'_>,
    ) -> Option<Arc<AllowList>> {
        let selecting = policies
            .filter_map(|policy| Some((policy.name.clone(), policy.rules_for(pod, direction)?)));
        let (names, rule_lists): (Vec<_>, Vec<_>) = selecting.unzip();
        if names.is_empty() {
            return None;
        }
        let key = (direction, names, pod.ports.clone());
        if let Some(list) = self.lists.get(&key) {
            return Some(Arc::clone(list));
        }
        // Once a size limit is exceeded, each policy's remaining rules are left out and recorded as an omission.
        let mut list = AllowList::default();
        let mut exceeded = self.find_exceeded_limit();
        for (policy, rules) in key.1.iter().zip(rule_lists) {
            for (applied_rules, rule) in rules.iter().enumerate() {
                if exceeded.is_none() {
                    exceeded = self.add(&mut list.entries, expand(rule, pod, direction, groups));
                }
                if let Some(limit) = exceeded {
                    list.omissions.push(Omission {
                        policy: policy.clone(),
                        direction,
                        applied_rules,
                        limit,
                    });
                    break;
                }
            }
        }
        let list = Arc::new(list);
        self.lists.insert(key, Arc::clone(&list));
        Some(list)
    }

    /// Adds entries to a list until a limit is exceeded, and returns that limit.
    fn add(&mut self, list: &mut BTreeSet<Entry>, entries: Vec<Entry>) -> Option<Limit> {
        for entry in entries {
            if list.len() == RULES_MAX && !list.contains(&entry) {
                return Some(Limit::PodRules);
            }
            let set = match &entry {
                Entry::Peers(PeerSet::Any, _) => None,
                Entry::Peers(peers, _) => Some(peers.clone()),
                Entry::Listeners(group) => Some(PeerSet::Group(*group)),
            };
            self.rules += 1;
            if let Some(PeerSet::Ranges(ranges)) = &set {
                self.rules += ranges.len() / RANGES_PER_RULE;
            }
            self.sets.extend(set);
            if let Some(limit) = self.find_exceeded_limit() {
                return Some(limit);
            }
            list.insert(entry);
        }
        None
    }

    fn find_exceeded_limit(&self) -> Option<Limit> {
        if self.rules > NAMESPACE_RULES_MAX {
            return Some(Limit::NamespaceRules);
        }
        (self.sets.len() > NAMESPACE_SETS_MAX).then_some(Limit::NamespacePeerLists)
    }
}

/// Returns what a node omits for each of its pods in one namespace. Like a node, the caller must order the pods by UID
/// and the policies by name.
pub fn find_omissions<'a>(
    policies: &[Policy],
    pods: impl IntoIterator<Item = &'a Identity>,
) -> Vec<Vec<Omission>> {
    let mut budget = Budget::default();
    let mut ids = BTreeMap::new();
    let mut groups = |selector: GroupSelector| {
        let next = ids.len() as u64;
        *ids.entry(format!("{selector:?}")).or_insert(next)
    };
    let omissions_of = |pod| {
        let lists = [Direction::Ingress, Direction::Egress]
            .map(|direction| budget.allow_list(policies.iter(), pod, direction, &mut groups));
        lists.iter().flatten().flat_map(|list| list.omissions.iter().cloned()).collect()
    };
    pods.into_iter().map(omissions_of).collect()
}

/// Returns the entries for one policy rule.
fn expand(rule: &Rule, pod: &Identity, direction: Direction, groups: GroupIds<'_>) -> Vec<Entry> {
    // Each element is a protocol with its first and last port, or `None` for all ports.
    let mut ports = if rule.ports.is_none() { vec![None] } else { Vec::new() };
    let mut named = Vec::new();
    for port in rule.ports.iter().flatten() {
        match (port, direction) {
            (Port::Numbers(protocol, numbers), _) => {
                ports.push(Some((*protocol, *numbers.start(), *numbers.end())));
            }
            (Port::Named(protocol, name), Direction::Ingress) => {
                ports.extend(
                    pod.ports_named(name, *protocol)
                        .map(|number| Some((*protocol, number, number))),
                );
            }
            // A named port resolves separately for each destination pod.
            (Port::Named(protocol, name), Direction::Egress) => {
                named.push((*protocol, name.clone()));
            }
        }
    }
    let peer_sets =
        if ports.is_empty() { Vec::new() } else { merge_peers(rule, direction, groups) };
    let mut entries = Vec::new();
    for peers in peer_sets {
        entries.extend(ports.iter().map(|ports| Entry::Peers(peers.clone(), *ports)));
    }
    if !named.is_empty() {
        let peers_only = Rule { peers: rule.peers.clone(), ports: None };
        entries.push(Entry::Listeners(groups(GroupSelector::Listeners(peers_only, named))));
    }
    entries
}

/// Merges a rule's peers into at most one pod group and one set of address ranges.
fn merge_peers(rule: &Rule, direction: Direction, groups: GroupIds<'_>) -> Vec<PeerSet> {
    let Some(peers) = &rule.peers else { return vec![PeerSet::Any] };
    let (mut selections, mut blocks) = (Vec::new(), Vec::new());
    for peer in peers {
        match peer {
            Peer::Pods(selection) => selections.push(selection.clone()),
            Peer::Block(block) => blocks.push(block),
        }
    }
    let mut sets = Vec::new();
    if !selections.is_empty() {
        sets.push(PeerSet::Group(groups(GroupSelector::Pods(selections, direction))));
    }
    if !blocks.is_empty() {
        sets.push(PeerSet::Ranges(ip_blocks::to_ranges(&blocks).into()));
    }
    sets
}
