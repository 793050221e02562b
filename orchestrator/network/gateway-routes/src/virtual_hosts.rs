//! Virtual host construction: one rule list per port and host, sorted by precedence so that the proxy can take the
//! first match.
//!
//! A host's own rules come first, then wildcard and catch-all rules. Only rules from namespaces that may serve the host
//! apply, and for each Gateway only those of its most specific matching listener. Requests do not fall through to other
//! listeners. The Ingresses of a host with an access rule need no HTTPS listener of their own.

mod admission;
mod guests;
mod merge;
mod restrictions;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use jiff::Timestamp;
use podium_gateway_table::{
    Action, Condition, Filter, Port, Redirect, Table, TlsMode, UrlRewrite, VirtualHost, covering,
};
use podium_types::object;
use serde_json::Value;

pub(crate) use self::admission::are_private;
use self::merge::merge_blockers;
use self::restrictions::Blockers;
use crate::builder::{RouteProblem, TableBuilder};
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
    /// The namespace of the route or Ingress.
    pub(crate) namespace: String,
    pub(crate) port: u16,
    /// The hostname of the listener that the rule is attached to. `None` for an Ingress rule, which uses any listener
    /// that matches the host.
    pub(crate) listener: Option<String>,
    pub(crate) host: String,
    pub(crate) rank: Rank,
}

/// A restricted path whose own rule is not served. No wider rule may forward its requests, on any address.
#[derive(Debug)]
pub(crate) struct ClosedPath {
    pub(crate) namespace: String,
    /// The name of the route or Ingress in the route table.
    pub(crate) route: String,
    /// `None` for the hostnames that the namespace's routes share with their listeners.
    pub(crate) host: Option<String>,
    pub(crate) conditions: Vec<Condition>,
    pub(crate) specificity: Specificity,
    /// What the objects with an open rule for the same path report.
    pub(crate) cause: Option<RouteProblem>,
    /// The Services of the addresses on which it is not closed. The node addresses have an empty name.
    pub(crate) open_at: Vec<String>,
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
    /// Whether it loses ties, because its namespace neither owns nor shares a host that has access rules.
    pub(crate) is_guest: Reverse<bool>,
    /// The start of a path on a host with regex paths, where ingress-nginx orders equally long ones by descending text.
    pub(crate) path_text: [u8; 32],
    /// Among otherwise equal rules, one that restricts access wins.
    pub(crate) restriction: Restriction,
}

/// Where a rule's access rules come from, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Restriction {
    /// It stands for a restricted rule on another address, and yields to any rule with the same path.
    OtherAddress,
    #[default]
    None,
    /// Its listener checks client certificates, which Gateway API limits to that listener.
    FrontendValidation,
    /// A policy applies to all rules of its listener.
    Listener,
    /// It stands for a restricted rule on another port, or for one that is not served.
    OtherPort,
    Own,
}

impl Specificity {
    /// Makes a route's rule win every tie with an equally specific rule that is less restricted.
    pub(crate) fn restrict(&mut self, restriction: Restriction) {
        self.restriction = self.restriction.max(restriction);
        self.path_text.fill(u8::MAX);
    }
}

impl Entry {
    pub(crate) fn is_restricted(&self) -> bool {
        self.rank.specificity.0.restriction == Restriction::Own
    }

    fn is_granted(&self, hosts: &HostOwners) -> bool {
        match &self.listener {
            Some(listener) => hosts.is_granted_to_route(
                [&self.namespace, &self.owner.namespace],
                listener,
                &self.host,
            ),
            None => hosts.is_granted(&self.owner.namespace, &self.host),
        }
    }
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
    /// If this port has no listeners or rules for the host: the namespaces that own the host through another port.
    owners: Vec<String>,
}

/// What the virtual hosts of one port are built from.
struct PortSources<'a> {
    number: u16,
    by_host: &'a BTreeMap<String, HostEntries>,
    hosts: &'a HostOwners,
    blockers: &'a Blockers,
    builder: &'a TableBuilder<'a>,
}

/// Builds the virtual hosts of every port. Returns no ports if none has a rule.
pub(crate) fn build_ports(
    builder: &mut TableBuilder<'_>,
    hosts: &HostOwners,
) -> BTreeMap<u16, Port> {
    let mut listeners = std::mem::take(&mut builder.listeners);
    let mut entries = std::mem::take(&mut builder.entries);
    listeners.sort_by_key(|listener| listener.created);
    entries.retain(|entry| entry.is_granted(hosts));
    restrictions::adjust_ranks(builder, &mut entries);
    guests::adjust_ranks(builder, &mut entries, hosts);
    entries.sort_by_key(|entry| entry.rank);
    let blockers = Blockers::new(builder, &entries);
    let builder = &*builder;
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
        for (host, owners) in hosts.iter() {
            let placeholder = || HostEntries { owners: owners.to_vec(), ..HostEntries::default() };
            by_host.entry(host.clone()).or_insert_with(placeholder);
        }
    }
    let build = |(number, by_host): (&u16, &BTreeMap<String, HostEntries>)| {
        let sources = PortSources { number: *number, by_host, hosts, blockers: &blockers, builder };
        (*number, build_port(&sources))
    };
    let mut ports: BTreeMap<u16, Port> = by_port.iter().map(build).collect();
    let has_rules =
        ports.values().flat_map(|port| port.sites.values()).any(|site| !site.rules.is_empty());
    ports.retain(|_, port| has_rules && !port.sites.is_empty());
    ports
}

