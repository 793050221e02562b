//! HTTP layer of the API server (kube-apiserver's handler chain). Maps requests to verbs and encodes responses.
//!
//! ```text
//!   listen ── TLS, authn ► Server::handle ── route ──┬─► resource ── authorize ── body ──► Pipeline
//!                                                    ├─► discovery, openapi, health, /metrics
//!                                                    ├─► logs, exec, port-forward, proxy ──► PodStreams
//!                                                    ├─► APIService group ──► aggregation ──► its server
//!                                                    ├─► user certificate ──► ClientCertSigner
//!                                                    └─► machine log, report, image; metrics ──► MachineStreams
//! ```
//!
//! Lists and watches are streamed, so a response is never fully buffered and a slow client blocks no others. Resource
//! use is bounded per client class ([`Limits`]), and the body of an unauthorized request is not read.
//!
//! Flow control (`priority_and_fairness`) runs after routing. Request attributes are parsed once, and `audit_filter`
//! and `request_metrics` wrap the handler. `browser`, which serves the dashboard, runs first.

mod aggregation;
mod audit_filter;
mod browser;
mod certificates;
mod component_statuses;
mod connection;
mod content;
mod diagnostics;
#[doc(hidden)]
pub mod fuzz;
mod impersonation;
pub mod kubelet;
mod long_requests;
mod non_resource;
mod priority_and_fairness;
mod request_body;
mod request_metrics;
mod resource;
mod resource_metrics;
mod response;
mod route;
mod stale_reads;
mod streams;
mod watch_memory;
mod watch_stream;

use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, OnceLock};

use http::request::Parts;
use http::{HeaderMap, Method, Request};
use hyper::body::{Body as _, Incoming};
use podium_telemetry::spans::Spans;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::audit::Auditor;
use crate::authentication::User;
use crate::authentication::certificate_signer::ClientCertSigner;
use crate::authentication::oidc::OidcProviders;
use crate::authentication::person::{PEOPLE, is_still_valid};
use crate::authorization::Subject;
use crate::machines::MachineStreams;
use crate::pipeline::Pipeline;
use crate::query::Query;
use crate::registry::Resources;
use crate::request_info::{self, RequestInfo, ServedBy};
use crate::status::Status;
use crate::streams::PodStreams;

use connection::clients::{Clients, MemoryPermit};
use content::cache::EncodingCache;
use content::{compress, negotiate};
use non_resource::{
    discovery, health, namespace_reports, openapi, openid, prometheus, recovery, rotation,
};
use priority_and_fairness::FlowController;
use request_metrics::RequestMetrics;
use route::Route;
use streams::websocket;

pub use aggregation::{Aggregator, FRONT_PROXY, FRONT_PROXY_AUTHORITY, FrontProxy};
pub use connection::limits::{ClientLimits, Limits, SeatLimits};
pub use connection::listen::{ServeError, TlsParts, serve, tls_config, tls_config_from_store};
pub use non_resource::backups::{BackupRequest, BackupResponse, Backups};
pub use non_resource::health::{GIT_VERSION, version};
pub use non_resource::plan::Planner;
pub use non_resource::prometheus::ExtraMetrics;
pub use non_resource::recovery::Recovery;
pub use non_resource::rotation::{Rotation, RotationRequest};
pub use response::Reply;

/// Request handler state, shared by all connections.
pub struct Server {
    pipeline: Pipeline,
    providers: Arc<OidcProviders>,
    auditor: Arc<Auditor>,
    streams: Arc<dyn PodStreams>,
    /// An unauthenticated endpoint supplied by the binary that runs this server.
    open_path: Option<OpenPath>,
    cluster_name: OnceLock<String>,
    recovery: OnceLock<Arc<dyn Recovery>>,
    rotation: OnceLock<Arc<dyn Rotation>>,
    backups: OnceLock<Arc<dyn Backups>>,
    planner: OnceLock<Arc<dyn Planner>>,
    machines: OnceLock<Arc<dyn MachineStreams>>,
    client_cert_signer: OnceLock<Arc<dyn ClientCertSigner>>,
    aggregator: OnceLock<Arc<Aggregator>>,
    more_metrics: OnceLock<Arc<dyn ExtraMetrics>>,
    meter: Arc<RequestMetrics>,
    clients: Clients,
    encodings: EncodingCache,
    openapi: openapi::DocumentCache,
    flow_control: FlowController,
    /// Set to true to close all watches and log streams.
    closing: watch::Sender<bool>,
}

