//! The policy-dependent nftables sets and chains of the NetworkPolicy firewall: builds them from [`Rules`] and updates
//! them incrementally.
//!
//! Pod chains and range sets are named by a hash of their content, so they are only created and deleted, never
//! modified.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;

use podium_sandbox::DNS_USER;

use super::base_chains::{EGRESS, INGRESS, LINKS, METADATA, NODES, of_family};
use super::drops::DropReason;
use super::matches::{AddressField, Chain, LINK_BYTES, address_type, next_address, table_of};
use super::{AllowList, AllowRule, Group, Member, NetworkRanges, Peers, Ports, Rules};
use crate::ip_family::octets;
use crate::nft::expression::Operator::Equal;
use crate::nft::expression::Verdict;
use crate::nft::message::Kind;
use crate::nft::transaction::{DataType, SetType, Transaction, Value, data_type};
use crate::{Family, Protocol};

const DNS_PORT: u16 = 53;
/// The most address ranges per netlink message. A message's element list holds 64 KiB, and a range takes at most 64
/// bytes.
const RANGES_PER_MESSAGE: usize = 512;

type Ranges = Arc<[(IpAddr, IpAddr)]>;

#[derive(Debug, PartialEq, Eq)]
enum Set {
    Addresses,
    Listeners,
    Ranges(Ranges),
}

/// The value of a pod's entry in the ingress or egress map.
#[derive(Debug, PartialEq, Eq)]
enum Target {
    /// A plain set element, which has no value.
    None,
    Open,
    Chain(String),
}

/// The ingress or egress rules that pods with the same policies share.
#[derive(Debug)]
struct PodChain {
    /// The address field that holds the pod's peer.
    peer: AddressField,
    allowed: AllowList,
}

/// The rule-dependent contents of one IP family's table.
#[derive(Debug, Default)]
pub(super) struct Contents {
    sets: BTreeMap<String, Set>,
    chains: BTreeMap<String, PodChain>,
    /// The elements of the fixed sets for this node's pods.
    pods: BTreeMap<(&'static str, Vec<u8>), Target>,
    nodes: Arc<BTreeSet<IpAddr>>,
    members: BTreeMap<Arc<str>, Arc<BTreeSet<Member>>>,
}

/// Derives names with a keyed hash, so that a tenant cannot craft rules that collide with another tenant's.
#[derive(Debug, Default)]
pub(super) struct NameHasher(RandomState);

impl NameHasher {
    fn chain_name(&self, map: &str, allowed: &AllowList) -> String {
        format!("{map}-{:016x}", self.0.hash_one(allowed))
    }

    fn ranges_name(&self, ranges: &Ranges) -> String {
        format!("ranges-{:016x}", self.0.hash_one(ranges))
    }
}

fn group_name(group: Group) -> String {
    format!("group-{}", group.0)
}

impl Contents {
    /// Compiles the rules of one IP family into set elements, chains and sets. Each local pod gets an element that ties
    /// its address to its interface, and one verdict per direction: open, or a jump to the chain of its allow list.
    pub(super) fn from_rules(rules: &Rules, family: Family, names: &NameHasher) -> Self {
        let mut contents = Self {
            nodes: Arc::clone(&rules.nodes),
            members: rules.members.clone(),
            ..Self::default()
        };
        for (address, pod) in
            rules.pods.iter().filter(|(address, _)| Family::from_address(**address) == family)
        {
            let key = octets(*address);
            let mut link = pod.link.clone().into_bytes();
            link.resize(LINK_BYTES, 0);
            contents.pods.insert((LINKS, [link, key.clone()].concat()), Target::None);
            if pod.metadata {
                contents.pods.insert((METADATA, key.clone()), Target::None);
            }
            for (map, peer, allowed) in [
                (INGRESS, AddressField::Client, &pod.ingress),
                (EGRESS, AddressField::Server, &pod.egress),
            ] {
                let target = allowed.as_ref().map_or(Target::Open, |allowed| {
                    let name = names.chain_name(map, allowed);
                    contents
                        .chains
                        .insert(name.clone(), PodChain { peer, allowed: Arc::clone(allowed) });
                    Target::Chain(name)
                });
                contents.pods.insert((map, key.clone()), target);
            }
        }
        let allows = contents.chains.values().flat_map(|chain| chain.allowed.iter());
        contents.sets = allows.filter_map(|allow| set_of(allow, names)).collect();
        contents
    }

