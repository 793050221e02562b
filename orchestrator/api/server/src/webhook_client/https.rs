//! HTTPS client for webhooks and other third-party servers: HTTP/1.1 over TLS, to URLs and to the pods of Services.
//!
//! ```text
//!  target ── endpoints ──► pooled or new connection ── TLS ──► one request ──► size-limited response
//! ```
//!
//! Connections to a pod go through the pod's node ([`PodStreams::connect_to_pod_ip`]). This works from every API
//! server, and limits targets to pods in the Service's namespace regardless of EndpointSlice contents. A redirect is an
//! error unless the call asks to follow it.
//!
//! A URL is reached through the HTTP proxy in the machine config (`machine.proxy`). If that fails, the client connects
//! directly, so that an internal webhook or OIDC provider that is missing from the proxy's `except` list cannot lock
//! users out of the cluster.

use std::borrow::Cow;
use std::future::ready;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use http::header::{ACCEPT, CONTENT_TYPE, HOST, LOCATION, USER_AGENT};
use http::{HeaderValue, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use podium_limits::sizing;
use podium_store::StoreHandle;
use podium_tls::{Proxy, Url};
use podium_types::object::str_at;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::concurrency::KeyedSemaphore;
use super::pool::{ConnectionPool, PooledConnection};
use super::resolver::{Address, Destination, EndpointResolver};
use super::response_limits::ResponseBudget;
use super::{
    CallError, CallLimits, ServerLocation, TlsOptions, WebhookClient, WebhookRequest,
    WebhookTarget, tls, tunnel, unreachable,
};
use crate::streams::{Connection, PodStreams};

/// Concurrent dials per node: half of a machine's per-peer handshake limit.
const DIALS_PER_NODE: usize = 8;
/// Delay before also dialling the next pod, since the first pod's machine may have failed undetected.
const HEAD_START: Duration = Duration::from_millis(250);
/// Delay before also trying a direct connection if the proxy has not responded. Well within the 5 s timeout of an OIDC
/// request.
const PROXY_HEAD_START: Duration = Duration::from_secs(2);
/// Maximum number of redirects to follow, as in Go's HTTP client.
const REDIRECTS_MAX: usize = 10;
/// How many pods of a Service are tried for one call.
const ENDPOINTS_TRIED_MAX: usize = 8;

pub struct HttpsClient {
    resolver: EndpointResolver,
    streams: OnceLock<Arc<dyn PodStreams>>,
    /// Additional trusted CAs, in PEM.
    own_authorities: String,
    proxy: Proxy,
    pool: ConnectionPool,
    response_budget: ResponseBudget,
    /// Limits the concurrent calls to each server.
    calls: KeyedSemaphore,
    /// Limits the pooled and active connections to each node.
    connections: KeyedSemaphore,
    /// Limits the concurrent dials to each node.
    dials: KeyedSemaphore,
}

/// A connection to a verified server.
struct OpenConnection {
    destination: Destination,
    connection: Connection,
    /// The connection's slot in its node's limit.
    permit: Option<OwnedSemaphorePermit>,
}

enum Reply {
    Body(Bytes),
    Redirect(Url),
}

impl HttpsClient {
    /// Creates a client that resolves Services from this store. Services are unreachable until
    /// [`HttpsClient::set_pod_dialer`] is called.
    #[must_use]
    pub fn new(store: Arc<dyn StoreHandle>) -> Self {
        Self {
            resolver: EndpointResolver::new(store),
            streams: OnceLock::new(),
            own_authorities: String::new(),
            proxy: Proxy::from_env(),
            pool: ConnectionPool::default(),
            response_budget: ResponseBudget::default(),
            calls: KeyedSemaphore::new(sizing::WEBHOOK_CALLS.get()),
            connections: KeyedSemaphore::new(sizing::WEBHOOK_CONNECTIONS.get()),
            dials: KeyedSemaphore::new(DIALS_PER_NODE),
        }
    }

    /// Trusts these PEM CAs in addition to the public ones.
    #[must_use]
    pub fn trusting(self, own_authorities: String) -> Self {
        Self { own_authorities, ..self }
    }

    /// Uses this proxy instead of the one in the environment.
    #[must_use]
    pub fn with_proxy(self, proxy: Proxy) -> Self {
        Self { proxy, ..self }
    }

    /// Sets the backend that connects to pods. Call once. It depends on the request pipeline, so it is created after
    /// this client.
    pub fn set_pod_dialer(&self, streams: Arc<dyn PodStreams>) {
        let _ = self.streams.set(streams);
    }

    /// Sends a request and returns the response body, following up to [`REDIRECTS_MAX`] redirects.
    async fn exchange(
        &self,
        callee: &WebhookTarget,
        call: &WebhookRequest,
        response_bytes_max: usize,
    ) -> Result<Bytes, CallError> {
        let mut callee = Cow::Borrowed(callee);
        for _ in 0..=REDIRECTS_MAX {
            match self.exchange_once(&callee, call, response_bytes_max).await? {
                Reply::Body(body) => return Ok(body),
                Reply::Redirect(url) => callee.to_mut().location = ServerLocation::Url(url.into()),
            }
        }
        Err(unreachable(format!("stopped after {REDIRECTS_MAX} redirects")))
    }

    /// The routes to a server, in the order to try them.
    fn routes(
        &self,
        location: &ServerLocation,
        address: &Address,
    ) -> Result<Vec<Destination>, CallError> {
        let mut destinations = self.resolver.resolve(location, address)?;
        if let Some(url) = join_url(location, "/").filter(|url| self.proxy.intercept(url).is_some())
        {
            destinations.insert(0, Destination::Proxied(url));
        }
        Ok(destinations)
    }

    /// Sends one request, on a pooled connection if that works and otherwise on a new one, and reads the response or
    /// its redirect.
    async fn exchange_once(
        &self,
        callee: &WebhookTarget,
        call: &WebhookRequest,
        response_bytes_max: usize,
    ) -> Result<Reply, CallError> {
        let address = Address::from_location(&callee.location)?;
        let _call_permit = self.calls.acquire(&address.authority).await;
        let destinations = self.routes(&callee.location, &address)?;
        let pool_key = ConnectionPool::key(&address, callee, &call.tls_options);
        let mut reused = None;
        if let Some(mut connection) = self.pool.take(&pool_key, &destinations) {
            // The server may have closed the pooled connection.
            reused = send_request(&mut connection, request(&address, call)?)
                .await
                .ok()
                .map(|response| (connection, response));
        }
        let (connection, response) = match reused {
            Some(reused) => reused,
            None => {
                let opened =
                    self.open(&address, &destinations, callee, (&call.tls_options, true)).await?;
                let mut connection = start_http(opened).await?;
                let response = send_request(&mut connection, request(&address, call)?).await?;
                (connection, response)
            }
        };
        if call.follow_redirects
            && response.status().is_redirection()
            && let Some(location) =
                response.headers().get(LOCATION).and_then(|value| value.to_str().ok())
            && let Some(url) = join_url(&callee.location, location)
        {
            return Ok(Reply::Redirect(url));
        }
        if !response.status().is_success() {
            return Err(CallError::Refused(response.status().as_u16()));
        }
        let body = self.response_budget.read(response.into_body(), response_bytes_max).await?;
        self.pool.keep(pool_key, connection);
        Ok(Reply::Body(body))
    }

    /// Connects to the first endpoint that responds, starting the next attempt after a delay or a failure. If
    /// `is_counted` is set, the connection uses a slot of the per-node limit.
    async fn open(
        &self,
        address: &Address,
        destinations: &[Destination],
        callee: &WebhookTarget,
        (tls_options, is_counted): (&TlsOptions, bool),
    ) -> Result<OpenConnection, CallError> {
        let connector = tls::connector(&callee.authorities, &self.own_authorities, tls_options)?;
        let mut tried = 0;
        let mut attempts = FuturesUnordered::new();
        let destinations = &destinations[..destinations.len().min(ENDPOINTS_TRIED_MAX)];
        let is_proxied = matches!(destinations.first(), Some(Destination::Proxied(_)));
        let head_start = if is_proxied { PROXY_HEAD_START } else { HEAD_START };
        let mut failure = None;
        loop {
            if let Some(destination) = destinations.get(tried) {
                attempts.push(self.dial(
                    destination.clone(),
                    &connector,
                    &address.host,
                    is_counted,
                ));
                tried += 1;
            }
            tokio::select! {
                ended = attempts.next() => match ended {
                    Some(Ok(opened)) => return Ok(opened),
                    // Report why the proxy failed as well as the direct connection.
                    Some(Err(error)) if is_proxied => failure = Some(combine(failure, error)),
                    Some(Err(error)) => failure = Some(error),
                    None => return Err(failure.unwrap_or_else(|| unreachable("no endpoints"))),
                },
                () = sleep(head_start), if tried < destinations.len() => {}
            }
        }
    }

    /// Connects to one endpoint, and verifies that it is the server `host`.
    async fn dial(
        &self,
        destination: Destination,
        connector: &TlsConnector,
        host: &str,
        is_counted: bool,
    ) -> Result<OpenConnection, CallError> {
        let (connection, permit) = self.connect_tcp(&destination, is_counted).await?;
        let connection = tls::secure(connector, host, connection).await?;
        Ok(OpenConnection { destination, connection, permit })
    }

    /// Opens a plain connection to an endpoint. If `is_counted` is set, one to a pod comes with its slot of the
    /// per-node limit.
    async fn connect_tcp(
        &self,
        destination: &Destination,
        is_counted: bool,
    ) -> Result<(Connection, Option<OwnedSemaphorePermit>), CallError> {
        match destination {
            Destination::Host { host, port } => Ok((tunnel::direct(host, *port).await?, None)),
            Destination::Proxied(url) => {
                match tunnel::through_proxy(&self.proxy, &self.own_authorities, url).await {
                    Err(CallError::Unreachable(detail)) => {
                        Err(unreachable(format!("proxy: {detail}")))
                    }
                    connection => Ok((connection?, None)),
                }
            }
            Destination::Pod { namespace, name, address, port } => {
                let streams = self.streams.get();
                let streams =
                    streams.ok_or_else(|| unreachable("this server cannot connect to pods"))?;
                let pod = self.resolver.pod(namespace, name, address)?;
                let node = str_at(&pod, &["spec", "nodeName"]).unwrap_or_default();
                let permit = if is_counted { self.connections.acquire(node).await } else { None };
                let _dial_permit = self.dials.acquire(node).await;
                let reached = streams.connect_to_pod_ip(&pod, *port).await;
                Ok((reached.map_err(unreachable)?, permit))
            }
        }
    }
}

impl WebhookClient for HttpsClient {
    fn post<'a>(
        &'a self,
        callee: &'a WebhookTarget,
        body: Bytes,
        limits: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.send(callee, WebhookRequest::post(body), limits)
    }

    fn send<'a>(
        &'a self,
        callee: &'a WebhookTarget,
        call: WebhookRequest,
        limits: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let exchange = self.exchange(callee, &call, limits.response_bytes_max);
            timeout(limits.time, exchange).await.map_err(|_| CallError::TooSlow(limits.time))?
        })
    }

    fn connect<'a>(
        &'a self,
        callee: &'a WebhookTarget,
        tls_options: &'a TlsOptions,
        time: Duration,
    ) -> BoxFuture<'a, Result<Connection, CallError>> {
        let resolved = Address::from_location(&callee.location)
            .and_then(|address| Ok((self.routes(&callee.location, &address)?, address)));
        let (destinations, address) = match resolved {
            Ok(resolved) => resolved,
            Err(error) => return Box::pin(ready(Err(error))),
        };
        Box::pin(async move {
            let opened =
                timeout(time, self.open(&address, &destinations, callee, (tls_options, false)))
                    .await;
            Ok(opened.map_err(|_| CallError::TooSlow(time))??.connection)
        })
    }
}

