//! Accepting connections: strangers get little, and little time.
//!
//! Whoever connects is a stranger until it has proven the token, or that it is a machine of the cluster. A machine that comes back
//! must get in whatever strangers do: the newest stranger displaces the oldest of the address that has the most, and addresses where
//! machines of this cluster were found have places of their own.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use podium_bootstrap::Fingerprint;
use podium_limits::{ConnectionSlot, Quota, QuotaLimits, UnauthenticatedPool};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::peers::Shared;
use crate::tls::{AuthenticatedStream, Protocol};
use crate::{handshake, store_transport};

/// Connections whose other end has not proven anything yet: each costs a TLS handshake's memory, some 40 kB.
const STRANGERS: QuotaLimits = QuotaLimits { all: 64, each: 16 };
/// The same from addresses where machines of the cluster were found. One that starts opens some five at a time.
const EXPECTED: QuotaLimits = QuotaLimits { all: 256, each: 16 };
/// Connections of machines of this cluster; one that was taken over must leave room for the others. A voter may carry the logs of
/// all pods here.
const KNOWN: QuotaLimits = QuotaLimits { all: 1024, each: 256 };
/// Those of the store's members have places of their own, which no number of workers takes.
const MEMBERS: QuotaLimits = QuotaLimits { all: 1024, each: 256 };
/// So have the trunks of workers, one for each, and half of the node's descriptors. One that is replaced may linger here.
const TRUNKS: QuotaLimits = QuotaLimits { all: 32_768, each: 8 };
/// When thousands of machines come at once, the next is let in when one of so many has proven itself: else each would displace
/// another, and none get in. The rest wait in the kernel…
const HANDSHAKES: usize = EXPECTED.all / 2;
/// …but for no longer than this each, so that those who never finish keep nobody out.
const HANDSHAKE_WAIT: Duration = Duration::from_millis(20);
/// After an error of accept: for a connection that was closed to be gone.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Connections that wait to be accepted; the kernel takes no more than `somaxconn` allows.
const BACKLOG: i32 = 1024;
/// The most bytes of a TCP segment between machines: with its headers the least MTU of IPv6. So what keeps the cluster together does
/// not stall where large packets vanish, and can tell of that.
pub(crate) const SEGMENT_BYTES: u32 = 1220;

type Closer = oneshot::Sender<Infallible>;

/// A connection whose other end has proven nothing yet.
struct PendingConnection {
    place: ConnectionSlot<Closer>,
    /// Ends when it has to make room.
    displaced: oneshot::Receiver<Infallible>,
}

/// Who may be connected.
struct ConnectionLimits {
    strangers: UnauthenticatedPool<Closer>,
    expected: UnauthenticatedPool<Closer>,
    known: AuthenticatedSlots,
    handshakes: Arc<Semaphore>,
}

/// The places of those who have shown a key.
#[derive(Clone)]
struct AuthenticatedSlots {
    members: Quota<Fingerprint>,
    trunks: Quota<Fingerprint>,
    others: Quota<Fingerprint>,
}

impl AuthenticatedSlots {
    fn places(&self, shared: &Shared, secured: &AuthenticatedStream) -> &Quota<Fingerprint> {
        match shared.pinned.borrow().member_of(&secured.key) {
            Some(_) => &self.members,
            None if secured.protocol == Protocol::Trunk => &self.trunks,
            None => &self.others,
        }
    }
}

impl ConnectionLimits {
    fn new() -> Self {
        Self {
            strangers: UnauthenticatedPool::new(STRANGERS),
            expected: UnauthenticatedPool::new(EXPECTED),
            known: AuthenticatedSlots {
                members: Quota::new(MEMBERS),
                trunks: Quota::new(TRUNKS),
                others: Quota::new(KNOWN),
            },
            handshakes: Arc::new(Semaphore::new(HANDSHAKES)),
        }
    }

    /// For one who is expected: see [`HANDSHAKES`].
    async fn turn(&self) -> Option<OwnedSemaphorePermit> {
        timeout(HANDSHAKE_WAIT, Arc::clone(&self.handshakes).acquire_owned()).await.ok()?.ok()
    }

    /// Lets one more in.
    fn enter(&self, address: IpAddr, expected: bool) -> PendingConnection {
        let (closer, displaced) = oneshot::channel();
        let those = if expected { &self.expected } else { &self.strangers };
        PendingConnection { place: those.enter(address, closer), displaced }
    }

    /// Frees a descriptor, if there is one to be had.
    fn make_room(&self) -> bool {
        self.strangers.close_one() || self.expected.close_one()
    }
}

