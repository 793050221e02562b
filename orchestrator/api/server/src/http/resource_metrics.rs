//! Resource metrics API (`metrics.k8s.io`, the counterpart of metrics-server), used by `kubectl top`. Stores nothing:
//! each request lists the Nodes or Pods and queries their machines.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use futures::stream::{self, StreamExt as _};
use http::Method;
use podium_types::kind::resources;
use podium_types::kinds::metrics::summary::StatsDetail;
use podium_types::kinds::metrics::{node_metrics, pod_metrics};
use podium_types::object;
use serde_json::Value;

use super::resource::list_options;
use super::response::{self, Reply};
use super::route::ResourcePath;
use super::{RequestContext, Server};
use crate::authentication::User;
use crate::pipeline::{ListOptions, Listing, ServedObject};
use crate::status::Status;

pub(super) mod text;

/// Machines queried concurrently per request. Each takes a connection.
const CONCURRENCY: usize = 32;
/// Maximum number of unresponsive machines to report. Each adds a `Warning` header.
const REPORTED_FAILURES_MAX: usize = 8;

impl Server {
    /// Serves the metrics of one node or pod, or of a list. A list warns of the machines that did not respond.
    pub(super) async fn metrics(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
    ) -> Result<Reply, Status> {
        if context.method != Method::GET || context.query.flag("watch") {
            return Err(Status::method_not_allowed_on_path());
        }
        let target = path.target();
        let has_name = !path.name.is_empty();
        self.pipeline
            .authorize_target(context.user, if has_name { "get" } else { "list" }, &target)
            .await?;
        let view = self.view(context, &target)?;
        let mut listing = self.selected_objects(context, path).await?;
        let failures = self.measure(path, &mut listing).await?;
        if has_name {
            let not_found = || Status::not_found(&path.resource.names, &path.name);
            let metrics = listing
                .items
                .first()
                .ok_or_else(|| failures.into_iter().next().unwrap_or_else(not_found))?;
            return Ok(view.object(200, Some(&path.resource), metrics));
        }
        let failures: Vec<String> =
            failures.into_iter().take(REPORTED_FAILURES_MAX).map(|status| status.message).collect();
        let mut reply = view.list(Arc::clone(&path.resource), listing).await?;
        response::warn(&mut reply, &failures);
        Ok(reply)
    }

    /// Lists the Nodes or Pods that a request selects.
    async fn selected_objects(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
    ) -> Result<Listing, Status> {
        let kind = if path.resource.namespaced() { resources::PODS } else { resources::NODES };
        let ListOptions { label_selector, field_selector, .. } = list_options(context)?;
        let mut options = ListOptions {
            label_selector,
            field_selector,
            resource_version: Some(0),
            ..ListOptions::default()
        };
        if !path.name.is_empty() {
            options.field_selector = format!("metadata.name={}", path.name);
        }
        let collection = self.pipeline.collection(&kind, &path.namespace)?;
        self.pipeline.list(&User::system("metrics"), &collection, &options).await
    }

    /// Replaces objects with their metrics. Returns the errors of unresponsive machines.
    async fn measure(
        &self,
        path: &ResourcePath,
        listing: &mut Listing,
    ) -> Result<Vec<Status>, Status> {
        let are_pods = path.resource.namespaced();
        let machine_field = if are_pods { ["spec", "nodeName"] } else { ["metadata", "name"] };
        let mut indexes = HashMap::<String, Vec<usize>>::new();
        for (index, item) in listing.items.iter().enumerate() {
            if let Some(machine) = object::str_at(&item.value(), &machine_field) {
                indexes.entry(machine.to_owned()).or_default().push(index);
            }
        }
        let machines = self.require_machines()?;
        let query = |(name, indexes): (String, Vec<usize>)| async move {
            (machines.usage(&name, StatsDetail::Load).await, indexes)
        };
        let mut responses = stream::iter(indexes).map(query).buffer_unordered(CONCURRENCY);
        let build_metrics = if are_pods { pod_metrics::build } else { node_metrics::build };
        let mut metrics_by_index = BTreeMap::<usize, Value>::new();
        let mut failures = Vec::new();
        while let Some((response, indexes)) = responses.next().await {
            match response {
                Ok(summary) => {
                    for index in indexes {
                        if let Some(metrics) =
                            build_metrics(&listing.items[index].value(), &summary)
                        {
                            metrics_by_index.insert(index, metrics);
                        }
                    }
                }
                Err(status) => failures.push(status),
            }
        }
        listing.items = metrics_by_index
            .into_values()
            .map(|metrics| ServedObject::from_value(Arc::clone(&path.resource), metrics))
            .collect();
        Ok(failures)
    }
}
