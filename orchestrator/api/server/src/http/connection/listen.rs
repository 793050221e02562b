//! TLS listener of the API server: accept loop, client authentication, connection timeouts and graceful shutdown.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{Either, ready};
use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::GracefulConnection;
use podium_store::StoreHandle;
use podium_types::panic_containment::{contain, contain_future};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls;
use tokio_rustls::server::TlsStream;

use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::ResolvesServerCert;

use crate::authentication::User;
use crate::authentication::client_certificate::{AdminKey, CertificateError, ClientVerifier};
use crate::http::browser::Requester;
use crate::http::watch_stream::closed;
use crate::http::{Reply, Server, audit_filter, kubelet, request_body, request_metrics, response};
use crate::panics::COMPONENT;
use crate::status::Status;

use super::activity::{Activity, CloseReason, ResponseBody};
use super::clients::{Clients, EvictionSignal, MemoryPermit, PendingConnection};
use super::handshake_thread::{self, HandshakeThread, RequestExecutor};
use super::identity::{AuthenticationResult, Authenticator, ConnectionGuards};
use super::limits::{
    CLOSE_GRACE_PERIOD, ClientLimits, ERRORS_MAX, KEEPALIVE_INTERVAL, RESETS_MAX, UNSENT_BYTES,
    WINDOW_BYTES,
};
use super::socket::Socket;
use crate::authentication::revocation::deleted_user::{self, DisconnectSignal};
use crate::authentication::revocation::{ConnectionCredential, RevocationWatcher};

/// Pause after an accept error, so that an evicted connection can release its descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Minimum interval between log messages about accept errors, which can occur thousands at a time.
const ACCEPT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// TLS setup error.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The cluster CA certificate is unusable.
    #[error("cannot set up client certificate verification")]
    Clients(#[source] CertificateError),
    #[error("cannot load the API server's TLS certificate and key")]
    Own(#[source] rustls::Error),
}

/// Inputs of the server's TLS configuration.
pub struct TlsParts {
    /// The certificate of the cluster's CA.
    pub authority: CertificateDer<'static>,
    /// The serving certificate and key, resolved at every handshake so that they can be renewed.
    pub certificate: Arc<dyn ResolvesServerCert>,
    /// The administrator's key.
    pub admin: AdminKey,
}

/// Shared state for authenticating and serving connections.
struct ConnectionAcceptor {
    acceptor: TlsAcceptor,
    revocations: Arc<RevocationWatcher>,
    server: Arc<Server>,
    /// Runtime for unauthenticated clients, on which every connection starts.
    handshake_runtime: Handle,
}

/// A connection after its TLS handshake.
struct Accepted {
    stream: TlsStream<TcpStream>,
    /// The node whose kubelet port the client connected to, if any.
    kubelet_node: Option<String>,
    user: User,
    credential: Arc<ConnectionCredential>,
    pending: PendingConnection,
}

/// Builds the API server's TLS configuration: HTTP/2 and HTTP/1.1, with optional client certificates.
///
/// # Errors
/// Fails if the CA certificate is unusable.
pub fn tls_config(parts: TlsParts) -> Result<ServerConfig, ServeError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier =
        ClientVerifier::new(parts.authority, parts.admin, provider).map_err(ServeError::Clients)?;
    configure(verifier, parts.certificate)
}

/// Builds a TLS configuration that reads the CA and admin keys from the store at each handshake. `admin` is the key in
/// the machine config. Not expected to fail.
pub fn tls_config_from_store(
    store: Arc<dyn StoreHandle>,
    certificate: Arc<dyn ResolvesServerCert>,
    admin: AdminKey,
) -> Result<ServerConfig, ServeError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    configure(ClientVerifier::on_record(store, admin, provider), certificate)
}

fn configure(
    verifier: Arc<ClientVerifier>,
    certificate: Arc<dyn ResolvesServerCert>,
) -> Result<ServerConfig, ServeError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(ServeError::Own)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// Serves connections until `shutdown`, then closes streams and finishes in-flight responses.
///
/// `acceptor` must verify clients with a [`ClientVerifier`] for the same admin key, as [`tls_config`] does.
pub async fn serve(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    server: Arc<Server>,
    admin: AdminKey,
    shutdown: impl Future<Output = ()>,
) {
    let thread = HandshakeThread::start();
    let revocations = RevocationWatcher::new(Arc::clone(server.pipeline.store()), admin);
    // These tasks are aborted when this function returns.
    let mut background = JoinSet::new();
    background.spawn(Arc::clone(&revocations).watch_keys());
    let listener_state = ConnectionAcceptor {
        acceptor,
        revocations,
        server: Arc::clone(&server),
        handshake_runtime: thread.handle(),
    };
    let listener_state = Arc::new(listener_state);
    let mut shutdown = std::pin::pin!(shutdown);
    let mut connections = JoinSet::new();
    let mut last_logged = None;
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut shutdown => break,
            accepted = listener.accept() => accepted,
        };
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, remote)) => {
                let arrival = server.clients.admit_unauthenticated(remote.ip().to_canonical());
                connections.spawn(admit_and_serve(Arc::clone(&listener_state), stream, arrival));
            }
            Err(error) => handle_accept_error(&server.clients, &error, &mut last_logged).await,
        }
    }
    server.close_streams();
    let draining = async { while connections.join_next().await.is_some() {} };
    if timeout(CLOSE_GRACE_PERIOD, draining).await.is_err() {
        tracing::info!("connections were still open at shutdown");
    }
    connections.shutdown().await;
    server.auditor.close().await;
}

