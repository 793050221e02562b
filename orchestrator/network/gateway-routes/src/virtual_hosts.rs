//! Virtual host construction: one rule list per port and host, sorted by precedence so that the proxy can take the
//! first match.
//!
//! A host's own rules come first, then wildcard and catch-all rules. Only rules from namespaces that may serve the host
//! apply, and for each Gateway only those of its most specific matching listener. Requests do not fall through to other
//! listeners. The Ingresses of a host with an access rule need no HTTPS listener of their own.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use jiff::Timestamp;
use podium_gateway::table::{Port, TlsMode, VirtualHost, covering};
use podium_types::object;
use serde_json::Value;

use crate::host_ownership::HostOwners;

/// A Gateway's namespace and name. A namespace's Ingresses count as one Gateway with an empty name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Owner {
    pub(crate) fn from_gateway(gateway: &Value) -> Self {
        Self {
            namespace: object::namespace(gateway).to_owned(),
            name: object::name(gateway).to_owned(),
        }
    }
}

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
    /// The hostname of the listener that the rule is attached to. `None` for an Ingress rule, which uses any listener
    /// that matches the host.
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
    owning_namespace: Option<String>,
}

/// Builds the virtual hosts of every port. Returns no ports if none has a rule.
pub(crate) fn build_ports(
    mut listeners: Vec<Listener>,
    mut entries: Vec<Entry>,
    hosts: &HostOwners,
) -> BTreeMap<u16, Port> {
    listeners.sort_by_key(|listener| listener.created);
    entries.retain(|entry| hosts.is_granted(&entry.owner.namespace, &entry.host));
    demote_expressions(&mut entries);
    promote_restricted(&mut entries);
    entries.sort_by_key(|entry| entry.rank);
    let mut by_port = BTreeMap::<u16, BTreeMap<String, HostEntries>>::new();
    for listener in listeners
        .into_iter()
        .filter(|listener| hosts.is_granted(&listener.owner.namespace, &listener.host))
    {
        by_port
            .entry(listener.port)
            .or_default()
            .entry(listener.host.clone())
            .or_default()
            .listeners
            .push(listener);
    }
    for entry in entries {
        if let Some(by_host) = by_port.get_mut(&entry.port) {
            by_host.entry(entry.host.clone()).or_default().entries.push(entry);
        }
    }
    // Give each owned host an entry on every port, so that its requests never fall through to another namespace's
    // wildcard or catch-all rules.
    for by_host in by_port.values_mut() {
        for (host, owner) in &hosts.owners {
            let placeholder =
                || HostEntries { owning_namespace: Some(owner.clone()), ..HostEntries::default() };
            by_host.entry(host.clone()).or_insert_with(placeholder);
        }
    }
    let mut ports: BTreeMap<u16, Port> =
        by_port.iter().map(|(number, by_host)| (*number, build_port(by_host))).collect();
    let has_rules =
        ports.values().flat_map(|port| port.sites.values()).any(|site| !site.rules.is_empty());
    ports.retain(|_, port| has_rules && !port.sites.is_empty());
    ports
}

fn build_port(by_host: &BTreeMap<String, HostEntries>) -> Port {
    let sites =
        by_host.keys().filter_map(|host| Some((host.clone(), build_virtual_host(by_host, host)?)));
    let mut listeners = by_host.values().flat_map(|host| &host.listeners);
    Port {
        is_secure: listeners.any(|listener| listener.tls_mode != TlsMode::Plain),
        sites: sites.collect(),
    }
}

