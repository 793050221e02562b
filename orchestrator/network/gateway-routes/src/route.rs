//! Route attachment (Gateway API): matches routes of all kinds to listeners and hostnames.

mod access_filters;
mod actions;
mod detached;
mod matches;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use podium_gateway_table::{Action, Condition};
use podium_types::gateway::{GROUP, ROUTES};
use podium_types::{GroupResource, object};
use podium_views::route::{FilterSpec, ParentRef, RuleSpec};
use serde_json::Value;

use crate::access::Protections;
use crate::builder::{RouteProblem, TableBuilder, route_name, truncate_message};
use crate::decode::decode_field;
use crate::gateway::Gateway;
use crate::host_ownership::{HostClaim, intersection};
use crate::quota;
use crate::virtual_hosts::{Entry, PathKind, Rank, Restriction, Specificity};

pub(crate) use matches::ExpressionError;

/// Maximum number of regular expressions across a namespace's routes. Each one uses memory on every node.
const EXPRESSIONS_MAX: usize = 256;
/// The most listeners and hostnames on which a rejected route is closed. It may be over the quota.
const UNCHARGED_MAX: usize = 64;

/// A route of any kind and class. Other controllers' routes are included because Podium may have to remove its stale
/// status entries.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) kind: &'static str,
    pub(crate) resource: GroupResource,
    pub(crate) object: Value,
    /// The parent Gateways that Podium handles.
    pub(crate) parents: Vec<Parent>,
    /// The first reference that could not be resolved.
    pub(crate) unresolved: Option<RouteProblem>,
}

/// One of `spec.parentRefs`.
#[derive(Debug)]
pub(crate) struct Parent {
    pub(crate) reference: Value,
    /// The index of the Gateway.
    pub(crate) gateway: usize,
    /// Whether a listener admits the route, whatever its rules are.
    is_admitted: bool,
    /// The attachments as (listener index, hostname).
    pub(crate) attached: Result<Vec<(usize, String)>, RouteProblem>,
}

/// One of `spec.rules`: the action and its request matches.
type Rule = (Action, Vec<Match>);
type Match = (Vec<Condition>, Specificity);
/// The indexes of a Gateway and of its listener, and a hostname.
type Attachment = (usize, usize, String);

struct Translated {
    rules: Vec<Rule>,
    /// The first field that cannot be translated.
    rejection: Option<RouteProblem>,
}

/// The match of a restricted rule whose own matches cannot be translated. It precedes all others.
fn match_whole_host() -> Match {
    let mut specificity =
        Specificity { path: PathKind::Exact, path_bytes: usize::MAX, ..Specificity::default() };
    specificity.restrict(Restriction::Own);
    (Vec::new(), specificity)
}

/// Notes an accepted route on its listeners.
fn count_attachments(gateways: &mut [Gateway], attachments: &BTreeSet<Attachment>) {
    let mut counted = BTreeSet::new();
    for (gateway, index, host) in attachments {
        let listener = &mut gateways[*gateway].listeners[*index];
        listener.attached += usize::from(counted.insert((gateway, index)));
        listener.route_hosts.insert(host.clone());
    }
}

pub(crate) fn read_all(builder: &mut TableBuilder<'_>, gateways: &mut [Gateway]) -> Vec<Route> {
    let mut routes = Vec::new();
    for (kind, resource) in ROUTES {
        for object in builder.list_oldest_first(&resource) {
            let references = object::list_at(&object, &["spec", "parentRefs"]).iter();
            let parents = references.filter_map(|reference| {
                attach_to_parent(builder, gateways, kind, &object, reference)
            });
            let parents = parents.collect();
            let mut route =
                Route { kind, resource: resource.clone(), object, parents, unresolved: None };
            if !route.parents.is_empty() {
                route.read(builder, gateways, kind);
            }
            if route.is_detached(builder.cluster) {
                route.close_restricted_paths(builder);
            }
            routes.push(route);
        }
    }
    routes
}