/// Handler that maps a query parameter value to a response.
pub type QueryHandler = dyn Fn(&str) -> Option<serde_json::Value> + Send + Sync;

/// An unauthenticated GET endpoint outside the API. It proves this server's identity to a client that does not trust it
/// yet.
pub struct OpenPath {
    /// The endpoint's path, such as `/podium/v1/authority`.
    pub path: &'static str,
    /// The name of the query parameter.
    pub parameter: &'static str,
    /// The handler. Returns `None` for an invalid value.
    pub handler: Box<QueryHandler>,
}

/// Everything that a handler needs to know about a request, except its body.
struct RequestContext<'a> {
    user: &'a User,
    method: &'a Method,
    path: &'a str,
    query: Query,
    request_info: &'a RequestInfo,
    headers: &'a HeaderMap,
    /// Memory budget for the request body.
    memory: &'a MemoryPermit,
    /// The API resources that the server served when the request arrived.
    resources: &'a Resources,
}

impl Server {
    /// Creates a server for a pipeline, using `streams` to reach containers. Background tasks run on the calling
    /// runtime.
    #[must_use]
    pub fn new(pipeline: Pipeline, streams: Arc<dyn PodStreams>) -> Arc<Self> {
        Self::with_limits(pipeline, streams, None, Limits::default())
    }

    /// Creates a server with an additional unauthenticated endpoint.
    #[must_use]
    pub fn with_open_path(
        pipeline: Pipeline,
        streams: Arc<dyn PodStreams>,
        open_path: Option<OpenPath>,
    ) -> Arc<Self> {
        Self::with_limits(pipeline, streams, open_path, Limits::default())
    }

    /// Creates a server with custom client limits.
    #[must_use]
    pub fn with_limits(
        pipeline: Pipeline,
        streams: Arc<dyn PodStreams>,
        open_path: Option<OpenPath>,
        limits: Limits,
    ) -> Arc<Self> {
        let clients = Clients::new(limits);
        let closing = watch::Sender::new(false);
        let issuer = pipeline.config().issuer.clone();
        let providers =
            Arc::new(OidcProviders::new(pipeline.environment(), issuer, Handle::current()));
        Arc::new(Self {
            auditor: Auditor::new(pipeline.environment(), Handle::current()),
            pipeline: pipeline.with_providers(Arc::clone(&providers)),
            providers,
            streams,
            open_path,
            cluster_name: OnceLock::new(),
            recovery: OnceLock::new(),
            rotation: OnceLock::new(),
            backups: OnceLock::new(),
            planner: OnceLock::new(),
            machines: OnceLock::new(),
            client_cert_signer: OnceLock::new(),
            aggregator: OnceLock::new(),
            more_metrics: OnceLock::new(),
            meter: Arc::default(),
            clients,
            encodings: EncodingCache::default(),
            openapi: openapi::DocumentCache::default(),
            flow_control: FlowController::new(limits.seat_limits),
            closing,
        })
    }

    /// Sets the name that the dashboard shows. Call once.
    pub fn set_cluster_name(&self, name: String) {
        // Repeated calls are ignored.
        let _ = self.cluster_name.set(name);
    }

    /// Enables the admin endpoints for recovery without a leader. Call once.
    pub fn set_recovery(&self, recovery: Arc<dyn Recovery>) {
        // Repeated calls are ignored.
        let _ = self.recovery.set(recovery);
    }

