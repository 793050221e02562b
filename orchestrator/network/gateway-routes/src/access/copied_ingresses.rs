//! Finds the routes that serve a path of a protected Ingress without any access rule. That is what a migration leaves
//! if it copies only the routing.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::gateway::annotations::effects;
use podium_types::gateway::foreign_policy::{ACKNOWLEDGED, is_acknowledged};
use podium_types::gateway::{hosts, list_parents};
use podium_types::object::{self, items, list_at, text};
use serde_json::Value;

use super::AccessRules;
use super::foreign::may_restrict;
use crate::builder::{RouteProblem, TableBuilder, route_name};
use crate::ingress::Ingress;
use crate::route::Route;

/// The names of the protected Ingresses, by namespace, host and path.
pub(crate) struct ProtectedIngresses<'a>(BTreeMap<[&'a str; 3], &'a str>);

/// Adds the problem to the status of each such route.
pub(crate) fn report_all(builder: &mut TableBuilder<'_>, ingresses: &[Ingress], routes: &[Route]) {
    let objects = ingresses.iter().map(|ingress| &ingress.object);
    let protected = ProtectedIngresses::new(&builder.access, objects);
    for route in routes.iter().filter(|route| route.kind == "HTTPRoute") {
        if let Some(problem) = protected.find_problem(&builder.access, &route.object) {
            builder.shadowed_routes.insert(route_name(route.kind, &route.object), problem);
        }
    }
}

impl<'a> ProtectedIngresses<'a> {
    pub(crate) fn new(access: &AccessRules, ingresses: impl Iterator<Item = &'a Value>) -> Self {
        let is_protected = |ingress: &&Value| {
            !access.list_attached("Ingress", ingress).is_empty()
                || effects(ingress).any(|(name, effect)| {
                    may_restrict(effect) && !name.ends_with("/ssl-passthrough")
                })
        };
        let mut names = BTreeMap::new();
        for ingress in ingresses.filter(is_protected) {
            for rule in list_at(ingress, &["spec", "rules"]) {
                for item in list_at(rule, &["http", "paths"]) {
                    let path = text(item, "path").trim_end_matches('/');
                    let key = [object::namespace(ingress), text(rule, "host"), path];
                    names.insert(key, object::name(ingress));
                }
            }
        }
        Self(names)
    }

    /// Checks an HTTPRoute.
    pub(crate) fn find_problem(&self, access: &AccessRules, route: &Value) -> Option<RouteProblem> {
        let is_protected = |namespace: &str, kind: &str, name: &str| {
            access.by_target.contains_key(&[namespace, kind, name].map(str::to_owned))
        };
        let namespace = object::namespace(route);
        if self.0.is_empty()
            || is_protected(namespace, "HTTPRoute", object::name(route))
            || list_parents(route).all(|key| is_protected(&key.namespace, "Gateway", &key.name))
        {
            return None;
        }
        let paths = list_open_paths(route);
        let mut urls =
            hosts(route).into_iter().flat_map(|host| paths.iter().map(move |path| (host, *path)));
        urls.find_map(|(host, path)| {
            let ingress = self.0.get(&[namespace, host, path])?;
            let reference = format!("Ingress/{ingress}");
            let message = format!(
                "Ingress {ingress} restricts access to {host}{path}, but this route has no access rule for it; create an \
                 AccessPolicy for the route before you delete the Ingress, or list {reference} in the route's annotation \
                 {ACKNOWLEDGED} if it is meant to be open"
            );
            (!is_acknowledged(route, &reference)).then(|| RouteProblem::new("AccessRuleMissing", message))
        })
    }
}

/// Lists the paths of the rules that forward requests without a filter that may restrict them.
fn list_open_paths(route: &Value) -> BTreeSet<&str> {
    let is_restricting =
        |filter: &Value| matches!(text(filter, "type"), "ExtensionRef" | "ExternalAuth");
    let mut paths = BTreeSet::new();
    for rule in list_at(route, &["spec", "rules"]) {
        if items(rule, "backendRefs").is_empty()
            || items(rule, "filters").iter().any(is_restricting)
        {
            continue;
        }
        let matches = items(rule, "matches");
        paths.extend(matches.iter().map(|it| text(&it["path"], "value").trim_end_matches('/')));
        paths.extend(matches.is_empty().then_some(""));
    }
    paths
}