/// Builds one host of a port from its own listeners and rules and those of the wildcards that cover it. Only namespaces
/// that name the host contribute, and the most specific listener decides the TLS mode. The empty host is the catch-all.
/// Returns `None` if no listener covers the host.
fn build_virtual_host(by_host: &BTreeMap<String, HostEntries>, host: &str) -> Option<VirtualHost> {
    let exact = by_host.get(host)?;
    let mut namespaces = list_serving_namespaces(host, exact);
    // The host itself and the wildcards that cover it, most specific first.
    let matching: Vec<&HostEntries> =
        covering(host).filter_map(|host| by_host.get(&*host)).collect();
    let mut listeners: Vec<&Listener> = matching
        .iter()
        .flat_map(|matching_host| &matching_host.listeners)
        .filter(|listener| namespaces.contains(&listener.owner.namespace))
        .collect();
    let Some(tls_listener) = choose_tls_listener(host, &exact.entries, &listeners) else {
        // An empty virtual host keeps requests from reaching another namespace's catch-all rules. On a TLS port it
        // rejects connections.
        let is_covered = matching.iter().any(|matching_host| !matching_host.listeners.is_empty());
        return is_covered.then(|| VirtualHost { tls_mode: TlsMode::Plain, rules: Vec::new() });
    };
    let tls_mode = &tls_listener.tls_mode;
    // No namespace owns the catch-all host, but its certificate belongs to one.
    if host.is_empty() && *tls_mode != TlsMode::Plain {
        namespaces.retain(|namespace| **namespace == tls_listener.owner.namespace);
        listeners.retain(|listener| namespaces.contains(&listener.owner.namespace));
    }
    let entries = || matching.iter().flat_map(|matching_host| &matching_host.entries);
    let is_ingress_rule =
        |entry: &Entry| entry.listener.is_none() && namespaces.contains(&entry.owner.namespace);
    // Without its rule, a restricted path would reach a wider one. The open paths follow, because a login needs them.
    let shares_certificate = matches!(tls_mode, TlsMode::Terminate(_))
        && entries().any(|entry| is_ingress_rule(entry) && entry.rank.specificity.0.is_restricted);
    let rules = entries()
        .filter(|entry| {
            rule_applies(entry, &listeners, tls_mode)
                || (shares_certificate && is_ingress_rule(entry))
        })
        .map(|entry| entry.rank.rule)
        .collect();
    Some(VirtualHost { tls_mode: tls_mode.clone(), rules })
}

/// Returns the namespaces that may serve a host: those with a rule or a listener for it, and the one that owns it
/// through another port. For the catch-all (the empty host), listeners count only if it has no rules.
fn list_serving_namespaces<'a>(host: &str, exact: &'a HostEntries) -> BTreeSet<&'a String> {
    let mut namespaces: BTreeSet<&String> =
        exact.entries.iter().map(|entry| &entry.owner.namespace).collect();
    let is_catch_all_with_rules = host.is_empty() && !exact.entries.is_empty();
    if !is_catch_all_with_rules {
        namespaces.extend(exact.listeners.iter().map(|listener| &listener.owner.namespace));
    }
    namespaces.extend(&exact.owning_namespace);
    namespaces
}

/// Returns the listener that decides a host's TLS mode: the first of `listeners`, which are ordered from most to least
/// specific. If only TLSRoutes name the host, their passthrough listener precedes an equally specific HTTPS listener of
/// an older Gateway.
fn choose_tls_listener<'a>(
    host: &str,
    host_rules: &[Entry],
    listeners: &[&'a Listener],
) -> Option<&'a Listener> {
    let most_specific = *listeners.first()?;
    if host.is_empty() || host_rules.is_empty() {
        return Some(most_specific);
    }
    let is_attached = |rule: &Entry, listener: &Listener| {
        rule.owner == listener.owner && rule.listener.as_ref() == Some(&listener.host)
    };
    let passthrough = listeners
        .iter()
        .copied()
        .filter(|listener| {
            listener.tls_mode == TlsMode::Pass && listener.host == most_specific.host
        })
        .find(|listener| host_rules.iter().all(|rule| is_attached(rule, listener)));
    Some(passthrough.unwrap_or(most_specific))
}

/// Whether a rule is attached to the most specific of its Gateway's `listeners`, and that listener has the same kind of
/// TLS mode as the host. An Ingress rule names no listener, and counts as attached.
fn rule_applies(rule: &Entry, listeners: &[&Listener], host_tls_mode: &TlsMode) -> bool {
    let Some(listener) = listeners.iter().find(|listener| listener.owner == rule.owner) else {
        return false;
    };
    let is_attached = rule.listener.as_ref().is_none_or(|host| *host == listener.host);
    is_attached && discriminant(&listener.tls_mode) == discriminant(host_tls_mode)
}

/// A restricted Ingress precedes a route with the same path, even if that also matches on the method, headers or query.
fn promote_restricted(entries: &mut [Entry]) {
    let route_entries =
        entries.iter().filter(|entry| entry.listener.is_some() && !entry.host.is_empty());
    let hosts: BTreeSet<String> = route_entries.map(|entry| entry.host.clone()).collect();
    for entry in
        entries.iter_mut().filter(|entry| entry.listener.is_none() && hosts.contains(&entry.host))
    {
        let specificity = &mut entry.rank.specificity.0;
        if specificity.is_restricted {
            specificity.method_bytes = usize::MAX;
        }
    }
}

/// On a host with a restricted Ingress, a route's regular expression ranks just above `/`, so that `/.*` does not hide
/// that rule.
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
                // The next field in the sort order keeps longer expressions first.
                method_bytes: specificity.path_bytes,
                ..*specificity
            };
        }
    }
}
