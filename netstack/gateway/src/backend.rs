//! Round-robin load balancing and connection pooling for a backend's endpoints.
//!
//! A request is retried on another endpoint if none of it was sent. If a reused connection fails before the response,
//! only idempotent requests are retried (RFC 9110, 9.2.2).

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use http::uri::Scheme;
use http::{Request, Response, Uri};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use podium_std_ext::MutexExt as _;
use tokio::net::TcpStream;

use crate::backend_tls::Connector;
use crate::body::Body;
use crate::connection::{BUFFER_BYTES, HEAD_BYTES_MAX, Socket, WINDOW_BYTES};

/// The connect timeout, which allows one SYN retransmission.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The time after which unacknowledged data means that the endpoint's machine is down.
const UNACKNOWLEDGED_LIMIT: Duration = Duration::from_secs(60);
/// The time for which an unreachable endpoint is skipped: about the time the cluster needs to detect a dead node.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);
/// The maximum number of endpoints tried per request.
const ATTEMPTS: usize = 4;
/// The maximum number of idle connections per endpoint.
const IDLE_MAX: usize = 256;
/// The lifetime of an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// What a connection carries.
#[derive(Debug, Clone, Copy)]
enum Traffic {
    /// Requests that fit in the endpoint's receive buffer, or that HTTP/2 paces.
    Bounded,
    /// Uploads and tunnels. [`UNACKNOWLEDGED_LIMIT`] would also close these when the endpoint is only slow to read.
    Unbounded,
}

/// A failure to get a response from a backend.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Failure {
    /// The Service has no endpoints.
    NoEndpoint,
    /// The endpoint was unreachable or closed the connection.
    Broken,
}

pub(crate) struct BackendResponse {
    pub(crate) response: Response<Incoming>,
    pub(crate) from: SocketAddr,
    pub(crate) lease: Option<PooledConnection>,
}

/// The endpoints of one backend and their pooled connections.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    endpoints: Mutex<Vec<Arc<Endpoint>>>,
    cursor: AtomicUsize,
    tls: Option<Arc<Connector>>,
}

impl Pool {
    pub(crate) fn find_tls_error(&self) -> Option<String> {
        self.tls.as_ref()?.last_error.lock_unpoisoned().clone()
    }

    pub(crate) fn new(tls: Option<Arc<Connector>>) -> Self {
        Self { tls, ..Self::default() }
    }

    /// Returns whether the pool's connections were verified with these TLS settings.
    pub(crate) fn uses(&self, tls: Option<&Arc<Connector>>) -> bool {
        self.tls.as_ref().map(|connector| &connector.spec) == tls.map(|connector| &connector.spec)
    }

    pub(crate) fn contains(&self, address: SocketAddr) -> bool {
        self.endpoints
            .lock_unpoisoned()
            .binary_search_by_key(&address, |endpoint| endpoint.address)
            .is_ok()
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.endpoints.lock_unpoisoned().iter().map(|endpoint| endpoint.address).collect()
    }

    /// Selects an endpoint without connecting to it.
    pub(crate) fn next_address(&self) -> Option<SocketAddr> {
        self.next().ok().map(|endpoint| endpoint.address)
    }

    /// Replaces the endpoints. Requests in flight to removed ones continue.
    pub(crate) fn set(&self, addresses: &[SocketAddr]) {
        let mut endpoints = self.endpoints.lock_unpoisoned();
        let reuse_or_create = |address: &SocketAddr| match endpoints
            .binary_search_by_key(address, |endpoint| endpoint.address)
        {
            Ok(index) => Arc::clone(&endpoints[index]),
            Err(_) => Endpoint::new(*address, self.tls.clone()),
        };
        let mut new: Vec<_> = addresses.iter().map(reuse_or_create).collect();
        new.sort_by_key(|endpoint| endpoint.address);
        *endpoints = new;
    }

    /// Closes expired idle connections.
    pub(crate) fn sweep(&self) {
        for endpoint in self.endpoints.lock_unpoisoned().iter() {
            for idle in &endpoint.idle {
                idle.lock_unpoisoned().retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
            }
        }
    }

    fn find_reachable(&self, address: SocketAddr) -> Option<Arc<Endpoint>> {
        self.endpoints
            .lock_unpoisoned()
            .iter()
            .find(|endpoint| endpoint.address == address && !endpoint.is_backing_off())
            .cloned()
    }

    /// Selects the next endpoint in round-robin order. If all have failed recently, takes the one that failed first.
    fn next(&self) -> Result<Arc<Endpoint>, Failure> {
        let endpoints = self.endpoints.lock_unpoisoned();
        let mut candidates = (0..endpoints.len())
            .map(|_| &endpoints[self.cursor.fetch_add(1, Ordering::Relaxed) % endpoints.len()]);
        let chosen = candidates.find(|endpoint| !endpoint.is_backing_off());
        let failed_first =
            || endpoints.iter().min_by_key(|endpoint| *endpoint.failed.lock_unpoisoned());
        chosen.or_else(failed_first).cloned().ok_or(Failure::NoEndpoint)
    }

