//! Route attachment (Gateway API): matches routes of all kinds to listeners and hostnames.

mod actions;
mod matches;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use podium_gateway::table::{Action, Condition};
use podium_types::gateway::{GROUP, GRPC_ROUTES, HTTP_ROUTES, TCP_ROUTES, TLS_ROUTES, UDP_ROUTES};
use podium_types::{GroupResource, object};
use serde_json::Value;

use crate::builder::{RouteProblem, TableBuilder, items, truncate_message};
use crate::gateway::Gateway;
use crate::host_ownership::{HostClaim, intersection};
use crate::quota;
use crate::virtual_hosts::{Entry, Rank, Specificity};

/// Maximum number of regular expressions across a namespace's routes. Each one uses memory on every node.
const EXPRESSIONS_MAX: usize = 256;

/// A route of any kind and class. Other controllers' routes are included because Podium may have to remove its stale status entries.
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
    let mut all = Vec::new();
    for (kind, resource) in [
        ("HTTPRoute", HTTP_ROUTES),
        ("GRPCRoute", GRPC_ROUTES),
        ("TLSRoute", TLS_ROUTES),
        ("TCPRoute", TCP_ROUTES),
        ("UDPRoute", UDP_ROUTES),
    ] {
        for object in builder.by_age(&resource) {
            let references = items(&object["spec"], "parentRefs").iter();
            let parents = references.filter_map(|it| parent(builder, gateways, kind, &object, it));
            let (parents, resource) = (parents.collect(), resource.clone());
            let mut route = Route { resource, object, parents, unresolved: None };
            if !route.parents.is_empty() {
                route.read(builder, gateways, kind);
            }
            all.push(route);
        }
    }
    all
}

fn parent(
    builder: &TableBuilder<'_>,
    gateways: &[Gateway],
    kind: &str,
    route: &Value,
    reference: &Value,
) -> Option<Parent> {
    let field_or = |field: &str, otherwise| reference[field].as_str().unwrap_or(otherwise);
    let (namespace, own) =
        (field_or("namespace", object::namespace(route)), object::namespace(route));
    let is_named =
        |it: &Value| object::namespace(it) == namespace && reference["name"] == object::name(it);
    let is_gateway = field_or("group", GROUP) == GROUP && field_or("kind", "Gateway") == "Gateway";
    let gateway_index =
        gateways.iter().position(|gateway| is_gateway && is_named(&gateway.object))?;
    let mut listeners: Vec<_> = gateways[gateway_index].listeners.iter().enumerate().collect();
    listeners.retain(|(_, it)| {
        reference["sectionName"].as_str().is_none_or(|name| name == it.name)
            && reference["port"].as_u64().is_none_or(|port| port == u64::from(it.port))
    });
    let is_there = !listeners.is_empty();
    listeners.retain(|(_, listener)| listener.allows_route(kind, own, namespace, builder.cluster));
    let hosts = items(&route["spec"], "hostnames").iter().filter_map(Value::as_str);
    let mut hosts: Vec<&str> = hosts.collect();
    hosts.extend(hosts.is_empty().then_some(""));
    let mut attached = Vec::new();
    for (at, listener) in &listeners {
        let common = hosts.iter().filter_map(|host| intersection(&listener.host, host));
        attached.extend(common.map(|host| (*at, host.to_owned())));
    }
    let attached = match (is_there, listeners.is_empty(), attached.is_empty()) {
        (false, ..) => {
            Err(("NoMatchingParent", "the Gateway has no listener that matches the parentRef"))
        }
        (_, true, _) => Err((
            "NotAllowedByListeners",
            "no listener allows routes of this kind from this namespace",
        )),
        (.., true) => {
            Err(("NoMatchingListenerHostname", "no listener matches the route's hostnames"))
        }
        _ => Ok(attached),
    };
    let attached = attached.map_err(|(reason, why)| (reason, why.to_owned()));
    Some(Parent { reference: reference.clone(), gateway: gateway_index, attached })
}

