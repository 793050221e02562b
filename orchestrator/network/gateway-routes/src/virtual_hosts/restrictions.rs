//! Keeps other rules from serving a restricted path: a wider expression on the same port, or any wider rule on another
//! port or address, or in place of a restricted rule that is not served.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use podium_gateway::policy::Policy;
use podium_gateway::table::{Action, covering};

use super::{ClosedPath, Entry, PathKind, Rank, Restriction, Specificity};
use crate::builder::TableBuilder;
use crate::host_ownership::HostOwners;

const HTTPS_PORT: u16 = 443;

/// The rules that stand for restricted rules on the other ports of an address.
pub(super) struct Blockers {
    /// The Service of each port that is not on the node addresses.
    port_services: BTreeMap<u16, String>,
    /// By Service and host, in the order of precedence. The node addresses have an empty name.
    by_host: BTreeMap<(String, String), Vec<Blocker>>,
    /// Those for all addresses, by host.
    everywhere: BTreeMap<String, Vec<Blocker>>,
}

struct Blocker {
    /// The namespace of the restricted rule.
    namespace: String,
    /// The ports on which that rule is served.
    ports: BTreeSet<u16>,
    rank: Rank,
}

fn find_service(port_services: &BTreeMap<u16, String>, port: u16) -> &str {
    port_services.get(&port).map_or("", String::as_str)
}

impl Blockers {
    /// Adds a blocking rule to the table for each restricted one.
    pub(super) fn new(builder: &mut TableBuilder<'_>, entries: &[Entry]) -> Self {
        let port_services = std::mem::take(&mut builder.port_services);
        let mut copies = BTreeMap::<(&str, &str, usize), Vec<&Entry>>::new();
        for entry in entries.iter().filter(|entry| entry.is_restricted()) {
            let key =
                (find_service(&port_services, entry.port), entry.host.as_str(), entry.rank.rule);
            copies.entry(key).or_default().push(entry);
        }
        let mut added_rules = BTreeMap::new();
        let mut by_host = BTreeMap::<_, Vec<Blocker>>::new();
        for ((service, host, rule), entries) in copies {
            let ports: BTreeSet<u16> = entries.iter().map(|entry| entry.port).collect();
            let to_public =
                |port: &u16| builder.table.public_ports.get(port).copied().unwrap_or(*port);
            let has_https = ports.iter().any(|port| to_public(port) == HTTPS_PORT);
            let rule = *added_rules
                .entry((rule, has_https))
                .or_insert_with(|| add_rule(builder, rule, has_https));
            let Entry { namespace, rank, .. } = entries[0];
            let specificity =
                Reverse(Specificity { restriction: Restriction::OtherPort, ..rank.specificity.0 });
            let blocker = Blocker {
                namespace: namespace.clone(),
                ports,
                rank: Rank { specificity, rule, ..*rank },
            };
            by_host.entry((service.to_owned(), host.to_owned())).or_default().push(blocker);
        }
        let mut blockers = Self { port_services, by_host, everywhere: BTreeMap::new() };
        blockers.add_for_other_addresses(builder, entries);
        for path in std::mem::take(&mut builder.closed_paths) {
            blockers.add_closed(builder, entries, &path);
        }
        blockers
    }

    fn add_for_other_addresses(&mut self, builder: &mut TableBuilder<'_>, entries: &[Entry]) {
        if self.port_services.is_empty() {
            return;
        }
        let mut added = BTreeSet::new();
        for entry in entries {
            if !covers_other_addresses(builder, entry)
                || !added.insert((&entry.host, entry.rank.rule))
            {
                continue;
            }
            let Specificity { path, path_bytes, .. } = entry.rank.specificity.0;
            let restriction = Restriction::OtherAddress;
            let specificity =
                Specificity { path, path_bytes, restriction, ..Specificity::default() };
            let rule = add_rule(builder, entry.rank.rule, false);
            self.add_everywhere(&entry.namespace, &entry.host, specificity, rule);
        }
    }

    fn add_closed(&mut self, builder: &mut TableBuilder<'_>, entries: &[Entry], path: &ClosedPath) {
        let action = Action { route: path.route.clone(), is_blocker: true, ..Action::default() };
        let action = builder.add_action(action);
        let rule = builder.add_rule(path.conditions.clone(), action);
        let mut specificity = path.specificity;
        specificity.restrict(Restriction::OtherPort);
        for host in list_hosts(path, entries) {
            self.add_everywhere(&path.namespace, host, specificity, rule);
        }
        let Some(cause) = &path.cause else { return };
        let own = entries.iter().filter(|entry| entry.namespace == path.namespace);
        for entry in
            own.filter(|entry| path.host.as_ref() == Some(&entry.host) && !entry.is_restricted())
        {
            let open = &builder.table.rules[entry.rank.rule];
            if open.conditions == path.conditions {
                let route = builder.table.actions[open.action].route.clone();
                builder.shadowed_routes.insert(route, cause.clone());
            }
        }
    }

    fn add_everywhere(
        &mut self,
        namespace: &str,
        host: &str,
        specificity: Specificity,
        rule: usize,
    ) {
        let rank = Rank { specificity: Reverse(specificity), created: None, rule };
        let blocker = Blocker { namespace: namespace.to_owned(), ports: BTreeSet::new(), rank };
        self.everywhere.entry(host.to_owned()).or_default().push(blocker);
    }