    /// Opens a dedicated connection to an endpoint.
    pub(crate) async fn connect(&self) -> Result<(TcpStream, SocketAddr), Failure> {
        for _ in 0..ATTEMPTS {
            let endpoint = self.next()?;
            if let Ok(stream) = endpoint.connect(Traffic::Unbounded).await {
                return Ok((stream, endpoint.address));
            }
        }
        Err(Failure::Broken)
    }

    /// Sends a request to an endpoint in the request's HTTP version, and waits for the response headers. Uses the
    /// `preferred` endpoint while it is reachable. A request that is safe to repeat gets up to `ATTEMPTS` tries.
    pub(crate) async fn send(
        &self,
        mut request: Request<Body>,
        preferred: Option<SocketAddr>,
    ) -> Result<BackendResponse, Failure> {
        if self.tls.is_some() && request.uri().scheme().is_some() {
            let mut parts = request.uri().clone().into_parts();
            parts.scheme = Some(Scheme::HTTPS);
            *request.uri_mut() = Uri::from_parts(parts).map_err(|_| Failure::Broken)?;
        }
        for _ in 0..ATTEMPTS {
            let endpoint = preferred
                .and_then(|address| self.find_reachable(address))
                .map_or_else(|| self.next(), Ok)?;
            let sent = match request.version() {
                http::Version::HTTP_2 => Box::pin(endpoint.send_http2(request)).await,
                _ => endpoint.send_http1(request).await,
            };
            match sent {
                Ok(response) => return Ok(response),
                Err(retryable) => request = *retryable.ok_or(Failure::Broken)?,
            }
        }
        Err(Failure::Broken)
    }
}

/// Clones a request whose body is fully buffered.
pub(crate) fn copy(request: &Request<Body>) -> Option<Request<Body>> {
    let mut copy = Request::new(request.body().copy()?);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}

type IdleConnections = Mutex<Vec<(http1::SendRequest<Body>, Instant)>>;

/// The failed request, if it may be retried on another endpoint.
type RetryableRequest = Option<Box<Request<Body>>>;

fn retry_copy(request: &Request<Body>, is_reused: bool) -> Option<Request<Body>> {
    (is_reused && request.method().is_idempotent()).then(|| copy(request)).flatten()
}

fn into_retryable(
    mut error: TrySendError<Request<Body>>,
    retry_copy: Option<Request<Body>>,
) -> RetryableRequest {
    error.take_message().or(retry_copy).map(Box::new)
}

#[derive(Debug)]
struct Endpoint {
    address: SocketAddr,
    tls: Option<Arc<Connector>>,
    /// The time of the last connection failure.
    failed: Mutex<Option<Instant>>,
    /// Idle HTTP/1.1 connections by [`Traffic`], most recently used last.
    idle: [IdleConnections; 2],
    /// The connection shared by all HTTP/2 requests; locked while connecting.
    shared: tokio::sync::Mutex<Option<http2::SendRequest<Body>>>,
}

impl Endpoint {
    fn new(address: SocketAddr, tls: Option<Arc<Connector>>) -> Arc<Self> {
        Arc::new(Self {
            address,
            tls,
            failed: Mutex::default(),
            idle: Default::default(),
            shared: Default::default(),
        })
    }

    fn is_backing_off(&self) -> bool {
        self.failed.lock_unpoisoned().is_some_and(|at| at.elapsed() < FAILURE_BACKOFF)
    }

