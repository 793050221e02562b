//! Conversion of pods' allow lists to kernel rules, with the rules for the cluster's built-in DNS and API servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use podium_dataplane::Family;
use podium_dataplane::network_policy::{AllowList, AllowRule, Group, Member, Peers, Ports};
use podium_network_policy::allow_list::{self, Budget, Entry, GroupSelector, Omission, PeerSet};
use podium_network_policy::{Direction, GatewayPort, Identity, Protocol, Rule};

use crate::pod_groups::{Groups, dataplane_protocol};
use crate::{Cluster, Node};

const DNS_PORT: u16 = 53;

/// The state of one policy compilation.
pub(crate) struct RuleBuilder<'a> {
    cluster: Cluster<'a>,
    node: Node<'a>,
    groups: &'a mut Groups,
    /// The limits of each namespace.
    budgets: BTreeMap<String, Budget>,
    /// The kernel rules for each list that `budgets` holds.
    converted: BTreeMap<*const allow_list::AllowList, AllowList>,
}

impl<'a> RuleBuilder<'a> {
    pub(crate) fn new(cluster: Cluster<'a>, node: Node<'a>, groups: &'a mut Groups) -> Self {
        Self { cluster, node, groups, budgets: BTreeMap::new(), converted: BTreeMap::new() }
    }

    /// Returns the pod's kernel rules, or `None` if no policy isolates the pod. Adds what exceeds the limits to
    /// `omissions`.
    pub(crate) fn build(
        &mut self,
        pod: &Identity,
        direction: Direction,
        omissions: &mut Vec<Omission>,
    ) -> Option<AllowList> {
        let allowed = self.build_allowed(pod, direction, omissions);
        let policies = self.cluster.policies.values();
        let denied: Vec<_> = policies
            .filter_map(|policy| policy.find_denied_peers(&pod.namespace, direction))
            .collect();
        if denied.is_empty() {
            return allowed;
        }
        let mut rules =
            allowed.map_or_else(|| BTreeSet::from([AllowRule::Everything]), Arc::unwrap_or_clone);
        // The direction keeps the gateway out of the group.
        rules.insert(AllowRule::Except(
            self.groups.intern(GroupSelector::Pods(denied, Direction::Egress)),
        ));
        Some(Arc::new(rules))
    }

    fn build_allowed(
        &mut self,
        pod: &Identity,
        direction: Direction,
        omissions: &mut Vec<Omission>,
    ) -> Option<AllowList> {
        let policies = self.cluster.policies.values().map(|policy| &**policy);
        let budget = self.budgets.entry(pod.namespace.clone()).or_default();
        let list = budget.allow_list(policies.clone(), pod, direction, &mut |selector| {
            self.groups.intern(selector).0
        })?;
        omissions.extend(list.omissions.iter().cloned());
        if let Some(rules) = self.converted.get(&Arc::as_ptr(&list)) {
            return Some(Arc::clone(rules));
        }
        let mut rules: BTreeSet<AllowRule> = list.entries.iter().map(convert).collect();
        if direction == Direction::Egress {
            let egress: Vec<&Rule> =
                policies.filter_map(|policy| policy.rules_for(pod, direction)).flatten().collect();
            rules = self.exclude_nodes(rules, &egress);
            // Their number does not grow with the policies, so the limits do not apply.
            for rule in &egress {
                rules.extend(self.dns_rules(rule).chain(self.api_rule(rule)));
            }
            rules.extend(self.gateway_rules(&egress));
        } else {
            rules.extend(self.local_dns_rules(&rules));
        }
        let rules = Arc::new(rules);
        self.converted.insert(Arc::as_ptr(&list), Arc::clone(&rules));
        Some(rules)
    }

