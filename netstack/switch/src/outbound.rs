//! Outbound connectivity: a userspace NAT that continues the VMs' TCP and UDP flows on unprivileged host sockets.
//!
//! The gateway offers every frame to [`Relay::receive`] first. `policy` decides where a flow may go, `tcp` and `udp`
//! carry it, and `resolver` answers DNS queries. ICMP and IPv6 are not relayed.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use smoltcp::time::Instant;
use smoltcp::wire::{Icmpv4DstUnreachable, IpProtocol};

use crate::SwitchConfig;
use crate::dns::{self, Answer};
use crate::gateway::Interest;

mod packet;
mod policy;
mod resolver;
mod tcp;
#[cfg(test)]
mod tests;
mod udp;

use packet::{Packet, Reassembly};
use policy::Route;
pub(crate) use policy::is_internal;
pub use policy::{HOST_ADDRESS, is_metadata};
use resolver::Resolver;

const DNS_PORT: u16 = 53;
/// Each flow takes a file descriptor. Both limits together stay below 4096, Linux's default hard limit.
const TCP_FLOWS_MAX: usize = 2048;
const UDP_FLOWS_MAX: usize = 512;

/// Settings for outbound connectivity.
#[derive(Clone, Debug, Default)]
pub struct Outbound {
    /// Upstream DNS servers. If empty, those in the host's `/etc/resolv.conf`.
    pub nameservers: Vec<SocketAddr>,
    /// Lower-case names to resolve with `getaddrinfo`, so that the host's `/etc/hosts` and search domains apply.
    pub host_resolved: Vec<String>,
    /// A simulated network for tests: each key leads to its value, and every other destination is refused.
    pub stand_ins: Option<BTreeMap<SocketAddr, SocketAddr>>,
}

/// A flow's source and destination, as the VM sent them.
type Key = (SocketAddrV4, SocketAddrV4);

/// The table of outbound flows.
pub(crate) struct Relay {
    gateway: Ipv4Addr,
    names: Vec<(String, Ipv4Addr)>,
    stand_ins: Option<BTreeMap<SocketAddr, SocketAddr>>,
    resolver: Arc<Resolver>,
    reassembly: Reassembly,
    tcp: BTreeMap<Key, tcp::Connection>,
    udp: BTreeMap<Key, udp::Association>,
    /// DNS queries in flight. A client may send several from one port, so they have no key.
    queries: Vec<udp::Association>,
    buffer: Vec<u8>,
    leaving: Vec<Vec<u8>>,
}

impl Relay {
    /// Returns `None` for an offline switch.
    pub(crate) fn new(config: &SwitchConfig) -> Option<Self> {
        let outbound = config.outbound.as_ref()?;
        Some(Self {
            gateway: config.gateway,
            names: config.names.clone(),
            stand_ins: outbound.stand_ins.clone(),
            resolver: Arc::new(Resolver::new(outbound, config.routing.ipv6)),
            reassembly: Reassembly::default(),
            tcp: BTreeMap::new(),
            udp: BTreeMap::new(),
            queries: Vec::new(),
            buffer: vec![0; packet::UDP_PAYLOAD_BYTES_MAX],
            leaving: Vec::new(),
        })
    }

    /// Handles a frame of an outbound flow. Returns `false` if the frame is left to the gateway.
    pub(crate) fn receive(&mut self, now: Instant, frame: &[u8], serves_dns: bool) -> bool {
        let Some(packet) = self.reassembly.receive(frame) else { return false };
        let route = policy::route(self.gateway, packet.destination);
        match (&route, packet.protocol) {
            (Route::Internal, _) => return false,
            (Route::Dns, _) if !serves_dns => {}
            (Route::Dns, IpProtocol::Udp) => return self.receive_query(now, packet),
            (_, IpProtocol::Udp) => self.receive_datagram(now, &packet, route),
            _ => self.receive_segment(now, packet, route),
        }
        true
    }