/// Handles an accept error by evicting an unauthenticated connection. Without free descriptors, even cluster members
/// cannot connect.
async fn handle_accept_error(
    clients: &Clients,
    error: &io::Error,
    last_logged: &mut Option<Instant>,
) {
    let closed = clients.close_unauthenticated();
    if last_logged.is_none_or(|at| at.elapsed() > ACCEPT_LOG_INTERVAL) {
        tracing::warn!(%error, closed, "cannot accept a connection; evicting an unauthenticated one");
        *last_logged = Some(Instant::now());
    }
    tokio::time::sleep(ACCEPT_PAUSE).await;
}

/// Performs a connection's TLS handshake and serves it until it closes, its credential is revoked or its user is
/// deleted. It runs on the handshake thread until it authenticates, and on the main runtime afterwards.
async fn admit_and_serve(
    listener_state: Arc<ConnectionAcceptor>,
    stream: TcpStream,
    arrival: PendingConnection,
) {
    arrival.wait_for_admission().await;
    let revocation_changes = listener_state.revocations.changes();
    let handshaking = {
        let listener_state = Arc::clone(&listener_state);
        async move { handshake(&listener_state, stream, arrival).await }
    };
    let Some(accepted) =
        handshake_thread::run(&listener_state.handshake_runtime, handshaking).await.flatten()
    else {
        return;
    };
    let Accepted { user, credential, .. } = &accepted;
    let revocation = Arc::clone(&listener_state.revocations)
        .wait_for_revocation(Arc::clone(credential), revocation_changes);
    let disconnect_signal = deleted_user::combine(
        deleted_user::watch_deletion(user, listener_state.server.pipeline.store()),
        revocation,
    );
    let server = Arc::clone(&listener_state.server);
    let is_unauthenticated = user.is_anonymous();
    let (authenticated_sender, authenticated) = watch::channel(false);
    let executor =
        RequestExecutor { main_runtime: Handle::current(), authenticated: authenticated.clone() };
    let serving = async move {
        serve_requests(accepted, disconnect_signal, &server, authenticated_sender, executor).await;
    };
    if is_unauthenticated {
        handshake_thread::serve(&listener_state.handshake_runtime, serving, authenticated).await;
    } else {
        serving.await;
    }
}

/// Performs the TLS handshake. Returns `None` on timeout or eviction.
async fn handshake(
    ConnectionAcceptor { acceptor, revocations, server, .. }: &ConnectionAcceptor,
    mut stream: TcpStream,
    mut arrival: PendingConnection,
) -> Option<Accepted> {
    let interval = KEEPALIVE_INTERVAL.checked_div(3).unwrap_or_default();
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(interval);
    // Send small watch events immediately and detect dead peers. If the options cannot be set, both are merely slower.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_retries(3));
    let mut closing = server.closing.subscribe();
    let accepting = async {
        let kubelet_node = kubelet::read_preamble(&mut stream).await?;
        acceptor.accept(stream).await.map(|stream| (stream, kubelet_node))
    };
    let result = tokio::select! {
        result = timeout(server.clients.limits.handshake, accepting) => result,
        () = arrival.wait_for_eviction() => {
            tracing::debug!("evicted a connection during its TLS handshake");
            return None;
        }
        () = closed(&mut closing) => return None,
    };
    match result {
        Ok(Ok((stream, kubelet_node))) => {
            let (_, session) = stream.get_ref();
            let (user, credential) = revocations.authenticate(session.peer_certificates())?;
            Some(Accepted {
                stream,
                kubelet_node,
                user,
                credential: Arc::new(credential),
                pending: arrival,
            })
        }
        Ok(Err(error)) => {
            tracing::debug!(%error, "a TLS handshake failed");
            None
        }
        Err(_) => {
            tracing::debug!("a TLS handshake timed out");
            None
        }
    }
}

