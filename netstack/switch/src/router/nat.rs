//! Address translation of the strict sort (RFC 4787: mapping and filtering depend on the other end's address and port). Every flow gets
//! a port that it has not chosen, only its other end may answer, and a silent one is forgotten. TCP and UDP pass, and no fragments.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use smoltcp::wire::{IpProtocol, Ipv4Packet, TcpPacket, UdpPacket};

/// TEST-NET-1 (RFC 5737); the last number is the hidden subnet's.
const OUTSIDE: [u8; 3] = [192, 0, 2];
const FIRST_PORT: u16 = 20_000;
/// Less than RFC 4787 asks for, as in many routers that are sold.
const DATAGRAMS_SILENCE: Duration = Duration::from_secs(60);
const CONNECTIONS_SILENCE: Duration = Duration::from_secs(3600);

type Packet = Ipv4Packet<Vec<u8>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Flow {
    protocol: IpProtocol,
    inside: SocketAddrV4,
    remote: SocketAddrV4,
}

/// The flows that were begun from inside.
#[derive(Debug, Default)]
pub(super) struct Nat {
    ports: BTreeMap<Flow, u16>,
    /// By outside port, each with the time at which it is forgotten.
    flows: BTreeMap<u16, (Flow, Duration)>,
    last_port: u16,
}

/// Whether hidden machines are seen as this.
pub(super) fn is_outside_address(address: Ipv4Addr) -> bool {
    address.octets().starts_with(&OUTSIDE)
}

impl Nat {
    /// Gives a packet of a hidden subnet its outside source; `None` if it does not pass.
    pub(super) fn leave(&mut self, now: Duration, subnet: u8, packet: &mut Packet) -> Option<()> {
        let (inside, remote) = ends(packet)?;
        let flow = Flow { protocol: packet.next_header(), inside, remote };
        let known = self.ports.get(&flow).copied().filter(|port| self.flow(now, *port).is_some());
        let port = known.unwrap_or_else(|| self.open(flow));
        let is_connection = flow.protocol == IpProtocol::Tcp;
        let silence = if is_connection { CONNECTIONS_SILENCE } else { DATAGRAMS_SILENCE };
        self.flows.insert(port, (flow, now + silence));
        let [a, b, c] = OUTSIDE;
        rewrite(packet, SocketAddrV4::new(Ipv4Addr::new(a, b, c, subnet), port), remote)
    }

    /// Gives an answer its inside destination; `None` if it is none.
    pub(super) fn enter(&self, now: Duration, packet: &mut Packet) -> Option<()> {
        let (remote, outside) = ends(packet)?;
        let flow = self.flow(now, outside.port())?;
        ((flow.protocol, flow.remote) == (packet.next_header(), remote)).then_some(())?;
        rewrite(packet, remote, flow.inside)
    }

    fn flow(&self, now: Duration, port: u16) -> Option<Flow> {
        self.flows.get(&port).filter(|(_, end)| now < *end).map(|(flow, _)| *flow)
    }

    /// Ports are given in a ring, and who had one a round ago loses it.
    fn open(&mut self, flow: Flow) -> u16 {
        self.last_port = self.last_port.wrapping_add(1).max(FIRST_PORT);
        let port = self.last_port;
        if let Some((former, _)) = self.flows.remove(&port)
            && self.ports.get(&former) == Some(&port)
        {
            self.ports.remove(&former);
        }
        self.ports.insert(flow, port);
        port
    }
}

/// Source and destination, of a packet that has ports and is whole.
fn ends(packet: &Packet) -> Option<(SocketAddrV4, SocketAddrV4)> {
    let has_ports = matches!(packet.next_header(), IpProtocol::Tcp | IpProtocol::Udp);
    let is_whole = !packet.more_frags() && packet.frag_offset() == 0;
    let payload = Ipv4Packet::new_unchecked(packet.as_ref()).payload();
    let [a, b, c, d] = *payload.first_chunk().filter(|_| has_ports && is_whole)?;
    Some((
        SocketAddrV4::new(packet.src_addr(), u16::from_be_bytes([a, b])),
        SocketAddrV4::new(packet.dst_addr(), u16::from_be_bytes([c, d])),
    ))
}

fn rewrite(packet: &mut Packet, source: SocketAddrV4, destination: SocketAddrV4) -> Option<()> {
    packet.set_src_addr(*source.ip());
    packet.set_dst_addr(*destination.ip());
    let (from, to) = ((*source.ip()).into(), (*destination.ip()).into());
    let protocol = packet.next_header();
    let payload = packet.payload_mut();
    let ports = [source.port().to_be_bytes(), destination.port().to_be_bytes()];
    payload.get_mut(..4)?.copy_from_slice(ports.as_flattened());
    match protocol {
        IpProtocol::Tcp => TcpPacket::new_checked(payload).ok()?.fill_checksum(&from, &to),
        _ => UdpPacket::new_checked(payload).ok()?.fill_checksum(&from, &to),
    }
    Some(())
}
