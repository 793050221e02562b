//! Resource metrics API (`metrics.k8s.io`, the counterpart of metrics-server), used by `kubectl top`. Stores nothing: each request lists
//! the Nodes or Pods and queries their machines.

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
    pub(super) async fn metrics(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
    ) -> Result<Reply, Status> {
        if context.method != Method::GET || context.query.flag("watch") {
            return Err(Status::method_not_allowed_on_path());
        }
        let (target, is_one) = (path.target(), !path.name.is_empty());
        self.pipeline
            .authorize_target(context.user, if is_one { "get" } else { "list" }, &target)
            .await?;
        let view = self.view(context, &target)?;
        let mut listing = self.selected_objects(context, path).await?;
        let silent = self.measure(path, &mut listing).await?;
        if is_one {
            let unknown = || Status::not_found(&path.resource.names, &path.name);
            let metrics = listing
                .items
                .first()
                .ok_or_else(|| silent.into_iter().next().unwrap_or_else(unknown))?;
            return Ok(view.object(200, Some(&path.resource), metrics));
        }
        let silent: Vec<String> =
            silent.into_iter().take(REPORTED_FAILURES_MAX).map(|it| it.message).collect();
        let mut reply = view.list(Arc::clone(&path.resource), listing).await?;
        response::warn(&mut reply, &silent);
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
        let all = self.pipeline.collection(&kind, &path.namespace)?;
        self.pipeline.list(&User::system("metrics"), &all, &options).await
    }

    /// Replaces objects with their metrics. Returns the errors of unresponsive machines.
    async fn measure(
        &self,
        path: &ResourcePath,
        listing: &mut Listing,
    ) -> Result<Vec<Status>, Status> {
        let are_pods = path.resource.namespaced();
        let machine = if are_pods { ["spec", "nodeName"] } else { ["metadata", "name"] };
        let mut places = HashMap::<String, Vec<usize>>::new();
        for (place, item) in listing.items.iter().enumerate() {
            if let Some(machine) = object::str_at(&item.value(), &machine) {
                places.entry(machine.to_owned()).or_default().push(place);
            }
        }
        let machines = self.reached_machines()?;
        let ask = |(name, places): (String, Vec<usize>)| async move {
            (machines.usage(&name, StatsDetail::Load).await, places)
        };
        let mut answers = stream::iter(places).map(ask).buffer_unordered(CONCURRENCY);
        let of = if are_pods { pod_metrics::of } else { node_metrics::of };
        let (mut found, mut silent) = (BTreeMap::<usize, Value>::new(), Vec::new());
        while let Some((answer, places)) = answers.next().await {
            match answer {
                Ok(summary) => {
                    let metrics =
                        |place: usize| Some((place, of(&listing.items[place].value(), &summary)?));
                    found.extend(places.into_iter().filter_map(metrics));
                }
                Err(status) => silent.push(status),
            }
        }
        listing.items = found
            .into_values()
            .map(|it| ServedObject::made(Arc::clone(&path.resource), it))
            .collect();
        Ok(silent)
    }
}
