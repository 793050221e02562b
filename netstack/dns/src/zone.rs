//! The cluster DNS zone: answers queries for cluster names from an in-memory view of the Services, without I/O. It is
//! the counterpart of CoreDNS' kubernetes plugin.
//!
//! ```text
//!  cluster.local                        SOA, NS
//!   ├─ dns-version                      TXT
//!   ├─ ns.dns                           the name server's address
//!   ├─ 10-1-2-3.NAMESPACE.pod           that address
//!   └─ SERVICE.NAMESPACE.svc            its addresses, its pods' if it is headless, or an alias
//!       ├─ HOSTNAME or 10-1-2-3         one of its pods
//!       └─ _PORT._PROTOCOL              SRV
//! ```
//!
//! Records are not stored: each query is parsed and costs one Service lookup. The parent domains of an existing name
//! never get NXDOMAIN (RFC 8020). Names are lower case, without the trailing dot.

mod aliases;
mod custom;
mod networks;
mod reverse;
mod service;

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use self::aliases::Aliases;
pub use self::custom::CustomNames;
pub use self::networks::Membership;
use self::networks::Networks;
use self::service::Entry;
pub use self::service::{Backend, Port, Service, ServiceKind};

/// The version of the Kubernetes DNS specification, published in the `dns-version` record.
const SCHEMA_VERSION: &str = "1.1.0";

/// The data of a record other than A or AAAA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordData {
    /// A CNAME record.
    Alias(String),
    /// A PTR record.
    Pointer(String),
    /// An SRV record, with the addresses of its target.
    Server { port: u16, target: String, addresses: Arc<[IpAddr]> },
    /// A TXT record.
    Text(&'static str),
    /// An NS record.
    NameServer(String),
    /// An SOA record.
    Authority,
}

/// The record type of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryType {
    V4,
    V6,
    Alias,
    Pointer,
    /// An SRV query, with the maximum number of records that fit in the response.
    Servers(usize),
    Text,
    NameServer,
    Authority,
    /// Any other record type. The name may exist, but the zone has no records of that type.
    Other,
}

/// The result of a zone lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer<'a> {
    /// Addresses of the queried IP family.
    Addresses(Cow<'a, [IpAddr]>),
    Records(Vec<RecordData>),
    /// A CNAME whose target must be looked up next.
    Alias(std::borrow::Cow<'a, str>),
    /// The name exists but has no records of the queried type.
    NoData,
    /// The name does not exist.
    NoSuchName,
    /// The name may exist, but the initial sync is incomplete.
    NotKnownYet,
    /// The name is outside this zone.
    OutOfZone,
}

/// The DNS zone of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Zone {
    domain: String,
    /// The Services that have DNS records, by `name.namespace`.
    services: HashMap<Box<str>, Entry>,
    /// The number of Services with DNS records in each namespace.
    namespaces: HashMap<Box<str>, usize>,
    /// Each address with its PTR target name, shortened to the part before `.svc`.
    pointers: BTreeSet<(IpAddr, Box<str>)>,
    /// The cluster's CIDRs as network and prefix length.
    ranges: Vec<(IpAddr, u8)>,
    custom: CustomNames,
    aliases: Aliases,
    networks: Networks,
    server_addresses: Vec<IpAddr>,
    is_synced: bool,
}

impl Zone {
    /// Creates an empty zone served at the addresses `server_addresses`. `domain` is usually `cluster.local`.
    #[must_use]
    pub fn new(domain: &str, server_addresses: &[IpAddr]) -> Self {
        Self {
            domain: normalize(domain),
            services: HashMap::new(),
            namespaces: HashMap::new(),
            pointers: BTreeSet::new(),
            ranges: Vec::new(),
            server_addresses: sorted(server_addresses.to_vec()),
            custom: CustomNames::default(),
            aliases: Aliases::default(),
            networks: Networks::default(),
            is_synced: false,
        }
    }