    /// Moves all data that can move without blocking, and appends the frames for the VMs.
    pub(crate) fn turn(&mut self, now: Instant, frames: &mut Vec<Vec<u8>>) {
        frames.append(&mut self.leaving);
        self.tcp.retain(|_, connection| connection.poll(now, frames));
        self.udp.retain(|_, association| association.poll(now, &mut self.buffer, frames));
        // A query is finished by its first response.
        self.queries.retain_mut(|query| {
            let frames_before = frames.len();
            query.poll(now, &mut self.buffer, frames) && frames.len() == frames_before
        });
    }

    /// The time until the next timer expires.
    pub(crate) fn idle_for(&mut self, now: Instant) -> Option<Duration> {
        let tcp = self.tcp.values_mut().filter_map(|connection| connection.deadline(now));
        let udp = self.udp.values().chain(&self.queries).map(|association| association.expires);
        tcp.chain(udp).min().map(|deadline| (deadline.max(now) - now).into())
    }

    pub(crate) fn interests(&self) -> impl Iterator<Item = Interest<'_>> {
        let udp = self.udp.values().chain(&self.queries).map(udp::Association::interest);
        self.tcp.values().map(tcp::Connection::interest).chain(udp)
    }

    /// The addresses that the host tries for a new flow, in order.
    fn targets(&self, route: Route) -> Vec<SocketAddr> {
        match (route, &self.stand_ins) {
            (Route::Internal | Route::Denied, _) => Vec::new(),
            (Route::Dns, _) => self.resolver.servers(),
            (Route::Connect(targets), None) => targets,
            (Route::Connect(targets), Some(stand_ins)) => {
                targets.iter().filter_map(|target| stand_ins.get(target).copied()).collect()
            }
        }
    }

    fn receive_query(&mut self, now: Instant, packet: Packet) -> bool {
        if dns::answer(packet.udp_payload(), &self.names) != Answer::Elsewhere {
            return false;
        }
        // An overloaded resolver drops the query, and the client retries.
        if let Ok(socket) = self.resolver.start(packet.udp_payload().to_vec()) {
            self.queries.push(udp::Association::new(now, packet, socket));
        }
        true
    }

    /// Sends a VM's UDP datagram from the host socket of its flow. A new flow gets a socket, evicting the flow that
    /// expires first if the table is full. On failure, the VM gets an ICMP port unreachable.
    fn receive_datagram(&mut self, now: Instant, packet: &Packet, route: Route) {
        let key = (packet.source, packet.destination);
        if !self.udp.contains_key(&key)
            && let Some(socket) =
                self.targets(route).iter().find_map(|target| udp::connect(*target).ok())
        {
            if self.udp.len() >= UDP_FLOWS_MAX
                && let Some((&oldest, _)) =
                    self.udp.iter().min_by_key(|(_, association)| association.expires)
            {
                self.udp.remove(&oldest);
            }
            self.udp.insert(key, udp::Association::new(now, packet.clone(), socket.into()));
        }
        if !self
            .udp
            .get_mut(&key)
            .is_some_and(|association| association.send(now, packet.udp_payload()))
        {
            self.leaving.extend(packet.unreachable(Icmpv4DstUnreachable::PortUnreachable));
        }
    }

    /// Passes a VM's TCP segment to its connection, or opens one for a SYN if there is capacity. Any other segment is
    /// answered with a reset.
    fn receive_segment(&mut self, now: Instant, packet: Packet, route: Route) {
        let key = (packet.source, packet.destination);
        if let Some(connection) =
            self.tcp.get_mut(&key).filter(|connection| connection.owns(&packet))
        {
            connection.receive(packet);
        } else if packet.initial_sequence().is_some() && self.tcp.len() < TCP_FLOWS_MAX {
            match tcp::Connection::open(now, &packet, self.targets(route)) {
                Ok(connection) => drop(self.tcp.insert(key, connection)),
                Err(error) => self.leaving.extend(tcp::rejection(&packet, &error)),
            }
        } else {
            self.leaving.extend(packet.reset());
        }
    }
}
