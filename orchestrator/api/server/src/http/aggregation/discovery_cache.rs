//! Cached discovery data of an aggregated API server.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::error::BackendError;
use super::proxy::CONNECT_TIMEOUT;
use super::{Aggregator, Registration};
use crate::authentication::{MASTERS, User};

#[derive(Debug, Clone, Default)]
pub(super) struct DiscoveryCache {
    rows: Arc<[ApiResource]>,
    /// Whether the server has an OpenAPI v3 document.
    pub(super) has_document: bool,
    /// Whether the last probe succeeded.
    pub(super) is_fresh: bool,
}

/// A resource or subresource in an APIResourceList.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ApiResource {
    name: String,
    singular_name: String,
    namespaced: bool,
    group: Option<String>,
    version: Option<String>,
    kind: String,
    verbs: Option<Vec<String>>,
    short_names: Option<Vec<String>>,
    categories: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct List {
    resources: Option<Vec<ApiResource>>,
}

#[derive(Deserialize)]
struct Documents {
    paths: BTreeMap<String, IgnoredAny>,
}

/// The user that Kubernetes uses for discovery requests. Aggregated servers allow this user's group without a
/// SubjectAccessReview.
fn aggregator_user() -> User {
    User::authenticated("system:kube-aggregator", [MASTERS.to_owned()])
}

impl Aggregator {
    /// Fetches a server's discovery data.
    pub(super) async fn list(&self, server: &Registration) -> Result<DiscoveryCache, BackendError> {
        let list: List = match self
            .get(server, &aggregator_user(), &format!("/{}", server.path()), CONNECT_TIMEOUT)
            .await
        {
            // The server is still available, and clients query its discovery directly.
            Err(BackendError::TooLarge) => return Ok(DiscoveryCache::default()),
            list => list?,
        };
        let rows = list.resources.unwrap_or_default().into();
        Ok(DiscoveryCache { rows, has_document: self.has_document(server).await, is_fresh: true })
    }

    async fn has_document(&self, server: &Registration) -> bool {
        let documents =
            self.get::<Documents>(server, &aggregator_user(), "/openapi/v3", CONNECT_TIMEOUT).await;
        documents.is_ok_and(|documents| documents.paths.contains_key(&server.path()))
    }
}

impl DiscoveryCache {
    /// Returns the resources and their subresources in aggregated discovery format.
    pub(super) fn resources(&self, server: &Registration) -> Vec<Value> {
        let mut by_name = BTreeMap::new();
        for row in self.rows.iter() {
            let (name, subresource) = row.name.split_once('/').unwrap_or((&row.name, ""));
            // Metrics are subresources whose parent resources are not listed.
            let resource = by_name.entry(name).or_insert_with(|| {
                let scope = if row.namespaced { "Namespaced" } else { "Cluster" };
                let kind = json!({"group": "", "version": "", "kind": ""});
                json!({"resource": name, "scope": scope, "responseKind": kind, "singularResource": "", "verbs": []})
            });
            let kind = json!({
                "group": row.group.as_ref().unwrap_or(&server.group),
                "version": row.version.as_ref().unwrap_or(&server.version),
                "kind": row.kind,
            });
            let verbs = json!(row.verbs.as_deref().unwrap_or_default());
            if subresource.is_empty() {
                resource["responseKind"] = kind;
                resource["verbs"] = verbs;
                resource["singularResource"] = json!(row.singular_name);
                for (field, list) in
                    [("shortNames", &row.short_names), ("categories", &row.categories)]
                {
                    if let Some(list) = list {
                        resource[field] = json!(list);
                    }
                }
                continue;
            }
            let subresource =
                json!({"subresource": subresource, "responseKind": kind, "verbs": verbs});
            match &mut resource["subresources"] {
                Value::Array(subresources) => subresources.push(subresource),
                absent => *absent = json!([subresource]),
            }
        }
        by_name.into_values().collect()
    }
}
