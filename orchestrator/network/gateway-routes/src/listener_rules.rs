//! The settings of a Gateway that apply to all rules of a listener: AccessPolicies, client certificates
//! (`spec.tls.frontend`), redirects to HTTPS and compression. Such a listener gets its own copies of its rules.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_table::policy::{ClientCertificate, Policy, Requirement};
use podium_gateway_table::{ACME_PATH, Action, Condition, Rule, StringMatch};
use podium_types::gateway::{
    CA_KEY, HTTPS_ONLY, ca_config_map, read_compression, read_switch, to_class_key,
};
use podium_types::object;
use podium_views::gateway::ClientValidation;
use serde_json::Value;

use crate::access::Protection;
use crate::access::compile::{INTERMEDIATES_MAX, add_to_table};
use crate::access::missing_gateways::VacatedAddresses;
use crate::builder::{RouteProblem, TableBuilder, route_name};
use crate::gateway::Gateway;
use crate::host_ownership::intersection;
use crate::virtual_hosts::{Entry, PathKind, Rank, Restriction, Specificity, are_private};

/// What one listener adds to its rules.
struct ListenerRules {
    protection: Protection,
    /// Where that protection comes from.
    restriction: Restriction,
    compresses: bool,
    is_https_only: bool,
    /// The copy of each action and of each rule, by the index of the original.
    actions: BTreeMap<(usize, Purpose), Copied>,
    rules: BTreeMap<usize, Copied>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Application,
    /// An ACME server must reach the rule over plain HTTP, because the host has no certificate yet.
    Challenge,
}

#[derive(Clone, Copy)]
struct Copied {
    index: usize,
    /// Whether an access rule of the listener applies to it.
    is_restricted: bool,
}

/// Applies the settings of all Gateways. If an access rule cannot be applied, its listeners reject all requests.
pub(crate) fn apply(builder: &mut TableBuilder<'_>, gateways: &mut [Gateway]) {
    let mut entries = std::mem::take(&mut builder.entries);
    let vacated = VacatedAddresses::record(&mut builder.access, gateways);
    for gateway in gateways {
        apply_to_gateway(builder, gateway, &vacated, &mut entries);
    }
    builder.entries = entries;
}

fn apply_to_gateway(
    builder: &mut TableBuilder<'_>,
    gateway: &mut Gateway,
    vacated: &VacatedAddresses,
    entries: &mut Vec<Entry>,
) {
    let owner = gateway.owner();
    let source_ranges =
        gateway.request.as_ref().and_then(|request| request.source_ranges.as_deref());
    if source_ranges.is_some_and(are_private) {
        builder
            .private_ports
            .extend(gateway.listeners.iter().filter_map(|listener| listener.node_port));
    }
    let succession = vacated.find_problem(gateway);
    let Gateway { object, spec, listeners, .. } = gateway;
    let names: Vec<&str> = spec.listeners.iter().map(|listener| listener.name.as_str()).collect();
    let protections = builder.find_protections("Gateway", object, &names);
    let class = builder.cluster.get(&to_class_key(object)).unwrap_or_default();
    let compresses = read_compression(object).or_else(|| read_compression(&class)) == Some(true);
    let redirects =
        [&*object, &class].iter().any(|object| read_switch(object, HTTPS_ONLY) == Some(true));
    for (listener_spec, listener) in spec.listeners.iter().zip(listeners) {
        let mut protection = protections.select(&listener.name);
        if let Some(problem) = succession.as_ref().filter(|_| protections.is_empty()) {
            protection.add(Err(problem.clone()));
        }
        let restriction = if protection.is_empty() {
            Restriction::FrontendValidation
        } else {
            Restriction::Listener
        };
        let is_http = matches!(listener_spec.protocol.as_str(), "HTTP" | "HTTPS");
        if !is_http {
            builder.restrict_to_tunnel(&mut protection);
        }
        if listener_spec.protocol == "HTTPS"
            && let Some(validation) = spec.tls.frontend.find_validation(listener.port)
        {
            protection.add(add_validation(builder, object::namespace(object), validation));
        }
        listener.unresolved = protection.closed_by.clone().or(listener.unresolved.take());
        listener.is_closed = protection.closed_by.is_some();
        let compresses = compresses && is_http;
        let is_https_only = redirects && listener_spec.protocol == "HTTP";
        let has_settings = compresses || is_https_only || !protection.is_empty();
        let Some(port) = listener.node_port.filter(|_| has_settings) else {
            continue;
        };
        let mut rules = ListenerRules {
            protection,
            restriction,
            compresses,
            is_https_only,
            actions: BTreeMap::new(),
            rules: BTreeMap::new(),
        };
        if matches!(listener_spec.protocol.as_str(), "TCP" | "UDP") {
            rules.apply_to_port(builder, port, listener.is_udp);
            continue;
        }
        let is_attached = |entry: &&mut Entry| {
            entry.port == port
                && entry.owner == owner
                && entry.listener.as_ref() == Some(&listener.host)
        };
        for entry in entries.iter_mut().filter(is_attached) {
            rules.apply_to_entry(builder, entry);
        }
    }
    if redirects {
        let added = redirect_https_hosts(builder, gateway, entries);
        entries.extend(added);
    }
}

