//! Keeps the paths of a deleted or renamed target closed, until its AccessPolicy no longer names it. The policy's status
//! records them.

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway::path;
use podium_gateway::table::{Condition, StringMatch};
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
    let mut served = BTreeMap::<&str, Vec<_>>::new();
    for entry in builder.entries.iter().filter(|entry| entry.is_restricted()) {
        let rule = &builder.table.rules[entry.rank.rule];
        let route = &builder.table.actions[rule.action].route;
        let path = read_path(&rule.conditions).map(|(path, exact)| (&entry.host, path, exact));
        served.entry(route).or_default().extend(path);
    }
    for policy in &mut builder.access.policies {
        let namespace = object::namespace(&policy.object);
        let mut paths = BTreeSet::new();
        for (index, reference) in policy.spec.target_refs.iter().enumerate() {
            let target = format!("{}/{}", reference.kind, reference.name);
            let route = format!("{}/{namespace}/{}", reference.kind, reference.name);
            if let Some(current) = served.get(route.as_str()) {
                paths.extend(current.iter().map(|(host, path, exact)| ProtectedPath {
                    target: target.clone(),
                    hostname: (*host).clone(),
                    path: (*path).to_owned(),
                    exact: *exact,
                }));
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
        let ProtectedPath { target, hostname, path, exact } = recorded;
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
