//! Keeps other rules from serving a restricted path: a wider expression on the same port, or any wider rule on another
//! port or address, or in place of a restricted rule that is not served.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_table::policy::Policy;
use podium_gateway_table::{ACME_PATH, Action};

use super::admission::{Admission, classify, classify_rules};
use super::guests::find_literal_path;
use super::{ClosedPath, Entry, PathKind, Rank, Restriction, Specificity};
use crate::builder::TableBuilder;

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

pub(super) struct Blocker {
    /// The namespace of the restricted rule.
    pub(super) namespace: String,
    /// The ports on which that rule is served.
    ports: BTreeSet<u16>,
    pub(super) rank: Rank,
    pub(super) reach: Reach,
}

/// Which of the less specific rules a blocker stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    All,
    /// Those of routes. Among Ingresses, each class has its own rules, as with separate controllers.
    Routes,
    /// Those that admit clients outside private networks.
    Public,
    /// Those that admit anyone, on ports without TLS.
    OpenHttp,
}

fn find_service(port_services: &BTreeMap<u16, String>, port: u16) -> &str {
    port_services.get(&port).map_or("", String::as_str)
}

fn is_https(builder: &TableBuilder<'_>, port: u16) -> bool {
    builder.table.public_ports.get(&port).copied().unwrap_or(port) == HTTPS_PORT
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
            let has_https = ports.iter().any(|port| is_https(builder, *port));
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
                reach: Reach::All,
            };
            by_host.entry((service.to_owned(), host.to_owned())).or_default().push(blocker);
        }
        let mut blockers = Self { port_services, by_host, everywhere: BTreeMap::new() };
        blockers.add_for_https_listeners(builder, entries);
        blockers.add_for_other_addresses(builder, entries);
        for path in std::mem::take(&mut builder.closed_paths) {
            blockers.add_closed(builder, entries, &path);
        }
        blockers
    }

    /// Redirects plain HTTP for the paths of an HTTPS listener that has a policy. ACME challenges need plain HTTP.
    fn add_for_https_listeners(&mut self, builder: &mut TableBuilder<'_>, entries: &[Entry]) {
        let mut added_rules = BTreeMap::new();
        for entry in entries {
            let Entry { namespace, port, host, rank, .. } = entry;
            let path = find_literal_path(&builder.table, rank.rule).unwrap_or_default();
            if rank.specificity.0.restriction != Restriction::Listener
                || !is_https(builder, *port)
                || classify_rules(builder, entry) == Admission::Anyone
                || path.starts_with(ACME_PATH.trim_end_matches('/'))
            {
                continue;
            }
            let rule =
                *added_rules.entry(rank.rule).or_insert_with(|| add_rule(builder, rank.rule, true));
            let blocker = Blocker {
                namespace: namespace.clone(),
                ports: BTreeSet::new(),
                rank: Rank { rule, ..*rank },
                reach: Reach::OpenHttp,
            };
            let service = find_service(&self.port_services, *port).to_owned();
            self.by_host.entry((service, host.clone())).or_default().push(blocker);
        }
    }

    fn add_for_other_addresses(&mut self, builder: &mut TableBuilder<'_>, entries: &[Entry]) {
        let mut added = BTreeSet::new();
        for entry in entries {
            let Some(reach) = find_reach_elsewhere(builder, entry) else { continue };
            // Such a rule has a blocker for the other ports of its own address already.
            let is_covered = self.port_services.is_empty() && entry.is_restricted();
            if is_covered || !added.insert((&entry.host, entry.rank.rule)) {
                continue;
            }
            let Specificity { path, path_bytes, is_guest, .. } = entry.rank.specificity.0;
            let restriction = Restriction::OtherAddress;
            let specificity =
                Specificity { path, path_bytes, is_guest, restriction, ..Specificity::default() };
            let rule = add_rule(builder, entry.rank.rule, false);
            self.add_everywhere(&entry.namespace, &entry.host, specificity, rule, reach);
        }
    }

    fn add_closed(&mut self, builder: &mut TableBuilder<'_>, entries: &[Entry], path: &ClosedPath) {
        let action = Action { route: path.route.clone(), is_blocker: true, ..Action::default() };
        let action = builder.add_action(action);
        let rule = builder.add_rule(path.conditions.clone(), action);
        let mut specificity = path.specificity;
        specificity.restrict(Restriction::OtherPort);
        let is_left_open = |port: &u16| {
            path.open_at.iter().any(|service| service == find_service(&self.port_services, *port))
        };
        let ports: BTreeSet<u16> = match path.open_at.is_empty() {
            true => BTreeSet::new(),
            false => entries.iter().map(|entry| entry.port).filter(is_left_open).collect(),
        };
        for host in list_hosts(path, entries) {
            self.add_everywhere(&path.namespace, host, specificity, rule, Reach::All)
                .ports
                .clone_from(&ports);
        }
        let Some(cause) = &path.cause else { return };
        let own = entries
            .iter()
            .filter(|entry| entry.namespace == path.namespace && !ports.contains(&entry.port));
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
        reach: Reach,
    ) -> &mut Blocker {
        let rank = Rank { specificity: Reverse(specificity), created: None, rule };
        let blocker =
            Blocker { namespace: namespace.to_owned(), ports: BTreeSet::new(), rank, reach };
        self.everywhere.entry(host.to_owned()).or_default().push_mut(blocker)
    }

    /// Lists the blockers of a hostname or wildcard that apply to a port.
    pub(super) fn list(&self, port: u16, host: &str) -> impl Iterator<Item = &Blocker> {
        let service = find_service(&self.port_services, port);
        let on_address = self.by_host.get(&(service.to_owned(), host.to_owned()));
        let blockers = on_address.into_iter().chain(self.everywhere.get(host)).flatten();
        blockers.filter(move |blocker| !blocker.ports.contains(&port))
    }
}