    /// Marks the initial sync as complete. Until then the zone returns no NXDOMAIN, which clients would cache.
    pub fn set_synced(&mut self) {
        self.is_synced = true;
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Creates an empty zone with the same domain and server addresses.
    pub(crate) fn to_empty(&self) -> Self {
        Self::new(&self.domain, &self.server_addresses)
    }

    /// Sets the cluster's CIDRs. Reverse lookups within them are never forwarded.
    pub fn set_ranges(&mut self, ranges: Vec<(IpAddr, u8)>) {
        self.ranges = ranges;
    }

    pub fn set_custom(&mut self, custom: CustomNames) {
        self.custom = custom;
    }

    /// Replaces a Service's aliases. They are independent of [`Self::replace`] and [`Self::remove`].
    pub fn set_aliases(&mut self, namespace: &str, name: &str, aliases: &[String]) {
        self.aliases.replace(namespace, name, aliases);
    }

    /// Sets or ends a namespace's membership in a network, whose name is one DNS label.
    pub fn set_membership(
        &mut self,
        namespace: &str,
        network: &str,
        membership: Option<Membership>,
    ) {
        self.networks.set(namespace, network, membership);
    }

    /// Adds a Service, or replaces the Service with the same namespace and name.
    pub fn replace(&mut self, service: Service) {
        self.remove(&service.namespace, &service.name);
        let key = format!("{}.{}", service.name, service.namespace);
        let namespace = service.namespace.as_str().into();
        let Some(entry) = Entry::new(service) else { return };
        *self.namespaces.entry(namespace).or_default() += 1;
        self.pointers.extend(entry.pointers(&key));
        self.services.insert(key.into(), entry);
    }

    /// Removes a Service if it exists.
    pub fn remove(&mut self, namespace: &str, name: &str) {
        let key = format!("{name}.{namespace}");
        let Some(entry) = self.services.remove(key.as_str()) else { return };
        for pointer in entry.pointers(&key) {
            self.pointers.remove(&pointer);
        }
        match self.namespaces.get_mut(namespace) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(self.namespaces.remove(namespace)),
        }
    }

    pub(crate) fn domain(&self) -> &str {
        &self.domain
    }

    /// The zone apex for a name that this zone answered.
    pub(crate) fn apex(&self, name: &str) -> &str {
        reverse::apex(name).unwrap_or(&self.domain)
    }