impl Route {
    fn read(
        &mut self,
        builder: &mut TableBuilder<'_>,
        gateways: &mut [Gateway],
        kind: &'static str,
    ) {
        let taken = builder.table_quota.take(object::namespace(&self.object), self.points());
        let rules = match taken.and_then(|()| self.rules(builder, kind)) {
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
        let mut attachments = BTreeSet::new();
        for parent in &self.parents {
            let attached = parent.attached.iter().flatten();
            attachments.extend(attached.map(|(listener, host)| (parent.gateway, *listener, host)));
        }
        let listeners: BTreeSet<_> =
            attachments.iter().map(|(gateway, at, _)| (*gateway, *at)).collect();
        for (gateway, listener) in listeners {
            gateways[gateway].listeners[listener].attached += 1;
        }
        let ranks = if attachments.is_empty() { Vec::new() } else { self.add(builder, rules) };
        for (gateway, listener, host) in attachments {
            let (gateway, listener) = (&gateways[gateway], &gateways[gateway].listeners[listener]);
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
    fn points(&self) -> usize {
        let rules = items(&self.object["spec"], "rules").iter();
        let matches: usize = rules.map(|rule| items(rule, "matches").len().max(1)).sum();
        let attachments = self.parents.iter().flat_map(|parent| parent.attached.iter().flatten());
        attachments.map(|(_, host)| quota::HOST + matches * quota::rule(host)).sum()
    }

    /// Translates all rules, or returns the error of the first unsupported rule.
    fn rules(
        &mut self,
        builder: &mut TableBuilder<'_>,
        kind: &'static str,
    ) -> Result<Vec<Rule>, RouteProblem> {
        let namespace = object::namespace(&self.object);
        let used = builder.expressions.get(namespace).copied().unwrap_or_default();
        let (mut rules, mut left) = (Vec::new(), EXPRESSIONS_MAX - used);
        let attached = self.parents.iter().filter(|parent| parent.attached.is_ok());
        let gateways: &[usize] = &attached.map(|parent| parent.gateway).collect::<Vec<_>>();
        for (index, rule) in items(&self.object["spec"], "rules").iter().enumerate() {
            let at = |(reason, why): RouteProblem| {
                (reason, truncate_message(&format!("spec.rules[{index}].{why}")))
            };
            let matches = matches::read(kind, rule, &mut left);
            // The expressions of a rejected route count too, because compiling them took time.
            builder.expressions.insert(namespace.to_owned(), EXPRESSIONS_MAX - left);
            let matches = matches.map_err(at)?;
            let unresolved = &mut self.unresolved;
            let mut reader =
                actions::Reader { builder, kind, route: &self.object, gateways, unresolved };
            rules.push((reader.action(rule).map_err(at)?, matches));
        }
        Ok(rules)
    }

    fn add(&self, builder: &mut TableBuilder<'_>, rules: Vec<Rule>) -> Vec<Rank> {
        let (mut ranks, made) = (Vec::new(), object::creation_timestamp(&self.object));
        for (action, matches) in rules {
            let action = builder.add_action(action);
            for (conditions, precision) in matches {
                let rule = builder.add_rule(conditions, action);
                ranks.push(Rank { specificity: Reverse(precision), created: made, rule });
            }
        }
        ranks
    }
}

/// Builds an UnsupportedValue error for a field of a rule.
fn unsupported(field: &str, why: impl std::fmt::Display) -> RouteProblem {
    ("UnsupportedValue", format!("{field}: {why}"))
}

impl TableBuilder<'_> {
    /// Translates a pattern for the proxy, and counts it against the namespace's limit.
    pub(crate) fn add_expression(
        &mut self,
        namespace: &str,
        pattern: &str,
    ) -> Result<String, String> {
        let used = self.expressions.entry(namespace.to_owned()).or_default();
        let mut left = EXPRESSIONS_MAX - *used;
        let translated = matches::check_expression(pattern, &mut left);
        *used = EXPRESSIONS_MAX - left;
        translated
    }
}