fn build_port(sources: &PortSources<'_>) -> Port {
    let by_host = sources.by_host;
    let sites =
        by_host.keys().filter_map(|host| Some((host.clone(), build_virtual_host(sources, host)?)));
    let mut listeners = by_host.values().flat_map(|host| &host.listeners);
    Port {
        is_secure: listeners.any(|listener| listener.tls_mode != TlsMode::Plain),
        sites: sites.collect(),
    }
}

/// Builds one host of a port from its own listeners and rules and those of the wildcards that cover it. Only namespaces
/// that name the host contribute, and the most specific listener decides the TLS mode. The empty host is the catch-all.
/// Returns `None` if no listener covers the host.
fn build_virtual_host(sources: &PortSources<'_>, host: &str) -> Option<VirtualHost> {
    let PortSources { by_host, hosts, .. } = sources;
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
    let entries = || matching.iter().flat_map(|matching_host| &matching_host.entries);
    // Another namespace's redirect to HTTPS is harmless, and an application with its own HTTPS Gateway relies on it.
    let is_plain = matching
        .iter()
        .flat_map(|host| &host.listeners)
        .all(|listener| listener.tls_mode == TlsMode::Plain);
    let is_shared_redirect = |entry: &&Entry| {
        is_plain && entry.host != host && redirects_to_https(&sources.builder.table, entry)
    };
    let Some(tls_listener) = choose_tls_listener(host, &exact.entries, &listeners) else {
        // An empty virtual host keeps requests from reaching another namespace's catch-all rules. On a TLS port it
        // rejects connections.
        let is_covered = matching.iter().any(|matching_host| !matching_host.listeners.is_empty());
        let rules = entries().filter(is_shared_redirect).map(|entry| entry.rank.rule).collect();
        return is_covered.then_some(VirtualHost { tls_mode: TlsMode::Plain, rules });
    };
    let tls_mode = &tls_listener.tls_mode;
    // No namespace owns the catch-all host, but its certificate belongs to one.
    if host.is_empty() && *tls_mode != TlsMode::Plain {
        namespaces.retain(|namespace| **namespace == tls_listener.owner.namespace);
        listeners.retain(|listener| namespaces.contains(&listener.owner.namespace));
    }
    let is_ingress_rule =
        |entry: &Entry| entry.listener.is_none() && namespaces.contains(&entry.owner.namespace);
    // Without its rule, a restricted path would reach a wider one. The open paths follow, because a login needs them.
    let shares_certificate = matches!(tls_mode, TlsMode::Terminate(_))
        && entries().any(|entry| is_ingress_rule(entry) && entry.is_restricted());
    // A host's owner that uses another namespace's Gateway does not give the host to that Gateway's other routes.
    let may_serve = |entry: &Entry| {
        entry.host == host
            || entry.listener.is_none()
            || !hosts.is_taken(host)
            || [&entry.namespace, &entry.owner.namespace]
                .iter()
                .any(|name| hosts.is_user(name, host))
    };
    let is_served = |entry: &Entry| {
        (rule_applies(entry, &listeners, tls_mode) && may_serve(entry))
            || (shares_certificate && is_ingress_rule(entry))
    };
    let served: Vec<&Entry> = entries().filter(|entry| is_served(entry)).collect();
    let mut rules = if *tls_mode == TlsMode::Pass {
        served.iter().map(|entry| entry.rank.rule).collect()
    } else {
        merge_blockers(sources, host, *tls_mode == TlsMode::Plain, &served)
    };
    let is_foreign =
        |entry: &&Entry| !namespaces.contains(&entry.owner.namespace) || !may_serve(entry);
    rules.extend(
        entries().filter(is_foreign).filter(is_shared_redirect).map(|entry| entry.rank.rule),
    );
    Some(VirtualHost { tls_mode: tls_mode.clone(), rules })
}

/// Whether a rule only redirects to the same URL with HTTPS.
fn redirects_to_https(table: &Table, entry: &Entry) -> bool {
    let Action { filters, policy, .. } = &table.actions[table.rules[entry.rank.rule].action];
    let [Filter::Redirect(Redirect { is_secure: Some(true), port: None | Some(443), place, .. })] =
        filters.as_slice()
    else {
        return false;
    };
    *place == UrlRewrite::default()
        && policy.as_ref().is_none_or(|policy| policy.access_policies.is_empty())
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
    namespaces.extend(&exact.owners);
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
