//! Virtual host construction: one rule list per port and host, sorted by precedence so that the proxy can take the first match.
//!
//! A host's own rules come first, then wildcard and catch-all rules. Only rules from namespaces that may serve the host apply, and for each
//! Gateway only those of its most specific matching listener. Requests do not fall through to other listeners.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use jiff::Timestamp;
use podium_gateway::table::{Port, TlsMode, VirtualHost, covering};

use crate::host_ownership::HostOwners;

/// A Gateway's namespace and name. A namespace's Ingresses count as one Gateway with an empty name.
pub(crate) type Owner = (String, String);

/// A port and host on which a Gateway or Ingress listens.
#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) owner: Owner,
    pub(crate) port: u16,
    pub(crate) host: String,
    pub(crate) tls_mode: TlsMode,
    pub(crate) created: Option<Timestamp>,
}

/// A rule for a host.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) owner: Owner,
    pub(crate) port: u16,
    /// The hostname of the listener that the rule is attached to. `None` for an Ingress rule, which uses any listener that matches the
    /// host.
    pub(crate) listener: Option<String>,
    pub(crate) host: String,
    pub(crate) rank: Rank,
}

/// Sort key for rule precedence; smaller values come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    pub(crate) specificity: Reverse<Specificity>,
    pub(crate) created: Option<Timestamp>,
    /// The rule index. Rules are added by object name, then by position in the object.
    pub(crate) rule: usize,
}

/// The specificity of a request match, most significant field first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Specificity {
    pub(crate) path: PathKind,
    pub(crate) path_bytes: usize,
    pub(crate) method_bytes: usize,
    pub(crate) headers: usize,
    pub(crate) parameters: usize,
    /// The start of a path on a host with regex paths, where ingress-nginx orders equally long ones by descending text.
    pub(crate) path_text: [u8; 32],
    /// Among otherwise equal rules, one that restricts access wins.
    pub(crate) is_restricted: bool,
}

/// Path match types, from least to most specific.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathKind {
    /// The default backend of an Ingress.
    Any,
    #[default]
    Prefix,
    Expression,
    Exact,
}

/// The listeners and rules for one host on one port.
#[derive(Default)]
struct HostEntries {
    listeners: Vec<Listener>,
    entries: Vec<Entry>,
    /// Set if this port has no listeners or rules for the host: the namespace that owns the host through another port.
    owner: Option<String>,
}

/// Builds the virtual hosts of every port. Returns no ports if none has a rule.
pub(crate) fn of(
    mut listeners: Vec<Listener>,
    mut entries: Vec<Entry>,
    hosts: &HostOwners,
) -> BTreeMap<u16, Port> {
    listeners.sort_by_key(|listener| listener.created);
    entries.retain(|entry| hosts.has(&entry.owner.0, &entry.host));
    demote_expressions(&mut entries);
    promote_restricted(&mut entries);
    entries.sort_by_key(|entry| entry.rank);
    let mut named = BTreeMap::<u16, BTreeMap<String, HostEntries>>::new();
    for it in listeners.into_iter().filter(|it| hosts.has(&it.owner.0, &it.host)) {
        named.entry(it.port).or_default().entry(it.host.clone()).or_default().listeners.push(it);
    }
    for it in entries {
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
        let sites =
            named.keys().filter_map(|host| Some((host.clone(), virtual_host(named, host)?)));
        let sites: BTreeMap<String, VirtualHost> = sites.collect();
        let mut listeners = named.values().flat_map(|it| &it.listeners);
        Port { is_secure: listeners.any(|it| it.tls_mode != TlsMode::Plain), sites }
    };
    let mut ports: BTreeMap<_, _> = named.iter().map(|(number, it)| (*number, port(it))).collect();
    let has_rules = ports.values().flat_map(|it| it.sites.values()).any(|it| !it.rules.is_empty());
    ports.retain(|_, port| has_rules && !port.sites.is_empty());
    ports
}

fn virtual_host(named: &BTreeMap<String, HostEntries>, host: &str) -> Option<VirtualHost> {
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
        // An empty virtual host keeps requests from reaching another namespace's catch-all rules. On a TLS port it rejects connections.
        let is_covered = wider.iter().any(|named| !named.listeners.is_empty());
        return is_covered.then(|| VirtualHost { tls_mode: TlsMode::Plain, rules: Vec::new() });
    };
    // If only TLSRoutes name the host, their listener precedes an equally specific HTTPS listener of an older Gateway.
    let has_all_rules = |listener: &&Listener| {
        let is_attached =
            |it: &Entry| it.owner == listener.owner && it.listener.as_ref() == Some(&listener.host);
        !host.is_empty() && !own.entries.is_empty() && own.entries.iter().all(is_attached)
    };
    let mut passthrough = listeners
        .iter()
        .copied()
        .filter(|it| it.tls_mode == TlsMode::Pass && it.host == first.host);
    let first = passthrough.find(has_all_rules).unwrap_or(first);
    // The catch-all host has no owner, but its certificate belongs to one namespace.
    if host.is_empty() && first.tls_mode != TlsMode::Plain {
        listeners.retain(|listener| listener.owner.0 == first.owner.0);
    }
    let counts = |entry: &&Entry| {
        listeners.iter().find(|listener| listener.owner == entry.owner).is_some_and(|narrowest| {
            entry.listener.as_ref().is_none_or(|host| *host == narrowest.host)
                && discriminant(&narrowest.tls_mode) == discriminant(&first.tls_mode)
        })
    };
    let entries = wider.iter().flat_map(|named| &named.entries).filter(counts);
    Some(VirtualHost {
        tls_mode: first.tls_mode.clone(),
        rules: entries.map(|it| it.rank.rule).collect(),
    })
}

/// A restricted Ingress precedes a route with the same path, even if that also matches on the method, headers or query.
fn promote_restricted(entries: &mut [Entry]) {
    let of_routes =
        entries.iter().filter(|entry| entry.listener.is_some() && !entry.host.is_empty());
    let hosts: BTreeSet<String> = of_routes.map(|entry| entry.host.clone()).collect();
    for entry in
        entries.iter_mut().filter(|entry| entry.listener.is_none() && hosts.contains(&entry.host))
    {
        let specificity = &mut entry.rank.specificity.0;
        if specificity.is_restricted {
            specificity.method_bytes = usize::MAX;
        }
    }
}

/// On a host with a restricted Ingress, a route's regular expression ranks just above `/`, so that `/.*` does not hide that rule.
fn demote_expressions(entries: &mut [Entry]) {
    let restricted = entries.iter().filter(|entry| {
        entry.listener.is_none() && entry.rank.specificity.0.is_restricted && !entry.host.is_empty()
    });
    let hosts: BTreeSet<(u16, String)> =
        restricted.map(|entry| (entry.port, entry.host.clone())).collect();
    for entry in entries.iter_mut().filter(|entry| entry.listener.is_some()) {
        let specificity = &mut entry.rank.specificity.0;
        if specificity.path == PathKind::Expression
            && hosts.contains(&(entry.port, entry.host.clone()))
        {
            *specificity = Specificity {
                path: PathKind::Prefix,
                path_bytes: 1,
                method_bytes: specificity.path_bytes,
                ..*specificity
            };
        }
    }
}
