//! The policy-dependent nftables sets and chains of the NetworkPolicy firewall: builds them from [`Rules`] and updates them incrementally.
//!
//! Pod chains and range sets are named by a hash of their content, so they are only created and deleted, never modified.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;

use podium_sandbox::DNS_USER;

use super::base_chains::{EGRESS, INGRESS, LINKS, METADATA, NODES, of_family};
use super::drops::DropReason;
use super::matches::{AddressField, Chain, LINK_BYTES, address_type, after, table_of};
use super::{AllowList, AllowRule, Group, Member, NetworkRanges, Peers, Ports, Rules};
use crate::ip_family::octets;
use crate::nft::expression::Verdict;
use crate::nft::message::Kind;
use crate::nft::transaction::{SetType, Transaction, Value, data_type};
use crate::{Family, Protocol};

const DNS_PORT: u16 = 53;
/// The most address ranges per netlink message. A message's element list holds 64 KiB, and a range takes at most 64 bytes.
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

/// The rule-dependent contents of one IP family's table.
#[derive(Debug, Default)]
pub(super) struct Contents {
    sets: BTreeMap<String, Set>,
    /// Each chain's rules, with the address field that holds the pod's peer.
    chains: BTreeMap<String, (AddressField, AllowList)>,
    /// The elements of the fixed sets for this node's pods.
    pods: BTreeMap<(&'static str, Vec<u8>), Target>,
    nodes: Arc<BTreeSet<IpAddr>>,
    members: BTreeMap<Arc<str>, Arc<BTreeSet<Member>>>,
}

/// Derives names with a keyed hash, so that a tenant cannot craft rules that collide with another tenant's.
#[derive(Debug, Default)]
pub(super) struct NameHasher(RandomState);

impl NameHasher {
    fn of_chain(&self, map: &str, allowed: &AllowList) -> String {
        format!("{map}-{:016x}", self.0.hash_one(allowed))
    }

    fn of_ranges(&self, ranges: &Ranges) -> String {
        format!("ranges-{:016x}", self.0.hash_one(ranges))
    }
}

fn group_name(group: Group) -> String {
    format!("group-{}", group.0)
}

impl Contents {
    pub(super) fn of(rules: &Rules, family: Family, names: &NameHasher) -> Self {
        let (nodes, members) = (Arc::clone(&rules.nodes), rules.members.clone());
        let mut contents = Self { nodes, members, ..Self::default() };
        for (address, guard) in rules.pods.iter().filter(|(it, _)| Family::of(**it) == family) {
            let key = octets(*address);
            let mut link = guard.link.clone().into_bytes();
            link.resize(LINK_BYTES, 0);
            contents.pods.insert((LINKS, [link, key.clone()].concat()), Target::None);
            if guard.metadata {
                contents.pods.insert((METADATA, key.clone()), Target::None);
            }
            for (map, peer, allowed) in [
                (INGRESS, AddressField::Client, &guard.ingress),
                (EGRESS, AddressField::Server, &guard.egress),
            ] {
                let target = allowed.as_ref().map_or(Target::Open, |allowed| {
                    let name = names.of_chain(map, allowed);
                    contents.chains.insert(name.clone(), (peer, Arc::clone(allowed)));
                    Target::Chain(name)
                });
                contents.pods.insert((map, key.clone()), target);
            }
        }
        let allows = contents.chains.values().flat_map(|(_, allowed)| allowed.iter());
        contents.sets = allows.filter_map(|allow| set_of(allow, names)).collect();
        contents
    }