/// Counts a TLS connection against its client's limits, and serves HTTP on it until it closes, times out, is evicted or
/// loses its credential. `kubelet_node` is set if the client addresses that node's kubelet API, whose paths are mapped
/// to the node proxy. `authenticated_sender` reports when a bearer token authenticates the connection.
async fn serve_requests(
    Accepted { stream, kubelet_node, user, credential, pending: arrival }: Accepted,
    disconnect_signal: DisconnectSignal,
    server: &Arc<Server>,
    authenticated_sender: watch::Sender<bool>,
    executor: RequestExecutor,
) {
    let user_name = user.name.clone();
    let address = arrival.address;
    let disconnect = Arc::new(tokio::sync::Notify::new());
    let disconnect_signal =
        deleted_user::combine(disconnect_signal, Arc::clone(&disconnect).notified_owned());
    let Some((client, guards, mut displaced)) = server.clients.identify(arrival, user, &disconnect)
    else {
        return tracing::debug!(
            user = user_name,
            "connection limit reached for the user or client class"
        );
    };
    let limits = &server.clients.limits;
    let activity = Activity::new(client.allowance.idle, limits.stall);
    let is_unauthenticated = client.user.is_anonymous();
    let builder = build_http_settings(
        &if is_unauthenticated { limits.pre_auth() } else { client.allowance },
        executor,
    );
    let guards = Arc::new(Mutex::new(ConnectionGuards::from(guards)));
    let authenticator = Arc::new(Authenticator::new(
        client,
        Arc::clone(&activity),
        &guards,
        authenticated_sender,
        disconnect,
    ));
    let close_request = Arc::new(tokio::sync::Notify::new());
    let service = service_fn(|mut request: Request<Incoming>| {
        let server = Arc::clone(server);
        let authenticator = Arc::clone(&authenticator);
        let in_flight = activity.begin();
        let authentication = match authenticate_within_limit(&server, &authenticator, &request) {
            Ok(authentication) => authentication,
            Err(status) => {
                // Drop the request so that the rejection task stays small.
                drop(request);
                let reply =
                    response::status(&status).map(|body| ResponseBody::new(body, in_flight, None));
                return Either::Left(ready(Ok::<_, Infallible>(reply)));
            }
        };
        if let Some(node) = &kubelet_node {
            let Some(uri) = kubelet::proxy_uri(node, request.uri()) else {
                let reply =
                    response::not_found().map(|body| ResponseBody::new(body, in_flight, None));
                return Either::Left(ready(Ok(reply)));
            };
            *request.uri_mut() = uri;
        }
        // The client address is forwarded to proxy backends.
        request.extensions_mut().insert(address);
        request.extensions_mut().insert(Arc::clone(&credential));
        let is_http2 = request.version() == http::Version::HTTP_2;
        let is_head = request.method() == http::Method::HEAD;
        let close_request = Arc::clone(&close_request);
        let answering = async move {
            let answering =
                std::pin::pin!(answer(&server, &authenticator, authentication, request));
            let (mut reply, memory) = or_internal_error(answering).await;
            if is_head && is_http2 {
                // hyper drops the body only for HTTP/1.
                *reply.body_mut() = response::empty(200).into_body();
            }
            if reply.status() == 503 && server.pipeline.leaderless().is_some() {
                // The client's next connection may reach a voter that has a leader.
                request_close(&mut reply, is_http2, &close_request);
            }
            Ok(reply.map(|body| ResponseBody::new(body, in_flight, memory)))
        };
        Either::Right(Box::pin(answering))
    });
    let socket = TokioIo::new(Socket::new(stream, guards, disconnect_signal.clone()));
    let mut connection = std::pin::pin!(builder.serve_connection_with_upgrades(socket, service));
    let mut closing = server.closing.subscribe();
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = authenticator.displaced(&mut displaced) => return tracing::debug!("evicted an unauthenticated connection"),
        () = disconnect_signal => return tracing::debug!(user = user_name, "closing connection: user deleted, credential revoked or slot reassigned"),
        reason = activity.timed_out() => match reason {
            CloseReason::Idle => close(connection, &authenticator, &mut displaced).await,
            CloseReason::Stalled => return tracing::debug!(user = user_name, "closing connection: client is not reading responses"),
        },
        () = wait_until_idle(&activity), if kubelet_node.is_some() => close(connection, &authenticator, &mut displaced).await,
        () = close_request.notified() => close(connection, &authenticator, &mut displaced).await,
        () = closed(&mut closing) => close(connection, &authenticator, &mut displaced).await,
    };
    if let Err(error) = result {
        tracing::debug!(error, "client connection closed with an error");
    }
}

/// Authenticates a request without blocking. Fails if that panics, or if an unauthenticated client has too many
/// requests in flight.
fn authenticate_within_limit(
    server: &Server,
    authenticator: &Authenticator,
    request: &Request<Incoming>,
) -> Result<AuthenticationResult, Status> {
    let authenticate = || authenticator.authenticate(server, request.headers());
    let authentication = contain(COMPONENT, authenticate).map_err(Status::internal)?;
    if authenticator.exceeds_stream_limit(server, &authentication) {
        return Err(Status::busy());
    }
    Ok(authentication)
}

