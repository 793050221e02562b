//! Keeps the paths of a deleted or renamed target closed, until its AccessPolicy no longer names it. The policy's status
//! records them.

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_table::path;
use podium_gateway_table::{Condition, StringMatch};
use podium_types::kinds::podium::access_policy::ProtectedPath;
use podium_types::object;

use super::AccessPolicy;
use super::missing_gateways::GATEWAY;
use crate::builder::{RouteProblem, TableBuilder};
use crate::virtual_hosts::{ClosedPath, PathKind, Specificity};

/// The most paths in the status of one policy.
const PATHS_MAX: usize = 64;

/// Records the paths of the served targets, and closes those of the missing ones. All objects must have been read.
pub(crate) fn close_all(builder: &mut TableBuilder<'_>) {
    let served = list_served_paths(builder);
    for policy in &mut builder.access.policies {
        let namespace = object::namespace(&policy.object);
        let mut paths = BTreeSet::new();
        for (index, reference) in policy.spec.target_refs.iter().enumerate() {
            let target = format!("{}/{}", reference.kind, reference.name);
            let route = format!("{}/{namespace}/{}", reference.kind, reference.name);
            if let Some(current) = served.get(route.as_str()) {
                let name_target =
                    |path: &ProtectedPath| ProtectedPath { target: target.clone(), ..path.clone() };
                paths.extend(current.iter().map(name_target));
                continue;
            }
            let recorded = policy.protected_paths.iter().take(PATHS_MAX);
            let recorded = recorded.filter(|path| path.target == target);
            paths.extend(recorded.clone().cloned());
            if !policy.found_targets.contains_key(&index) && reference.kind != GATEWAY {
                builder.closed_paths.extend(recorded.map(|path| policy.close(&route, path)));
            }
        }
        policy.protected_paths = paths.into_iter().take(PATHS_MAX).collect();
    }
}

/// Lists the restricted paths of each route and Ingress, by its name in the route table. They have no target yet.
fn list_served_paths(builder: &TableBuilder<'_>) -> BTreeMap<String, BTreeSet<ProtectedPath>> {
    let mut served = BTreeMap::<String, BTreeSet<ProtectedPath>>::new();
    if builder.access.policies.is_empty() {
        return served;
    }
    // For each namespace, host and path: the routes that restrict it, their addresses, and those of the open rules.
    let mut uses = BTreeMap::<_, [BTreeSet<&str>; 3]>::new();
    for entry in &builder.entries {
        let rule = &builder.table.rules[entry.rank.rule];
        let route = &builder.table.actions[rule.action].route;
        if entry.is_restricted() {
            served.entry(route.clone()).or_default();
        }
        let Some(path) = read_path(&rule.conditions) else { continue };
        let address = builder.port_services.get(&entry.port).map_or("", String::as_str);
        let [routes, restricted_at, open_at] =
            uses.entry((&entry.namespace, &entry.host, path)).or_default();
        if entry.is_restricted() {
            routes.insert(route);
            restricted_at.insert(address);
        } else {
            open_at.insert(address);
        }
    }
    for ((_, host, (path, exact)), [routes, restricted_at, open_at]) in uses {
        let open_at = open_at.difference(&restricted_at).map(|address| (*address).to_owned());
        let path = ProtectedPath {
            target: String::new(),
            hostname: host.clone(),
            path: path.to_owned(),
            exact,
            open_at: open_at.collect(),
        };
        for route in routes {
            served.entry(route.to_owned()).or_default().insert(path.clone());
        }
    }
    served
}

/// Returns the path of a rule that matches on nothing else, and whether it is exact.
fn read_path(conditions: &[Condition]) -> Option<(&str, bool)> {
    let (path, is_exact) = match conditions {
        [] => ("", false),
        [
            Condition::Prefix(path)
            | Condition::StartsWith(path)
            | Condition::StartsWithExactly(path),
        ] => (path.trim_end_matches('/'), false),
        [Condition::Path(StringMatch::Exact(path))] => (path.as_str(), true),
        _ => return None,
    };
    Some((if path.is_empty() { "/" } else { path }, is_exact))
}

impl AccessPolicy {
    fn close(&self, route: &str, recorded: &ProtectedPath) -> ClosedPath {
        let ProtectedPath { target, hostname, path, exact, open_at } = recorded;
        let prefix = path.trim_end_matches('/');
        let (kind, condition) = if *exact {
            (PathKind::Exact, Condition::Path(StringMatch::Exact(path.clone())))
        } else {
            (PathKind::Prefix, Condition::Prefix(prefix.to_owned()))
        };
        let path_bytes = path::decoded::count_bytes(prefix);
        let message = format!(
            "{hostname}{path} is closed, because AccessPolicy {} protects it through {target}, which does not exist; \
             correct the policy's spec.targetRefs, or delete the policy to serve the path without it",
            object::name(&self.object)
        );
        ClosedPath {
            namespace: object::namespace(&self.object).to_owned(),
            route: route.to_owned(),
            host: Some(hostname.clone()),
            conditions: vec![condition],
            specificity: Specificity { path: kind, path_bytes, ..Specificity::default() },
            open_at: open_at.clone(),
            cause: Some(RouteProblem::new("PolicyTargetNotFound", message)),
        }
    }

    pub(super) fn describe_missing(&self, kind: &str, name: &str) -> String {
        let target = format!("{kind}/{name}");
        let effect = match self.protected_paths.iter().find(|path| path.target == target) {
            Some(ProtectedPath { hostname, .. }) if kind == GATEWAY => {
                format!("a Gateway without a policy at its last address, {hostname}, is closed")
            }
            Some(ProtectedPath { hostname, path, .. }) => {
                format!("its last paths, such as {hostname}{path}, stay closed")
            }
            None => "this entry protects nothing".to_owned(),
        };
        format!("the gateway serves no {kind} {name} in this namespace, so {effect}")
    }
}
