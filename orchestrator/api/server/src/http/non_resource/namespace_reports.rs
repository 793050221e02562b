//! Per-namespace reports on cluster-scoped state, for users whose roles cover only some namespaces.
//!
//! | `GET /podium/v1/namespaces/NAME/…` | contents | requires in that namespace |
//! |---|---|---|
//! | `volumes` | the PersistentVolumes and replicas behind its claims | `list` on PersistentVolumeClaims |
//! | `drops` | the packets that the firewalls of its pods have dropped | `list` on pods |
//!
//! A report is built from a fixed list of fields, none of which describes an object of another namespace.

mod drops;
mod volumes;

use http::Method;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey, names};
use serde_json::Value;

use crate::http::response::{self, Reply};
use crate::http::{RequestContext, Server};
use crate::status::Status;
use crate::stored;

const PATH_PREFIX: &str = "/podium/v1/namespaces/";

/// A report, with the name of its namespace.
#[derive(Clone, Copy)]
pub(in crate::http) enum Report<'a> {
    Volumes(&'a str),
    Drops(&'a str),
}

pub(in crate::http) fn parse(path: &str) -> Option<Report<'_>> {
    let (namespace, report) = path.strip_prefix(PATH_PREFIX)?.split_once('/')?;
    if !names::dns_label(namespace).is_empty() {
        return None;
    }
    match report {
        "volumes" => Some(Report::Volumes(namespace)),
        "drops" => Some(Report::Drops(namespace)),
        _ => None,
    }
}

impl Server {
    /// Serves a report to a user who may list its resource in the namespace.
    pub(in crate::http) async fn report_namespace(
        &self,
        context: &RequestContext<'_>,
        report: Report<'_>,
    ) -> Result<Reply, Status> {
        let (resource, namespace) = match report {
            Report::Volumes(namespace) => (resources::PERSISTENT_VOLUME_CLAIMS, namespace),
            Report::Drops(namespace) => (resources::PODS, namespace),
        };
        let collection = self.pipeline.collection(&resource, namespace)?;
        self.pipeline.authorize_target(context.user, "list", &collection).await?;
        if context.method != Method::GET {
            return Err(Status::method_not_allowed_on_path());
        }
        let state = self.pipeline.view_or_last().await?;
        let document = match report {
            Report::Volumes(_) => volumes::report(&state, namespace),
            Report::Drops(_) => {
                let pod_range = self.pipeline.config().pods.as_ref().map(|range| range.cidr);
                let scope = drops::Scope::read(&state, namespace, pod_range);
                // Holding the view would pin deleted data while the machines respond.
                drop(state);
                scope.report(self.require_machines()?, self.pipeline.now().wall).await
            }
        };
        Ok(response::json(&document))
    }
}

/// Reads the objects of a namespace, or the cluster-scoped ones if it is empty.
fn list(state: &View, resource: &GroupResource, namespace: &str) -> Vec<Value> {
    let prefix = ObjectKey::prefix(resource, Some(namespace));
    state.range(&prefix).map(|record| stored::parse(record)).collect()
}