    /// Returns the pod group members that `self` has and `other` lacks, by set name. Only sets that exist in both `self` and `within`
    /// count.
    fn members_missing_from(
        &self,
        other: &Self,
        within: &Self,
        family: Family,
    ) -> BTreeMap<String, Vec<Vec<u8>>> {
        let none = Arc::default();
        let mut beyond = BTreeMap::<Group, Vec<Vec<u8>>>::new();
        // A set that exists on one side only is created or deleted with all its members.
        let is_new = |group| !other.sets.contains_key(&group_name(group));
        let has_new = self.sets.keys().any(|name| !other.sets.contains_key(name));
        for (part, members) in &self.members {
            let others = other.members.get(part).unwrap_or(&none);
            if !has_new && Arc::ptr_eq(members, others) {
                continue;
            }
            let members = members.iter().filter(|it| Family::of(it.address) == family);
            for member in members.filter(|it| !others.contains(it) || (has_new && is_new(it.group)))
            {
                beyond.entry(member.group).or_default().push(key_of(member));
            }
        }
        let named = beyond.into_iter().map(|(group, keys)| (group_name(group), keys));
        named
            .filter(|(name, _)| self.sets.contains_key(name) && within.sets.contains_key(name))
            .collect()
    }
}

/// The set that a rule references.
fn set_of(allow: &AllowRule, names: &NameHasher) -> Option<(String, Set)> {
    match allow {
        AllowRule::Peers(Peers::Group(group), _) => Some((group_name(*group), Set::Addresses)),
        AllowRule::Peers(Peers::Ranges(ranges), _) => {
            Some((names.of_ranges(ranges), Set::Ranges(Arc::clone(ranges))))
        }
        AllowRule::Listeners(group) => Some((group_name(*group), Set::Listeners)),
        AllowRule::Peers(Peers::Any, _)
        | AllowRule::Dns(_)
        | AllowRule::LocalDns(..)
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
        for (name, (peer, allowed)) in
            new.chains.iter().filter(|(it, _)| !old.chains.contains_key(*it))
        {
            self.add_chain(name, *peer, allowed);
        }
        self.nodes(&old.nodes, &new.nodes);
        let revokes = self.elements(old, new);
        for name in old.chains.keys().filter(|name| !new.chains.contains_key(*name)) {
            self.change.delete_chain(name);
        }
        for name in old.sets.keys().filter(|name| !new.sets.contains_key(*name)) {
            delete_set(self.change, self.family, name);
        }
        revokes
    }

    fn nodes(&mut self, old: &Arc<BTreeSet<IpAddr>>, new: &Arc<BTreeSet<IpAddr>>) {
        if Arc::ptr_eq(old, new) {
            return;
        }
        let family = self.family;
        let key = |address: &IpAddr| (Family::of(*address) == family).then(|| octets(*address));
        self.change.delete_elements(NODES, old.difference(new).filter_map(key));
        self.change
            .add_elements(NODES, new.difference(old).filter_map(key).map(|it| (it, Value::None)));
    }

    /// Updates set elements and returns whether any were removed. Removals come first, because an address may move between pods.
    fn elements(&mut self, old: &Contents, new: &Contents) -> bool {
        let members = old.members_missing_from(new, new, self.family);
        let mut revokes = !members.is_empty();
        for (set, keys) in members {
            self.change.delete_elements(&set, keys);
        }
        for ((set, key), _) in old.pods.iter().filter(|(key, it)| new.pods.get(*key) != Some(*it)) {
            self.change.delete_elements(set, [key]);
            revokes = true;
        }
        for ((set, key), target) in
            new.pods.iter().filter(|(key, it)| old.pods.get(*key) != Some(*it))
        {
            let value = match target {
                Target::None => Value::None,
                Target::Open => Value::Verdict(Verdict::Return),
                Target::Chain(name) => Value::Verdict(Verdict::Goto(name)),
            };
            self.change.add_elements(set, [(key, value)]);
        }
        for (set, keys) in new.members_missing_from(old, new, self.family) {
            self.change.add_elements(&set, keys.into_iter().map(|key| (key, Value::None)));
        }
        revokes
    }

    fn add_set(&mut self, name: &str, set: &Set) {
        const INTERVAL: u32 = 4;
        let address = address_type(self.family);
        let listener = [address.0, data_type::PROTOCOL, data_type::PORT];
        let (key, flags) = match set {
            Set::Addresses => (address, 0),
            Set::Listeners => ((data_type::joined(&listener), address.1 + 8), 0),
            Set::Ranges(_) => (address, INTERVAL),
        };
        self.change.set(name, SetType { key, value: None, flags });
        if let Set::Ranges(ranges) = set {
            self.add_ranges(name, ranges);
        }
    }

    /// Encodes each range as two elements: its start and, unless it overflows, its exclusive end.
    fn add_ranges(&mut self, set: &str, ranges: &[(IpAddr, IpAddr)]) {
        const INTERVAL_END: u32 = 1;
        let family = self.family;
        let ranges: Vec<_> =
            ranges.iter().filter(|(first, _)| Family::of(*first) == family).collect();
        for part in ranges.chunks(RANGES_PER_MESSAGE) {
            let bounds = part.iter().flat_map(|(first, last)| {
                [Some((octets(*first), 0)), after(*last).map(|end| (end, INTERVAL_END))]
            });
            self.change.batch.create(Kind::NewElement, |it| {
                it.string(1, table_of(family).name).string(2, set).nest(3, |it| {
                    for (key, flags) in bounds.flatten() {
                        it.nest(1, |it| {
                            it.nest(1, |it| {
                                it.bytes(1, &key);
                            });
                            if flags != 0 {
                                it.number(3, flags);
                            }
                        });
                    }
                });
            });
        }
    }

    fn add_chain(&mut self, name: &str, peer: AddressField, allowed: &AllowList) {
        self.change.chain(name);
        let (family, dns) = (self.family, self.networks.dns);
        let mut chain = Chain { change: &mut *self.change, family, name };
        if peer == AddressField::Server {
            decide_api(&mut chain, self.networks, allowed.contains(&AllowRule::Api));
        } else {
            decide_local_dns(&mut chain, allowed);
        }
        for allow in allowed.iter() {
            let set = set_of(allow, self.names).map(|(name, _)| name);
            match allow {
                AllowRule::Peers(_, ports) => chain.then(Verdict::Return, |it| {
                    if let Some(ports) = ports {
                        it.served_at(*ports);
                    }
                    if let Some(set) = &set {
                        it.among(peer, set);
                    }
                }),
                AllowRule::Listeners(group) => chain.then(Verdict::Return, |it| {
                    it.served_by(&group_name(*group));
                }),
                // Cluster DNS queries bypass conntrack.
                AllowRule::Dns(protocol) if Family::of(dns) == family => {
                    chain.then(Verdict::Return, |it| {
                        it.is(AddressField::Destination, true, &octets(dns))
                            .destination_port(*protocol, DNS_PORT);
                    });
                }
                AllowRule::Dns(_) | AllowRule::LocalDns(..) | AllowRule::Api => {}
            }
        }
        let reason =
            if peer == AddressField::Client { DropReason::Ingress } else { DropReason::Egress };
        chain.otherwise(reason.verdict());
    }
}

/// Writes the egress verdict for the API at the nodes' own pod addresses, which an address range for pods must not open.
fn decide_api(chain: &mut Chain<'_>, networks: &NetworkRanges, is_allowed: bool) {
    let Some(own) = of_family(&networks.node_pods, chain.family).next() else { return };
    let verdict = if is_allowed { Verdict::Return } else { DropReason::Egress.verdict() };
    let port = Ports { protocol: Protocol::Tcp, first: networks.api_port, last: networks.api_port };
    for range in of_family(&networks.cluster_pods, chain.family) {
        chain.then(verdict, |rule| {
            rule.served_at(port)
                .within(AddressField::Server, range)
                .is_node_address(AddressField::Server, own);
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
    change.batch.delete(Kind::DeleteSet, |it| {
        it.string(1, table_of(family).name).string(2, name);
    });
}