    /// Looks up a name normalized by [`normalize`].
    pub(crate) fn lookup(&self, name: &str, kind: QueryType) -> Answer<'_> {
        let answer = match (below(name, &self.domain), reverse::apex(name)) {
            (Some(inside), _) => self.lookup_in_domain(inside, name, kind),
            (None, Some(_)) => self.lookup_pointer(name, kind),
            (None, None) => Answer::OutOfZone,
        };
        match answer {
            Answer::NoSuchName if !self.is_synced => Answer::NotKnownYet,
            Answer::NoSuchName | Answer::OutOfZone => {
                self.custom.lookup(name, kind).unwrap_or(answer)
            }
            answer => answer,
        }
    }

    /// Looks up a name in the cluster domain. `inside` is the part of `name` before that domain.
    fn lookup_in_domain(&self, inside: &str, name: &str, kind: QueryType) -> Answer<'_> {
        let (rest, last) = inside.rsplit_once('.').unwrap_or(("", inside));
        match (rest, last, kind) {
            ("", "", QueryType::Authority) => Answer::Records(vec![RecordData::Authority]),
            ("", "", QueryType::NameServer) => {
                Answer::Records(vec![RecordData::NameServer(format!("ns.dns.{}", self.domain))])
            }
            ("", "dns-version", QueryType::Text) => {
                Answer::Records(vec![RecordData::Text(SCHEMA_VERSION)])
            }
            ("", "" | "dns-version" | "dns" | "pod" | "svc", _) => Answer::NoData,
            ("ns", "dns", _) => addresses(&self.server_addresses, kind),
            (_, "svc", _) => match self.lookup_service(rest, name, kind) {
                Answer::NoSuchName => self.lookup_alias(rest, kind),
                answer => answer,
            },
            (_, "pod", _) => pod(rest, kind),
            _ => Answer::NoSuchName,
        }
    }

    /// Looks up a Service name. `rest` is the part of `name` before `.svc`.
    fn lookup_service(&self, rest: &str, name: &str, kind: QueryType) -> Answer<'_> {
        let mut dots = rest.rmatch_indices('.').map(|(dot, _)| dot);
        let (prefix, key_start) = match (dots.next(), dots.next()) {
            (None, _) if self.namespaces.contains_key(rest) => return Answer::NoData,
            (None, _) => return Answer::NoSuchName,
            (Some(_), None) => ("", 0),
            (Some(_), Some(dot)) => (&rest[..dot], dot + 1),
        };
        match self.services.get(&rest[key_start..]) {
            Some(entry) => entry.lookup(prefix, &name[key_start..], kind),
            None => Answer::NoSuchName,
        }
    }

    /// Looks up `alias.namespace`, which has the addresses of all Services with that alias, also in the namespace's peers.
    fn lookup_alias(&self, rest: &str, kind: QueryType) -> Answer<'_> {
        /// Bounds the work per query. Tenants control the number of Services with one alias, and their endpoints.
        const COUNT_MAX: usize = 256;
        let peer_aliases = self.networks.list_peer_aliases(rest).into_iter().flatten();
        let of_peers = peer_aliases.take(COUNT_MAX).flat_map(|alias| self.aliases.services(&alias));
        let keys = self.aliases.services(rest).chain(of_peers);
        let entries = keys.take(COUNT_MAX).filter_map(|key| self.services.get(key));
        let mut addresses = entries.flat_map(Entry::addresses).copied().take(COUNT_MAX).peekable();
        if addresses.peek().is_none() {
            Answer::NoSuchName
        } else {
            computed_addresses(addresses, kind)
        }
    }

    /// Looks up a reverse name. An unknown address is forwarded unless it is in one of the cluster's CIDRs.
    fn lookup_pointer(&self, name: &str, kind: QueryType) -> Answer<'_> {
        /// The maximum PTR records per address. Tenants control endpoints, so any number of names may share one.
        const NAMES_MAX: usize = 16;
        let Some(address) = reverse::address(name) else { return Answer::OutOfZone };
        let pointers = self.pointers.range((address, Box::default())..);
        let pointers = pointers.take_while(|(other, _)| *other == address).take(NAMES_MAX);
        let names: Vec<RecordData> = pointers
            .map(|(_, name)| RecordData::Pointer(format!("{name}.svc.{}", self.domain)))
            .collect();
        if names.is_empty() {
            let is_in_cluster = self.ranges.iter().any(|range| reverse::contains(*range, address));
            return if is_in_cluster { Answer::NoSuchName } else { Answer::OutOfZone };
        }
        if kind == QueryType::Pointer { Answer::Records(names) } else { Answer::NoData }
    }
}

/// A name in lower case, without the trailing dot.
pub(crate) fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// The part of `name` before `domain`: empty for the domain itself, and `None` if the name is not in the domain.
fn below<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    let before = name.strip_suffix(domain)?;
    if before.is_empty() { Some("") } else { before.strip_suffix('.') }
}

/// Looks up `10-1-2-3.namespace`. Such names resolve in every namespace, whether or not the pod exists.
fn pod(rest: &str, kind: QueryType) -> Answer<'static> {
    let Some((label, namespace)) = rest.split_once('.') else { return Answer::NoData };
    match service::undashed(label) {
        Some(address) if !namespace.contains('.') => {
            computed_addresses([address].into_iter(), kind)
        }
        Some(_) | None => Answer::NoSuchName,
    }
}

/// Sorts and deduplicates addresses, IPv4 first.
fn sorted(mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

/// The answer for a name that has only these [`sorted`] addresses.
fn addresses(all: &[IpAddr], kind: QueryType) -> Answer<'_> {
    match (kind, all.split_at(all.partition_point(IpAddr::is_ipv4))) {
        (QueryType::V4, (found @ [_, ..], _)) | (QueryType::V6, (_, found @ [_, ..])) => {
            Answer::Addresses(found.into())
        }
        _ => Answer::NoData,
    }
}

/// The answer for a name whose addresses are computed rather than stored.
fn computed_addresses(all: impl Iterator<Item = IpAddr>, kind: QueryType) -> Answer<'static> {
    match addresses(&sorted(all.collect()), kind) {
        Answer::Addresses(found) => Answer::Addresses(found.into_owned().into()),
        _ => Answer::NoData,
    }
}

#[cfg(test)]
mod tests;