/// Resolves a relative URL against the server's URL. Returns `None` if the server is a Service.
fn join_url(location: &ServerLocation, reference: &str) -> Option<Url> {
    let ServerLocation::Url(url) = location else { return None };
    Url::parse(url).ok()?.join(reference).ok()
}

fn combine(earlier: Option<CallError>, later: CallError) -> CallError {
    match (earlier, later) {
        (Some(CallError::Unreachable(earlier)), CallError::Unreachable(later)) => {
            unreachable(format!("{earlier}; {later}"))
        }
        (_, later) => later,
    }
}

/// Starts HTTP on a connection. The connection closes when its sender is dropped.
async fn start_http(
    OpenConnection { destination, connection, permit }: OpenConnection,
) -> Result<PooledConnection, CallError> {
    let stream = TokioIo::new(tokio::io::join(connection.reader, connection.writer));
    let (sender, driver) =
        hyper::client::conn::http1::handshake(stream).await.map_err(unreachable)?;
    Ok(PooledConnection::new(
        destination,
        sender,
        podium_tasks::spawn(driver).abort_handle(),
        permit,
    ))
}

async fn send_request(
    connection: &mut PooledConnection,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, CallError> {
    connection.sender.ready().await.map_err(unreachable)?;
    connection.sender.send_request(request).await.map_err(unreachable)
}

fn request(address: &Address, call: &WebhookRequest) -> Result<Request<Full<Bytes>>, CallError> {
    let request = Request::builder().method(call.method.clone()).uri(&address.path);
    let request = request.header(HOST, &address.authority).body(Full::new(call.body.clone()));
    let mut request = request.map_err(unreachable)?;
    let headers = request.headers_mut();
    let json = HeaderValue::from_static("application/json");
    headers.insert(USER_AGENT, HeaderValue::from_static("podium"));
    if !call.body.is_empty() {
        headers.insert(CONTENT_TYPE, json.clone());
    }
    headers.insert(ACCEPT, json);
    headers.extend(call.headers.clone());
    Ok(request)
}
