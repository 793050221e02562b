//! Peer listener, with connection and time limits for unauthenticated clients.
//!
//! A client is unauthenticated until it proves the token or the key of a cluster machine. Unauthenticated clients must
//! never lock out a cluster machine that reconnects. At the limit, the listener therefore closes the oldest connection
//! of the address with the most connections, and the addresses of known machines have a separate limit.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use podium_bootstrap::Fingerprint;
use podium_limits::{ConnectionSlot, Quota, UnauthenticatedPool, sizing};
use podium_tasks::ThreadPool;
use socket2::{Domain, Socket, Type};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::peers::Shared;
use crate::tls::{AuthenticatedStream, Protocol};
use crate::{handshake, store_transport};

/// Maximum concurrent handshakes from known addresses. Otherwise thousands of simultaneous connections would evict each
/// other and none would finish. The rest wait in the kernel backlog.
const HANDSHAKES: usize = 128;
/// Maximum wait for a handshake slot, so that stalled handshakes cannot block others.
const HANDSHAKE_WAIT: Duration = Duration::from_millis(20);
/// Delay after an accept error, to let an evicted connection close.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Listen backlog. The kernel caps it at `somaxconn`.
const BACKLOG: i32 = 4096;
/// TCP MSS between machines, sized for the minimum IPv6 MTU. Control traffic thus survives an MTU black hole, so that
/// the node can report it.
pub(crate) const SEGMENT_BYTES: u32 = 1220;

type Closer = oneshot::Sender<Infallible>;

/// An unauthenticated connection.
struct PendingConnection {
    slot: ConnectionSlot<Closer>,
    /// Resolves when the connection is evicted.
    displaced: oneshot::Receiver<Infallible>,
}

/// The listener's connection limits.
struct ConnectionLimits {
    unauthenticated: UnauthenticatedPool<Closer>,
    expected: UnauthenticatedPool<Closer>,
    authenticated: AuthenticatedSlots,
    handshakes: Arc<Semaphore>,
}

/// Connection pools for clients that have presented a key.
#[derive(Clone)]
struct AuthenticatedSlots {
    /// Raft, heartbeats and discovery between members, which no number of log or exec streams may lock out.
    raft: Quota<Fingerprint>,
    /// The members' other connections, which workers cannot exhaust.
    members: Quota<Fingerprint>,
    mux_connections: Quota<Fingerprint>,
    others: Quota<Fingerprint>,
}

impl AuthenticatedSlots {
    /// Selects the quota that a connection counts against. Members' Raft, heartbeat and discovery connections have
    /// their own, so that other traffic cannot starve them.
    fn pool(&self, shared: &Shared, secured: &AuthenticatedStream) -> &Quota<Fingerprint> {
        match shared.pinned.borrow().member_of(&secured.key) {
            Some(_)
                if matches!(
                    secured.protocol,
                    Protocol::Store | Protocol::Beat | Protocol::Meet
                ) =>
            {
                &self.raft
            }
            Some(_) => &self.members,
            None if secured.protocol == Protocol::Mux => &self.mux_connections,
            None => &self.others,
        }
    }
}

impl ConnectionLimits {
    fn new() -> Self {
        Self {
            unauthenticated: UnauthenticatedPool::new(&sizing::PEER_UNKNOWN_HANDSHAKES),
            expected: UnauthenticatedPool::new(&sizing::PEER_HANDSHAKES),
            authenticated: AuthenticatedSlots {
                raft: Quota::new(&sizing::PEER_CONNECTIONS),
                members: Quota::new(&sizing::PEER_CONNECTIONS),
                mux_connections: Quota::new(&sizing::WORKER_CONNECTIONS),
                others: Quota::new(&sizing::PEER_CONNECTIONS),
            },
            handshakes: Arc::new(Semaphore::new(HANDSHAKES)),
        }
    }

    /// Waits for a permit to start a handshake with a known address; see [`HANDSHAKES`].
    async fn handshake_permit(&self) -> Option<OwnedSemaphorePermit> {
        timeout(HANDSHAKE_WAIT, Arc::clone(&self.handshakes).acquire_owned()).await.ok()?.ok()
    }

