//! For each port and host one list of rules, in the order of their precedence, so that the proxy has nothing to weigh.
//!
//! A host gets its own rules first, then those for wildcards and for all hosts. But only rules of the namespaces that have the host, and
//! of each Gateway only those of the narrowest listener for it: what finds no rule there finds none.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use jiff::Timestamp;
use podium_gateway::table::{Port, TlsMode, VirtualHost, covering};

use crate::host_ownership::HostOwners;

/// A Gateway, by namespace and name; all Ingresses of a namespace are one without a name.
pub(crate) type Owner = (String, String);

/// Where something is listened for.
#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) owner: Owner,
    pub(crate) port: u16,
    pub(crate) host: String,
    pub(crate) door: TlsMode,
    pub(crate) made: Option<Timestamp>,
}

/// A rule for a host.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) owner: Owner,
    pub(crate) port: u16,
    /// The host of the listener that it is attached to; of an Ingress, whichever has the host.
    pub(crate) listener: Option<String>,
    pub(crate) host: String,
    pub(crate) rank: Rank,
}

/// The smaller comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    pub(crate) precision: Reverse<Specificity>,
    pub(crate) made: Option<Timestamp>,
    /// Rules are added in the order of their objects' names, and as they stand in them.
    pub(crate) rule: usize,
}

/// How much a rule asks of a request, the weightiest first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Specificity {
    pub(crate) path: PathKind,
    pub(crate) path_bytes: usize,
    pub(crate) method_bytes: usize,
    pub(crate) headers: usize,
    pub(crate) parameters: usize,
}

/// From the vaguest on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathKind {
    /// The default backend of an Ingress.
    Any,
    #[default]
    Prefix,
    Expression,
    Exact,
}

/// What names one host of one port.
#[derive(Default)]
struct HostEntries {
    listeners: Vec<Listener>,
    entries: Vec<Entry>,
    /// If nothing does: the namespace that has the host by another port.
    owner: Option<String>,
}

/// None, if there is no rule on any.
pub(crate) fn of(
    mut listeners: Vec<Listener>,
    mut entries: Vec<Entry>,
    hosts: &HostOwners,
) -> BTreeMap<u16, Port> {
    listeners.sort_by_key(|listener| listener.made);
    entries.sort_by_key(|entry| entry.rank);
    let mut named = BTreeMap::<u16, BTreeMap<String, HostEntries>>::new();
    for it in listeners.into_iter().filter(|it| hosts.has(&it.owner.0, &it.host)) {
        named.entry(it.port).or_default().entry(it.host.clone()).or_default().listeners.push(it);
    }
    for it in entries.into_iter().filter(|it| hosts.has(&it.owner.0, &it.host)) {
        if let Some(of_port) = named.get_mut(&it.port) {
            of_port.entry(it.host.clone()).or_default().entries.push(it);
        }
    }
    for of_port in named.values_mut() {
        for (host, owner) in &hosts.owners {
            let unnamed = || HostEntries { owner: Some(owner.clone()), ..HostEntries::default() };
            of_port.entry(host.clone()).or_insert_with(unnamed);
        }
    }
    let port = |named: &BTreeMap<String, HostEntries>| {
        let sites = named.keys().filter_map(|host| Some((host.clone(), site(named, host)?)));
        let sites: BTreeMap<String, VirtualHost> = sites.collect();
        let mut listeners = named.values().flat_map(|it| &it.listeners);
        Port { is_secure: listeners.any(|it| it.door != TlsMode::Plain), sites }
    };
    let mut ports: BTreeMap<_, _> = named.iter().map(|(number, it)| (*number, port(it))).collect();
    let has_rules = ports.values().flat_map(|it| it.sites.values()).any(|it| !it.rules.is_empty());
    ports.retain(|_, port| has_rules && !port.sites.is_empty());
    ports
}

fn site(named: &BTreeMap<String, HostEntries>, host: &str) -> Option<VirtualHost> {
    let own = named.get(host)?;
    let mut namespaces: BTreeSet<&String> = own.entries.iter().map(|it| &it.owner.0).collect();
    if !host.is_empty() || namespaces.is_empty() {
        namespaces.extend(own.listeners.iter().map(|it| &it.owner.0));
    }
    namespaces.extend(&own.owner);
    let wider: Vec<&HostEntries> = covering(host).filter_map(|host| named.get(&*host)).collect();
    let listeners = wider.iter().flat_map(|named| &named.listeners);
    let mut listeners: Vec<_> = listeners.filter(|it| namespaces.contains(&it.owner.0)).collect();
    let Some(&first) = listeners.first() else {
        // Or it would fall to another namespace's rules for all hosts. On a port for TLS this door is shut.
        let is_covered = wider.iter().any(|named| !named.listeners.is_empty());
        return is_covered.then(|| VirtualHost { door: TlsMode::Plain, rules: Vec::new() });
    };
    // All hosts are nobody's, but a certificate is.
    if host.is_empty() && first.door != TlsMode::Plain {
        listeners.retain(|listener| listener.owner.0 == first.owner.0);
    }
    let counts = |entry: &&Entry| {
        listeners.iter().find(|listener| listener.owner == entry.owner).is_some_and(|narrowest| {
            entry.listener.as_ref().is_none_or(|host| *host == narrowest.host)
                && discriminant(&narrowest.door) == discriminant(&first.door)
        })
    };
    let entries = wider.iter().flat_map(|named| &named.entries).filter(counts);
    Some(VirtualHost { door: first.door.clone(), rules: entries.map(|it| it.rank.rule).collect() })
}
