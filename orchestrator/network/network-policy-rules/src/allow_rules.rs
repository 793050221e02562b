//! Per-pod allow lists: the union of the rules of all NetworkPolicies that select a pod.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use podium_dataplane::network_policy::{AllowList, AllowRule, Peers, Ports};
use podium_network_policy::{Direction, Identity, NamedPort, Peer, Port, Protocol, Rule};

use crate::pod_groups::{GroupSelector, Groups, dataplane_protocol};
use crate::{Cluster, Node, ip_blocks};

/// Maximum number of kernel rules per pod and direction. A policy rule yields one or two per port. A tenant must not be able to make the
/// kernel reject a transaction, because one transaction contains all tenants' changes.
pub const RULES_MAX: usize = 1000;
/// Maximum number of kernel rules per namespace on one node: ten pods at the per-pod limit. Pods with the same policies count once.
const NAMESPACE_RULES_MAX: usize = 10 * RULES_MAX;
/// The number of address ranges that count as one additional rule.
const RANGES_PER_RULE: usize = 16;
/// Maximum number of distinct peer lists per namespace on one node, enough for several per pod. Each is a set, which the kernel finds by
/// linear search and which may hold every pod in the cluster.
const NAMESPACE_SETS_MAX: usize = 500;
const DNS_PORT: u16 = 53;

/// The inputs that determine a pod's rules: the direction, the policies that select it, and its named ports.
type RuleKey = (Direction, Vec<Arc<str>>, Vec<NamedPort>);

/// The kernel rules and sets used by one namespace's pods.
#[derive(Default)]
pub(crate) struct NamespaceUsage {
    allow_lists: BTreeMap<RuleKey, AllowList>,
    rules: usize,
    sets: BTreeSet<Peers>,
}

impl NamespaceUsage {
    /// Counts a kernel rule against the namespace's limits, and returns whether it is within them.
    fn try_add(&mut self, allow: &AllowRule) -> bool {
        self.rules += 1;
        let set = match allow {
            AllowRule::Peers(Peers::Any, _) | AllowRule::Dns(_) | AllowRule::Api => None,
            AllowRule::Peers(peers, _) => Some(peers.clone()),
            AllowRule::Listeners(group) => Some(Peers::Group(*group)),
        };
        if let Some(Peers::Ranges(ranges)) = &set {
            self.rules += ranges.len() / RANGES_PER_RULE;
        }
        self.sets.extend(set);
        !self.is_exhausted()
    }

    fn is_exhausted(&self) -> bool {
        self.rules > NAMESPACE_RULES_MAX || self.sets.len() > NAMESPACE_SETS_MAX
    }
}

/// The state of one policy compilation.
pub(crate) struct RuleBuilder<'a> {
    pub(crate) cluster: Cluster<'a>,
    pub(crate) node: Node<'a>,
    pub(crate) groups: &'a mut Groups,
    pub(crate) truncated: &'a mut BTreeSet<String>,
    /// Usage by namespace.
    pub(crate) usage_by_namespace: BTreeMap<String, NamespaceUsage>,
}