    /// Returns the rules for the node's own cluster DNS server as a client: one for each of the ingress rules that it
    /// matches.
    fn local_dns_rules(&self, rules: &BTreeSet<AllowRule>) -> Vec<AllowRule> {
        let sources = self.node.dns_sources.iter().copied();
        let mut members = BTreeSet::new();
        self.groups.add(&mut members, self.cluster.namespaces, &Identity::names(), sources.clone());
        let mut matching = Vec::new();
        for rule in rules {
            let AllowRule::Peers(peers, ports) = rule else { continue };
            let addresses =
                sources.clone().filter(|address| has_address(peers, *address, &members));
            matching.extend(
                addresses.map(|address| AllowRule::LocalDns(Family::from_address(address), *ports)),
            );
        }
        matching
    }

    /// Allows the cluster DNS address if the rule would allow the DNS pods of a standard cluster. In Podium the node
    /// serves DNS.
    fn dns_rules(&self, rule: &Rule) -> impl Iterator<Item = AllowRule> + use<> {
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

    /// Takes the nodes' pod addresses out of the address ranges that exclude the machines.
    fn exclude_nodes(&self, rules: BTreeSet<AllowRule>, egress: &[&Rule]) -> BTreeSet<AllowRule> {
        let machines = Vec::from_iter(self.cluster.machines.iter().copied());
        let excluding = egress.iter().filter(|rule| {
            self.node.addresses.iter().any(|address| rule.excludes_nodes(*address, &machines))
        });
        let excluding: BTreeSet<_> = excluding.map(|rule| rule.list_ranges()).collect();
        let restrict = |rule| match rule {
            AllowRule::Peers(Peers::Ranges(ranges), ports) if excluding.contains(&*ranges) => {
                AllowRule::RangesWithoutNodes(ranges, ports)
            }
            other => other,
        };
        rules.into_iter().map(restrict).collect()
    }

    /// Allows the ports of the gateway that a rule allows. The gateway has no address of its own that a group could hold.
    fn gateway_rules(&self, egress: &[&Rule]) -> Vec<AllowRule> {
        let Some(labels) = self.cluster.namespaces.get(Identity::gateway().namespace.as_str())
        else {
            return Vec::new();
        };
        let shared = GatewayPort::list_shared();
        let own = self.cluster.gateway_ports.values().flat_map(|ports| ports.iter());
        let allowed = shared
            .iter()
            .chain(own)
            .filter(|port| egress.iter().any(|rule| rule.allows_gateway(port, labels)));
        let convert = |port: &GatewayPort| {
            let number = port.target.unwrap_or(port.number);
            let ports =
                Ports { protocol: dataplane_protocol(port.protocol), first: number, last: number };
            if port.target.is_some() {
                AllowRule::NodePodPort(ports)
            } else {
                AllowRule::MachinePort(ports)
            }
        };
        allowed.map(convert).collect()
    }

    /// Allows the API if the rule allows a published endpoint of the `kubernetes` Service. That Service is routed to
    /// the local node.
    fn api_rule(&self, rule: &Rule) -> Option<AllowRule> {
        let is_peer = rule.peers.is_none()
            || self.cluster.api.iter().any(|endpoint| rule.has_peer(*endpoint, None));
        (is_peer && rule.has_port(Protocol::Tcp, self.cluster.api_port, None))
            .then_some(AllowRule::Api)
    }
}

fn has_address(peers: &Peers, address: IpAddr, members: &BTreeSet<Member>) -> bool {
    match peers {
        Peers::Any => true,
        Peers::Group(group) => members.contains(&Member { group: *group, address, port: None }),
        Peers::Ranges(ranges) => {
            ranges.iter().any(|(first, last)| (*first..=*last).contains(&address))
        }
    }
}

fn convert(entry: &Entry) -> AllowRule {
    match entry {
        Entry::Listeners(group) => AllowRule::Listeners(Group(*group)),
        Entry::Peers(peers, ports) => {
            let peers = match peers {
                PeerSet::Any => Peers::Any,
                PeerSet::Group(group) => Peers::Group(Group(*group)),
                PeerSet::Ranges(ranges) => Peers::Ranges(Arc::clone(ranges)),
            };
            let ports = ports.map(|(protocol, first, last)| Ports {
                protocol: dataplane_protocol(protocol),
                first,
                last,
            });
            AllowRule::Peers(peers, ports)
        }
    }
}