    /// Enables key rotation. Call once.
    pub fn set_rotation(&self, rotation: Arc<dyn Rotation>) {
        // Repeated calls are ignored.
        let _ = self.rotation.set(rotation);
    }

    /// Enables backup and restore for administrators. Call once.
    pub fn set_backups(&self, backups: Arc<dyn Backups>) {
        // Repeated calls are ignored.
        let _ = self.backups.set(backups);
    }

    /// Enables `podium plan` and the fault tolerance check. Call once.
    pub fn set_planner(&self, planner: Arc<dyn Planner>) {
        // Repeated calls are ignored.
        let _ = self.planner.set(planner);
    }

    /// Enables the machine endpoints. Call once.
    pub fn set_machine_streams(&self, machines: Arc<dyn MachineStreams>) {
        // Repeated calls are ignored.
        let _ = self.machines.set(machines);
    }

    /// Sets the audit log directory. Call once.
    pub fn set_audit_directory(&self, folder: PathBuf) {
        self.auditor.set_directory(folder);
    }

    /// Enables issuing user certificates. Call once.
    pub fn set_certificate_signer(&self, client_cert_signer: Arc<dyn ClientCertSigner>) {
        // Repeated calls are ignored.
        let _ = self.client_cert_signer.set(client_cert_signer);
    }

    /// Enables proxying to aggregated API servers. Call once.
    pub fn set_aggregator(&self, aggregator: Arc<Aggregator>) {
        // Repeated calls are ignored.
        let _ = self.aggregator.set(aggregator);
    }

    /// Adds metrics to `/metrics`, and records request spans in `spans` while tracing is on. Call once.
    pub fn set_telemetry(&self, more: Arc<dyn ExtraMetrics>, spans: Arc<Spans>) {
        // Repeated calls are ignored.
        let _ = (self.more_metrics.set(more), self.meter.spans.set(spans));
    }

    /// Returns the total memory held by unauthenticated requests.
    #[must_use]
    pub fn unauthenticated_memory_bytes(&self) -> usize {
        self.clients.unauthenticated_memory_bytes()
    }

    /// Returns the number of requests queued in flow control.
    #[must_use]
    pub fn requests_waiting(&self) -> usize {
        self.flow_control.waiting()
    }

    /// Closes all watches and log streams. New ones close immediately.
    pub fn close_streams(&self) {
        self.closing.send_replace(true);
    }

    /// Parses the request's attributes.
    fn request_info<Content>(&self, request: &Request<Content>) -> RequestInfo {
        let served_by = if self.is_aggregated(request.uri().path()) {
            ServedBy::Aggregated
        } else {
            ServedBy::This
        };
        RequestInfo::parse(request.method(), request.uri(), served_by)
    }

    /// Handles an authenticated request: resolves impersonation, routes it, and runs it under flow control. Errors
    /// become responses.
    async fn handle(
        &self,
        request: Request<Incoming>,
        request_info: &RequestInfo,
        user: &User,
        memory: &MemoryPermit,
    ) -> Reply {
        // A user's credential outlives the deletion of their Person object.
        if user.is_in_group(PEOPLE) && !is_still_valid(user, &self.pipeline.store().local()) {
            return response::status(&Status::unauthorized());
        }
        let user = match impersonation::resolve_user(&self.pipeline, request.headers(), user).await
        {
            Ok(user) => user,
            Err(status) => return response::status(&status),
        };
        let (parts, incoming) = request.into_parts();
        let (resources, route) = self.route(&user, parts.uri.path()).await;
        let mut query = Query::parse(parts.uri.query().unwrap_or_default());
        if matches!(&route, Route::Resource(path) if path.is_watch) {
            query.set_flag("watch");
        }
        let context = RequestContext {
            user: &user,
            method: &parts.method,
            path: parts.uri.path(),
            query,
            request_info,
            headers: &parts.headers,
            memory,
            resources: &resources,
        };
        // This one path bypasses flow control and the ordinary handlers.
        if let Some(open) = self.open_path.as_ref().filter(|open| open.path == context.path) {
            return answer_open(open, &context);
        }
        let admission =
            self.flow_control.classify(&context, &route, &self.pipeline.store().local());
        if let Err(status) = admission.begin().await {
            request_body::discard(incoming, &user, self.clients.limits.refused_body).await;
            return admission.attach_to_response(response::status(&status));
        }
        let is_long = long_requests::is_long(
            &context,
            &route,
            incoming.size_hint().upper(),
            &**self.pipeline.store(),
        );
        let reply = {
            let answer = pin!(self.answer(&context, &route, &parts, incoming));
            let work = pin!(admission.run_with_seats(answer));
            // A long computation must not monopolize the runtime.
            if is_long { podium_tasks::compute_in_turns(work).await } else { work.await }
        };
        admission.attach_to_response(reply)
    }

