//! The settings that one Ingress makes for all Ingresses that serve the same host.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use podium_gateway_table::policy::ClientCertificate;
use podium_gateway_table::{Action, ClaimedPath, covering};
use podium_types::gateway::annotations::Effect;
use podium_types::object;
use podium_views::IngressPath;
use serde_json::Value;

use super::annotations::reject;
use super::rules::to_target;
use super::spec::{DecodedIngress, IngressSpec};
use super::{Source, access, paths};
use crate::builder::TableBuilder;
use crate::host_ownership::HostOwners;

/// By namespace and host.
pub(super) type Hosts<'a> = BTreeMap<(&'a str, &'a str), HostSettings<'a>>;

#[derive(Default)]
pub(super) struct HostSettings<'a> {
    /// The name of an Ingress whose access rule cannot be applied.
    pub(super) closed_by: Option<&'a str>,
    pub(super) uses_regex: bool,
    pub(super) has_tls: bool,
    pub(super) has_default_backend: bool,
    pub(super) is_passthrough: bool,
    pub(super) client_certificate: Option<Rc<ClientCertificate>>,
    /// For each path, the oldest canary Ingress and its item.
    pub(super) canaries: BTreeMap<&'a str, (&'a Source<'a>, &'a IngressPath)>,
}

/// Merges the settings of all Ingresses per namespace and host. A host is closed, so that all its requests are
/// rejected, if an Ingress has an access rule for it that cannot be applied, or if two require different client
/// certificates.
pub(super) fn collect<'a>(builder: &mut TableBuilder<'_>, sources: &[&'a Source<'a>]) -> Hosts<'a> {
    let mut hosts = Hosts::new();
    for source in sources {
        let annotations = &source.annotations;
        let spec = source.spec;
        let certificate =
            access::read_client_certificate(builder, annotations).map(|rule| rule.map(Rc::new));
        let closes_hosts =
            source.has(Effect::ClosesHosts) || source.is_unenforced() || certificate.is_err();
        let certificate = source.report(certificate).flatten();
        for host in source.spec.list_hosts() {
            let settings = hosts.entry((annotations.namespace, host)).or_default();
            let has_conflict = certificate.as_ref().is_some_and(|required| {
                settings.client_certificate.get_or_insert_with(|| Rc::clone(required)) != required
            });
            if has_conflict {
                let reason = format!("another Ingress has different settings for {host:?}");
                source.add_problem(reject("auth-tls-secret", reason));
            }
            if closes_hosts || has_conflict {
                settings.closed_by = Some(object::name(source.object));
            }
            settings.uses_regex |= source.uses_regex;
            settings.has_default_backend |= spec.default_path.is_some();
            settings.has_tls |= !spec.tls.is_empty();
            settings.is_passthrough |= annotations.is_on("ssl-passthrough");
        }
        if source.is_served && annotations.is_on("canary") {
            for rule in &spec.rules {
                let settings = hosts.entry((annotations.namespace, &rule.host)).or_default();
                for item in &rule.http.paths {
                    settings.canaries.entry(&item.path).or_insert((source, item));
                }
            }
        }
    }
    hosts
}

/// Extends the settings to all namespaces that share a host. The owner's client certificate rule applies to those
/// without their own.
pub(super) fn share(hosts: &mut Hosts<'_>, owners: &HostOwners) {
    let is_member =
        |namespace: &str, host: &str| !host.is_empty() && owners.is_granted(namespace, host);
    let mut by_host = BTreeMap::<&str, HostSettings<'_>>::new();
    for ((namespace, host), settings) in
        hosts.iter().filter(|((namespace, host), _)| is_member(namespace, host))
    {
        let shared = by_host.entry(host).or_default();
        shared.closed_by = shared.closed_by.or(settings.closed_by);
        shared.uses_regex |= settings.uses_regex;
        if owners.is_owner(namespace, host) && shared.client_certificate.is_none() {
            shared.client_certificate.clone_from(&settings.client_certificate);
        }
    }
    for ((_, host), settings) in
        hosts.iter_mut().filter(|((namespace, host), _)| is_member(namespace, host))
    {
        let shared = &by_host[host];
        settings.closed_by = settings.closed_by.or(shared.closed_by);
        settings.uses_regex = shared.uses_regex;
        settings.client_certificate =
            settings.client_certificate.take().or(shared.client_certificate.clone());
    }
}

