//! Lists the kinds that a cluster stores, by API discovery.

use std::collections::BTreeSet;

use anyhow::Context as _;
use podium_types::GroupResource;
use podium_views::ApiService;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::connect::Api;
use crate::connect::api::escaped;

#[derive(Clone)]
pub(crate) struct Collection {
    pub(crate) resource: GroupResource,
    api_version: String,
    pub(super) kind: String,
    pub(crate) is_namespaced: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ApiGroupList {
    groups: Vec<ApiGroup>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ApiGroup {
    name: String,
    versions: Vec<GroupVersion>,
    preferred_version: GroupVersion,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GroupVersion {
    group_version: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ApiResourceList {
    resources: Vec<ApiResource>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ApiResource {
    name: String,
    kind: String,
    namespaced: bool,
    verbs: BTreeSet<String>,
}

impl Collection {
    /// An empty namespace means all.
    pub(super) fn format_path(&self, namespace: &str) -> String {
        let scope = if self.is_namespaced && !namespace.is_empty() {
            format!("/namespaces/{}", escaped(namespace))
        } else {
            String::new()
        };
        format!("{}{scope}/{}", format_base(&self.api_version), self.resource.resource)
    }

    pub(crate) fn list(&self, api: &Api, namespace: &str) -> anyhow::Result<Vec<Value>> {
        let mut objects = api
            .items(&self.format_path(namespace))
            .with_context(|| format!("cannot list {}", self.resource))?;
        objects.retain(Value::is_object);
        for object in &mut objects {
            object["apiVersion"] = json!(self.api_version);
            object["kind"] = json!(self.kind);
        }
        Ok(objects)
    }
}

/// Returns the API groups of extension servers.
pub(crate) fn list_aggregated_groups(api: &Api) -> anyhow::Result<BTreeSet<String>> {
    let services: Vec<ApiService> = api.items_as("/apis/apiregistration.k8s.io/v1/apiservices")?;
    let aggregated = services.into_iter().filter(|service| service.spec.service.name.is_some());
    Ok(aggregated.map(|service| service.spec.group).collect())
}

/// Returns each resource once, in its preferred version. Those of extension servers are left out.
pub(crate) fn list_collections(api: &Api) -> anyhow::Result<Vec<Collection>> {
    let mut excluded = list_aggregated_groups(api)?;
    excluded.insert("events.k8s.io".to_owned());
    let mut collections = read_version(api, "v1")?;
    let ApiGroupList { groups } = api.read_as("/apis")?;
    for mut group in groups.into_iter().filter(|group| !excluded.contains(&group.name)) {
        group.versions.sort_by_key(|version| *version != group.preferred_version);
        for version in &group.versions {
            collections.extend(read_version(api, &version.group_version)?);
        }
    }
    let mut seen = BTreeSet::new();
    collections.retain(|collection| seen.insert(collection.resource.clone()));
    Ok(collections)
}

/// Returns nothing for a version that is not served.
pub(super) fn read_version(api: &Api, api_version: &str) -> anyhow::Result<Vec<Collection>> {
    let ApiResourceList { resources } = api.find_as(&format_base(api_version))?.unwrap_or_default();
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    let is_stored =
        |entry: &ApiResource| entry.verbs.contains("list") && entry.verbs.contains("delete");
    let describe = |entry: ApiResource| Collection {
        resource: GroupResource::named(group, &entry.name),
        api_version: api_version.to_owned(),
        kind: entry.kind,
        is_namespaced: entry.namespaced,
    };
    Ok(resources.into_iter().filter(is_stored).map(describe).collect())
}

fn format_base(api_version: &str) -> String {
    match api_version.split_once('/') {
        Some((group, version)) => format!("/apis/{}/{}", escaped(group), escaped(version)),
        None => format!("/api/{}", escaped(api_version)),
    }
}