    /// Returns the pod group members that `self` has and `other` lacks, by set name. Only sets that exist in both
    /// `self` and `within` count.
    fn members_missing_from(
        &self,
        other: &Self,
        within: &Self,
        family: Family,
    ) -> BTreeMap<String, Vec<Vec<u8>>> {
        let no_members = Arc::default();
        let mut missing = BTreeMap::<Group, Vec<Vec<u8>>>::new();
        // A set that exists on one side only is created or deleted with all its members.
        let is_new_group = |group| !other.sets.contains_key(&group_name(group));
        let has_new_set = self.sets.keys().any(|name| !other.sets.contains_key(name));
        for (partition, members) in &self.members {
            let others = other.members.get(partition).unwrap_or(&no_members);
            // Members are stored in partitions, and an unchanged partition shares its allocation.
            if !has_new_set && Arc::ptr_eq(members, others) {
                continue;
            }
            let members =
                members.iter().filter(|member| Family::from_address(member.address) == family);
            for member in members {
                if !others.contains(member) || (has_new_set && is_new_group(member.group)) {
                    missing.entry(member.group).or_default().push(key_of(member));
                }
            }
        }
        let named = missing.into_iter().map(|(group, keys)| (group_name(group), keys));
        named
            .filter(|(name, _)| self.sets.contains_key(name) && within.sets.contains_key(name))
            .collect()
    }
}

/// The set that a rule references.
fn set_of(allow: &AllowRule, names: &NameHasher) -> Option<(String, Set)> {
    match allow {
        AllowRule::Peers(Peers::Group(group), _) | AllowRule::Except(group) => {
            Some((group_name(*group), Set::Addresses))
        }
        AllowRule::Peers(Peers::Ranges(ranges), _) | AllowRule::RangesWithoutNodes(ranges, _) => {
            Some((names.ranges_name(ranges), Set::Ranges(Arc::clone(ranges))))
        }
        AllowRule::Listeners(group) => Some((group_name(*group), Set::Listeners)),
        AllowRule::Peers(Peers::Any, _)
        | AllowRule::Dns(_)
        | AllowRule::LocalDns(..)
        | AllowRule::MachinePort(_)
        | AllowRule::NodePodPort(_)
        | AllowRule::Everything
        | AllowRule::Api => None,
    }
}

/// Encodes a group member as a set key. Each part of a key starts at a multiple of four bytes.
fn key_of(member: &Member) -> Vec<u8> {
    let mut key = octets(member.address);
    if let Some((protocol, port)) = member.port {
        let [high, low] = port.to_be_bytes();
        key.extend([protocol.number(), 0, 0, 0, high, low, 0, 0]);
    }
    key
}

/// A builder for an incremental update of one IP family's table.
pub(super) struct TableDiff<'a> {
    pub(super) change: &'a mut Transaction,
    pub(super) family: Family,
    pub(super) networks: &'a NetworkRanges,
    pub(super) names: &'a NameHasher,
}

