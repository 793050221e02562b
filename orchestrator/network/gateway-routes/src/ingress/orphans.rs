//! Closes the paths that nothing serves: those of an Ingress whose class does not exist, and of a restricted canary or
//! alias. A deleted class may have had the access rule, and the requests would reach a more open rule of the host.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use podium_gateway_table::{Action, covering};
use podium_types::gateway::annotations::{Effect, find_nginx};
use podium_types::kind::resources::INGRESS_CLASSES;
use podium_types::kinds::networking::ingress::class_of;
use podium_types::{ObjectKey, object};
use podium_views::{IngressPath, IngressPaths, IngressRule, PathType};
use serde_json::Value;

use super::rules::to_target;
use super::spec::{DecodedIngress, IngressSpec};
use super::{Source, paths};
use crate::builder::{TableBuilder, route_name};
use crate::host_ownership::HostOwners;
use crate::quota;
use crate::settings::split_list;
use crate::virtual_hosts::{Entry, Rank, Restriction};

/// Selects the Ingresses whose class does not exist.
pub(super) fn select<'a>(
    builder: &TableBuilder<'_>,
    unserved: &'a [DecodedIngress],
) -> Vec<&'a DecodedIngress> {
    let is_missing =
        |name: &str| builder.cluster.get(&ObjectKey::new(INGRESS_CLASSES, "", name)).is_none();
    unserved.iter().filter(|ingress| class_of(&ingress.object).is_some_and(is_missing)).collect()
}

/// Adds rules that reject the requests for paths that have no rule of their own, so that a wider rule of `sources` does
/// not serve them unprotected. These are the paths of `orphans` (Ingresses whose class does not exist), and of the
/// access-restricted canaries and host aliases among `sources`.
pub(super) fn close_all(
    builder: &mut TableBuilder<'_>,
    orphans: &[&DecodedIngress],
    sources: &[&Source<'_>],
    owners: &HostOwners,
) {
    let served = sources.iter().copied().filter(|source| source.is_served);
    let restricted = served
        .clone()
        .filter(|source| source.has(Effect::Enforced) || source.has(Effect::ClosesPaths));
    let aliases: Vec<(&Value, IngressSpec)> = restricted
        .clone()
        .filter_map(|source| Some((source.object, describe_aliases(source)?)))
        .collect();
    let canaries =
        restricted.filter(|source| source.is_canary()).map(|source| (source.object, source.spec));
    let orphans = orphans.iter().map(|orphan| (&orphan.object, &orphan.spec));
    for (ingress, spec) in
        orphans.chain(canaries).chain(aliases.iter().map(|(object, spec)| (*object, spec)))
    {
        let namespace = object::namespace(ingress);
        for host in spec.list_paths().map(|(host, _)| host).collect::<BTreeSet<_>>() {
            let is_user = owners.is_user(namespace, host);
            let is_neighbour =
                |source: &&Source<'_>| serves_host(source, namespace, host, is_user, owners);
            let mut neighbours: Vec<&Source<'_>> = served.clone().filter(is_neighbour).collect();
            neighbours.sort_by_key(|source| !source.claimed_hosts.contains(host));
            close(builder, ingress, spec, host, &neighbours);
        }
    }
}

/// Whether `source` would get the requests for a host of an Ingress in `namespace`. `is_user` is true if that
/// namespace owns or shares the host.
fn serves_host(
    source: &Source<'_>,
    namespace: &str,
    host: &str,
    is_user: bool,
    owners: &HostOwners,
) -> bool {
    if source.is_canary() {
        return false;
    }
    let source_namespace = source.annotations.namespace;
    covering(host).filter(|wider| source.claimed_hosts.contains(&**wider)).any(|wider| {
        if wider.is_empty() {
            // Rules without a host are merged among all namespaces, so only the namespace's own count.
            source_namespace == namespace && !owners.is_taken(host)
        } else {
            is_user && owners.is_granted(source_namespace, &wider)
        }
    })
}

/// Returns a spec with the paths that `server-alias` asks for, which the gateway does not serve.
fn describe_aliases(source: &Source<'_>) -> Option<IngressSpec> {
    const ITEMS_MAX: usize = 32;
    let names = split_list(source.annotations.get("server-alias")?).take(ITEMS_MAX);
    let paths: Vec<IngressPath> =
        source.spec.list_paths().map(|(_, item)| item.clone()).take(ITEMS_MAX).collect();
    let rules = names
        .map(|name| IngressRule {
            host: name.to_ascii_lowercase(),
            http: IngressPaths { paths: paths.clone() },
        })
        .collect();
    Some(IngressSpec { rules, ..IngressSpec::default() })
}

/// Adds a rule without a backend for each path of `host` in `spec` that none of the neighbours serves. The neighbours
/// are the served Ingresses that would otherwise get the host's requests. The rule goes on the ports of the first.
fn close(
    builder: &mut TableBuilder<'_>,
    ingress: &Value,
    spec: &IngressSpec,
    host: &str,
    neighbours: &[&Source<'_>],
) {
    let Some(first) = neighbours.first() else { return };
    let served = neighbours.iter().flat_map(|source| source.spec.list_paths());
    let served: Vec<&IngressPath> =
        served.filter(|(rule_host, _)| *rule_host == host).map(|(_, item)| item).collect();
    let is_served = |item: &IngressPath| {
        served.iter().any(|other| {
            other.path == item.path
                && (!other.has_type(PathType::Exact) || item.has_type(PathType::Exact))
        })
    };
    let uses_regex = neighbours.iter().any(|source| source.uses_regex)
        || find_nginx(ingress, "use-regex").is_some();
    for (_, item) in
        spec.list_paths().filter(|(rule_host, item)| *rule_host == host && !is_served(item))
    {
        if builder.table_quota.take(object::namespace(ingress), 2 * quota::rule(host)).is_err() {
            return;
        }
        let (condition, mut specificity) = paths::match_closed(item, uses_regex);
        specificity.restriction = Restriction::Own;
        let action = builder.add_action(Action {
            route: route_name("Ingress", ingress),
            targets: vec![to_target(1, None)],
            ..Action::default()
        });
        let rank = Rank {
            specificity: Reverse(specificity),
            created: None,
            rule: builder.add_rule(vec![condition], action),
        };
        let ports = [first.plain_port, first.secure_port];
        builder.entries.extend(ports.map(|port| Entry {
            owner: first.owner(),
            namespace: object::namespace(ingress).to_owned(),
            port,
            listener: None,
            host: host.to_owned(),
            rank,
        }));
    }
}
