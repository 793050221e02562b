//! Accepting connections, finding out who is on the other end, and closing those that are good for nothing.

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
use crate::http::{Reply, Server, audit_filter, request_body, request_metrics, response};
use crate::panics::COMPONENT;
use crate::status::Status;

use super::activity::{Activity, CloseReason, ResponseBody};
use super::clients::{Clients, EvictionSignal, MemoryPermit, PendingConnection};
use super::handshake_thread::{self, HandshakeThread, RequestExecutor};
use super::identity::{AuthenticationResult, Authenticator, ConnectionGuards};
use super::limits::{
    ALIVE_INTERVAL, CLOSING_TIME, ClientLimits, ERRORS_MAX, RESETS_MAX, UNSENT_BYTES, WINDOW_BYTES,
};
use super::socket::Socket;
use crate::authentication::revocation::deleted_user::{self, DisconnectSignal};
use crate::authentication::revocation::{ConnectionCredential, RevocationWatcher};

/// After an error of accept: for a connection that was closed to be gone.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Errors of accept come by the thousand, and are said once in this time.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(10);

/// Why a server's TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The certificate of the cluster's CA.
    #[error("clients cannot be verified")]
    Clients(#[source] CertificateError),
    /// The certificate or the key of the server.
    #[error("the server's certificate and key cannot be used")]
    Own(#[source] rustls::Error),
}

/// What a server needs for TLS.
pub struct TlsParts {
    /// The certificate of the cluster's CA.
    pub authority: CertificateDer<'static>,
    /// The server's certificate and key: asked at every handshake, so that they may be renewed.
    pub certificate: Arc<dyn ResolvesServerCert>,
    /// The administrator's key.
    pub admin: AdminKey,
}

/// What it takes to find out who is there, and to serve them.
struct ConnectionAcceptor {
    acceptor: TlsAcceptor,
    warrants: Arc<RevocationWatcher>,
    server: Arc<Server>,
    /// Where strangers are served, and everybody is one at first.
    aside: Handle,
}

/// The TLS of the API: HTTP/2 and HTTP/1.1, clients by certificate or anonymous.
///
/// # Errors
/// When the CA's certificate cannot be used.
pub fn tls_config(parts: TlsParts) -> Result<ServerConfig, ServeError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier =
        ClientVerifier::new(parts.authority, parts.admin, provider).map_err(ServeError::Clients)?;
    configure(verifier, parts.certificate)
}

/// The same for the authority and the administrators that a store has at each handshake; `admin` is the key of the machine's config.
///
/// # Errors
/// None that is known.
pub fn tls_config_on_record(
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

/// Serves connections until `shutdown`, then closes: streams end, answers under way are finished.
///
/// `acceptor` must verify clients with a [`ClientVerifier`] for the same administrator's key, as [`tls_config`] does.
pub async fn serve(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    server: Arc<Server>,
    admin: AdminKey,
    shutdown: impl Future<Output = ()>,
) {
    let aside = HandshakeThread::start();
    let warrants = RevocationWatcher::new(Arc::clone(server.pipeline.store()), admin);
    // It ends with this function.
    let mut beside = JoinSet::new();
    beside.spawn(Arc::clone(&warrants).follow());
    let door = ConnectionAcceptor {
        acceptor,
        warrants,
        server: Arc::clone(&server),
        aside: aside.handle(),
    };
    let door = Arc::new(door);
    let mut shutdown = std::pin::pin!(shutdown);
    let mut connections = JoinSet::new();
    let mut complained = None;
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut shutdown => break,
            accepted = listener.accept() => accepted,
        };
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, remote)) => {
                let arrival = server.clients.arrive(remote.ip().to_canonical());
                connections.spawn(enter(Arc::clone(&door), stream, arrival));
            }
            Err(error) => make_room(&server.clients, &error, &mut complained).await,
        }
    }
    server.close_streams();
    let all = async { while connections.join_next().await.is_some() {} };
    if timeout(CLOSING_TIME, all).await.is_err() {
        tracing::info!("connections were still open at the end");
    }
    connections.shutdown().await;
    server.auditor.close().await;
}

