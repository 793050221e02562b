//! The voter's end of UDP heartbeats. It has its own thread, so that busy connections do not delay them.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use podium_controllers::machines::node_health::Heartbeat;
use podium_peer::frame::{self, FrameError};
use podium_std_ext::MutexExt as _;
use ring::{hmac, rand};
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

use super::{Datagram, Grant, Kind, PACKET_BYTES};
use crate::heartbeat::HeartbeatTable;

/// The pause between batches: small beside the heartbeat interval, within which a worker expects the acknowledgement.
const BATCH_DELAY: Duration = Duration::from_millis(20);
const BATCH_MAX: usize = 1024;
/// Holds a heartbeat of each of 10,000 nodes.
const SOCKET_BUFFER_BYTES: usize = 8 << 20;

pub(in crate::heartbeat) struct Receiver {
    table: Weak<HeartbeatTable>,
    configured_port: u16,
    /// Set by the first grant; `None` if the port could not be opened.
    bound_port: OnceLock<Option<u16>>,
    next_id: AtomicU64,
    senders: Mutex<HashMap<u64, Sender>>,
}

struct Sender {
    node: String,
    key: hmac::Key,
    last_sequence: u64,
}

/// Revokes a grant when dropped.
struct Registration<'a>(&'a Receiver, u64);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

/// Sends a grant, and keeps it valid until the session closes. Closes the session if this voter receives no datagrams.
pub(in crate::heartbeat) async fn serve_grant(
    mut incoming: impl AsyncRead + Unpin,
    mut outgoing: impl AsyncWrite + Unpin,
    node: &str,
    table: &HeartbeatTable,
) -> Result<(), FrameError> {
    let Some(receiver) = table.datagrams.get() else { return Ok(()) };
    let Some(grant) = receiver.issue(node) else { return Ok(()) };
    let _registration = Registration(receiver, grant.id);
    frame::send(&mut outgoing, &grant, table.timings.unconfirmed_timeout).await?;
    let _closed = incoming.read_u8().await;
    Ok(())
}

impl Receiver {
    pub(in crate::heartbeat) fn new(table: Weak<HeartbeatTable>, port: u16) -> Self {
        Self {
            table,
            configured_port: port,
            bound_port: OnceLock::new(),
            next_id: AtomicU64::new(0),
            senders: Mutex::default(),
        }
    }

    pub(super) fn issue(&self, node: &str) -> Option<Grant> {
        let port = *self.bound_port.get_or_init(|| {
            let port = self.configured_port;
            self.listen().inspect_err(|error| tracing::warn!(%error, port, "cannot receive UDP heartbeats; they stay on TCP")).ok()
        });
        let secret = rand::generate(&rand::SystemRandom::new()).ok()?.expose();
        let grant = Grant { id: self.next_id.fetch_add(1, Ordering::Relaxed), secret, port: port? };
        self.lock().insert(
            grant.id,
            Sender { node: node.to_owned(), key: grant.derive_key(), last_sequence: 0 },
        );
        Some(grant)
    }

    /// Binds the UDP socket, and starts a thread that serves it until the heartbeat table is dropped. Returns the port.
    fn listen(&self) -> io::Result<u16> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, self.configured_port))?;
        socket.set_nonblocking(true)?;
        sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER_BYTES)
            .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES))?;
        let port = socket.local_addr()?.port();
        let table = self.table.clone();
        // Without a name, the thread inherits that of its pool, to which the scale test charges its CPU time.
        std::thread::Builder::new().spawn(move || {
            while let Some(table) = table.upgrade()
                && let Some(receiver) = table.datagrams.get()
            {
                if receiver.serve_batch(&socket, &table) < BATCH_MAX {
                    std::thread::sleep(BATCH_DELAY);
                }
            }
        })?;
        Ok(port)
    }

    /// Records and acknowledges the waiting heartbeats. Returns the number of packets read.
    fn serve_batch(&self, socket: &UdpSocket, table: &HeartbeatTable) -> usize {
        let receive = || -> Option<([u8; PACKET_BYTES], usize, SocketAddr)> {
            let mut packet = [0; PACKET_BYTES];
            let (length, source) = socket.recv_from(&mut packet).ok()?;
            Some((packet, length, source))
        };
        let packets: Vec<_> = std::iter::from_fn(receive).take(BATCH_MAX).collect();
        let mut replies = Vec::new();
        for (packet, length, source) in &packets {
            let Some((heartbeat, reply)) = self.accept(&packet[..*length]) else { continue };
            table.record_heartbeat(heartbeat);
            replies.push((reply, source));
        }
        for (reply, destination) in replies {
            // Without the reply, the worker repeats its heartbeat on the connection.
            let _ = socket.send_to(&reply, destination);
        }
        packets.len()
    }

    /// Returns the heartbeat and its acknowledgement, if the packet is authentic and new.
    pub(super) fn accept(&self, packet: &[u8]) -> Option<(Heartbeat, [u8; PACKET_BYTES])> {
        let mut senders = self.lock();
        let sender = senders.get_mut(&Datagram::peek_grant(packet)?)?;
        let datagram = Datagram::verify(packet, &sender.key)?;
        if datagram.kind == Kind::Acknowledgement || datagram.sequence <= sender.last_sequence {
            return None;
        }
        sender.last_sequence = datagram.sequence;
        let heartbeat = Heartbeat {
            from: sender.node.clone(),
            ready: datagram.kind == Kind::Ready,
            peer_contact_ages: BTreeMap::new(),
        };
        Some((heartbeat, Datagram { kind: Kind::Acknowledgement, ..datagram }.sign(&sender.key)))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Sender>> {
        self.senders.lock_unpoisoned()
    }
}
