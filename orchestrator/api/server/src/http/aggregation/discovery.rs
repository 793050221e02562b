//! Merging of aggregated API servers into discovery, ordered by group and version priority.
//!
//! Uses only cached data and never contacts a server.

use std::cmp::Reverse;
use std::sync::Arc;

use podium_types::crd::priority;
use podium_types::kinds;
use serde_json::{Value, json};

use super::{Aggregator, DiscoveryCache, Registration};

/// Group and version priority of built-in APIs, close to Kubernetes' values.
pub(super) const BUILT_IN: (i64, i64) = (17_000, 15);
/// Group and version priority that Kubernetes gives custom resources.
const CUSTOM: (i64, i64) = (1000, 100);

/// The active aggregated servers and their discovery data.
#[derive(Default)]
pub(in crate::http) struct AggregatedServers(Vec<(Arc<Registration>, DiscoveryCache)>);

impl Aggregator {
    pub(in crate::http) fn remote(&self) -> AggregatedServers {
        let mut servers = self.registered(&self.pipeline.store().local());
        servers.retain(|server| server.is_active());
        servers.sort_by(|one, other| one.group.cmp(&other.group));
        let catalogues = self.catalogues();
        let known = |server: Arc<Registration>| {
            let catalogue = catalogues.get(&server.name).cloned().unwrap_or_default();
            (server, catalogue)
        };
        AggregatedServers(servers.into_iter().map(known).collect())
    }
}

impl AggregatedServers {
    /// Adds the aggregated servers' groups to a list of APIGroups.
    pub(in crate::http) fn among_groups(&self, mut groups: Vec<Value>) -> Vec<Value> {
        self.merge(&mut groups, "/name", |server, _| {
            let name = format!("{}/{}", server.group, server.version);
            (
                json!({"name": server.group}),
                json!({"groupVersion": name, "version": server.version}),
            )
        });
        groups
            .iter_mut()
            .for_each(|group| group["preferredVersion"] = group["versions"][0].clone());
        groups
    }

    /// Adds the aggregated servers' resources to an APIGroupDiscoveryList.
    pub(in crate::http) fn among_resources(&self, mut list: Value) -> Value {
        let Some(groups) = list["items"].as_array_mut() else { return list };
        self.merge(groups, "/metadata/name", |server, catalogue| {
            let is_current = server.is_available && catalogue.is_fresh;
            let version = json!({
                "version": server.version, "resources": catalogue.resources(server),
                "freshness": if is_current { "Current" } else { "Stale" },
            });
            (json!({"metadata": {"name": server.group, "creationTimestamp": null}}), version)
        });
        list
    }

    /// Returns each server's `apis/GROUP/VERSION` path and whether it has an OpenAPI document.
    pub(in crate::http) fn documents(&self) -> impl Iterator<Item = (String, bool)> {
        self.0.iter().map(|(server, it)| (server.path(), server.is_available && it.has_document))
    }

    /// Merges the aggregated servers into a list of groups. `name` locates a group's name field. `entries` returns a server's group entry
    /// (without versions) and its version entry.
    fn merge(
        &self,
        groups: &mut Vec<Value>,
        name: &str,
        entries: impl Fn(&Registration, &DiscoveryCache) -> (Value, Value),
    ) {
        if self.0.is_empty() {
            return;
        }
        let name_of = |group: &Value| text(group.pointer(name)).to_owned();
        let own: Vec<String> = groups.iter().map(name_of).collect();
        for (server, catalogue) in &self.0 {
            let (mut group, version) = entries(server, catalogue);
            let place = groups.iter().position(|it| name_of(it) == server.group);
            let place = place.unwrap_or_else(|| {
                group["versions"] = json!([]);
                groups.push(group);
                groups.len() - 1
            });
            let Some(versions) = groups[place]["versions"].as_array_mut() else { continue };
            versions.retain(|it| it["version"] != version["version"]);
            versions.push(version);
            let given = |version: &str| {
                let registered = self.of(&server.group).find(|it| it.version == version);
                registered.map_or(local(&server.group).1, |it| it.version_priority)
            };
            versions.sort_by(|one, other| {
                let [one, other] = [one, other].map(|it| text(it.get("version")));
                (given(other), priority(other)).cmp(&(given(one), priority(one)))
            });
        }
        groups.sort_by_cached_key(|group| {
            let name = name_of(group);
            let own = own.contains(&name).then(|| local(&name).0);
            Reverse(self.of(&name).map(|it| it.group_priority).chain(own).max())
        });
    }

    fn of(&self, group: &str) -> impl Iterator<Item = &Arc<Registration>> {
        self.0.iter().map(|(server, _)| server).filter(move |server| server.group == group)
    }
}

fn text(value: Option<&Value>) -> &str {
    value.and_then(Value::as_str).unwrap_or_default()
}

/// Returns the group priority and version priority of a group that this API server serves itself.
fn local(group: &str) -> (i64, i64) {
    if kinds::served().iter().any(|it| it.kind.group == group) { BUILT_IN } else { CUSTOM }
}