/// Resolves one of a route's `parentRefs`. Returns `None` unless it names a Gateway that Podium handles.
fn attach_to_parent(
    builder: &TableBuilder<'_>,
    gateways: &[Gateway],
    kind: &str,
    route: &Value,
    reference: &Value,
) -> Option<Parent> {
    // A reference with fields of the wrong type names no Gateway.
    let parent: ParentRef = decode_field(reference, &[]).ok()?;
    if parent.group.as_deref().unwrap_or(GROUP) != GROUP
        || parent.kind.as_deref().unwrap_or("Gateway") != "Gateway"
    {
        return None;
    }
    let namespace = parent.namespace.as_deref().unwrap_or(object::namespace(route));
    let index = gateways.iter().position(|gateway| {
        object::namespace(&gateway.object) == namespace
            && object::name(&gateway.object) == parent.name
    })?;
    let attached = match_listeners(builder, &gateways[index], kind, route, &parent);
    Some(Parent {
        reference: reference.clone(),
        gateway: index,
        is_admitted: attached.is_ok(),
        attached,
    })
}

/// Returns the listener index and the hostname of each attachment of a route to a Gateway.
fn match_listeners(
    builder: &TableBuilder<'_>,
    gateway: &Gateway,
    kind: &str,
    route: &Value,
    parent: &ParentRef,
) -> Result<Vec<(usize, String)>, RouteProblem> {
    let mut listeners: Vec<_> = gateway.listeners.iter().enumerate().collect();
    listeners.retain(|(_, listener)| {
        parent.section_name.as_ref().is_none_or(|name| *name == listener.name)
            && parent.port.is_none_or(|port| port == listener.port)
    });
    let has_named_listener = !listeners.is_empty();
    listeners.retain(|(_, listener)| {
        listener.allows_route(
            kind,
            object::namespace(route),
            object::namespace(&gateway.object),
            builder.cluster,
        )
    });
    let mut hosts: Vec<String> = decode_field(route, &["spec", "hostnames"])?;
    if hosts.is_empty() {
        hosts.push(String::new());
    }
    let mut attached = Vec::new();
    for (index, listener) in &listeners {
        let common = hosts.iter().filter_map(|host| intersection(&listener.host, host));
        attached.extend(common.map(|host| (*index, host.to_owned())));
    }
    if !has_named_listener {
        Err(RouteProblem::new(
            "NoMatchingParent",
            "the Gateway has no listener that matches the parentRef",
        ))
    } else if listeners.is_empty() {
        Err(RouteProblem::new(
            "NotAllowedByListeners",
            "no listener allows routes of this kind from this namespace",
        ))
    } else if attached.is_empty() {
        Err(RouteProblem::new(
            "NoMatchingListenerHostname",
            "no listener matches the route's hostnames",
        ))
    } else {
        Ok(attached)
    }
}

