//! The graph of `depends_on`.

use std::collections::BTreeMap;

use super::names;
use super::section::Section;
use crate::error::ErrorKind;

/// The state that a dependency must have reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Started,
    Healthy,
    Completed,
}

struct Edge<'a> {
    from: &'a str,
    to: &'a str,
    condition: Condition,
    /// `from` restarts when `to` changes.
    restarts: bool,
}

pub(super) struct Graph<'a> {
    edges: Vec<Edge<'a>>,
    /// All services, each after its dependencies.
    pub(super) order: Vec<&'a str>,
}

impl<'a> Graph<'a> {
    /// Reads the `depends_on` of all services, and orders the services by it.
    pub(super) fn read(services: &BTreeMap<&'a str, Section<'a>>) -> Self {
        const CONDITIONS: [&str; 3] =
            ["service_started", "service_healthy", "service_completed_successfully"];
        let mut edges = Vec::new();
        for (from, service) in services {
            for (to, dependency) in service.named_sections("depends_on", "dependency") {
                let expected = "service_started, service_healthy or service_completed_successfully";
                let condition = match dependency.choice("condition", expected, &CONDITIONS) {
                    Some("service_healthy") => Condition::Healthy,
                    Some("service_completed_successfully") => Condition::Completed,
                    Some(_) | None => Condition::Started,
                };
                // The loader has checked that only an optional dependency is inactive.
                dependency.flag("required");
                let restarts = dependency.is_true("restart");
                if services.contains_key(to) {
                    edges.push(Edge { from, to, condition, restarts });
                }
            }
        }
        let order = sort_topologically(services, &edges);
        Self { edges, order }
    }

    /// Returns a service's dependencies by the names of their workloads.
    pub(super) fn dependencies(&self, service: &str) -> BTreeMap<String, Condition> {
        let edges = self.edges.iter().filter(|edge| edge.from == service);
        edges.map(|edge| (names::service(edge.to), edge.condition)).collect()
    }

    /// Lists the services whose changes restart this one. A task that others await runs again for any dependency, such
    /// as a new database.
    pub(super) fn restart_causes(&self, service: &str) -> impl Iterator<Item = &'a str> {
        let is_task = self.is_awaited(service, Condition::Completed);
        self.edges
            .iter()
            .filter(move |edge| edge.from == service && (edge.restarts || is_task))
            .map(|edge| edge.to)
    }

    pub(super) fn is_awaited(&self, service: &str, condition: Condition) -> bool {
        self.edges.iter().any(|edge| edge.to == service && edge.condition == condition)
    }
}

/// Orders the services so that each follows its dependencies. A cycle is reported, and broken at the first remaining
/// service.
fn sort_topologically<'a>(
    services: &BTreeMap<&'a str, Section<'a>>,
    edges: &[Edge<'a>],
) -> Vec<&'a str> {
    let mut order = Vec::new();
    let mut pending: Vec<&str> = services.keys().copied().collect();
    while !pending.is_empty() {
        let has_pending_dependency =
            |name: &str| edges.iter().any(|edge| edge.from == name && pending.contains(&edge.to));
        let next =
            pending.iter().position(|name| !has_pending_dependency(name)).unwrap_or_else(|| {
                let service = &services[pending[0]];
                service.report.fail(
                    service.locate("depends_on").error(ErrorKind::Cycle("a dependency".to_owned())),
                );
                0
            });
        order.push(pending.remove(next));
    }
    order
}
