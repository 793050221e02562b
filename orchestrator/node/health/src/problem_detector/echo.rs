//! UDP echo protocol on the peer port, for clock skew and path MTU probes. A reply carries the responder's time.
//!
//! ```text
//!  kind (1) · round (4) · peer index in the round (1) · request size (2) · time in ms (8) · HMAC (32) · zero padding
//! ```
//!
//! Only requests are padded, so there is no amplification. Requests without a valid HMAC from the cluster token are
//! ignored. Versions without this protocol do not reply, which is not reported as a problem.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::time::InstantExt as _;
use ring::hmac;
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::path_mtu::SMALL_BYTES;

const HEADER_BYTES: usize = 16;
const SEALED_BYTES: usize = HEADER_BYTES + 32;
/// Combined size of the IP and UDP headers. IPv6 headers are larger, so the smallest probe then exceeds its nominal
/// size by the difference.
const IPV4_HEADERS_BYTES: usize = SMALL_BYTES as usize - SEALED_BYTES;
const IPV6_HEADERS_BYTES: usize = IPV4_HEADERS_BYTES + 20;
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
/// Capacity of the reply queue, which is more than one probe round needs.
const WAITING_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EchoHeader {
    kind: u8,
    round: u32,
    peer_index: u8,
    size: u16,
    time_milliseconds: i64,
}

/// A reply with its monotonic and wall-clock arrival time.
type EchoReply = (EchoHeader, Instant, i64);

/// One peer's replies in a probe round.
#[derive(Clone, Debug, Default)]
pub(super) struct ProbeResults {
    /// The packet sizes that got a reply.
    pub(super) sizes: Vec<u16>,
    /// How far the local clock is ahead of the peer's, and the error bound, in milliseconds.
    pub(super) clock: Option<(i64, u64)>,
}

/// A UDP echo client, which also responds to peers' requests until dropped.
pub(super) struct Echo {
    socket: Arc<UdpSocket>,
    key: hmac::Key,
    round: u32,
    arrivals: mpsc::Receiver<EchoReply>,
}

