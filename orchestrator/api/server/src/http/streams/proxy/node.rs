//! Kubelet API emulation under `nodes/proxy`: pods, container logs, the node log, metrics and health.
//!
//! The API server has most of this data itself. The endpoints are read-only, and no other node port is reachable.

use http::{Method, Request};
use hyper::body::Incoming;
use podium_types::kind::resources;
use podium_types::kinds::metrics::summary::StatsDetail;
use podium_types::object::str_at;
use serde_json::json;

use crate::authentication::User;
use crate::http::content::compress;
use crate::http::content::negotiate::{Encoding, Representation, ResponseFormat};
use crate::http::content::transform::{Include, View};
use crate::http::non_resource::prometheus;
use crate::http::response::{self, Reply};
use crate::http::streams::pod::container;
use crate::http::{RequestContext, Server, resource_metrics};
use crate::machines::MetricsEndpoint;
use crate::pipeline::{ListOptions, Target};
use crate::query::decode;
use crate::status::Status;

use super::ProxyTarget;

/// The kubelet's port.
const PORT: &str = "10250";
/// The log file listed under `logs/`.
const LOG: &str = "machine.log";
const SERVED: &str = "/containerLogs/NAMESPACE/POD/CONTAINER, /healthz, /logs/, /metrics, /metrics/cadvisor, /metrics/dns, /metrics/gateway, /metrics/node, /metrics/resource, /pods and /stats/summary";

/// Rejects any port but the kubelet's.
pub(super) fn check_port(destination: &ProxyTarget<'_>) -> Result<(), Status> {
    if matches!(destination.port, "" | PORT) {
        return Ok(());
    }
    let message = format!(
        "cannot proxy to port {} of a node: only the kubelet port {PORT} is supported",
        destination.port
    );
    Err(Status::bad_request(message))
}

/// Maps a node path to its metrics endpoint.
fn find_metrics_endpoint(path: &str) -> Option<MetricsEndpoint> {
    match path {
        "/metrics" => Some(MetricsEndpoint::Agent),
        "/metrics/cadvisor" => Some(MetricsEndpoint::Containers),
        "/metrics/node" => Some(MetricsEndpoint::Machine),
        "/metrics/dns" => Some(MetricsEndpoint::Names),
        "/metrics/gateway" => Some(MetricsEndpoint::Gateway),
        _ => None,
    }
}

/// Returns the Node subresource with which the kubelet authorizes a path, if it is not `proxy`.
pub(super) fn subresource(path: &str) -> Option<&'static str> {
    match path.trim_end_matches('/') {
        "/healthz" | "/healthz/ping" => Some("healthz"),
        "/pods" => Some("pods"),
        "/stats/summary" => Some("stats"),
        "/logs" | "/logs/gateway.log" | "/logs/machine.log" => Some("log"),
        "/metrics/resource" => Some("metrics"),
        _ => find_metrics_endpoint(path).map(|_| "metrics"),
    }
}

impl Server {
    /// Serves a read-only kubelet API path for a node.
    pub(super) async fn serve_kubelet_api(
        &self,
        context: &RequestContext<'_>,
        node: &str,
        path: &str,
        request: Request<Incoming>,
    ) -> Result<Reply, Status> {
        if !matches!(*context.method, Method::GET | Method::HEAD) {
            return Err(Status::method_not_allowed_on_path());
        }
        if let Some(endpoint) = find_metrics_endpoint(path) {
            let text =
                response::text_stream(self.require_machines()?.metrics(node, endpoint).await?);
            return Ok(compress::maybe_compress(
                prometheus::mark_as_metrics(text),
                context.headers,
                context.memory,
            ));
        }
        let parts = path.split('/').filter(|part| !part.is_empty());
        let parts: Vec<String> = parts.map(|part| decode(part, false)).collect();
        match parts.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
            ["healthz"] | ["healthz", "ping"] => {
                self.require_machines()?.report(node).await?;
                Ok(response::text(200, "ok"))
            }
            ["stats", "summary"] => {
                let detail = if context.query.flag("only_cpu_and_memory") {
                    StatsDetail::Load
                } else {
                    StatsDetail::All
                };
                Ok(response::json(&json!(self.require_machines()?.usage(node, detail).await?)))
            }
            ["metrics", "resource"] => {
                let summary = self.require_machines()?.usage(node, StatsDetail::Load).await?;
                let form = http::HeaderValue::from_static(podium_telemetry::CONTENT_TYPE);
                Ok(response::bytes(form, resource_metrics::text::resource(&summary)))
            }
            ["pods"] => self.list_pods(node).await,
            ["containerLogs", namespace, pod, name] => {
                let pods = self.pipeline.collection(&resources::PODS, namespace)?;
                let pod = self.pipeline.object(&Target { name: pod, ..pods }).await?;
                if str_at(&pod, &["spec", "nodeName"]) != Some(node) {
                    return Err(Status::path_not_found(format!("the pod is not on node {node}")));
                }
                let container = container(&pod, Some(*name))?;
                self.log(context, &pod, container, request).await
            }
            ["logs"] => {
                let page = format!("<pre>\n<a href=\"{LOG}\">{LOG}</a>\n</pre>\n");
                let html = http::HeaderValue::from_static("text/html; charset=utf-8");
                Ok(response::bytes(html, page))
            }
            ["logs", "gateway.log"] => {
                let lines =
                    self.require_machines()?.metrics(node, MetricsEndpoint::GatewayLog).await?;
                Ok(response::text_stream(lines))
            }
            ["logs", LOG] => self.machine_log(context, node).await,
            _ => Err(Status::path_not_found(format!(
                "Podium's kubelet API serves only {SERVED}; {path:?} is not supported"
            ))),
        }
    }

    /// Lists the node's pods as JSON.
    async fn list_pods(&self, node: &str) -> Result<Reply, Status> {
        let pods = self.pipeline.collection(&resources::PODS, "")?;
        let options = ListOptions {
            field_selector: format!("spec.nodeName={node}"),
            resource_version: Some(0),
            ..ListOptions::default()
        };
        let listing = self.pipeline.list(&User::system("node-proxy"), &pods, &options).await?;
        let view = View {
            kind: pods.kind().clone(),
            cache: self.encodings.clone(),
            form: ResponseFormat {
                shape: Representation::Whole,
                encoding: Encoding::Json,
                meta_version: "v1",
            },
            include: Include::Nothing,
            now: self.pipeline.now().wall,
        };
        view.list(pods.resource, listing).await
    }
}
