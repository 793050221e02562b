//! Lists the kinds that a cluster stores, by API discovery.

use std::collections::BTreeSet;

use anyhow::Context as _;
use podium_types::GroupResource;
use serde_json::{Value, json};

use crate::cluster::objects::{list, text};
use crate::connect::Api;
use crate::connect::api::escaped;

#[derive(Clone)]
pub(crate) struct Collection {
    pub(crate) resource: GroupResource,
    api_version: String,
    pub(super) kind: String,
    pub(crate) is_namespaced: bool,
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
    let services = api.items("/apis/apiregistration.k8s.io/v1/apiservices")?;
    let aggregated = services.iter().filter(|service| service["spec"]["service"].is_object());
    Ok(aggregated.map(|service| text(service, "/spec/group").to_owned()).collect())
}

/// Returns each resource once, in its preferred version. Those of extension servers are left out.
pub(crate) fn list_collections(api: &Api) -> anyhow::Result<Vec<Collection>> {
    let mut excluded = list_aggregated_groups(api)?;
    excluded.insert("events.k8s.io".to_owned());
    let mut collections = read_version(api, "v1")?;
    for group in list(&api.read("/apis")?, "/groups")
        .iter()
        .filter(|group| !excluded.contains(text(group, "/name")))
    {
        let mut versions = list(group, "/versions").to_vec();
        versions.sort_by_key(|version| *version != group["preferredVersion"]);
        for version in &versions {
            collections.extend(read_version(api, text(version, "/groupVersion"))?);
        }
    }
    let mut seen = BTreeSet::new();
    collections.retain(|collection| seen.insert(collection.resource.clone()));
    Ok(collections)
}

/// Returns nothing for a version that is not served.
pub(super) fn read_version(api: &Api, api_version: &str) -> anyhow::Result<Vec<Collection>> {
    let discovery = api.find(&format_base(api_version))?.unwrap_or_default();
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    let is_stored = |entry: &&Value| {
        ["list", "delete"].iter().all(|verb| list(entry, "/verbs").contains(&json!(verb)))
    };
    let describe = |entry: &Value| Collection {
        resource: GroupResource::named(group, text(entry, "/name")),
        api_version: api_version.to_owned(),
        kind: text(entry, "/kind").to_owned(),
        is_namespaced: entry["namespaced"] == true,
    };
    Ok(list(&discovery, "/resources").iter().filter(is_stored).map(describe).collect())
}

fn format_base(api_version: &str) -> String {
    match api_version.split_once('/') {
        Some((group, version)) => format!("/apis/{}/{}", escaped(group), escaped(version)),
        None => format!("/api/{}", escaped(api_version)),
    }
}