impl Echo {
    /// Binds a dual-stack socket, or an IPv4 socket if the kernel lacks IPv6.
    pub(super) fn open(port: u16, token: &[u8]) -> io::Result<Self> {
        let create_socket = |domain| Socket::new(domain, Type::DGRAM, Some(Protocol::UDP));
        let (socket, any) = match create_socket(Domain::IPV6) {
            Ok(socket) => {
                socket.set_only_v6(false)?;
                (socket, IpAddr::V6(Ipv6Addr::UNSPECIFIED))
            }
            Err(_) => (create_socket(Domain::IPV4)?, IpAddr::from([0; 4])),
        };
        // Multicast announcements use the same port and belong to another socket.
        socket.set_reuse_address(true)?;
        socket.set_multicast_all_v4(false)?;
        socket.set_nonblocking(true)?;
        socket.bind(&SocketAddr::new(any, port).into())?;
        let socket = Arc::new(UdpSocket::from_std(socket.into())?);
        let derived_key =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, token), b"podium node 1: echo");
        let key = hmac::Key::new(hmac::HMAC_SHA256, derived_key.as_ref());
        let (arrived, arrivals) = mpsc::channel(WAITING_MAX);
        tokio::spawn(listen(Arc::clone(&socket), key.clone(), arrived));
        // Start at a random round to ignore replies to an earlier process.
        let round = getrandom::u32().unwrap_or_default();
        Ok(Self { socket, key, round, arrivals })
    }

    /// Sends each peer one packet of each size listed for it. Waits up to the timeout for every peer's reply to its
    /// last packet, then a fifth of the timeout for reordered replies.
    pub(super) async fn probe(
        &mut self,
        targets: &[(SocketAddr, Vec<u16>)],
        reply_timeout: Duration,
    ) -> Vec<ProbeResults> {
        self.round = self.round.wrapping_add(1);
        while self.arrivals.try_recv().is_ok() {}
        let began = Instant::now();
        for ((address, sizes), peer_index) in targets.iter().zip(0..=u8::MAX) {
            let headers_bytes =
                if address.is_ipv4() { IPV4_HEADERS_BYTES } else { IPV6_HEADERS_BYTES };
            for &size in sizes {
                let header = EchoHeader {
                    kind: REQUEST,
                    round: self.round,
                    peer_index,
                    size,
                    time_milliseconds: 0,
                };
                let mut bytes = seal(header, &self.key);
                bytes.resize(usize::from(size).saturating_sub(headers_bytes).max(SEALED_BYTES), 0);
                // Linux accepts a plain IPv4 address on a dual-stack socket.
                send(&self.socket, &bytes, *address);
            }
        }
        self.collect_replies(targets, began, reply_timeout).await
    }

    /// Collects each target's replies to the round that `began` then. The first reply of a peer gives its clock offset.
    async fn collect_replies(
        &mut self,
        targets: &[(SocketAddr, Vec<u16>)],
        began: Instant,
        reply_timeout: Duration,
    ) -> Vec<ProbeResults> {
        let mut by_peer = vec![ProbeResults::default(); targets.len()];
        let mut missing: usize = targets.iter().map(|(_, sizes)| sizes.len()).sum();
        let mut deadline = began.saturating_add(reply_timeout);
        while missing > 0
            && let Ok(Some((header, arrived_at, local_milliseconds))) =
                timeout_at(deadline, self.arrivals.recv()).await
        {
            let Some(results) = by_peer.get_mut(usize::from(header.peer_index)) else { continue };
            if header.round != self.round || results.sizes.contains(&header.size) {
                continue;
            }
            missing -= 1;
            results.sizes.push(header.size);
            let half_round_trip =
                i64::try_from(arrived_at.duration_since(began).as_millis() / 2).unwrap_or(i64::MAX);
            let ahead = local_milliseconds
                .saturating_sub(half_round_trip)
                .saturating_sub(header.time_milliseconds);
            results.clock.get_or_insert((ahead, half_round_trip.unsigned_abs()));
            // The smallest packet is sent last, so only reordered replies can follow it.
            if by_peer.iter().all(|results| results.sizes.contains(&SMALL_BYTES)) {
                let reorder_time = reply_timeout.checked_div(5).unwrap_or_default();
                deadline = deadline.min(arrived_at.saturating_add(reorder_time));
            }
        }
        by_peer
    }
}

/// Responds to requests and forwards replies until the receiver is dropped.
async fn listen(socket: Arc<UdpSocket>, key: hmac::Key, arrived: mpsc::Sender<EchoReply>) {
    // The kernel truncates the padding.
    let mut bytes = [0; SEALED_BYTES];
    loop {
        let received = tokio::select! {
            received = socket.recv_from(&mut bytes) => received,
            () = arrived.closed() => return,
        };
        let Ok((SEALED_BYTES, from)) = received else { continue };
        let Some(header) = open(&bytes, &key) else { continue };
        let time_milliseconds = Timestamp::now().as_millisecond();
        match header.kind {
            REQUEST => {
                let answer = EchoHeader { kind: REPLY, time_milliseconds, ..header };
                send(&socket, &seal(answer, &key), from);
            }
            // Only duplicates can overflow the queue.
            REPLY => drop(arrived.try_send((header, Instant::now(), time_milliseconds))),
            _ => {}
        }
    }
}

/// Sends without blocking. A failed send counts as packet loss.
fn send(socket: &UdpSocket, bytes: &[u8], to: SocketAddr) {
    let _ = SockRef::from(socket).send_to(bytes, &to.into());
}

fn seal(header: EchoHeader, key: &hmac::Key) -> Vec<u8> {
    let mut bytes = vec![header.kind];
    bytes.extend(header.round.to_be_bytes());
    bytes.push(header.peer_index);
    bytes.extend(header.size.to_be_bytes());
    bytes.extend(header.time_milliseconds.to_be_bytes());
    let seal = hmac::sign(key, &bytes);
    bytes.extend(seal.as_ref());
    bytes
}