impl RuleBuilder<'_> {
    /// Returns the pod's allow list, or `None` if no policy isolates the pod.
    pub(crate) fn of(&mut self, pod: &Identity, direction: Direction) -> Option<AllowList> {
        let policies = self.cluster.policies.iter();
        let (names, lists): (Vec<_>, Vec<_>) = policies
            .filter_map(|(name, policy)| {
                policy.rules_for(pod, direction).map(|rules| (Arc::clone(name), rules))
            })
            .unzip();
        if lists.is_empty() {
            return None;
        }
        let rule_key = (direction, names, pod.ports.clone());
        let mut usage = self.usage_by_namespace.remove(&pod.namespace).unwrap_or_default();
        let known = usage.allow_lists.get(&rule_key).cloned();
        let allowed =
            known.unwrap_or_else(|| Arc::new(self.of_lists(&lists, pod, direction, &mut usage)));
        usage.allow_lists.insert(rule_key, Arc::clone(&allowed));
        self.usage_by_namespace.insert(pod.namespace.clone(), usage);
        Some(allowed)
    }

    /// Compiles a pod's lists of policy rules, dropping the kernel rules that exceed the limits.
    fn of_lists(
        &mut self,
        lists: &[&[Rule]],
        pod: &Identity,
        direction: Direction,
        usage: &mut NamespaceUsage,
    ) -> BTreeSet<AllowRule> {
        let mut allowed = BTreeSet::new();
        for rule in lists.iter().copied().flatten() {
            if usage.is_exhausted() {
                self.truncated.insert(pod.namespace.clone());
                return allowed;
            }
            let mut allows = self.of_rule(rule, pod, direction);
            if direction == Direction::Egress {
                allows.extend(self.names(rule).chain(self.api(rule)));
            }
            for allow in allows {
                let is_full = allowed.len() == RULES_MAX && !allowed.contains(&allow);
                if is_full || !usage.try_add(&allow) {
                    self.truncated.insert(pod.namespace.clone());
                    return allowed;
                }
                allowed.insert(allow);
            }
        }
        allowed
    }

    fn of_rule(&mut self, rule: &Rule, pod: &Identity, direction: Direction) -> Vec<AllowRule> {
        let mut ports = if rule.ports.is_none() { vec![None] } else { Vec::new() };
        let mut named = Vec::new();
        let range = |protocol, first, last| {
            Some(Ports { protocol: dataplane_protocol(protocol), first, last })
        };
        for port in rule.ports.iter().flatten() {
            match (port, direction) {
                (Port::Numbers(protocol, all), _) => {
                    ports.push(range(*protocol, *all.start(), *all.end()));
                }
                (Port::Named(protocol, name), Direction::Ingress) => {
                    ports.extend(
                        pod.ports_named(name, *protocol).map(|it| range(*protocol, it, it)),
                    );
                }
                // A named port resolves separately for each destination pod.
                (Port::Named(protocol, name), Direction::Egress) => {
                    named.push((*protocol, name.clone()));
                }
            }
        }
        let peers = if ports.is_empty() { Vec::new() } else { self.peers(rule, direction) };
        let each =
            |peers: Peers| ports.iter().map(move |ports| AllowRule::Peers(peers.clone(), *ports));
        let mut allows: Vec<AllowRule> = peers.into_iter().flat_map(each).collect();
        if !named.is_empty() {
            let among = Rule { peers: rule.peers.clone(), ports: None };
            allows
                .push(AllowRule::Listeners(self.groups.of(GroupSelector::Listeners(among, named))));
        }
        allows
    }

    /// Merges a rule's peers into at most one pod group and one set of address ranges.
    fn peers(&mut self, rule: &Rule, direction: Direction) -> Vec<Peers> {
        let Some(peers) = &rule.peers else { return vec![Peers::Any] };
        let (mut selections, mut blocks) = (Vec::new(), Vec::new());
        for peer in peers {
            match peer {
                Peer::Pods(selection) => selections.push(selection.clone()),
                Peer::Block(block) => blocks.push(block),
            }
        }
        let mut all = Vec::new();
        if !selections.is_empty() {
            all.push(Peers::Group(self.groups.of(GroupSelector::Pods(selections, direction))));
        }
        if !blocks.is_empty() {
            all.push(Peers::Ranges(ip_blocks::of(&blocks).into()));
        }
        all
    }

    /// Allows the cluster DNS address if the rule would allow the DNS pods of a standard cluster. In Podium the node serves DNS.
    fn names(&self, rule: &Rule) -> impl Iterator<Item = AllowRule> + use<> {
        let server = Identity::names();
        let labels = self.cluster.namespaces.get(server.namespace.as_str());
        let is_peer = self.node.dns_sources.first().is_some_and(|address| {
            rule.has_peer(*address, labels.map(|labels| (&server, &**labels)))
                || rule.has_dns_address(self.node.dns, *address)
        });
        let allows = |protocol| {
            (is_peer && rule.has_port(protocol, DNS_PORT, Some(&server)))
                .then(|| AllowRule::Dns(dataplane_protocol(protocol)))
        };
        [Protocol::Udp, Protocol::Tcp].map(allows).into_iter().flatten()
    }

    /// Allows the API if the rule allows a published endpoint of the `kubernetes` Service. That Service is routed to the local node.
    fn api(&self, rule: &Rule) -> Option<AllowRule> {
        let is_peer = rule.peers.is_none()
            || self.cluster.api.iter().any(|endpoint| rule.has_peer(*endpoint, None));
        (is_peer && rule.has_port(Protocol::Tcp, self.cluster.api_port, None))
            .then_some(AllowRule::Api)
    }
}
