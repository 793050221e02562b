//! The server: from HTTP requests to verbs, and from objects to what clients asked to see.
//!
//! ```text
//!   listen ── TLS, guest ► Server::handle ── route ──┬─► resource ── may they? ── body ──► Pipeline
//!                                                    ├─► discovery, openapi, health, /metrics
//!                                                    ├─► logs, exec, port-forward, proxy ──► PodStreams
//!                                                    ├─► a group of an APIService ──► aggregation ──► its server
//!                                                    ├─► a person's certificate ──► Certifier
//!                                                    └─► a machine's log, report, image; metrics ──► MachineStreams
//! ```
//!
//! Lists and watches are streamed: an answer is never in memory as a whole, and a slow client holds up nobody. What clients may
//! make the server hold is bounded for each class of them ([`Limits`]), and no body is read of somebody who may not send it.
//! Between route and answer, requests take `turns`. What each has `asked` for is read once; it is `audited` and `metered` from outside. Before all of it stands `browser`, with the web page.

mod aggregation;
mod audit_filter;
mod browser;
mod certificates;
mod connection;
mod content;
mod diagnostics;
#[doc(hidden)]
pub mod fuzz;
mod impersonation;
mod non_resource;
mod priority_and_fairness;
mod request_body;
mod request_metrics;
mod resource;
mod resource_metrics;
mod response;
mod route;
mod streams;
mod watch_memory;
mod watch_stream;

use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, OnceLock};

use http::request::Parts;
use http::{HeaderMap, Method, Request};
use hyper::body::Incoming;
use podium_telemetry::spans::Spans;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::audit::Auditor;
use crate::authentication::User;
use crate::authentication::certificate_signer::ClientCertSigner;
use crate::authentication::oidc::OidcProviders;
use crate::authentication::person::{PEOPLE, is_on_record};
use crate::authorization::Subject;
use crate::machines::MachineStreams;
use crate::pipeline::Pipeline;
use crate::query::Query;
use crate::registry::Resources;
use crate::request_info::{self, RequestInfo, ServedBy};
use crate::status::Status;
use crate::streams::PodStreams;

use connection::clients::{Clients, MemoryPermit};
use content::{compress, negotiate};
use non_resource::{discovery, health, openapi, openid, prometheus, recovery, rotation};
use priority_and_fairness::FlowController;
use request_metrics::RequestMetrics;
use route::Route;
use streams::websocket;

pub use aggregation::{Aggregator, FRONT_PROXY, FRONT_PROXY_AUTHORITY, FrontProxy};
pub use connection::limits::{ClientLimits, Limits, SeatLimits};
pub use connection::listen::{ServeError, TlsParts, serve, tls_config, tls_config_on_record};
pub use non_resource::backups::{BackupRequest, BackupResponse, Backups};
pub use non_resource::health::{GIT_VERSION, version};
pub use non_resource::prometheus::ExtraMetrics;
pub use non_resource::recovery::Recovery;
pub use non_resource::rotation::{Rotation, RotationRequest};
pub use response::Reply;

/// Everything that answers requests. Shared by all connections.
pub struct Server {
    pipeline: Pipeline,
    providers: Arc<OidcProviders>,
    auditor: Arc<Auditor>,
    streams: Arc<dyn PodStreams>,
    /// A path that the surroundings answer, to anybody.
    open_path: Option<OpenPath>,
    recovery: OnceLock<Arc<dyn Recovery>>,
    rotation: OnceLock<Arc<dyn Rotation>>,
    backups: OnceLock<Arc<dyn Backups>>,
    machines: OnceLock<Arc<dyn MachineStreams>>,
    certifier: OnceLock<Arc<dyn ClientCertSigner>>,
    aggregator: OnceLock<Arc<Aggregator>>,
    more_metrics: OnceLock<Arc<dyn ExtraMetrics>>,
    meter: Arc<RequestMetrics>,
    clients: Clients,
    turns: FlowController,
    /// Turns true when streams are to end.
    closing: watch::Sender<bool>,
}

/// What a value of a query parameter is answered with.
pub type QueryHandler = dyn Fn(&str) -> Option<serde_json::Value> + Send + Sync;

/// A path that is none of the API's and that everybody may GET: what proves this server to a client that cannot trust it yet.
pub struct OpenPath {
    /// `/podium/v1/authority`.
    pub path: &'static str,
    /// The query parameter that it takes.
    pub parameter: &'static str,
    /// The answer to the parameter's value; `None` if the value makes no sense.
    pub answer: Box<QueryHandler>,
}

/// One request, apart from its body.
struct RequestContext<'a> {
    user: &'a User,
    method: &'a Method,
    path: &'a str,
    query: Query,
    asked: &'a RequestInfo,
    headers: &'a HeaderMap,
    /// Where its body goes.
    memory: &'a MemoryPermit,
    /// What was served when it came.
    resources: &'a Resources,
}