    /// Admits a new unauthenticated connection.
    fn enter(&self, address: IpAddr, expected: bool) -> PendingConnection {
        let (closer, displaced) = oneshot::channel();
        let slot = match expected {
            true => self.expected.enqueue(address, closer),
            false => self.unauthenticated.enter(address, closer),
        };
        PendingConnection { slot, displaced }
    }

    /// Evicts an unauthenticated connection, if there is one, to free a file descriptor.
    fn evict_one(&self) -> bool {
        self.unauthenticated.close_one() || self.expected.close_one()
    }
}

/// Binds a listener. An unspecified address binds dual-stack if the kernel supports it. IPv4 clients then have
/// IPv4-mapped addresses, which [`IpAddr::to_canonical`] converts back.
pub fn bind(mut address: SocketAddr) -> io::Result<TcpListener> {
    let dual_stack =
        address.ip().is_unspecified().then(|| Socket::new(Domain::IPV6, Type::STREAM, None));
    let socket = match dual_stack {
        Some(Ok(socket)) => {
            socket.set_only_v6(false)?;
            address.set_ip(Ipv6Addr::UNSPECIFIED.into());
            socket
        }
        Some(Err(_)) | None => Socket::new(Domain::for_address(address), Type::STREAM, None)?,
    };
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Runs the accept loop. Dropping the future closes all connections.
pub(crate) async fn run(shared: Arc<Shared>, listener: TcpListener) {
    let limits = ConnectionLimits::new();
    let mut tasks = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while tasks.try_join_next().is_some() {}
        match accepted {
            Ok((stream, remote)) => {
                let expected = shared.expects(remote.ip());
                let handshake_permit =
                    if expected { limits.handshake_permit().await } else { None };
                let pending = limits.enter(remote.ip(), expected);
                let shared = Arc::clone(&shared);
                let authenticated = limits.authenticated.clone();
                tasks.spawn(async move {
                    run_connection(&shared, stream, pending, handshake_permit, &authenticated)
                        .await;
                });
            }
            Err(error) => {
                shared.warnings.record(format!("cannot accept a peer connection: {error}"));
                limits.evict_one();
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves an inbound connection. Until the peer is authenticated, it holds a pending `slot` and the handshake permit,
/// and is closed if a newer connection displaces it.
async fn run_connection(
    shared: &Arc<Shared>,
    stream: TcpStream,
    PendingConnection { slot, displaced }: PendingConnection,
    handshake_permit: Option<OwnedSemaphorePermit>,
    authenticated: &AuthenticatedSlots,
) {
    slot.wait_for_admission(tokio::time::sleep).await;
    let admission = OnceLock::new();
    // An authenticated connection is no longer evictable.
    let identified = || {
        let _ = admission.set(slot.leave());
        drop(handshake_permit);
    };
    tokio::select! {
        () = serve(shared, stream, authenticated, identified) => {}
        // Nothing is ever sent.
        _ = displaced => tracing::debug!("closed an unauthenticated peer connection to make room for a new one"),
    }
}

/// Authenticates the peer and serves its protocol if permitted. Calls `identified` once the peer is authenticated.
async fn serve(
    shared: &Arc<Shared>,
    stream: TcpStream,
    authenticated: &AuthenticatedSlots,
    identified: impl FnOnce(),
) {
    let Ok(remote) = stream.peer_addr() else { return };
    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
    let is_exiting = shared.is_exiting.subscribe();
    if *is_exiting.borrow() {
        return;
    }
    let accept = Box::pin(shared.tls.accept(stream, remote));
    let mut secured = match timeout(shared.pace.connect, accept).await {
        Ok(Ok(secured)) => secured,
        Ok(Err(error)) => {
            return tracing::debug!(%remote, %error, "the handshake of an inbound peer connection failed");
        }
        Err(_) => {
            return tracing::debug!(%remote, "the handshake of an inbound peer connection timed out");
        }
    };
    let _delays_exit = secured.protocol.carries_user_requests().then_some(is_exiting);
    let _share = match authenticated.pool(shared, &secured).require(secured.fingerprint, 1) {
        Ok(share) => share,
        Err(limit) => {
            let ip = remote.ip();
            let key = secured.fingerprint;
            return shared
                .warnings
                .record(format!("{ip} (key {key}): too many peer connections: {limit}"));
        }
    };
    // Box the rarely used futures, because a voter holds this future once per worker.
    match secured.protocol {
        Protocol::Meet => Box::pin(handshake::serve(shared, secured, identified)).await,
        Protocol::Store => Box::pin(store_transport::serve(shared, secured, identified)).await,
        // A running node does not serve the maintenance protocol.
        Protocol::Setup => {}
        // A clone of this machine asks how strong its claim to their shared identity is.
        crate::clone_probe::PROTOCOL if secured.fingerprint == shared.me => {
            shared.last_clone.send_replace(Some((remote.ip(), shared.now())));
            let claim = *shared.claim.borrow();
            // Without an answer, the other machine yields.
            let _ = secured.stream.write_u8(claim as u8).await;
        }
        protocol @ (Protocol::Node
        | Protocol::Mux
        | Protocol::Streams
        | Protocol::Beat
        | Protocol::Image
        | Protocol::Record) => {
            if shared.services.knows(&secured.key) {
                identified();
                let services = Arc::clone(&shared.services);
                if protocol.carries_heartbeats() {
                    services.session(protocol, secured.into()).await;
                } else {
                    ThreadPool::General
                        .run(async move { services.session(protocol, secured.into()).await })
                        .await;
                }
            } else if protocol == crate::expulsion::PROTOCOL
                && shared.services.is_expelled(&secured.key)
            {
                Box::pin(crate::expulsion::notify(secured.stream)).await;
            } else {
                let ip = secured.remote.ip();
                let key = secured.fingerprint;
                shared.warnings.record(format!(
                    "{ip} (key {key}): has not joined this cluster, or was removed"
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[tokio::test]
    async fn unauthenticated_flood_does_not_lock_out_machines() {
        let limits = ConnectionLimits::new();
        let address = |network: u8, host: u8| IpAddr::from([10, 0, network, host]);
        let flood = |network: u8| (0..=255).map(move |host| (network, host));
        let mut unauthenticated: Vec<_> = flood(1)
            .chain(flood(2))
            .map(|(network, host)| limits.enter(address(network, host), false))
            .collect();
        let mut machine = limits.enter(address(0, 1), true);
        unauthenticated
            .extend(flood(3).map(|(network, host)| limits.enter(address(network, host), false)));
        let open = |it: &mut PendingConnection| it.displaced.try_recv() == Err(TryRecvError::Empty);
        assert!(open(&mut machine));
        assert_eq!(
            unauthenticated.iter_mut().map(open).filter(|open| *open).count(),
            sizing::PEER_UNKNOWN_HANDSHAKES.get()
        );
        assert!(limits.evict_one());
        assert_eq!(
            unauthenticated.iter_mut().map(open).filter(|open| *open).count(),
            sizing::PEER_UNKNOWN_HANDSHAKES.get() - 1
        );
    }

    #[tokio::test]
    async fn wildcard_listener_is_dual_stack() {
        let listener = bind(SocketAddr::from(([0; 4], 0))).expect("a port");
        let port = listener.local_addr().expect("an address").port();
        for address in [IpAddr::from([127, 0, 0, 1]), Ipv6Addr::LOCALHOST.into()] {
            let _client = TcpStream::connect((address, port)).await.expect("connected");
            let (_, from) = listener.accept().await.expect("accepted");
            assert_eq!(from.ip().to_canonical(), address);
        }
    }

    #[tokio::test]
    async fn authenticated_connection_is_not_evicted() {
        let limits = ConnectionLimits::new();
        let address = IpAddr::from([10, 0, 0, 1]);
        let PendingConnection { slot, mut displaced } = limits.enter(address, false);
        let admission = slot.leave();
        let _others: Vec<_> = (0..100).map(|_| limits.enter(address, false)).collect();
        assert_eq!(displaced.try_recv(), Err(TryRecvError::Empty));
        drop(admission);
        assert_eq!(displaced.try_recv(), Err(TryRecvError::Closed));
    }
}