/// Closes the connection after this response: by a header for HTTP/1, and by a graceful shutdown for HTTP/2.
fn request_close(reply: &mut Reply, is_multiplexed: bool, close_request: &tokio::sync::Notify) {
    if is_multiplexed {
        close_request.notify_one();
    } else {
        reply
            .headers_mut()
            .insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
    }
}

/// Completes when a periodic check finds no request in flight.
async fn wait_until_idle(activity: &Activity) {
    loop {
        tokio::time::sleep(kubelet::IDLE_CHECK_INTERVAL).await;
        if activity.in_flight() == 0 {
            return;
        }
    }
}

/// Stops accepting requests and gives in-flight ones a grace period.
async fn close<Connection: GracefulConnection>(
    mut connection: std::pin::Pin<&mut Connection>,
    authenticator: &Authenticator,
    displaced: &mut EvictionSignal,
) -> Result<(), Connection::Error> {
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        ended = timeout(CLOSE_GRACE_PERIOD, connection) => ended.unwrap_or(Ok(())),
        () = authenticator.displaced(displaced) => Ok(()),
    }
}

/// Builds the HTTP server settings for a client class.
fn build_http_settings(
    allowance: &ClientLimits,
    executor: RequestExecutor,
) -> auto::Builder<RequestExecutor> {
    let mut builder = auto::Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(allowance.idle)
        .max_buf_size(allowance.head_bytes as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(allowance.head_bytes)
        .max_concurrent_streams(allowance.streams)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_local_error_reset_streams(ERRORS_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_send_buf_size(UNSENT_BYTES)
        .keep_alive_interval(Some(KEEPALIVE_INTERVAL))
        .keep_alive_timeout(KEEPALIVE_INTERVAL);
    builder
}

/// Completes a request's authentication, reserves its memory, and handles it with auditing and metrics. Returns the
/// response and the memory reservation, which must be held until the response is sent.
async fn answer(
    server: &Server,
    authenticator: &Authenticator,
    authentication: AuthenticationResult,
    mut request: Request<Incoming>,
) -> (Reply, Option<MemoryPermit>) {
    let authenticated = match authentication {
        AuthenticationResult::Final(authenticated) => authenticated,
        AuthenticationResult::ObjectMissing(token) => {
            authenticator.reauthenticate(server, &token).await
        }
        AuthenticationResult::KeyPending(token, pending_fetch) => {
            authenticator.wait_for_keys(server, token, pending_fetch).await
        }
    };
    if authenticator.take_newly_authenticated() {
        // Let the connection move to the main runtime before doing any work.
        yield_now().await;
    }
    let client = Arc::clone(authenticated.as_ref().unwrap_or(authenticator.client()));
    let sender =
        crate::authentication::person::add_groups(&client.user, &**server.pipeline.store());
    let request_info = server.request_info(&request);
    let user = authenticated.is_ok().then_some(&*sender);
    let timer = request_metrics::begin(server, &request, &request_info, user);
    let audit = audit_filter::begin(server, &request, &request_info, user);
    if let Some(audit) = &audit {
        audit_filter::request_readable_response(audit, request.headers_mut());
    }
    let work = async {
        let reservation = authenticated.and_then(|client| Ok(client.take()?));
        match reservation {
            Ok(memory) => {
                let has_client_certificate = !authenticator.client().user.is_anonymous();
                let requester = Requester {
                    user: &sender,
                    is_certified: has_client_certificate,
                    memory: &memory,
                };
                (
                    server.handle_with_browser_checks(request, &request_info, requester).await,
                    Some(memory),
                )
            }
            Err(status) => {
                let time = server.clients.limits.refused_body;
                request_body::discard(request.into_body(), &client.user, time).await;
                (response::status(&status), None)
            }
        }
    };
    let work = std::pin::pin!(work);
    // A boundary of its own, so that the 500 reaches the audit log and the metrics.
    let work = std::pin::pin!(or_internal_error(work));
    let (reply, memory) = match audit {
        None => work.await,
        Some(audit) => {
            let (reply, memory) = audit.follow(work).await;
            (audit_filter::audit_response(audit, reply, authenticator), memory)
        }
    };
    (timer.attach_to_response(reply), memory)
}

/// Turns a panic into a 500 response.
async fn or_internal_error(
    work: impl Future<Output = (Reply, Option<MemoryPermit>)> + Unpin,
) -> (Reply, Option<MemoryPermit>) {
    let result = contain_future(COMPONENT, work).await;
    result.unwrap_or_else(|panic| (response::status(&Status::panicked(&panic)), None))
}