impl Route {
    /// Adds the route's rules to the table for each listener and hostname that it attaches to, and claims those
    /// hostnames. If a rule is invalid, it rejects the route for all its parents, and the claims are dormant: they count
    /// only against other objects' claims. A rejected route with access rules is closed, so that no wider rule serves
    /// its requests.
    fn read(
        &mut self,
        builder: &mut TableBuilder<'_>,
        gateways: &mut [Gateway],
        kind: &'static str,
    ) {
        let mut attachments = BTreeSet::new();
        for parent in &self.parents {
            let attached = parent.attached.iter().flatten();
            attachments
                .extend(attached.map(|(listener, host)| (parent.gateway, *listener, host.clone())));
        }
        let rule_objects = object::list_at(&self.object, &["spec", "rules"]).iter();
        let names: Vec<&str> = rule_objects.filter_map(|rule| rule["name"].as_str()).collect();
        let protections = builder.find_protections(kind, &self.object, &names);
        let Translated { rules, rejection } = self.translate_rules(builder, kind, &protections);
        for (gateway, listener, host) in &attachments {
            let gateway = &gateways[*gateway];
            let listener = &gateway.listeners[*listener];
            // Claim the host even while a certificate is missing, or another namespace could take it.
            let is_accepted = gateway.rejection.is_none() && listener.rejection.is_none();
            let claim = HostClaim::for_route(&self.object, &gateway.object, &listener.host, host);
            match rejection {
                Some(_) => builder.dormant_claims.extend(claim),
                None => builder.host_claims.extend(claim.filter(|_| is_accepted)),
            }
        }
        let is_rejected = rejection.is_some();
        if let Some(problem) = rejection {
            self.parents.iter_mut().for_each(|parent| parent.attached = Err(problem.clone()));
        } else {
            count_attachments(gateways, &attachments);
        }
        if attachments.is_empty() {
            return;
        }
        let ranks = self.add_rules(builder, rules);
        let attachments_max = if is_rejected { UNCHARGED_MAX } else { usize::MAX };
        for (gateway, listener, host) in attachments.into_iter().take(attachments_max) {
            let gateway = &gateways[gateway];
            let listener = &gateway.listeners[listener];
            let Some(port) = listener.node_port else { continue };
            if matches!(kind, "TCPRoute" | "UDPRoute") {
                let table = &mut builder.table;
                let ports =
                    if kind == "TCPRoute" { &mut table.tcp_ports } else { &mut table.udp_ports };
                // Routes are read oldest first, and only the oldest receives traffic.
                if let Some(rank) = ranks.first() {
                    ports.entry(port).or_insert(table.rules[rank.rule].action);
                }
                continue;
            }
            // Closed rules need an active claim too, or they could close the host of another namespace.
            if is_rejected && !ranks.is_empty() {
                builder.host_claims.extend(HostClaim::for_route(
                    &self.object,
                    &gateway.object,
                    &listener.host,
                    &host,
                ));
            }
            builder.entries.extend(ranks.iter().map(|rank| Entry {
                owner: gateway.owner(),
                namespace: object::namespace(&self.object).to_owned(),
                port,
                listener: Some(listener.host.clone()),
                host: host.clone(),
                rank: *rank,
            }));
        }
    }

    /// The cost of the route in points of its namespace's [`quota`].
    fn count_points(&self, rules: &[RuleSpec]) -> usize {
        let matches: usize = rules.iter().map(|rule| rule.matches.len().max(1)).sum();
        let attachments = self.parents.iter().flat_map(|parent| parent.attached.iter().flatten());
        attachments.map(|(_, host)| quota::HOST + matches * quota::rule(host)).sum()
    }

    /// Charges the quota and translates all rules. A rejected route keeps only its restricted rules, which are closed.
    fn translate_rules(
        &mut self,
        builder: &mut TableBuilder<'_>,
        kind: &'static str,
        protections: &Protections,
    ) -> Translated {
        let route = route_name(kind, &self.object);
        let closed = Action { route, ..Action::default() };
        let namespace = object::namespace(&self.object);
        let specs = decode_field::<Vec<RuleSpec>>(&self.object, &["spec", "rules"]);
        let has_access_filter = specs
            .iter()
            .flatten()
            .flat_map(|rule| &rule.filters)
            .any(FilterSpec::may_restrict_access);
        let charged = specs.and_then(|specs| {
            builder.table_quota.take(namespace, self.count_points(&specs)).map(|()| specs)
        });
        let specs = match charged {
            Ok(specs) => specs,
            Err(problem) => {
                let is_restricted = has_access_filter || !protections.is_empty();
                let rules =
                    Vec::from_iter(is_restricted.then(|| (closed, vec![match_whole_host()])));
                return Translated { rules, rejection: Some(problem) };
            }
        };
        let mut translated = Translated { rules: Vec::new(), rejection: None };
        for (index, spec) in specs.iter().enumerate() {
            let (rule, problem) = self.translate_rule(builder, kind, spec, protections);
            translated.rules.push(rule);
            translated.rejection = translated.rejection.or(problem.map(|problem| {
                let message = format!("spec.rules[{index}].{}", problem.message);
                RouteProblem::new(problem.reason, truncate_message(&message))
            }));
        }
        if translated.rejection.is_some() {
            let is_restricted =
                |(_, specificity): &Match| specificity.restriction == Restriction::Own;
            translated.rules.retain(|(_, matches)| matches.iter().any(is_restricted));
            translated.rules.iter_mut().for_each(|(action, _)| *action = closed.clone());
        }
        translated
    }