impl TableDiff<'_> {
    /// Writes the changes from `old` to `new`, and returns whether they may revoke any access.
    pub(super) fn write(&mut self, old: &Contents, new: &Contents) -> bool {
        for (name, set) in new.sets.iter().filter(|(name, _)| !old.sets.contains_key(*name)) {
            self.add_set(name, set);
        }
        for (name, chain) in new.chains.iter().filter(|(name, _)| !old.chains.contains_key(*name)) {
            self.add_chain(name, chain.peer, &chain.allowed);
        }
        self.update_nodes(&old.nodes, &new.nodes);
        let revokes = self.update_elements(old, new);
        for name in old.chains.keys().filter(|name| !new.chains.contains_key(*name)) {
            self.change.delete_chain(name);
        }
        for name in old.sets.keys().filter(|name| !new.sets.contains_key(*name)) {
            delete_set(self.change, self.family, name);
        }
        revokes
    }

    fn update_nodes(&mut self, old: &Arc<BTreeSet<IpAddr>>, new: &Arc<BTreeSet<IpAddr>>) {
        if Arc::ptr_eq(old, new) {
            return;
        }
        let family = self.family;
        let key =
            |address: &IpAddr| (Family::from_address(*address) == family).then(|| octets(*address));
        self.change.delete_elements(NODES, old.difference(new).filter_map(key));
        self.change
            .add_elements(NODES, new.difference(old).filter_map(key).map(|key| (key, Value::None)));
    }

    /// Updates set elements and returns whether that may revoke any access. Removals come first, because an address may move
    /// between pods.
    fn update_elements(&mut self, old: &Contents, new: &Contents) -> bool {
        // Group members that have left a set which remains.
        let members = old.members_missing_from(new, new, self.family);
        let mut revokes = !members.is_empty();
        for (set, keys) in members {
            self.change.delete_elements(&set, keys);
        }
        for ((set, key), _) in
            old.pods.iter().filter(|(key, target)| new.pods.get(*key) != Some(*target))
        {
            self.change.delete_elements(set, [key]);
            revokes = true;
        }
        for ((set, key), target) in
            new.pods.iter().filter(|(key, target)| old.pods.get(*key) != Some(*target))
        {
            let value = match target {
                Target::None => Value::None,
                Target::Open => Value::Verdict(Verdict::Return),
                Target::Chain(name) => Value::Verdict(Verdict::Goto(name)),
            };
            self.change.add_elements(set, [(key, value)]);
        }
        let exceptions = new.chains.values().flat_map(|chain| list_exceptions(&chain.allowed));
        let denying_sets: BTreeSet<String> = exceptions.map(group_name).collect();
        for (set, keys) in new.members_missing_from(old, new, self.family) {
            revokes |= denying_sets.contains(&set);
            self.change.add_elements(&set, keys.into_iter().map(|key| (key, Value::None)));
        }
        revokes
    }

    /// Creates a set: of addresses, of listeners (address, protocol and port), or of address ranges with its elements.
    fn add_set(&mut self, name: &str, set: &Set) {
        const INTERVAL: u32 = 4;
        let address = address_type(self.family);
        // In a concatenated key, the protocol and the port take 4 bytes each.
        let listener = [address.id, data_type::PROTOCOL, data_type::PORT];
        let (key, flags) = match set {
            Set::Addresses => (address, 0),
            Set::Listeners => {
                (DataType { id: data_type::joined(&listener), bytes: address.bytes + 8 }, 0)
            }
            Set::Ranges(_) => (address, INTERVAL),
        };
        self.change.set(name, SetType { key, value: None, flags });
        if let Set::Ranges(ranges) = set {
            self.add_ranges(name, ranges);
        }
    }

    /// Encodes each range as two elements: its start and, unless it overflows, its exclusive end. Attribute numbers are
    /// those of `nft_set_elem_list_attributes` (1 table, 2 set, 3 elements) and `nft_set_elem_attributes` (1 key, 3
    /// flags).
    fn add_ranges(&mut self, set: &str, ranges: &[(IpAddr, IpAddr)]) {
        const INTERVAL_END: u32 = 1;
        let family = self.family;
        let ranges: Vec<_> =
            ranges.iter().filter(|(first, _)| Family::from_address(*first) == family).collect();
        for chunk in ranges.chunks(RANGES_PER_MESSAGE) {
            self.change.batch.create(Kind::NewElement, |message| {
                message.string(1, table_of(family).name).string(2, set).nest(3, |list| {
                    for (first, last) in chunk {
                        list.nest(1, |element| {
                            element.data(1, &octets(*first));
                        });
                        let Some(end) = next_address(*last) else { continue };
                        list.nest(1, |element| {
                            element.data(1, &end).number(3, INTERVAL_END);
                        });
                    }
                });
            });
        }
    }

    /// Writes the chain of one allow list: it returns for an allowed packet and drops the others. `peer` is the other
    /// end of the pod's connection: the client for ingress, the server for egress.
    fn add_chain(&mut self, name: &str, peer: AddressField, allowed: &AllowList) {
        self.change.chain(name);
        let family = self.family;
        let dns = self.networks.dns;
        let mut chain = Chain { change: &mut *self.change, family, name };
        let reason =
            if peer == AddressField::Client { DropReason::Ingress } else { DropReason::Egress };
        for group in list_exceptions(allowed) {
            chain.then(reason.verdict(), |rule| {
                rule.address_in_set(peer, &group_name(group));
            });
        }
        if allowed.contains(&AllowRule::Everything) {
            chain.otherwise(Verdict::Return);
            return;
        }
        if peer == AddressField::Server {
            decide_api(&mut chain, self.networks, allowed.contains(&AllowRule::Api));
        } else {
            decide_local_dns(&mut chain, allowed);
        }
        // The rules without the nodes' pod addresses are sorted last.
        let mut excludes_nodes = false;
        for allow in allowed.iter() {
            let set = set_of(allow, self.names).map(|(name, _)| name);
            if matches!(allow, AllowRule::RangesWithoutNodes(..)) && !excludes_nodes {
                decide_nodes(&mut chain, self.networks, None, DropReason::Egress.verdict());
                excludes_nodes = true;
            }
            match allow {
                AllowRule::MachinePort(ports) => chain.then(Verdict::Return, |rule| {
                    rule.served_at(*ports).address_in_set(peer, NODES);
                }),
                AllowRule::NodePodPort(ports) => {
                    decide_nodes(&mut chain, self.networks, Some(*ports), Verdict::Return);
                }
                AllowRule::Peers(_, ports) | AllowRule::RangesWithoutNodes(_, ports) => {
                    chain.then(Verdict::Return, |rule| {
                        if let Some(ports) = ports {
                            rule.served_at(*ports);
                        }
                        if let Some(set) = &set {
                            rule.address_in_set(peer, set);
                        }
                    });
                }
                AllowRule::Listeners(group) => chain.then(Verdict::Return, |rule| {
                    rule.served_by(&group_name(*group));
                }),
                // Cluster DNS queries bypass conntrack.
                AllowRule::Dns(protocol) if Family::from_address(dns) == family => {
                    chain.then(Verdict::Return, |rule| {
                        rule.address(AddressField::Destination, Equal, &octets(dns))
                            .destination_port(*protocol, DNS_PORT);
                    });
                }
                AllowRule::Dns(_)
                | AllowRule::LocalDns(..)
                | AllowRule::Api
                | AllowRule::Except(_)
                | AllowRule::Everything => {}
            }
        }
        chain.otherwise(reason.verdict());
    }
}

