//! Route attachment (Gateway API): matches routes of all kinds to listeners and hostnames.

mod actions;
mod matches;
mod spec;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use podium_gateway::table::{Action, Condition};
use podium_types::gateway::{GROUP, GRPC_ROUTES, HTTP_ROUTES, TCP_ROUTES, TLS_ROUTES, UDP_ROUTES};
use podium_types::{GroupResource, object};
use serde_json::Value;

use self::spec::{ParentRef, RuleSpec};
use crate::builder::{RouteProblem, TableBuilder, truncate_message};
use crate::decode::decode_field;
use crate::gateway::Gateway;
use crate::host_ownership::{HostClaim, intersection};
use crate::quota;
use crate::virtual_hosts::{Entry, Rank, Specificity};

pub(crate) use matches::ExpressionError;

/// Maximum number of regular expressions across a namespace's routes. Each one uses memory on every node.
const EXPRESSIONS_MAX: usize = 256;

/// A route of any kind and class. Other controllers' routes are included because Podium may have to remove its stale
/// status entries.
#[derive(Debug)]
pub(crate) struct Route {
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
    /// The attachments as (listener index, hostname).
    pub(crate) attached: Result<Vec<(usize, String)>, RouteProblem>,
}

/// One of `spec.rules`: the action and its request matches.
type Rule = (Action, Vec<(Vec<Condition>, Specificity)>);

pub(crate) fn read_all(builder: &mut TableBuilder<'_>, gateways: &mut [Gateway]) -> Vec<Route> {
    let mut routes = Vec::new();
    for (kind, resource) in [
        ("HTTPRoute", HTTP_ROUTES),
        ("GRPCRoute", GRPC_ROUTES),
        ("TLSRoute", TLS_ROUTES),
        ("TCPRoute", TCP_ROUTES),
        ("UDPRoute", UDP_ROUTES),
    ] {
        for object in builder.list_oldest_first(&resource) {
            let references = object::list_at(&object, &["spec", "parentRefs"]).iter();
            let parents = references.filter_map(|reference| {
                attach_to_parent(builder, gateways, kind, &object, reference)
            });
            let parents = parents.collect();
            let mut route = Route { resource: resource.clone(), object, parents, unresolved: None };
            if !route.parents.is_empty() {
                route.read(builder, gateways, kind);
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
    Some(Parent { reference: reference.clone(), gateway: index, attached })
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
    /// hostnames for the Gateway's namespace. If a rule is invalid, it rejects the route for all its parents, and the
    /// claims are dormant: they count only against other objects' claims.
    fn read(
        &mut self,
        builder: &mut TableBuilder<'_>,
        gateways: &mut [Gateway],
        kind: &'static str,
    ) {
        let rules = match self.translate_rules(builder, kind) {
            Ok(rules) => rules,
            Err(problem) => {
                for parent in &mut self.parents {
                    let attached = std::mem::replace(&mut parent.attached, Err(problem.clone()));
                    let hosts: BTreeSet<_> =
                        attached.iter().flatten().map(|(_, host)| host).collect();
                    let gateway = &gateways[parent.gateway].object;
                    builder.dormant_claims.extend(
                        hosts.into_iter().map(|host| HostClaim::new(gateway, &self.object, host)),
                    );
                }
                return;
            }
        };
        // Each attachment is a Gateway index, a listener index and a hostname.
        let mut attachments = BTreeSet::new();
        for parent in &self.parents {
            let attached = parent.attached.iter().flatten();
            attachments.extend(attached.map(|(listener, host)| (parent.gateway, *listener, host)));
        }
        let listeners: BTreeSet<_> =
            attachments.iter().map(|(gateway, listener, _)| (*gateway, *listener)).collect();
        for (gateway, listener) in listeners {
            gateways[gateway].listeners[listener].attached += 1;
        }
        let ranks =
            if attachments.is_empty() { Vec::new() } else { self.add_rules(builder, rules) };
        for (gateway, listener, host) in attachments {
            let gateway = &gateways[gateway];
            let listener = &gateway.listeners[listener];
            if matches!(kind, "TCPRoute" | "UDPRoute") {
                let table = &mut builder.table;
                let ports =
                    if kind == "TCPRoute" { &mut table.tcp_ports } else { &mut table.udp_ports };
                // Routes are read oldest first, and only the oldest receives traffic.
                if let Some((rank, port)) = ranks.first().zip(listener.node_port) {
                    ports.entry(port).or_insert(table.rules[rank.rule].action);
                }
                continue;
            }
            // Claim the host even while a certificate is missing, or another namespace could take it.
            if *host != listener.host && gateway.rejection.is_none() && listener.rejection.is_none()
            {
                builder.host_claims.push(HostClaim::new(&gateway.object, &self.object, host));
            }
            let Some(port) = listener.node_port else { continue };
            builder.entries.extend(ranks.iter().map(|rank| Entry {
                owner: gateway.owner(),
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

    /// Charges the quota and translates all rules, or returns the error of the first unsupported rule.
    fn translate_rules(
        &mut self,
        builder: &mut TableBuilder<'_>,
        kind: &'static str,
    ) -> Result<Vec<Rule>, RouteProblem> {
        let namespace = object::namespace(&self.object);
        let specs: Vec<RuleSpec> = decode_field(&self.object, &["spec", "rules"])?;
        builder.table_quota.take(namespace, self.count_points(&specs))?;
        let used = builder.expressions.get(namespace).copied().unwrap_or_default();
        let mut rules = Vec::new();
        let mut expressions_left = EXPRESSIONS_MAX - used;
        let attached = self.parents.iter().filter(|parent| parent.attached.is_ok());
        let gateways: &[usize] = &attached.map(|parent| parent.gateway).collect::<Vec<_>>();
        for (index, rule) in specs.iter().enumerate() {
            let prefix_field = |problem: RouteProblem| {
                let message = format!("spec.rules[{index}].{}", problem.message);
                RouteProblem::new(problem.reason, truncate_message(&message))
            };
            let matches = matches::read(kind, rule, &mut expressions_left);
            // The expressions of a rejected route count too, because compiling them took time.
            builder.expressions.insert(namespace.to_owned(), EXPRESSIONS_MAX - expressions_left);
            let matches = matches.map_err(prefix_field)?;
            let unresolved = &mut self.unresolved;
            let mut reader =
                actions::Reader { builder, kind, route: &self.object, gateways, unresolved };
            rules.push((reader.read_action(rule).map_err(prefix_field)?, matches));
        }
        Ok(rules)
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
        let used = self.expressions.entry(namespace.to_owned()).or_default();
        let mut left = EXPRESSIONS_MAX - *used;
        let translated = matches::check_expression(pattern, &mut left);
        *used = EXPRESSIONS_MAX - left;
        translated
    }
}
