//! Finds another machine with this machine's identity key. The TLS handshake proves the key to both sides.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::tls::Tls;
use crate::{NodeKey, PeerTimeouts, Protocol};

pub mod frame;

/// How often a stopped clone probes its original.
pub const INTERVAL: Duration = Duration::from_secs(5);
/// A machine never opens this to itself otherwise.
pub(crate) const PROTOCOL: Protocol = Protocol::Record;

/// How strong a machine's claim to its identity is. It answers a probe with this byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// Its addresses have changed since the cluster last accepted it.
    Moved = 0,
    Unmoved = 1,
    InService = 2,
}

/// Returns one of `candidates` at which another machine has this key. Local addresses cost no time.
pub async fn find(
    key: &NodeKey,
    candidates: &[SocketAddr],
    timeouts: PeerTimeouts,
) -> Option<(IpAddr, Claim)> {
    let remote = candidates.iter().copied().filter(is_remote);
    let probes: FuturesUnordered<_> = remote.map(|address| probe(key, address, timeouts)).collect();
    probes.filter_map(std::future::ready).next().await
}

/// Checks whether the machine at `address` has this machine's key. If so, returns its IP address and the strength of
/// its claim to the identity.
async fn probe(
    key: &NodeKey,
    address: SocketAddr,
    timeouts: PeerTimeouts,
) -> Option<(IpAddr, Claim)> {
    let tls = Tls::new(key, timeouts.peer_timeout).ok()?;
    let Ok(Ok(mut session)) = timeout(timeouts.connect, tls.connect(address, PROTOCOL)).await
    else {
        return None;
    };
    if session.fingerprint != key.fingerprint() {
        return None;
    }
    let claim = match timeout(timeouts.connect, session.stream.read_u8()).await {
        Ok(Ok(0)) => Claim::Moved,
        Ok(Ok(1)) => Claim::Unmoved,
        // Releases before 0.4.0 do not answer, and never yield.
        _ => Claim::InService,
    };
    Some((address.ip(), claim))
}

/// The route to a local address has that address as its source.
fn is_remote(address: &SocketAddr) -> bool {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let source = UdpSocket::bind((any, 0))
        .and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr()));
    source.is_ok_and(|source| source.ip() != address.ip())
}