/// Without descriptors nobody gets in, members neither, until somebody leaves.
async fn make_room(clients: &Clients, error: &io::Error, complained: &mut Option<Instant>) {
    let closed = clients.close_stranger();
    if complained.is_none_or(|at| at.elapsed() > COMPLAINT_INTERVAL) {
        tracing::warn!(%error, closed, "cannot accept a connection; a stranger's is closed for it");
        *complained = Some(Instant::now());
    }
    tokio::time::sleep(ACCEPT_PAUSE).await;
}

/// Finds out who is there, and serves them. Who is known leaves the strangers' thread.
async fn enter(door: Arc<ConnectionAcceptor>, stream: TcpStream, arrival: PendingConnection) {
    let changes = door.warrants.changes();
    let shaking = {
        let door = Arc::clone(&door);
        async move { handshake(&door, stream, arrival).await }
    };
    let shaken = handshake_thread::run(&door.aside, shaking).await.flatten();
    let Some((stream, (user, warrant), arrival)) = shaken else { return };
    let warrant = Arc::new(warrant);
    let ended = Arc::clone(&door.warrants).ended(Arc::clone(&warrant), changes);
    let dismissal = deleted_user::or(deleted_user::of(&user, door.server.pipeline.store()), ended);
    let (server, is_stranger) = (Arc::clone(&door.server), user.is_anonymous());
    let (proven, begins_known) = watch::channel(false);
    let beginner = RequestExecutor { home: Handle::current(), proven: begins_known.clone() };
    let serving = async move {
        connection(stream, (user, arrival), (warrant, dismissal), &server, (proven, beginner))
            .await;
    };
    if is_stranger {
        handshake_thread::serve(&door.aside, serving, begins_known).await;
    } else {
        serving.await;
    }
}

/// Finds out who is there; `None` if that takes too long, or others need the place.
async fn handshake(
    ConnectionAcceptor { acceptor, warrants, server, .. }: &ConnectionAcceptor,
    stream: TcpStream,
    mut arrival: PendingConnection,
) -> Option<(TlsStream<TcpStream>, (User, ConnectionCredential), PendingConnection)> {
    let interval = ALIVE_INTERVAL.checked_div(3).unwrap_or_default();
    let keepalive = TcpKeepalive::new().with_time(ALIVE_INTERVAL).with_interval(interval);
    // Events are small and wanted now; who is cut off is to be noticed. Without the options both only come later.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_retries(3));
    let mut closing = server.closing.subscribe();
    let shaken = tokio::select! {
        shaken = timeout(server.clients.limits.handshake, acceptor.accept(stream)) => shaken,
        () = arrival.displaced() => {
            tracing::debug!("a TLS handshake made room for others");
            return None;
        }
        () = closed(&mut closing) => return None,
    };
    match shaken {
        Ok(Ok(stream)) => {
            let user = warrants.give(stream.get_ref().1.peer_certificates())?;
            Some((stream, user, arrival))
        }
        Ok(Err(error)) => {
            tracing::debug!(%error, "a TLS handshake failed");
            None
        }
        Err(_) => {
            tracing::debug!("a TLS handshake took too long");
            None
        }
    }
}

