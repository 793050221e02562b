//! UDP forwarding (UDPRoute). Each client address and port gets a session: a socket connected to one endpoint.
//!
//! A session ends when it is idle, is evicted, or gets an ICMP error. A client gets a new session when its endpoint
//! leaves the route. Datagrams that do not fit in a socket buffer are dropped, so that no client delays another.

mod listener;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use crate::access_log::AccessLogEntry;
use crate::proxy::Shared;
use crate::routing::Action;
use listener::Flow;
pub(crate) use listener::Listener;

const DATAGRAM_BYTES_MAX: usize = 65_535;
/// The idle timeout of a session: the minimum for NAT mappings (RFC 4787, 4.3), which applications already expect.
const IDLE_SECONDS: u32 = 120;

struct Session {
    flow: Flow,
    endpoint: SocketAddr,
    socket: UdpSocket,
    client_activity: Notify,
}

/// Forwards the datagrams of one port. Dropping the future ends its sessions.
pub(crate) async fn serve(shared: Arc<Shared>, listener: Listener, port: u16) {
    let listener = Arc::new(listener);
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    let mut sessions = HashMap::<Flow, Arc<Session>>::new();
    let mut tasks = JoinSet::<Arc<Session>>::new();
    loop {
        let received = tokio::select! {
            biased;
            Some(Ok(ended)) = tasks.join_next() => {
                if sessions.get(&ended.flow).is_some_and(|session| Arc::ptr_eq(session, &ended)) {
                    sessions.remove(&ended.flow);
                }
                continue;
            }
            received = listener.receive(&mut buffer) => received,
        };
        let Ok((length, flow)) = received else { continue };
        let Some(action) = shared.routing().udp_ports.get(&port).cloned() else { continue };
        if !shared.routing().serves_address(port, flow.local)
            || !action.admits_tunnel(flow.client.ip().to_canonical())
        {
            continue;
        }
        if !sessions.get(&flow).is_some_and(|session| action.has_endpoint(session.endpoint)) {
            let Some(session) = open(&shared, &action, flow, port) else { continue };
            sessions.insert(flow, Arc::clone(&session));
            tasks.spawn(session.run(Arc::clone(&shared), Arc::clone(&listener)));
        }
        let session = &sessions[&flow];
        session.client_activity.notify_one();
        // Tokio's `try_send` would drop the first datagram, because a new socket is not yet known to be writable.
        let _ = SockRef::from(&session.socket).send(&buffer[..length]);
    }
}

/// Opens a session to the next endpoint, and writes its access log entry.
fn open(shared: &Shared, action: &Action, flow: Flow, port: u16) -> Option<Arc<Session>> {
    let mut entry =
        AccessLogEntry::begin(flow.client.ip().to_canonical(), ["UDP", &format!(":{port}"), ""]);
    let endpoint = action.next_pool().and_then(|pool| pool.next_address());
    let socket = endpoint.and_then(|endpoint| connect(endpoint).ok());
    entry.route = Some(Arc::clone(&action.route));
    entry.endpoint = endpoint;
    entry.status = if socket.is_some() { 200 } else { 502 };
    shared.access_log.note(entry);
    Some(Arc::new(Session {
        flow,
        endpoint: endpoint?,
        socket: socket?,
        client_activity: Notify::new(),
    }))
}

fn connect(endpoint: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(endpoint), Type::DGRAM.nonblocking(), None)?;
    socket.connect(&endpoint.into())?;
    UdpSocket::from_std(socket.into())
}

impl Session {
    /// Relays the endpoint's replies until the session ends.
    async fn run(self: Arc<Self>, shared: Arc<Shared>, listener: Arc<Listener>) -> Arc<Self> {
        let (closer, mut evicted) = oneshot::channel();
        let _slot = shared.udp_sessions.enter(self.flow.client.ip().to_canonical(), closer);
        let idle_timeout = shared.options.second.saturating_mul(IDLE_SECONDS);
        loop {
            tokio::select! {
                relayed = self.relay_reply(&listener) => if relayed.is_err() { break },
                () = self.client_activity.notified() => {}
                () = tokio::time::sleep(idle_timeout) => break,
                _ = &mut evicted => break,
            }
            tokio::task::consume_budget().await;
        }
        self
    }

    async fn relay_reply(&self, listener: &Listener) -> io::Result<()> {
        if self.socket.ready(Interest::READABLE | Interest::ERROR).await?.is_error() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        // The buffer is allocated per reply, so that idle sessions have none.
        let mut reply = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        match self.socket.try_recv_buf(&mut reply) {
            Ok(_) => listener.send(&reply, self.flow),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