/// Returns rules that redirect the hosts of the HTTPS listeners on each HTTP listener, to which their routes may not
/// be attached.
fn redirect_https_hosts(
    builder: &mut TableBuilder<'_>,
    gateway: &Gateway,
    entries: &[Entry],
) -> Vec<Entry> {
    let list_listeners = |protocol: &'static str| {
        let listeners = gateway.spec.listeners.iter().zip(&gateway.listeners);
        let listeners = listeners.filter(move |(spec, _)| spec.protocol == protocol);
        listeners.filter_map(|(_, listener)| Some((listener.node_port?, &listener.host)))
    };
    let owner = gateway.owner();
    let secure_ports: BTreeSet<u16> = list_listeners("HTTPS").map(|(port, _)| port).collect();
    let secure =
        entries.iter().filter(|entry| entry.owner == owner && secure_ports.contains(&entry.port));
    let hosts: BTreeSet<_> = secure.map(|entry| (&entry.namespace, &entry.host)).collect();
    let action = builder.add_action(Action {
        route: route_name("Gateway", &gateway.object),
        policy: Some(Box::new(Policy { is_https_only: true, ..Policy::default() })),
        ..Action::default()
    });
    let rank = Rank {
        specificity: Reverse(Specificity { path: PathKind::Any, ..Specificity::default() }),
        created: None,
        rule: builder.add_rule(Vec::new(), action),
    };
    let mut added = Vec::new();
    for (port, listener_host) in list_listeners("HTTP") {
        let covered =
            hosts.iter().filter(|(_, host)| intersection(listener_host, host) == Some(host));
        added.extend(covered.map(|(namespace, host)| Entry {
            owner: owner.clone(),
            namespace: (*namespace).clone(),
            port,
            listener: Some(listener_host.clone()),
            host: (*host).clone(),
            rank,
        }));
    }
    added
}

impl ListenerRules {
    fn apply_to_entry(&mut self, builder: &mut TableBuilder<'_>, entry: &mut Entry) {
        if !self.rules.contains_key(&entry.rank.rule) {
            let Rule { conditions, action } = builder.table.rules[entry.rank.rule].clone();
            let purpose = if conditions.iter().any(is_challenge) {
                Purpose::Challenge
            } else {
                Purpose::Application
            };
            let action = self.copy_action(builder, action, purpose);
            let index = builder.add_rule(conditions, action.index);
            self.rules.insert(entry.rank.rule, Copied { index, ..action });
        }
        let copy = self.rules[&entry.rank.rule];
        entry.rank.rule = copy.index;
        if copy.is_restricted {
            entry.rank.specificity.0.restrict(self.restriction);
        }
    }

    fn apply_to_port(&mut self, builder: &mut TableBuilder<'_>, port: u16, is_udp: bool) {
        let ports = if is_udp { &builder.table.udp_ports } else { &builder.table.tcp_ports };
        let Some(action) = ports.get(&port).copied() else { return };
        let copy = self.copy_action(builder, action, Purpose::Application);
        let ports =
            if is_udp { &mut builder.table.udp_ports } else { &mut builder.table.tcp_ports };
        ports.insert(port, copy.index);
    }

    fn copy_action(
        &mut self,
        builder: &mut TableBuilder<'_>,
        index: usize,
        purpose: Purpose,
    ) -> Copied {
        *self.actions.entry((index, purpose)).or_insert_with(|| {
            let original = builder.table.actions[index].clone();
            let protection = builder.exempt_route(&self.protection, &original);
            let mut action = protection.apply(original);
            if self.is_https_only && purpose != Purpose::Challenge {
                action.policy.get_or_insert_default().is_https_only = true;
            }
            if self.compresses {
                action.policy.get_or_insert_default().compresses.get_or_insert(true);
            }
            Copied { index: builder.add_action(action), is_restricted: !protection.is_empty() }
        })
    }
}

fn is_challenge(condition: &Condition) -> bool {
    matches!(condition, Condition::Path(StringMatch::Exact(path)) | Condition::Prefix(path) if path.starts_with(ACME_PATH))
}

/// Adds the check of `spec.tls.frontend` to the route table, and returns its index there.
fn add_validation(
    builder: &mut TableBuilder<'_>,
    namespace: &str,
    validation: &ClientValidation,
) -> Result<usize, RouteProblem> {
    let check = read_validation(builder, namespace, validation)?;
    let bytes = check.trust.len();
    add_to_table(
        builder,
        namespace,
        Policy { client_certificate: Some(check), ..Policy::default() },
        bytes,
    )
}

fn read_validation(
    builder: &TableBuilder<'_>,
    namespace: &str,
    validation: &ClientValidation,
) -> Result<ClientCertificate, RouteProblem> {
    let references = validation.ca_certificate_refs.iter();
    let trust: Option<String> =
        references.map(|reference| read_ca_bundle(builder, namespace, reference)).collect();
    let requirement = if validation.mode == "AllowInsecureFallback" {
        Requirement::None
    } else {
        Requirement::Valid
    };
    let check = trust.map(|trust| ClientCertificate {
        trust,
        requirement,
        intermediates_max: INTERMEDIATES_MAX,
        ..ClientCertificate::default()
    });
    let message = "spec.tls.frontend: caCertificateRefs must name ConfigMaps in this namespace that have a certificate in ca.crt";
    check
        .filter(ClientCertificate::is_valid)
        .ok_or_else(|| RouteProblem::new("InvalidCACertificateRef", message))
}

fn read_ca_bundle(
    builder: &TableBuilder<'_>,
    namespace: &str,
    reference: &Value,
) -> Option<String> {
    let config_map = builder.cluster.get(&ca_config_map(reference, namespace)?)?;
    let pem = object::str_at(&config_map, &["data", CA_KEY])?;
    Some(format!("{pem}\n"))
}