/// Answers requests until the connection ends, or is over.
async fn connection(
    stream: TlsStream<TcpStream>,
    (user, arrival): (User, PendingConnection),
    (warrant, dismissal): (Arc<ConnectionCredential>, DisconnectSignal),
    server: &Arc<Server>,
    (proven, beginner): (watch::Sender<bool>, RequestExecutor),
) {
    let (name, address) = (user.name.clone(), arrival.address);
    let Some((client, held, mut displaced)) = server.clients.identify(arrival, user) else {
        return tracing::debug!(user = name, "has too many connections, or its kind has");
    };
    let limits = &server.clients.limits;
    let activity = Activity::new(client.allowance.idle, limits.stall);
    let is_stranger = client.user.is_anonymous();
    let builder = http(&if is_stranger { limits.newcomer() } else { client.allowance }, beginner);
    let held = Arc::new(Mutex::new(ConnectionGuards::from(held)));
    let guest = Arc::new(Authenticator::new(client, Arc::clone(&activity), &held, proven));
    let service = service_fn(|mut request: Request<Incoming>| {
        let (server, guest) = (Arc::clone(server), Arc::clone(&guest));
        let under_way = activity.begin();
        let sender = match contain(COMPONENT, || guest.sender(&server, request.headers())) {
            Ok(sender) if !guest.is_greedy(&server, &sender) => sender,
            rejected => {
                // Nothing is kept of it, and its task is small.
                drop(request);
                let status = rejected.map_or_else(Status::internal, |_| Status::busy());
                let reply =
                    response::status(&status).map(|body| ResponseBody::new(body, under_way, None));
                return Either::Left(ready(Ok::<_, Infallible>(reply)));
            }
        };
        // For those to whom it is passed on.
        request.extensions_mut().insert(address);
        request.extensions_mut().insert(Arc::clone(&warrant));
        let answering = async move {
            let answering = std::pin::pin!(answer(&server, &guest, sender, request));
            let (reply, memory) = or_internal_error(answering).await;
            Ok(reply.map(|body| ResponseBody::new(body, under_way, memory)))
        };
        Either::Right(Box::pin(answering))
    });
    let socket = TokioIo::new(Socket::new(stream, held, dismissal.clone()));
    let mut connection = std::pin::pin!(builder.serve_connection_with_upgrades(socket, service));
    let mut closing = server.closing.subscribe();
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = guest.displaced(&mut displaced) => return tracing::debug!("a stranger made room for others"),
        () = dismissal => return tracing::debug!(user = name, "is no user any more"),
        over = activity.over() => match over {
            CloseReason::Idle => close(connection, &guest, &mut displaced).await,
            CloseReason::Stalled => return tracing::debug!(user = name, "does not take its answers"),
        },
        () = closed(&mut closing) => close(connection, &guest, &mut displaced).await,
    };
    if let Err(error) = ended {
        tracing::debug!(error, "a connection ended");
    }
}

/// Takes no more requests, and gives those under way a little time.
async fn close<Connection: GracefulConnection>(
    mut connection: std::pin::Pin<&mut Connection>,
    guest: &Authenticator,
    displaced: &mut EvictionSignal,
) -> Result<(), Connection::Error> {
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        ended = timeout(CLOSING_TIME, connection) => ended.unwrap_or(Ok(())),
        () = guest.displaced(displaced) => Ok(()),
    }
}

/// HTTP as far as one class of clients may use it.
fn http(allowance: &ClientLimits, beginner: RequestExecutor) -> auto::Builder<RequestExecutor> {
    let mut builder = auto::Builder::new(beginner);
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
        .keep_alive_interval(Some(ALIVE_INTERVAL))
        .keep_alive_timeout(ALIVE_INTERVAL);
    builder
}

/// Answers one request, if its client has not too much under way.
async fn answer(
    server: &Server,
    guest: &Authenticator,
    sender: AuthenticationResult,
    request: Request<Incoming>,
) -> (Reply, Option<MemoryPermit>) {
    let asks = match sender {
        AuthenticationResult::Certain(asks) => asks,
        AuthenticationResult::Doubtful(shown) => guest.ask_again(server, &shown).await,
        AuthenticationResult::Early(token, coming) => {
            guest.wait_for_keys(server, token, coming).await
        }
    };
    if guest.is_fresh() {
        // The connection leaves the strangers' thread before anything is done for it.
        yield_now().await;
    }
    let client = Arc::clone(asks.as_ref().unwrap_or(guest.client()));
    let (asked, user) = (server.asked(&request), asks.is_ok().then_some(&client.user));
    let metered = request_metrics::begin(server, &request, &asked, user);
    let witness = audit_filter::begin(server, &request, &asked, user);
    let work = async {
        match asks.and_then(|client| client.take().ok_or_else(Status::busy)) {
            Ok(memory) => {
                let is_certified = !guest.client().user.is_anonymous();
                let asker = Requester { user: &client.user, is_certified, memory: &memory };
                (server.meet(request, &asked, asker).await, Some(memory))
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
    let (reply, memory) = match witness {
        None => work.await,
        Some(witness) => {
            let (reply, memory) = witness.follow(work).await;
            (audit_filter::end(witness, reply, guest), memory)
        }
    };
    (metered.end(reply), memory)
}

/// Turns a panic into a 500 response.
async fn or_internal_error(
    work: impl Future<Output = (Reply, Option<MemoryPermit>)> + Unpin,
) -> (Reply, Option<MemoryPermit>) {
    let result = contain_future(COMPONENT, work).await;
    result.unwrap_or_else(|panic| (response::status(&Status::panicked(&panic)), None))
}
