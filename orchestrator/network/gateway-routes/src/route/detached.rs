//! Closes the restricted paths of a route with a parent that does not exist or does not admit it. A wider rule would
//! otherwise serve them.

use podium_types::gateway::list_parents;
use podium_types::object;
use podium_views::route::{FilterSpec, RuleSpec};

use super::{Route, UNCHARGED_MAX, match_whole_host, matches};
use crate::Cluster;
use crate::builder::{TableBuilder, route_name};
use crate::decode::decode_field;
use crate::quota;
use crate::virtual_hosts::ClosedPath;

impl Route {
    /// A Gateway of another controller is a valid parent, and so is any other kind.
    pub(super) fn is_detached(&self, cluster: &dyn Cluster) -> bool {
        let has_no_parent = object::list_at(&self.object, &["spec", "parentRefs"]).is_empty();
        let is_refused = self.parents.iter().any(|parent| !parent.is_admitted);
        let lacks_gateway = || list_parents(&self.object).any(|key| cluster.get(&key).is_none());
        matches!(self.kind, "HTTPRoute" | "GRPCRoute")
            && (has_no_parent || is_refused || lacks_gateway())
    }

    pub(super) fn close_restricted_paths(&self, builder: &mut TableBuilder<'_>) {
        let namespace = object::namespace(&self.object);
        let specs: Vec<RuleSpec> =
            decode_field(&self.object, &["spec", "rules"]).unwrap_or_default();
        let names: Vec<&str> = specs.iter().map(|spec| spec.name.as_str()).collect();
        let protections = builder.find_protections(self.kind, &self.object, &names);
        let is_restricted = |spec: &&RuleSpec| {
            !protections.select(&spec.name).is_empty()
                || spec.filters.iter().any(FilterSpec::may_restrict_access)
        };
        let mut restricted = Vec::new();
        for spec in specs.iter().filter(is_restricted) {
            let read = builder
                .with_expression_quota(namespace, |left| matches::read(self.kind, spec, left));
            restricted.extend(read.unwrap_or_else(|_| vec![match_whole_host()]));
        }
        let named_hosts = object::list_at(&self.object, &["spec", "hostnames"]).iter();
        let mut hosts: Vec<Option<&str>> =
            named_hosts.map(serde_json::Value::as_str).take(UNCHARGED_MAX).collect();
        if hosts.is_empty() {
            hosts.push(None);
        }
        let points = restricted.len().saturating_mul(quota::rule(hosts[0].unwrap_or_default()));
        if builder.table_quota.take(namespace, points.saturating_mul(hosts.len())).is_err() {
            restricted.truncate(1);
            restricted.fill_with(match_whole_host);
        }
        for host in hosts {
            let closed = restricted.iter().map(|(conditions, specificity)| ClosedPath {
                namespace: namespace.to_owned(),
                route: route_name(self.kind, &self.object),
                host: host.map(str::to_owned),
                conditions: conditions.clone(),
                specificity: *specificity,
                cause: None,
                open_at: Vec::new(),
            });
            builder.closed_paths.extend(closed);
        }
    }
}