    /// Returns the indexes of a virtual host's rules with the blockers between them. Only an owner of the host can
    /// block the rules of another namespace.
    pub(super) fn merge(
        &self,
        port: u16,
        host: &str,
        served: &[&Entry],
        hosts: &HostOwners,
    ) -> Vec<usize> {
        let service = find_service(&self.port_services, port);
        let may_block = |blocker: &&Blocker| {
            !blocker.ports.contains(&port)
                && (hosts.is_owner(&blocker.namespace, host)
                    || served.iter().all(|entry| entry.namespace == blocker.namespace))
        };
        let mut rules = Vec::new();
        if served.is_empty() {
            return rules;
        }
        for pattern in covering(host) {
            let blockers = self.by_host.get(&(service.to_owned(), pattern.to_string()));
            let blockers = blockers.into_iter().chain(self.everywhere.get(&*pattern));
            let blockers = blockers.flatten().filter(may_block).map(|blocker| blocker.rank);
            let entries =
                served.iter().filter(|entry| entry.host == pattern).map(|entry| entry.rank);
            let mut ranks: Vec<Rank> = entries.chain(blockers).collect();
            ranks.sort();
            rules.extend(ranks.iter().map(|rank| rank.rule));
        }
        rules
    }
}

/// Whether a rule restricts a path below `/` on other addresses too. The annotations of an Ingress do not, because
/// they may be defaults of its class.
fn covers_other_addresses(builder: &TableBuilder<'_>, entry: &Entry) -> bool {
    let Specificity { path, path_bytes, .. } = entry.rank.specificity.0;
    let action = &builder.table.actions[builder.table.rules[entry.rank.rule].action];
    let has_policy =
        action.policy.as_ref().is_some_and(|policy| !policy.access_policies.is_empty());
    entry.is_restricted()
        && (entry.listener.is_some() || has_policy)
        && path != PathKind::Expression
        && (1..usize::MAX).contains(&path_bytes)
}

fn list_hosts<'a>(path: &'a ClosedPath, entries: &'a [Entry]) -> BTreeSet<&'a String> {
    if let Some(host) = &path.host {
        return BTreeSet::from([host]);
    }
    let own = entries.iter().filter(|entry| entry.namespace == path.namespace);
    own.filter(|entry| entry.listener.as_ref() == Some(&entry.host))
        .map(|entry| &entry.host)
        .collect()
}

/// Adds a rule that refuses the requests of another. If that is served over HTTPS, it redirects plain ones there.
fn add_rule(builder: &mut TableBuilder<'_>, restricted: usize, has_https: bool) -> usize {
    let rule = builder.table.rules[restricted].clone();
    let policy =
        Policy { is_https_only: has_https, allowed_sources: Some(Vec::new()), ..Policy::default() };
    let action = Action {
        route: builder.table.actions[rule.action].route.clone(),
        policy: Some(Box::new(policy)),
        is_blocker: true,
        ..Action::default()
    };
    let action = builder.add_action(action);
    builder.add_rule(rule.conditions, action)
}

/// Changes the precedence on hosts that have restricted rules.
pub(super) fn adjust_ranks(builder: &TableBuilder<'_>, entries: &mut [Entry]) {
    let closed = builder.closed_paths.iter().flat_map(|path| list_hosts(path, entries));
    let covered = entries.iter().filter(|entry| covers_other_addresses(builder, entry));
    let hosts = closed.chain(covered.map(|entry| &entry.host)).cloned().collect();
    demote_expressions(entries, &builder.port_services, &hosts);
    promote_ingresses(entries);
}

/// A restricted Ingress precedes a route with the same path, even if that also matches on the method, headers or query.
fn promote_ingresses(entries: &mut [Entry]) {
    let route_entries =
        entries.iter().filter(|entry| entry.listener.is_some() && !entry.host.is_empty());
    let hosts: BTreeSet<String> = route_entries.map(|entry| entry.host.clone()).collect();
    for entry in entries {
        if entry.listener.is_none() && entry.is_restricted() && hosts.contains(&entry.host) {
            entry.rank.specificity.0.method_bytes = usize::MAX;
        }
    }
}

/// On a host with a restricted rule, an open regular expression ranks just above `/`, so that `/.*` does not hide that
/// rule. Among Ingresses, the order of ingress-nginx applies. The rules of `everywhere` count on all addresses.
fn demote_expressions(
    entries: &mut [Entry],
    port_services: &BTreeMap<u16, String>,
    everywhere: &BTreeSet<String>,
) {
    let to_key = |entry: &Entry| (find_service(port_services, entry.port), entry.host.clone());
    // For each address and host, whether a route is among its restricted rules.
    let mut restricted = BTreeMap::<_, bool>::new();
    for entry in entries.iter().filter(|entry| entry.is_restricted()) {
        if entry.listener.is_some() || !entry.host.is_empty() {
            *restricted.entry(to_key(entry)).or_default() |= entry.listener.is_some();
        }
    }
    for entry in entries {
        let is_open_expression =
            entry.rank.specificity.0.path == PathKind::Expression && !entry.is_restricted();
        let may_hide = |has_route: &bool| *has_route || entry.listener.is_some();
        let hides_rule = restricted.get(&to_key(entry)).is_some_and(may_hide)
            || (entry.listener.is_some() && everywhere.contains(&entry.host));
        if is_open_expression && hides_rule {
            let specificity = &mut entry.rank.specificity.0;
            *specificity = Specificity {
                path: PathKind::Prefix,
                path_bytes: specificity.path_bytes.min(1),
                // The next field in the sort order keeps longer expressions first.
                method_bytes: specificity.path_bytes,
                ..*specificity
            };
        }
    }
}
