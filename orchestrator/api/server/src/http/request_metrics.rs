//! Request metrics and tracing middleware. Wraps the entire handler chain, up to the last response byte.
//!
//! Metric label values come from the list of served resources, never from client input. Unauthenticated requests get no
//! resource labels and are not traced.

mod counts;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use podium_telemetry::OTHER;
use podium_telemetry::spans::{Span, Spans};

use super::Server;
use super::response::Reply;
use crate::audit::annotations::cut;
use crate::authentication::User;
use crate::host_traits::{IdSource as _, SystemIds};
use crate::registry::Resources;
use crate::request_info::{Object, RequestInfo, ServedBy};

use counts::{Counts, RequestLabels};

/// The status code that proxies log when the client disconnects before the response.
const CLIENT_CLOSED_REQUEST: u16 = 499;
/// Size limit for client-controlled strings in a span. No valid name is longer.
const TEXT_BYTES: usize = 256;
/// Non-resource path prefixes that get their own label.
const PATHS: [&str; 8] =
    ["/apis", "/api", "/healthz", "/livez", "/metrics", "/openapi", "/readyz", "/version"];

/// Request metrics and spans of one server.
#[derive(Default)]
pub(super) struct RequestMetrics {
    pub(super) counts: Counts,
    pub(super) spans: OnceLock<Arc<Spans>>,
}

/// An in-flight request, recorded on drop.
pub(super) struct RequestTimer {
    meter: Arc<RequestMetrics>,
    labels: RequestLabels,
    began: Instant,
    code: u16,
    span: Option<Box<Span>>,
}

/// Starts measuring a request. The user is `None` if authentication failed.
pub(super) fn begin<Content>(
    server: &Server,
    request: &Request<Content>,
    request_info: &RequestInfo,
    user: Option<&User>,
) -> RequestTimer {
    let user = user.filter(|user| !user.is_anonymous());
    let mut labels = RequestLabels {
        verb: label_verb(request_info),
        is_long_running: request_info.is_long_running(),
        ..RequestLabels::default()
    };
    match &request_info.object {
        Some(object) if user.is_some() => {
            set_resource_labels(&mut labels, request_info, object, &server.pipeline.resources());
        }
        Some(_) => OTHER.clone_into(&mut labels.resource),
        None => {
            let prefix = PATHS.into_iter().find(|prefix| request_info.path.starts_with(*prefix));
            labels.subresource = prefix.unwrap_or(OTHER);
        }
    }
    let meter = Arc::clone(&server.meter);
    let span = match (meter.spans.get(), user) {
        (Some(spans), Some(user)) => start_span(spans, user, request, request_info, &labels),
        _ => None,
    };
    meter.counts.begin(&labels);
    RequestTimer { meter, labels, began: Instant::now(), code: CLIENT_CLOSED_REQUEST, span }
}

impl RequestTimer {
    /// Attaches the measurement to the response until its body completes.
    pub(super) fn attach_to_response(mut self, reply: Reply) -> Reply {
        self.code = reply.status().as_u16();
        if reply.body().size_hint().exact().is_some() {
            return reply;
        }
        reply.map(|body| {
            let passing = body.map_frame(move |frame| {
                let _held = &self;
                frame
            });
            passing.boxed_unsync()
        })
    }
}

impl Drop for RequestTimer {
    fn drop(&mut self) {
        let time = self.began.elapsed();
        let code = self.code;
        self.meter.counts.record_completed(std::mem::take(&mut self.labels), code, time);
        if let Some((spans, span)) = self.meter.spans.get().zip(self.span.take()) {
            spans.add(Span { time, code, ..*span });
        }
    }
}

/// Returns the verb label used in Kubernetes' metrics.
fn label_verb(request_info: &RequestInfo) -> &'static str {
    let subresource = request_info.object.as_ref().map_or("", |object| &object.subresource);
    match request_info.verb.as_str() {
        _ if matches!(subresource, "attach" | "exec" | "log" | "portforward" | "proxy") => {
            "CONNECT"
        }
        "get" => "GET",
        "list" => "LIST",
        "watch" => "WATCH",
        "create" | "post" => "POST",
        "update" | "put" => "PUT",
        "patch" => "PATCH",
        "delete" | "deletecollection" => "DELETE",
        _ => OTHER,
    }
}

/// Sets the resource labels if the resource is served locally. Aggregated resources are unknown here.
fn set_resource_labels(
    labels: &mut RequestLabels,
    request_info: &RequestInfo,
    object: &Object,
    resources: &Resources,
) {
    labels.scope = match object {
        _ if !object.name.is_empty() || request_info.verb == "create" => "resource",
        _ if !object.namespace.is_empty() => "namespace",
        _ => "cluster",
    };
    let Object { api_group, api_version, .. } = object;
    let served = resources.find(api_group, api_version, &object.resource);
    if served.is_some() || request_info.served_by == ServedBy::Aggregated {
        (labels.group, labels.version) = (api_group.clone(), api_version.clone());
    }
    served.map_or(OTHER, |_| &object.resource).clone_into(&mut labels.resource);
    labels.is_built_in = served.is_some_and(|resource| resource.definition.custom.is_none());
    if !object.subresource.is_empty() {
        let subresource = served.and_then(|resource| resource.subresource(&object.subresource));
        labels.subresource = subresource.map_or(OTHER, |subresource| subresource.name);
    }
}

/// Builds a span. Omits the query, which holds the `kubectl exec` command.
fn start_span<Content>(
    spans: &Spans,
    user: &User,
    request: &Request<Content>,
    request_info: &RequestInfo,
    labels: &RequestLabels,
) -> Option<Box<Span>> {
    let parent = request.headers().get("traceparent").and_then(|value| value.to_str().ok());
    let ids = spans.sample(parent, || SystemIds.random())?;
    let target = match (labels.resource.as_str(), labels.subresource) {
        ("", path) => path.to_owned(),
        (resource, "") => resource.to_owned(),
        (resource, subresource) => format!("{resource}/{subresource}"),
    };
    let attributes = [
        ("http.request.method", request.method().as_str()),
        ("url.path", request.uri().path()),
        ("url.scheme", "https"),
        ("user.name", user.name.as_str()),
        ("k8s.namespace.name", request_info.object.as_ref().map_or("", |object| &object.namespace)),
    ];
    let attributes = attributes.into_iter().filter(|(_, text)| !text.is_empty());
    Some(Box::new(Span {
        ids,
        name: format!("{} {target}", labels.verb),
        began: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
        time: Duration::ZERO,
        code: CLIENT_CLOSED_REQUEST,
        attributes: attributes.map(|(key, text)| (key, cut(text, TEXT_BYTES).to_owned())).collect(),
    }))
}
