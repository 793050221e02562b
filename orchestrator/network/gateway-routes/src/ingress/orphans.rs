//! Closes the paths that nothing serves: those of an Ingress whose class does not exist, and of a restricted canary without a primary.
//! A deleted class may have had the access rule, and the requests would reach a more open rule of the host.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use podium_gateway::table::Action;
use podium_types::gateway::annotations::{Effect, find_nginx};
use podium_types::kind::resources::INGRESS_CLASSES;
use podium_types::kinds::networking::ingress::class_of;
use podium_types::{ObjectKey, object};
use serde_json::Value;

use super::hosts::list_paths;
use super::rules::to_target;
use super::{Source, paths};
use crate::builder::{TableBuilder, route_name, text};
use crate::host_ownership::{HostClaim, HostOwners};
use crate::quota;
use crate::virtual_hosts::{Entry, Rank};

/// Selects the Ingresses without a class. Their claims take no host, and only tell whether its owner shares it with them.
pub(super) fn select<'a>(builder: &mut TableBuilder<'_>, unserved: &'a [Value]) -> Vec<&'a Value> {
    let is_missing =
        |name: &str| builder.cluster.get(&ObjectKey::new(INGRESS_CLASSES, "", name)).is_none();
    let orphans: Vec<&Value> =
        unserved.iter().filter(|ingress| class_of(ingress).is_some_and(is_missing)).collect();
    for ingress in &orphans {
        let hosts = list_paths(ingress).map(|(host, _)| host).filter(|host| !host.starts_with('*'));
        builder
            .dormant_claims
            .extend(hosts.map(|host| HostClaim::newest(object::namespace(ingress), host)));
    }
    orphans
}

pub(super) fn close_all(
    builder: &mut TableBuilder<'_>,
    orphans: &[&Value],
    sources: &[&Source<'_>],
    owners: &HostOwners,
) {
    let (canaries, primaries): (Vec<&Source<'_>>, Vec<&Source<'_>>) = sources
        .iter()
        .filter(|source| source.is_served)
        .partition(|source| source.annotations.is_on("canary") || source.has(Effect::Canary));
    let restricted = canaries
        .iter()
        .filter(|canary| canary.has(Effect::Enforced) || canary.has(Effect::ClosesPaths));
    for ingress in orphans.iter().copied().chain(restricted.map(|canary| canary.object)) {
        let namespace = object::namespace(ingress);
        let hosts: BTreeSet<&str> = list_paths(ingress)
            .map(|(host, _)| host)
            .filter(|host| owners.has(namespace, host))
            .collect();
        for host in hosts {
            let is_exact = !host.is_empty() && !host.starts_with('*');
            let serves_host = |source: &&Source<'_>| {
                let other = source.annotations.namespace;
                source.claimed_hosts.contains(host)
                    && owners.has(other, host)
                    && (is_exact || other == namespace)
            };
            let neighbours: Vec<&Source<'_>> =
                primaries.iter().copied().filter(serves_host).collect();
            close(builder, ingress, host, &neighbours);
        }
    }
}

fn close(builder: &mut TableBuilder<'_>, ingress: &Value, host: &str, neighbours: &[&Source<'_>]) {
    let Some(first) = neighbours.first() else { return };
    let served = neighbours.iter().flat_map(|source| list_paths(source.object));
    let served: BTreeSet<(&str, &str)> =
        served.map(|(host, item)| (host, text(item, "path"))).collect();
    let uses_regex = neighbours.iter().any(|source| source.uses_regex)
        || find_nginx(ingress, "use-regex").is_some();
    for (_, item) in list_paths(ingress)
        .filter(|(own, item)| *own == host && !served.contains(&(host, text(item, "path"))))
    {
        if builder.table_quota.take(object::namespace(ingress), 2 * quota::rule(host)).is_err() {
            return;
        }
        let (condition, specificity) = paths::match_closed(item, uses_regex);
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
            port,
            listener: None,
            host: host.to_owned(),
            rank,
        }));
    }
}
