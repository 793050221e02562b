//! What one pod is allowed: all rules of all policies that are for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use podium_dataplane::network_policy::{AllowList, AllowRule, Peers, Ports};
use podium_network_policy::{Direction, Identity, NamedPort, Peer, Port, Protocol, Rule};

use crate::pod_groups::{GroupSelector, Groups, in_packets};
use crate::{Cluster, Node, ip_blocks};

/// The most rules of the kernel for one pod in one direction; a rule of a policy is one or two for each of its ports. A tenant must not
/// be able to make a transaction that the kernel refuses: everybody's changes are in it.
pub const RULES_MAX: usize = 1000;
/// The same for all pods of a namespace on one node, where those that have the same policies count once: ten pods with the most.
const NAMESPACE_RULES_MAX: usize = 10 * RULES_MAX;
/// So many ranges of addresses in a rule count as one rule more.
const RANGES_PER_RULE: usize = 16;
/// The most lists of peers that differ, of a namespace on one node: some for each of its pods. Each is a set, which the kernel finds by
/// going through all of them, and may hold all pods of the cluster.
const NAMESPACE_SETS_MAX: usize = 500;
const DNS_PORT: u16 = 53;

/// All that a pod's rules follow from: the direction, the policies that are for it, and its named ports.
type RuleKey = (Direction, Vec<Arc<str>>, Vec<NamedPort>);

/// What the pods of one namespace have got.
#[derive(Default)]
pub(crate) struct NamespaceUsage {
    given: BTreeMap<RuleKey, AllowList>,
    rules: usize,
    sets: BTreeSet<Peers>,
}

impl NamespaceUsage {
    /// Counts a rule of the kernel's, and says whether there was room for it.
    fn takes(&mut self, allow: &AllowRule) -> bool {
        self.rules += 1;
        let set = match allow {
            AllowRule::Peers(Peers::Anybody, _) | AllowRule::Names(_) => None,
            AllowRule::Peers(peers, _) => Some(peers.clone()),
            AllowRule::Listeners(group) => Some(Peers::Group(*group)),
        };
        if let Some(Peers::Ranges(ranges)) = &set {
            self.rules += ranges.len() / RANGES_PER_RULE;
        }
        self.sets.extend(set);
        !self.is_spent()
    }

    fn is_spent(&self) -> bool {
        self.rules > NAMESPACE_RULES_MAX || self.sets.len() > NAMESPACE_SETS_MAX
    }
}

/// One compilation.
pub(crate) struct RuleBuilder<'a> {
    pub(crate) cluster: Cluster<'a>,
    pub(crate) node: Node<'a>,
    pub(crate) groups: &'a mut Groups,
    pub(crate) cut: &'a mut BTreeSet<String>,
    /// By the namespace.
    pub(crate) shares: BTreeMap<String, NamespaceUsage>,
}

impl RuleBuilder<'_> {
    /// Nothing, if no policy isolates the pod.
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
        let likeness = (direction, names, pod.ports.clone());
        let mut share = self.shares.remove(&pod.namespace).unwrap_or_default();
        let known = share.given.get(&likeness).cloned();
        let allowed =
            known.unwrap_or_else(|| Arc::new(self.of_lists(&lists, pod, direction, &mut share)));
        share.given.insert(likeness, Arc::clone(&allowed));
        self.shares.insert(pod.namespace.clone(), share);
        Some(allowed)
    }

    /// As much of them as there is room for.
    fn of_lists(
        &mut self,
        lists: &[&[Rule]],
        pod: &Identity,
        direction: Direction,
        share: &mut NamespaceUsage,
    ) -> BTreeSet<AllowRule> {
        let mut allowed = BTreeSet::new();
        for rule in lists.iter().copied().flatten() {
            if share.is_spent() {
                self.cut.insert(pod.namespace.clone());
                return allowed;
            }
            let mut allows = self.of_rule(rule, pod, direction);
            if direction == Direction::Egress {
                allows.extend(self.names(rule).chain(self.api(rule)));
            }
            for allow in allows {
                let is_full = allowed.len() == RULES_MAX && !allowed.contains(&allow);
                if is_full || !share.takes(&allow) {
                    self.cut.insert(pod.namespace.clone());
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
        let range =
            |protocol, first, last| Some(Ports { protocol: in_packets(protocol), first, last });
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
                // Each server has its own number for it.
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

    /// However many a rule has: one group, and one set of ranges.
    fn peers(&mut self, rule: &Rule, direction: Direction) -> Vec<Peers> {
        let Some(peers) = &rule.peers else { return vec![Peers::Anybody] };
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

    /// The node answers at the DNS address for the pods that would elsewhere.
    fn names(&self, rule: &Rule) -> impl Iterator<Item = AllowRule> + use<> {
        let server = Identity::names();
        let labels = self.cluster.namespaces.get(server.namespace.as_str());
        let is_peer = rule.has_peer(self.node.dns, labels.map(|labels| (&server, &**labels)));
        let allows = |protocol| {
            (is_peer && rule.has_port(protocol, DNS_PORT, Some(&server)))
                .then(|| AllowRule::Names(in_packets(protocol)))
        };
        [Protocol::Udp, Protocol::Tcp].map(allows).into_iter().flatten()
    }

    /// The Service `kubernetes` leads to the node itself, in the place of the endpoints that users see and allow.
    fn api(&self, rule: &Rule) -> Vec<AllowRule> {
        let is_allowed = |it: &&SocketAddr| {
            rule.peers.is_some()
                && rule.has_peer(it.ip(), None)
                && rule.has_port(Protocol::Tcp, it.port(), None)
        };
        let here = |endpoint: &SocketAddr| {
            let own: IpAddr =
                *self.node.addresses.iter().find(|own| own.is_ipv4() == endpoint.is_ipv4())?;
            let ports = Ports {
                protocol: in_packets(Protocol::Tcp),
                first: endpoint.port(),
                last: endpoint.port(),
            };
            Some(AllowRule::Peers(Peers::Ranges(Arc::new([(own, own)])), Some(ports)))
        };
        self.cluster.api.iter().filter(is_allowed).filter_map(here).collect()
    }
}