    async fn connect(&self, traffic: Traffic) -> io::Result<TcpStream> {
        let connected =
            tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(self.address)).await;
        let connected = connected.unwrap_or_else(|elapsed| Err(elapsed.into()));
        *self.failed.lock_unpoisoned() = connected.is_err().then(Instant::now);
        let stream = connected?;
        stream.set_nodelay(true)?;
        if matches!(traffic, Traffic::Bounded) {
            socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(UNACKNOWLEDGED_LIMIT))?;
        }
        Ok(stream)
    }

    async fn socket(&self, protocol: &[u8], traffic: Traffic) -> Option<Socket> {
        let stream = self.connect(traffic).await.ok()?;
        let Some(tls) = &self.tls else { return Some(TokioIo::new(Box::new(stream))) };
        let stream = Box::pin(tls.connect(stream, protocol)).await;
        *self.failed.lock_unpoisoned() = stream.is_err().then(Instant::now);
        Some(TokioIo::new(Box::new(stream.ok()?)))
    }

    async fn take_idle_http1(&self, traffic: Traffic) -> Option<http1::SendRequest<Body>> {
        loop {
            let (mut sender, _) = self.idle[traffic as usize].lock_unpoisoned().pop()?;
            if sender.ready().await.is_ok() {
                return Some(sender);
            }
        }
    }

    async fn new_http1(&self, traffic: Traffic) -> Option<http1::SendRequest<Body>> {
        let mut builder = http1::Builder::new();
        builder.max_buf_size(BUFFER_BYTES);
        if matches!(traffic, Traffic::Bounded) {
            // A copy of a small body costs less than `writev`.
            builder.writev(false);
        }
        // A proxy must repair these in a response (RFC 9112, 5.1 and 5.2).
        builder.allow_spaces_after_header_name_in_responses(true);
        builder.allow_obsolete_multiline_headers_in_responses(true);
        let (sender, connection) =
            builder.handshake(self.socket(b"http/1.1", traffic).await?).await.ok()?;
        podium_tasks::spawn(connection.with_upgrades());
        Some(sender)
    }

    /// Sends a request over an idle or a new HTTP/1 connection. The error holds the request if it may be retried.
    async fn send_http1(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<BackendResponse, RetryableRequest> {
        // Uploads and tunnels use separate connections, without the timeout for unacknowledged data, because the
        // endpoint may just be slow to read them.
        let is_small = request
            .body()
            .size_hint()
            .upper()
            .is_some_and(|bytes| bytes <= BUFFER_BYTES as u64 / 2);
        let traffic = if is_small && !request.headers().contains_key(http::header::UPGRADE) {
            Traffic::Bounded
        } else {
            Traffic::Unbounded
        };
        let reused = self.take_idle_http1(traffic).await;
        let copy_for_retry = retry_copy(&request, reused.is_some());
        let sender = match reused {
            Some(sender) => Some(sender),
            None => Box::pin(self.new_http1(traffic)).await,
        };
        let Some(mut sender) = sender else { return Err(Some(Box::new(request))) };
        let is_sent = request.body().is_end_stream();
        let response = sender
            .try_send_request(request)
            .await
            .map_err(|error| into_retryable(error, copy_for_retry))?;
        let from = self.address;
        Ok(BackendResponse {
            response,
            from,
            lease: Some(PooledConnection { endpoint: self, sender, is_sent, traffic }),
        })
    }

    /// Returns the HTTP/2 connection and whether it is reused.
    async fn http2(&self) -> Option<(http2::SendRequest<Body>, bool)> {
        let requested_at = Instant::now();
        let mut shared = self.shared.lock().await;
        if let Some(sender) = shared.as_ref().filter(|sender| !sender.is_closed()) {
            return Some((sender.clone(), true));
        }
        // Requests that waited for a failed attempt fail without repeating it.
        if self.failed.lock_unpoisoned().is_some_and(|at| at > requested_at) {
            return None;
        }
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(WINDOW_BYTES).max_send_buf_size(BUFFER_BYTES);
        // Many clients share this connection, so a stalled one must not exhaust its flow control window.
        builder.initial_connection_window_size(1 << 30).max_header_list_size(HEAD_BYTES_MAX);
        let (sender, connection) =
            builder.handshake(self.socket(b"h2", Traffic::Bounded).await?).await.ok()?;
        podium_tasks::spawn(connection);
        Some((shared.insert(sender).clone(), false))
    }

    async fn send_http2(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<BackendResponse, RetryableRequest> {
        let Some((mut sender, is_reused)) = self.http2().await else {
            return Err(Some(Box::new(request)));
        };
        let copy_for_retry = retry_copy(&request, is_reused);
        let response = sender
            .try_send_request(request)
            .await
            .map_err(|error| into_retryable(error, copy_for_retry))?;
        Ok(BackendResponse { response, from: self.address, lease: None })
    }
}

/// An HTTP/1.1 connection that is delivering a response. It is closed on drop.
pub(crate) struct PooledConnection {
    endpoint: Arc<Endpoint>,
    sender: http1::SendRequest<Body>,
    /// True if the request is known to have been fully sent before the response.
    is_sent: bool,
    traffic: Traffic,
}

impl PooledConnection {
    /// Returns the connection to the pool after the response is complete.
    pub(crate) fn release(mut self) {
        if self.is_sent || self.sender.is_ready() {
            return self.put_back();
        }
        // Wait for the upload to finish first, so that it does not delay the next request.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                if self.sender.ready().await.is_ok() {
                    self.put_back();
                }
            });
        }
    }

    fn put_back(self) {
        let mut idle = self.endpoint.idle[self.traffic as usize].lock_unpoisoned();
        if idle.len() < IDLE_MAX {
            idle.push((self.sender, Instant::now()));
        }
    }
}