/// Returns which wider rules a rule stops on other addresses. Only a restricted path below `/` stops any.
fn find_reach_elsewhere(builder: &TableBuilder<'_>, entry: &Entry) -> Option<Reach> {
    let Specificity { path, path_bytes, restriction, .. } = entry.rank.specificity.0;
    if path == PathKind::Expression || !(1..usize::MAX).contains(&path_bytes) {
        return None;
    }
    let action = &builder.table.actions[builder.table.rules[entry.rank.rule].action];
    let has_policy =
        action.policy.as_ref().is_some_and(|policy| !policy.access_policies.is_empty());
    match restriction {
        Restriction::Own if entry.listener.is_some() || has_policy => Some(Reach::All),
        Restriction::Own => (classify(builder, entry) > Admission::Anyone).then_some(Reach::Routes),
        // Any other policy of a Gateway protects that entry point, and says nothing about a path.
        _ if entry.listener.is_some() && classify(builder, entry) == Admission::Private => {
            Some(Reach::Public)
        }
        _ => None,
    }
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
    let mut everywhere: BTreeMap<String, Reach> =
        closed.map(|host| (host.clone(), Reach::All)).collect();
    for entry in entries.iter() {
        match find_reach_elsewhere(builder, entry) {
            Some(Reach::All | Reach::Routes) => {
                everywhere.insert(entry.host.clone(), Reach::All);
            }
            Some(reach) => _ = everywhere.entry(entry.host.clone()).or_insert(reach),
            None => {}
        }
    }
    demote_expressions(builder, entries, &everywhere);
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
    builder: &TableBuilder<'_>,
    entries: &mut [Entry],
    everywhere: &BTreeMap<String, Reach>,
) {
    let to_key =
        |entry: &Entry| (find_service(&builder.port_services, entry.port), entry.host.clone());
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
        let is_reached =
            |reach: &Reach| *reach == Reach::All || classify(builder, entry) != Admission::Private;
        let hides_rule = restricted.get(&to_key(entry)).is_some_and(may_hide)
            || (entry.listener.is_some() && everywhere.get(&entry.host).is_some_and(is_reached));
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
