//! Merging of aggregated API servers into discovery, ordered by group and version priority.
//!
//! Uses only cached data and never contacts a server.

use std::cmp::Reverse;
use std::sync::Arc;

use podium_types::crd::priority;
use podium_types::kinds;
use serde_json::{Value, json};

use super::{Aggregator, DiscoveryCache, Registration};

/// The priorities by which discovery orders groups, and the versions within a group. The highest comes first.
#[derive(Clone, Copy)]
pub(super) struct Priorities {
    pub(super) group: i64,
    pub(super) version: i64,
}

/// Group and version priority of built-in APIs, close to Kubernetes' values.
pub(super) const BUILT_IN: Priorities = Priorities { group: 17_000, version: 15 };
/// Group and version priority that Kubernetes gives custom resources.
const CUSTOM: Priorities = Priorities { group: 1000, version: 100 };

/// The active aggregated servers and their discovery data.
#[derive(Default)]
pub(in crate::http) struct AggregatedServers(Vec<(Arc<Registration>, DiscoveryCache)>);

impl Aggregator {
    /// Returns the active aggregated servers, sorted by group, with their cached discovery data.
    pub(in crate::http) fn remote(&self) -> AggregatedServers {
        let mut servers = self.registered(&self.pipeline.store().local());
        servers.retain(|server| server.is_active());
        servers.sort_by(|left, right| left.group.cmp(&right.group));
        let discovery_caches = self.discovery_caches();
        let with_discovery = |server: Arc<Registration>| {
            let discovery = discovery_caches.get(&server.name).cloned().unwrap_or_default();
            (server, discovery)
        };
        AggregatedServers(servers.into_iter().map(with_discovery).collect())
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
        self.merge(groups, "/metadata/name", |server, discovery| {
            let is_current = server.is_available && discovery.is_fresh;
            let version = json!({
                "version": server.version, "resources": discovery.resources(server),
                "freshness": if is_current { "Current" } else { "Stale" },
            });
            (json!({"metadata": {"name": server.group, "creationTimestamp": null}}), version)
        });
        list
    }

    /// Returns each server's `apis/GROUP/VERSION` path and whether it has an OpenAPI document.
    pub(in crate::http) fn documents(&self) -> impl Iterator<Item = (String, bool)> {
        self.0.iter().map(|(server, discovery)| {
            (server.path(), server.is_available && discovery.has_document)
        })
    }

    /// Merges the aggregated servers into a list of groups. `name_pointer` locates a group's name field. `entries`
    /// returns a server's group entry (without versions) and its version entry.
    fn merge(
        &self,
        groups: &mut Vec<Value>,
        name_pointer: &str,
        entries: impl Fn(&Registration, &DiscoveryCache) -> (Value, Value),
    ) {
        if self.0.is_empty() {
            return;
        }
        let name_of = |group: &Value| text(group.pointer(name_pointer)).to_owned();
        let local_groups: Vec<String> = groups.iter().map(name_of).collect();
        for (server, discovery) in &self.0 {
            let (mut group, version) = entries(server, discovery);
            let index = groups.iter().position(|group| name_of(group) == server.group);
            let index = index.unwrap_or_else(|| {
                group["versions"] = json!([]);
                groups.push(group);
                groups.len() - 1
            });
            let Some(versions) = groups[index]["versions"].as_array_mut() else { continue };
            versions.retain(|entry| entry["version"] != version["version"]);
            versions.push(version);
            self.sort_versions(&server.group, versions);
        }
        // Highest priority first. A group has the highest priority among its servers, including this one.
        groups.sort_by_cached_key(|group| {
            let name = name_of(group);
            let local_priority =
                local_groups.contains(&name).then(|| find_local_priorities(&name).group);
            Reverse(
                self.list_servers(&name)
                    .map(|server| server.group_priority)
                    .chain(local_priority)
                    .max(),
            )
        });
    }

    /// Sorts the version entries of a group by their registered priority, and then in Kubernetes' version order.
    fn sort_versions(&self, group: &str, versions: &mut [Value]) {
        let registered_priority = |version: &str| {
            let server = self.list_servers(group).find(|server| server.version == version);
            server.map_or(find_local_priorities(group).version, |server| server.version_priority)
        };
        versions.sort_by(|left, right| {
            let [left, right] = [left, right].map(|entry| text(entry.get("version")));
            (registered_priority(right), priority(right))
                .cmp(&(registered_priority(left), priority(left)))
        });
    }

    fn list_servers(&self, group: &str) -> impl Iterator<Item = &Arc<Registration>> {
        self.0.iter().map(|(server, _)| server).filter(move |server| server.group == group)
    }
}

fn text(value: Option<&Value>) -> &str {
    value.and_then(Value::as_str).unwrap_or_default()
}

/// Returns the group priority and version priority of a group that this API server serves itself.
fn find_local_priorities(group: &str) -> Priorities {
    if kinds::served().iter().any(|resource| resource.kind.group == group) {
        BUILT_IN
    } else {
        CUSTOM
    }
}