    /// Dispatches a request that flow control has admitted to its handler. `Route::NotFound` covers every path that the
    /// router does not know, which includes Podium's own endpoints. Errors become responses.
    async fn answer(
        &self,
        context: &RequestContext<'_>,
        route: &Route,
        parts: &Parts,
        incoming: Incoming,
    ) -> Reply {
        let memory = context.memory;
        let answer = match route {
            _ if context.request_info.served_by == ServedBy::Aggregated
                && let Some(aggregator) = self.aggregator.get()
                && let Some(server) = aggregator.server_of(context.path) =>
            {
                let request = Request::from_parts(parts.clone(), incoming);
                self.handle_remote(context, (aggregator, &server), request).await
            }
            Route::Resource(path) if path.streams() => {
                let request = Request::from_parts(parts.clone(), incoming);
                self.handle_stream(context, path, request).await
            }
            Route::Resource(path) if path.is_machine_request() => {
                let request = Request::from_parts(parts.clone(), incoming);
                self.handle_machine(context, path, request).await
            }
            Route::Resource(path) if path.is_measured() => self.metrics(context, path).await,
            Route::Resource(path) if path.is_trouble() => self.troubles(context, path).await,
            Route::Resource(path) if path.is_component_status() => {
                self.read_component_statuses(context, path).await
            }
            Route::Resource(path) if path.certifies() => {
                self.certify(context, path, incoming).await
            }
            Route::Resource(path) if path.is_proxy() => {
                let request = Request::from_parts(parts.clone(), incoming);
                self.handle_proxy(context, path, request).await
            }
            Route::Resource(_) if let Err(status) = context.query.check_timeout() => Err(status),
            Route::Resource(path) => {
                let answer = self.handle_resource(context, path, incoming).await;
                let answer =
                    answer.map(|reply| compress::maybe_compress(reply, &parts.headers, memory));
                let is_watch = parts.method == Method::GET && context.query.flag("watch");
                match is_watch && websocket::is_requested(&parts.headers) {
                    true => answer
                        .and_then(|reply| watch_stream::serve_over_websocket(reply, parts.clone())),
                    false => answer,
                }
            }
            Route::NotFound if context.path.starts_with(rotation::PATH) => {
                self.rotate(context, parts).await
            }
            Route::NotFound if context.path == non_resource::dashboard::CLUSTER_PATH => {
                self.describe_cluster(context)
            }
            Route::NotFound if non_resource::trash::serves(context.path) => {
                Box::pin(non_resource::trash::serve(&self.pipeline, context)).await
            }
            Route::NotFound if let Some(report) = namespace_reports::parse(context.path) => {
                Box::pin(self.report_namespace(context, report)).await
            }
            Route::NotFound if non_resource::plan::serves(context.path) => {
                self.handle_plan(context, incoming).await
            }
            Route::NotFound if let Some(backups) = self.backups_at(context.path) => {
                self.handle_backups(context, backups, incoming).await
            }
            other => {
                let answer = self.handle_path(context, other).await;
                answer.map(|reply| compress::maybe_compress(reply, &parts.headers, memory))
            }
        };
        let refusal = |status| response::refusal(&status, negotiate::encoding(&parts.headers));
        let mut reply = answer.unwrap_or_else(refusal);
        response::warn(&mut reply, route.warnings());
        reply
    }

