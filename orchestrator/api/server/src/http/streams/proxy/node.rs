//! What is asked of a node itself, as of a kubelet: its pods, their logs, its own log, what they use, and whether it lives.
//!
//! Most of it is known here. There is no other port of a node to be reached, and nothing is changed or run this way.

use http::{Method, Request};
use hyper::body::Incoming;
use podium_types::kind::resources;
use podium_types::kinds::metrics::summary::Depth;
use podium_types::object::str_at;
use serde_json::json;

use crate::authentication::User;
use crate::http::forms::compress;
use crate::http::forms::negotiate::{Encoding, Form, Shape};
use crate::http::forms::shape::{Include, View};
use crate::http::pages::prometheus;
use crate::http::reply::{self, Reply};
use crate::http::streams::pod::container;
use crate::http::{Context, Server, metrics};
use crate::machines::MetricsPage;
use crate::pipeline::{ListOptions, Target};
use crate::query::decode;
use crate::status::Status;

use super::Called;

/// Kubelet's.
const PORT: &str = "10250";
/// What stands under `logs/`.
const LOG: &str = "machine.log";
const SERVED: &str = "/containerLogs/NAMESPACE/POD/CONTAINER, /healthz, /logs/, /metrics, /metrics/cadvisor, /metrics/dns, /metrics/gateway, /metrics/node, /metrics/resource, /pods and /stats/summary";

/// Refuses other ports than that of a node's agent.
pub(super) fn check_port(called: &Called<'_>) -> Result<(), Status> {
    if matches!(called.port, "" | PORT) {
        return Ok(());
    }
    let message = format!("port {} of a node is not passed on, only {PORT}", called.port);
    Err(Status::bad_request(message))
}

/// The page that a path of a node names.
fn page(path: &str) -> Option<MetricsPage> {
    match path {
        "/metrics" => Some(MetricsPage::Agent),
        "/metrics/cadvisor" => Some(MetricsPage::Containers),
        "/metrics/node" => Some(MetricsPage::Machine),
        "/metrics/dns" => Some(MetricsPage::Names),
        "/metrics/gateway" => Some(MetricsPage::Gateway),
        _ => None,
    }
}

/// Whether a path of a node has nothing but metrics.
pub(super) fn is_metrics(path: &str) -> bool {
    page(path).is_some() || path == "/metrics/resource"
}

impl Server {
    pub(super) async fn ask_node(
        &self,
        context: &Context<'_>,
        node: &str,
        path: &str,
        request: Request<Incoming>,
    ) -> Result<Reply, Status> {
        if !matches!(*context.method, Method::GET | Method::HEAD) {
            return Err(Status::method_not_allowed_on_path());
        }
        if let Some(page) = page(path) {
            let text = reply::text_stream(self.reached_machines()?.metrics(node, page).await?);
            return Ok(compress::fit(prometheus::marked(text), context.headers, context.memory));
        }
        let parts = path.split('/').filter(|part| !part.is_empty());
        let parts: Vec<String> = parts.map(|part| decode(part, false)).collect();
        match parts.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
            ["healthz"] | ["healthz", "ping"] => {
                self.reached_machines()?.report(node).await?;
                Ok(reply::text(200, "ok"))
            }
            ["stats", "summary"] => {
                let depth = if context.query.flag("only_cpu_and_memory") {
                    Depth::Load
                } else {
                    Depth::All
                };
                Ok(reply::json(&json!(self.reached_machines()?.usage(node, depth).await?)))
            }
            ["metrics", "resource"] => {
                let summary = self.reached_machines()?.usage(node, Depth::Load).await?;
                let form = http::HeaderValue::from_static(podium_telemetry::CONTENT_TYPE);
                Ok(reply::bytes(form, metrics::text::resource(&summary)))
            }
            ["pods"] => self.pods_of(node).await,
            ["containerLogs", namespace, pod, name] => {
                let pods = self.pipeline.collection(&resources::PODS, namespace)?;
                let pod = self.pipeline.object(&Target { name: pod, ..pods }).await?;
                if str_at(&pod, &["spec", "nodeName"]) != Some(node) {
                    return Err(Status::nothing_there(format!("the pod is not on node {node}")));
                }
                let container = container(&pod, Some(*name))?;
                self.log(context, &pod, container, request).await
            }
            ["logs"] => {
                let page = format!("<pre>\n<a href=\"{LOG}\">{LOG}</a>\n</pre>\n");
                let html = http::HeaderValue::from_static("text/html; charset=utf-8");
                Ok(reply::bytes(html, page))
            }
            ["logs", "gateway.log"] => {
                let lines = self.reached_machines()?.metrics(node, MetricsPage::GatewayLog).await?;
                Ok(reply::text_stream(lines))
            }
            ["logs", LOG] => self.machine_log(context, node).await,
            _ => Err(Status::nothing_there(format!(
                "nodes of Podium answer {SERVED}, and not {path:?}"
            ))),
        }
    }

    async fn pods_of(&self, node: &str) -> Result<Reply, Status> {
        let pods = self.pipeline.collection(&resources::PODS, "")?;
        let options = ListOptions {
            field_selector: format!("spec.nodeName={node}"),
            resource_version: Some(0),
            ..ListOptions::default()
        };
        let listing = self.pipeline.list(&User::system("node-proxy"), &pods, &options).await?;
        let view = View {
            form: Form { shape: Shape::Whole, encoding: Encoding::Json },
            include: Include::Nothing,
            now: self.pipeline.now().wall,
        };
        Ok(view.list(pods.resource, listing))
    }
}