impl Server {
    /// A server of a pipeline, and of the containers that `streams` reaches. What it does beside requests is done by the runtime in which it
    /// is made.
    #[must_use]
    pub fn new(pipeline: Pipeline, streams: Arc<dyn PodStreams>) -> Arc<Self> {
        Self::with_limits(pipeline, streams, None, Limits::default())
    }

    /// The same, with a path of the surroundings'.
    #[must_use]
    pub fn with_open_path(
        pipeline: Pipeline,
        streams: Arc<dyn PodStreams>,
        open_path: Option<OpenPath>,
    ) -> Arc<Self> {
        Self::with_limits(pipeline, streams, open_path, Limits::default())
    }

    /// The same for clients that may take more, or less.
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
            recovery: OnceLock::new(),
            rotation: OnceLock::new(),
            backups: OnceLock::new(),
            machines: OnceLock::new(),
            certifier: OnceLock::new(),
            aggregator: OnceLock::new(),
            more_metrics: OnceLock::new(),
            meter: Arc::default(),
            clients,
            turns: FlowController::new(limits.seating),
            closing,
        })
    }

    /// Lets administrators do from now on what is left when nobody leads. Said once.
    pub fn recover_by(&self, recovery: Arc<dyn Recovery>) {
        // A second word would be no other.
        let _ = self.recovery.set(recovery);
    }

    /// Lets the cluster's keys be replaced from now on. Said once.
    pub fn rotate_by(&self, rotation: Arc<dyn Rotation>) {
        // A second word would be no other.
        let _ = self.rotation.set(rotation);
    }

    /// Lets administrators take backups and restore them from now on. Said once.
    pub fn back_up_by(&self, backups: Arc<dyn Backups>) {
        // A second word would be no other.
        let _ = self.backups.set(backups);
    }

    /// Answers questions about the machines themselves from now on. Said once.
    pub fn ask_machines_by(&self, machines: Arc<dyn MachineStreams>) {
        // A second word would be no other.
        let _ = self.machines.set(machines);
    }

    /// Has the files of the audit log in this folder. Said once.
    pub fn audit_into(&self, folder: PathBuf) {
        self.auditor.write_into(folder);
    }

    /// Gives people certificates from now on. Said once.
    pub fn certify_by(&self, certifier: Arc<dyn ClientCertSigner>) {
        // A second word would be no other.
        let _ = self.certifier.set(certifier);
    }

    /// Passes requests on to the servers of APIServices from now on. Said once.
    pub fn aggregate_by(&self, aggregator: Arc<Aggregator>) {
        // A second word would be no other.
        let _ = self.aggregator.set(aggregator);
    }

    /// Has more to say at `/metrics` from now on, and leaves the spans of requests there while they are wanted. Said once.
    pub fn observe_by(&self, more: Arc<dyn ExtraMetrics>, spans: Arc<Spans>) {
        // A second word would be no other.
        let _ = (self.more_metrics.set(more), self.meter.spans.set(spans));
    }

    /// The memory that requests of strangers have taken, all together.
    #[must_use]
    pub fn strangers_memory_bytes(&self) -> usize {
        self.clients.strangers_memory_bytes()
    }

    /// How many requests wait for their turn.
    #[must_use]
    pub fn requests_waiting(&self) -> usize {
        self.turns.waiting()
    }

    /// Ends all watches and logs that go on. New ones end at once.
    pub fn close_streams(&self) {
        self.closing.send_replace(true);
    }

    /// What a request asks for.
    fn asked<Content>(&self, request: &Request<Content>) -> RequestInfo {
        let server = self.aggregator.get().and_then(|it| it.server_of(request.uri().path()));
        let reader = if server.is_some() { ServedBy::Another } else { ServedBy::This };
        RequestInfo::of(request.method(), request.uri(), reader)
    }

    /// Answers one request of a user. Never fails: what goes wrong is an answer too.
    async fn handle(
        &self,
        request: Request<Incoming>,
        asked: &RequestInfo,
        user: &User,
        memory: &MemoryPermit,
    ) -> Reply {
        if user.is_in(PEOPLE) && !is_on_record(user, &self.pipeline.store().local()) {
            return response::status(&Status::unauthorized());
        }
        let user = match impersonation::user_of(&self.pipeline, request.headers(), user).await {
            Ok(user) => user,
            Err(status) => return response::status(&status),
        };
        let (parts, incoming) = request.into_parts();
        let (resources, route) = self.route(&user, parts.uri.path()).await;
        let context = RequestContext {
            user: &user,
            method: &parts.method,
            path: parts.uri.path(),
            query: Query::parse(parts.uri.query().unwrap_or_default()),
            asked,
            headers: &parts.headers,
            memory,
            resources: &resources,
        };
        if let Some(open) = self.open_path.as_ref().filter(|open| open.path == context.path) {
            return answer_open(open, &context);
        }
        let turn = self.turns.of(&context, &route, &self.pipeline.store().local());
        if let Err(status) = turn.begin().await {
            request_body::discard(incoming, &user, self.clients.limits.refused_body).await;
            return turn.end(response::status(&status));
        }
        let reply = turn.work(pin!(self.answer(&context, &route, &parts, incoming))).await;
        turn.end(reply)
    }

    /// Answers a request whose turn it is.
    async fn answer(
        &self,
        context: &RequestContext<'_>,
        route: &Route,
        parts: &Parts,
        incoming: Incoming,
    ) -> Reply {
        let memory = context.memory;
        let answer = match route {
            _ if context.asked.reader == ServedBy::Another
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
            Route::Resource(path) if path.asks_machine() => {
                let request = Request::from_parts(parts.clone(), incoming);
                self.handle_machine(context, path, request).await
            }
            Route::Resource(path) if path.is_measured() => self.metrics(context, path).await,
            Route::Resource(path) if path.is_trouble() => self.troubles(context, path).await,
            Route::Resource(path) if path.certifies() => {
                self.certify(context, path, incoming).await
            }
            Route::Resource(path) if path.is_proxy() => {
                let request = Request::from_parts(parts.clone(), incoming);
                self.handle_proxy(context, path, request).await
            }
            Route::Resource(path) => {
                let answer = self.handle_resource(context, path, incoming).await;
                let answer = answer.map(|reply| compress::fit(reply, &parts.headers, memory));
                let watches = parts.method == Method::GET && context.query.flag("watch");
                match watches && websocket::is_asked(&parts.headers) {
                    true => answer.and_then(|reply| watch_stream::by_socket(reply, parts.clone())),
                    false => answer,
                }
            }
            Route::Nowhere if context.path.starts_with(rotation::PATH) => {
                self.rotate(context, parts).await
            }
            Route::Nowhere if let Some(found) = self.backups_at(context.path) => {
                self.handle_backups(context, found, incoming).await
            }
            other => {
                let answer = self.handle_path(context, other).await;
                answer.map(|reply| compress::fit(reply, &parts.headers, memory))
            }
        };
        let refusal = |status| response::refusal(&status, negotiate::encoding(&parts.headers));
        let mut reply = answer.unwrap_or_else(refusal);
        response::warn(&mut reply, route.warnings());
        reply
    }

    /// What a path is about. A kind that is not known here may have been defined a moment ago, by way of another server.
    async fn route(&self, user: &User, path: &str) -> (Arc<Resources>, Route) {
        let by_now = || {
            let resources = self.pipeline.resources();
            let route = Route::parse(&resources, path);
            (resources, route)
        };
        let is_of_another = || self.aggregator.get().is_some_and(|it| it.server_of(path).is_some());
        match by_now() {
            (_, Route::Nowhere | Route::NoResource)
                if path.starts_with("/apis/") && !user.is_anonymous() && !is_of_another() =>
            {
                // Without an answer, what is known has to do.
                let _ = self.pipeline.view_or_last().await;
                by_now()
            }
            found => found,
        }
    }

    /// What is not a resource.
    async fn handle_path(
        &self,
        context: &RequestContext<'_>,
        route: &Route,
    ) -> Result<Reply, Status> {
        let verb = request_info::on_path(context.method);
        self.pipeline.authorize(context.user, &verb, Subject::Path(context.path)).await?;
        if verb != "get" && !matches!(route, Route::Nowhere | Route::NoResource) {
            return Err(Status::method_not_allowed_on_path());
        }
        let remote = || self.aggregator.get().map(|it| it.remote()).unwrap_or_default();
        match route {
            Route::Root => Ok(discovery::root(context.resources)),
            Route::Api | Route::Apis | Route::Group(_) | Route::GroupVersion(..) => {
                discovery::answer(route, context, &remote())
            }
            Route::OpenApi => Ok(openapi::index(context.resources, &remote())),
            Route::OlderOpenApi => openapi::v2::document(context),
            Route::OpenApiDocument { group, version } => openapi::document(group, version, context),
            Route::Issuer => Ok(openid::configuration(&self.pipeline)),
            Route::TokenKeys => Ok(openid::keys(&self.pipeline)),
            Route::Version => Ok(response::json(&version())),
            Route::Health(name) => Ok(health::answer(self, name, &context.query)),
            Route::Metrics => prometheus::answer(self).await,
            Route::NoResource => Err(Status::no_such_resource()),
            Route::Nowhere | Route::Resource(_) => match self.recovery.get() {
                Some(recovery) if recovery.path() == context.path => {
                    recovery::answer(&**recovery, context).await
                }
                Some(_) | None => Ok(response::nowhere()),
            },
        }
    }
}

fn answer_open(open: &OpenPath, context: &RequestContext<'_>) -> Reply {
    if context.method != Method::GET {
        return response::status(&Status::method_not_allowed_on_path());
    }
    let given = context.query.get(open.parameter).unwrap_or_default();
    match (open.answer)(given) {
        Some(answer) => response::json(&answer),
        None => response::status(&Status::bad_request(format!(
            "the parameter {} is missing or malformed",
            open.parameter
        ))),
    }
}