/// Whether a request that matches no path of a host may reach a wildcard or catch-all rule.
pub(super) fn has_fallback(builder: &TableBuilder<'_>, hosts: &Hosts<'_>, host: &str) -> bool {
    let wider: Vec<_> = covering(host).filter(|wider| wider != host).collect();
    let route_hosts =
        builder.entries.iter().map(|entry| (entry.owner.namespace.as_str(), entry.host.as_str()));
    let mut served_hosts = hosts.keys().copied().chain(route_hosts);
    served_hosts.any(|(namespace, other)| {
        wider.iter().any(|wider| wider == other) && hosts.contains_key(&(namespace, host))
    })
}

/// Keeps an access-restricted Ingress that is over the quota (`is_unenforced`), and so has no rules, from being served
/// by other rules. It removes the backend from the rules that would get its requests: those for its hosts and covering
/// wildcards that its namespace may use (`granted`), and its namespace's own wider rules (`wider`).
pub(super) fn close_fallbacks(
    builder: &mut TableBuilder<'_>,
    sources: &[&Source<'_>],
    owners: &HostOwners,
) {
    let Some(first) = sources.iter().find(|source| source.is_unenforced()) else { return };
    let mut granted = BTreeSet::new();
    let mut wider = BTreeSet::new();
    for source in sources.iter().filter(|source| source.is_unenforced()) {
        let namespace = source.annotations.namespace;
        for host in source.spec.list_hosts() {
            granted.extend(
                covering(host)
                    .filter(|wider| !wider.is_empty() && owners.is_user(namespace, wider)),
            );
            wider.extend(covering(host).map(|host| (namespace.to_owned(), host.into_owned())));
        }
    }
    let action =
        builder.add_action(Action { targets: vec![to_target(1, None)], ..Action::default() });
    let mut entries = std::mem::take(&mut builder.entries);
    for entry in entries
        .iter_mut()
        .filter(|entry| [first.plain_port, first.secure_port].contains(&entry.port))
    {
        if granted.contains(entry.host.as_str())
            || wider.contains(&(entry.owner.namespace.clone(), entry.host.clone()))
        {
            let conditions = builder.table.rules[entry.rank.rule].conditions.clone();
            entry.rank.rule = builder.add_rule(conditions, action);
        }
    }
    builder.entries = entries;
}

/// Lists the Ingress paths of each host on which some path is not served on the standard ports, with the ports that
/// serve each (0 for none). The gateway uses them to keep an authentication subrequest from reaching the wrong rule.
/// `others` are the Ingresses of classes that the gateway does not serve.
pub(super) fn list_contested_paths(
    sources: &[Source<'_>],
    others: &[DecodedIngress],
    owners: &HostOwners,
) -> BTreeMap<String, Vec<ClaimedPath>> {
    /// The most paths that count of an Ingress over the quota.
    const UNCHARGED_MAX: usize = 8;
    let mut by_host = BTreeMap::<String, Vec<ClaimedPath>>::new();
    let mut add_paths = |ingress: &Value, spec: &IngressSpec, ports: Option<[u16; 2]>| {
        let paths_max = if ports.is_some() { usize::MAX } else { UNCHARGED_MAX };
        for (host, item) in spec.list_paths().take(paths_max) {
            let start = format!("{:.128}", paths::find_literal_start(&item.path));
            let ports = match ports {
                Some(ports) if owners.is_granted(object::namespace(ingress), host) => ports,
                _ => [0, 0],
            };
            by_host.entry(host.to_owned()).or_default().push(ClaimedPath { start, ports });
        }
    };
    for source in sources {
        let has_rules = source.is_served && !source.is_canary();
        add_paths(
            source.object,
            source.spec,
            has_rules.then_some([source.plain_port, source.secure_port]),
        );
    }
    for ingress in others {
        add_paths(&ingress.object, &ingress.spec, None);
    }
    by_host.retain(|_, paths| {
        paths
            .iter()
            .any(|path| path.ports != [super::INGRESS_PORTS[0].0, super::INGRESS_PORTS[1].0])
    });
    by_host
}