/// Listens at an address. One that is unspecified stands for all of both families, where the kernel has both; clients of IPv4 then
/// seem to have addresses of IPv6, of which [`IpAddr::to_canonical`] makes their own.
///
/// # Errors
/// The port is taken, mostly.
pub fn bind(mut address: SocketAddr) -> io::Result<TcpListener> {
    let both = address.ip().is_unspecified().then(|| Socket::new(Domain::IPV6, Type::STREAM, None));
    let socket = match both {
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

/// Accepts for ever; the connections end with it.
pub(crate) async fn run(shared: Arc<Shared>, listener: TcpListener) {
    let doorstep = ConnectionLimits::new();
    let mut tasks = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while tasks.try_join_next().is_some() {}
        match accepted {
            Ok((stream, remote)) => {
                let expected = shared.expects(remote.ip());
                let turn = if expected { doorstep.turn().await } else { None };
                let arrival = doorstep.enter(remote.ip(), expected);
                let (shared, known) = (Arc::clone(&shared), doorstep.known.clone());
                tasks.spawn(
                    async move { connection(&shared, stream, (arrival, turn), &known).await },
                );
            }
            Err(error) => {
                shared
                    .complaints
                    .note(format!("cannot accept a connection of another machine: {error}"));
                doorstep.make_room();
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn connection(
    shared: &Arc<Shared>,
    stream: TcpStream,
    (PendingConnection { place, displaced }, turn): (
        PendingConnection,
        Option<OwnedSemaphorePermit>,
    ),
    known: &AuthenticatedSlots,
) {
    let kept = OnceLock::new();
    // Who has proven something does not have to make room any more.
    let identified = || {
        let _ = kept.set(place.leave());
        drop(turn);
    };
    tokio::select! {
        () = serve(shared, stream, known, identified) => {}
        // Nothing is ever sent.
        _ = displaced => tracing::debug!("a stranger made room for others"),
    }
}

/// Finds out who is there, and serves them what they may have. `identified` is called when they are no stranger any more.
async fn serve(
    shared: &Arc<Shared>,
    stream: TcpStream,
    known: &AuthenticatedSlots,
    identified: impl FnOnce(),
) {
    let Ok(remote) = stream.peer_addr() else { return };
    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
    let accept = Box::pin(shared.tls.accept(stream, remote));
    let secured = match timeout(shared.pace.connect, accept).await {
        Ok(Ok(secured)) => secured,
        Ok(Err(error)) => return tracing::debug!(%remote, %error, "a handshake failed"),
        Err(_) => return tracing::debug!(%remote, "a handshake took too long"),
    };
    let Some(_share) = known.places(shared, &secured).take(secured.fingerprint, 1) else {
        let (ip, key) = (remote.ip(), secured.fingerprint);
        let text = format!("{ip} (key {key}): too many connections of machines, some are refused");
        return shared.complaints.note(text);
    };
    // What few connections need is in boxes: a voter has this future once for each worker.
    match secured.protocol {
        Protocol::Meet => Box::pin(handshake::serve(shared, secured, identified)).await,
        Protocol::Store => Box::pin(store_transport::serve(shared, secured, identified)).await,
        Protocol::Setup => {}
        protocol @ (Protocol::Node
        | Protocol::Trunk
        | Protocol::Streams
        | Protocol::Beat
        | Protocol::Image
        | Protocol::Record) => {
            if shared.services.knows(&secured.key) {
                identified();
                shared.services.session(protocol, secured.into()).await;
            } else {
                let (ip, key) = (secured.remote.ip(), secured.fingerprint);
                shared.complaints.note(format!("{ip} (key {key}): is not a node of this cluster"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[tokio::test]
    async fn strangers_that_hold_everything_keep_no_machine_out() {
        let doorstep = ConnectionLimits::new();
        let address = |network: u8, host: u8| IpAddr::from([10, 0, network, host]);
        let flood = |network: u8| (0..=255).map(move |host| (network, host));
        let mut strangers: Vec<_> = flood(1)
            .chain(flood(2))
            .map(|(network, host)| doorstep.enter(address(network, host), false))
            .collect();
        let mut machine = doorstep.enter(address(0, 1), true);
        strangers
            .extend(flood(3).map(|(network, host)| doorstep.enter(address(network, host), false)));
        let open = |it: &mut PendingConnection| it.displaced.try_recv() == Err(TryRecvError::Empty);
        assert!(open(&mut machine));
        assert_eq!(strangers.iter_mut().map(open).filter(|open| *open).count(), STRANGERS.all);
        assert!(doorstep.make_room());
        assert_eq!(strangers.iter_mut().map(open).filter(|open| *open).count(), STRANGERS.all - 1);
    }

    #[tokio::test]
    async fn a_listener_for_all_addresses_is_reached_by_both_families() {
        let listener = bind(SocketAddr::from(([0; 4], 0))).expect("a port");
        let port = listener.local_addr().expect("an address").port();
        for address in [IpAddr::from([127, 0, 0, 1]), Ipv6Addr::LOCALHOST.into()] {
            let _client = TcpStream::connect((address, port)).await.expect("connected");
            let (_, from) = listener.accept().await.expect("accepted");
            assert_eq!(from.ip().to_canonical(), address);
        }
    }

    #[tokio::test]
    async fn who_is_known_does_not_make_room() {
        let doorstep = ConnectionLimits::new();
        let address = IpAddr::from([10, 0, 0, 1]);
        let PendingConnection { place, mut displaced } = doorstep.enter(address, false);
        let kept = place.leave();
        let _others: Vec<_> = (0..100).map(|_| doorstep.enter(address, false)).collect();
        assert_eq!(displaced.try_recv(), Err(TryRecvError::Empty));
        drop(kept);
        assert_eq!(displaced.try_recv(), Err(TryRecvError::Closed));
    }
}