    /// Translates a rule as far as possible, and returns its first unsupported field.
    fn translate_rule(
        &mut self,
        builder: &mut TableBuilder<'_>,
        kind: &'static str,
        spec: &RuleSpec,
        protections: &Protections,
    ) -> (Rule, Option<RouteProblem>) {
        let namespace = object::namespace(&self.object);
        let matches =
            builder.with_expression_quota(namespace, |left| matches::read(kind, spec, left));
        let attached = self.parents.iter().filter(|parent| parent.attached.is_ok());
        let gateways: &[usize] = &attached.map(|parent| parent.gateway).collect::<Vec<_>>();
        let unresolved = &mut self.unresolved;
        let mut reader =
            actions::Reader { builder, kind, route: &self.object, gateways, unresolved };
        let action = reader.read_action(spec);
        let mut protection = protections.select(&spec.name);
        protection.extend(reader.read_protection(spec));
        if !matches!(kind, "HTTPRoute" | "GRPCRoute") {
            builder.restrict_to_tunnel(&mut protection);
        }
        self.unresolved = protection.closed_by.clone().or(self.unresolved.take());
        let problem = matches.as_ref().err().or(action.as_ref().err()).cloned();
        if protection.is_empty() {
            return ((action.unwrap_or_default(), matches.unwrap_or_default()), problem);
        }
        let mut matches = matches.unwrap_or_else(|_| vec![match_whole_host()]);
        for (_, specificity) in &mut matches {
            specificity.restrict(Restriction::Own);
        }
        ((protection.apply(action.unwrap_or_default()), matches), problem)
    }

    fn add_rules(&self, builder: &mut TableBuilder<'_>, rules: Vec<Rule>) -> Vec<Rank> {
        let created = object::creation_timestamp(&self.object);
        let mut ranks = Vec::new();
        for (action, matches) in rules {
            let action = builder.add_action(action);
            for (conditions, specificity) in matches {
                let rule = builder.add_rule(conditions, action);
                ranks.push(Rank { specificity: Reverse(specificity), created, rule });
            }
        }
        ranks
    }
}

/// Builds an UnsupportedValue error for a field of a rule.
fn unsupported(field: &str, detail: impl std::fmt::Display) -> RouteProblem {
    RouteProblem::new("UnsupportedValue", format!("{field}: {detail}"))
}

impl TableBuilder<'_> {
    /// Translates a pattern for the proxy, and counts it against the namespace's limit.
    pub(crate) fn add_expression(
        &mut self,
        namespace: &str,
        pattern: &str,
    ) -> Result<String, ExpressionError> {
        self.with_expression_quota(namespace, |left| matches::check_expression(pattern, left))
    }

    /// Calls `translate` with the number of expressions that a namespace has left. Those of a rejected route count too,
    /// because compiling them took time.
    fn with_expression_quota<T>(
        &mut self,
        namespace: &str,
        translate: impl FnOnce(&mut usize) -> T,
    ) -> T {
        let used = self.expressions.entry(namespace.to_owned()).or_default();
        let mut left = EXPRESSIONS_MAX - *used;
        let translated = translate(&mut left);
        *used = EXPRESSIONS_MAX - left;
        translated
    }
}