fn open(bytes: &[u8], key: &hmac::Key) -> Option<EchoHeader> {
    let (header, seal) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    hmac::verify(key, header, seal).ok()?;
    let [kind, a, b, c, d, peer_index, high, low, time @ ..] = *header;
    Some(EchoHeader {
        kind,
        round: u32::from_be_bytes([a, b, c, d]),
        peer_index,
        size: u16::from_be_bytes([high, low]),
        time_milliseconds: i64::from_be_bytes(time),
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ANY: u16 = 0;

    fn address(socket: &UdpSocket) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, socket.local_addr().expect("an address").port()).into()
    }

    #[test]
    fn echo_encoding_is_stable_and_tamper_proof() {
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"key");
        let header =
            EchoHeader { kind: REPLY, round: 3, peer_index: 4, size: 1500, time_milliseconds: 7 };
        let sealed = seal(header, &key);
        assert_eq!(sealed[..HEADER_BYTES], [2, 0, 0, 0, 3, 4, 5, 220, 0, 0, 0, 0, 0, 0, 0, 7]);
        assert_eq!((sealed.len(), open(&sealed, &key)), (SEALED_BYTES, Some(header)));
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!((open(&changed, &key), open(&sealed[..at], &key)), (None, None));
        }
    }

    #[tokio::test]
    async fn peer_replies_to_probes_of_any_size_only_if_it_has_the_cluster_token() {
        let [mut prober, peer, stranger] =
            [b"ours", b"ours", b"else"].map(|token| Echo::open(ANY, token).expect("a port"));
        let sizes = vec![1500, SMALL_BYTES];
        let targets = [(address(&peer.socket), sizes.clone())];
        let results = prober.probe(&targets, Duration::from_secs(60)).await;
        assert_eq!(results[0].sizes, sizes);
        let (ahead, error) = results[0].clock.expect("its time");
        assert!(
            ahead.unsigned_abs() <= error + 1000,
            "one clock: {ahead} ms, give or take {error}"
        );
        let targets = [(address(&stranger.socket), sizes)];
        assert!(prober.probe(&targets, Duration::from_millis(100)).await[0].sizes.is_empty());
    }

    #[tokio::test]
    async fn probe_has_its_nominal_size_and_measures_clock_offset() {
        ask_and_compare(Ipv4Addr::LOCALHOST.into(), 20 + 8).await;
        ask_and_compare(Ipv6Addr::LOCALHOST.into(), 40 + 8).await;
    }

    async fn ask_and_compare(at: IpAddr, headers_bytes: usize) {
        let mut prober = Echo::open(ANY, b"ours").expect("a port");
        let (peer, key) = (UdpSocket::bind((at, ANY)).await.expect("a port"), prober.key.clone());
        let targets = [(peer.local_addr().expect("an address"), vec![1500])];
        let answer = async {
            let mut bytes = [0; 2000];
            let (length, from) = peer.recv_from(&mut bytes).await.expect("a question");
            assert_eq!(length, 1500 - headers_bytes);
            let question = open(&bytes[..SEALED_BYTES], &key).expect("sealed");
            let time_milliseconds = Timestamp::now().as_millisecond() - 3_600_000;
            let answer = EchoHeader { kind: REPLY, time_milliseconds, ..question };
            let old = EchoHeader {
                round: question.round.wrapping_sub(1),
                time_milliseconds: 0,
                ..answer
            };
            for header in [old, answer] {
                peer.send_to(&seal(header, &key), from).await.expect("sent");
            }
        };
        let (results, ()) = tokio::join!(prober.probe(&targets, Duration::from_secs(60)), answer);
        let (ahead, error) = results[0].clock.expect("its time");
        assert!(ahead.abs_diff(3_600_000) <= error + 1000, "{ahead} ms, give or take {error}");
    }

    #[test]
    fn peer_echo_format_matches_its_fixtures() {
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"key");
        let datagram = |kind| {
            seal(
                EchoHeader { kind, round: 3, peer_index: 4, size: 1400, time_milliseconds: 5 },
                &key,
            )
        };
        podium_formats::Format::new("peer-echo", 1)
            .bytes("request", datagram(REQUEST))
            .bytes("response", datagram(REPLY))
            .check();
    }
}
