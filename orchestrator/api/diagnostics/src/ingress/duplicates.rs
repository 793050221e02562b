//! Finds an Ingress path that an older Ingress of the namespace already sends to another Service.

use podium_types::kind::resources::INGRESSES;
use podium_types::kinds::networking::ingress::class_of;

use crate::Reason;
use crate::namespace::NamespaceView;
use crate::objects::RoutingObject;
use crate::trouble::{Finding, quote};

/// Marks an Ingress that shares a path on purpose.
const CANARY: &str = "nginx.ingress.kubernetes.io/canary";

/// The requests that a path matches.
#[derive(PartialEq, Eq)]
struct PathMatch<'a> {
    host: &'a str,
    path: &'a str,
    is_exact: bool,
}

pub(super) fn check(view: &NamespaceView<'_>, ingress: &RoutingObject) -> Option<Finding> {
    if ingress.metadata.annotation(CANARY).is_some() || !view.cache.try_charge_search() {
        return None;
    }
    let own_paths = list_paths(ingress);
    let others = view.cache.objects(&INGRESSES, Some(view.name)).map(RoutingObject::from);
    let mut older = others.filter(|other| {
        (other.creation_timestamp(), other.name()) < (ingress.creation_timestamp(), ingress.name())
            && class_of(&other.json) == class_of(&ingress.json)
            && other.metadata.annotation(CANARY).is_none()
    });
    older.find_map(|other| {
        let (PathMatch { host, path, .. }, _) =
            list_paths(&other).into_iter().find(|(taken, service)| {
                own_paths.iter().any(|(own, own_service)| own == taken && own_service != service)
            })?;
        let because = format!(
            "Ingress {} sends {} to another Service, and only one of them gets those requests",
            other.name(),
            quote(&format!("{host}{path}"))
        );
        Some(Finding::new(
            Reason::HostConflict,
            because,
            "Change the host or the path of one of them",
        ))
    })
}

/// Lists each path with the name of its Service.
fn list_paths(ingress: &RoutingObject) -> Vec<(PathMatch<'_>, Option<&str>)> {
    let mut paths = Vec::new();
    for rule in &ingress.spec.ingress.rules {
        for entry in &rule.http.paths {
            let is_exact = entry.has_type(podium_views::PathType::Exact);
            let matched = PathMatch { host: &rule.host, path: &entry.path, is_exact };
            paths.push((matched, entry.backend.service.as_ref().map(|service| &*service.name)));
        }
    }
    paths
}