    /// Resolves a path to its route. If the resource is unknown, retries on the latest store state, because its CRD may
    /// just have been created through another API server.
    async fn route(&self, user: &User, path: &str) -> (Arc<Resources>, Route) {
        let resolved = self.resolve_locally(path);
        let is_unknown = matches!(resolved, (_, Route::NotFound | Route::NoResource));
        if is_unknown
            && path.starts_with("/apis/")
            && !user.is_anonymous()
            && !self.is_aggregated(path)
        {
            // If the read fails, fall back to the local state.
            let _ = self.pipeline.view_or_last().await;
            return self.resolve_locally(path);
        }
        resolved
    }

    fn resolve_locally(&self, path: &str) -> (Arc<Resources>, Route) {
        // A health check does not wait while changed CRDs are compiled.
        let is_health_check =
            ["/livez", "/readyz", "/healthz"].iter().any(|prefix| path.starts_with(prefix));
        let resources = if is_health_check { Arc::default() } else { self.pipeline.resources() };
        let route = Route::parse(&resources, path);
        (resources, route)
    }

    fn is_aggregated(&self, path: &str) -> bool {
        self.aggregator.get().is_some_and(|aggregator| aggregator.server_of(path).is_some())
    }

    /// Handles a non-resource URL.
    async fn handle_path(
        &self,
        context: &RequestContext<'_>,
        route: &Route,
    ) -> Result<Reply, Status> {
        let verb = request_info::non_resource_verb(context.method);
        self.pipeline.authorize(context.user, &verb, Subject::Path(context.path)).await?;
        if !matches!(route, Route::NotFound) {
            context.query.check_timeout()?;
        }
        if verb != "get" && !matches!(route, Route::NotFound | Route::NoResource) {
            return Err(Status::method_not_allowed_on_path());
        }
        let remote =
            || self.aggregator.get().map(|aggregator| aggregator.remote()).unwrap_or_default();
        match route {
            Route::Root => Ok(discovery::root(context.resources)),
            Route::Api | Route::Apis | Route::Group(_) | Route::GroupVersion(..) => {
                discovery::serve(route, context, &remote())
            }
            Route::OpenApi => Ok(openapi::index(context.resources, &remote())),
            Route::OpenApiV2 => openapi::v2::document(&self.openapi, context).await,
            Route::OpenApiDocument { group, version } => {
                openapi::document(&self.openapi, group, version, context).await
            }
            Route::Issuer => Ok(openid::configuration(&self.pipeline)),
            Route::TokenKeys => Ok(openid::keys(&self.pipeline)),
            Route::Version => Ok(response::json(&version())),
            Route::Health(name) => Ok(health::serve(self, name, &context.query)),
            Route::Metrics => prometheus::serve(self).await,
            Route::HealthMetrics => Ok(health::answer_metrics(self)),
            Route::NoResource => Err(Status::no_such_resource()),
            Route::NotFound | Route::Resource(_) => match self.recovery.get() {
                Some(recovery) if recovery.path() == context.path => {
                    recovery::serve(self, &**recovery, context).await
                }
                Some(_) | None => Ok(response::not_found()),
            },
        }
    }
}

fn answer_open(open: &OpenPath, context: &RequestContext<'_>) -> Reply {
    if context.method != Method::GET {
        return response::status(&Status::method_not_allowed_on_path());
    }
    let value = context.query.get(open.parameter).unwrap_or_default();
    match (open.handler)(value) {
        Some(answer) => response::json(&answer),
        None => response::status(&Status::bad_request(format!(
            "the query parameter {} is missing or malformed",
            open.parameter
        ))),
    }
}