fn list_exceptions(allowed: &AllowList) -> impl Iterator<Item = Group> {
    allowed
        .iter()
        .filter_map(|allow| if let AllowRule::Except(group) = allow { Some(*group) } else { None })
}

/// Writes the egress verdict for the API at the nodes' own pod addresses, which an address range for pods must not
/// open.
fn decide_api(chain: &mut Chain<'_>, networks: &NetworkRanges, is_allowed: bool) {
    let verdict = if is_allowed { Verdict::Return } else { DropReason::Egress.verdict() };
    let port = Ports { protocol: Protocol::Tcp, first: networks.api_port, last: networks.api_port };
    decide_nodes(chain, networks, Some(port), verdict);
}

/// Writes the egress verdict for some or all ports of the nodes' own pod addresses.
fn decide_nodes(
    chain: &mut Chain<'_>,
    networks: &NetworkRanges,
    ports: Option<Ports>,
    verdict: Verdict<'_>,
) {
    let Some(node_pods) = of_family(&networks.node_pods, chain.family).next() else { return };
    for range in of_family(&networks.cluster_pods, chain.family) {
        chain.then(verdict, |rule| {
            if let Some(ports) = ports {
                rule.served_at(ports);
            }
            rule.address_in_range(AddressField::Server, range)
                .is_node_address(AddressField::Server, node_pods);
        });
    }
}

/// Writes the ingress verdicts for this node's cluster DNS server.
fn decide_local_dns(chain: &mut Chain<'_>, allowed: &AllowList) {
    for allow in allowed.iter() {
        if let AllowRule::LocalDns(family, ports) = allow
            && *family == chain.family
        {
            chain.then(Verdict::Return, |rule| {
                rule.sent_by(DNS_USER);
                if let Some(ports) = ports {
                    rule.served_at(*ports);
                }
            });
        }
    }
    chain.then(DropReason::Ingress.verdict(), |rule| {
        rule.sent_by(DNS_USER);
    });
}

/// Deletes a set, which no rule may still reference.
pub(super) fn delete_set(change: &mut Transaction, family: Family, name: &str) {
    change.batch.delete(Kind::DeleteSet, |message| {
        message.string(1, table_of(family).name).string(2, name);
    });
}
