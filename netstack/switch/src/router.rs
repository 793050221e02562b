//! I/O-free router of a local cluster: subnets, NAT and IPv6 router advertisements.
//!
//! ```text
//!  subnet 0   10.77.0.0/24   fd77::/64         holds the gateway, which receives DHCP from all subnets
//!  subnet N   10.77.N.0/24   fd77:0:0:N::/64   the router is 10.77.N.254, fd77:0:0:N::1 and fe80::1
//!  behind NAT seen as 192.0.2.N, no IPv6       gateway traffic is not translated, so that tests can reach the machines
//! ```
//!
//! Like a real router, it has no routes to pod or Service addresses and drops such packets. It learns neighbours by ARP
//! and NDP (RFC 826, 4861), including gratuitous announcements. Its default route is the gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, EthernetAddress, EthernetFrame, EthernetProtocol, IpProtocol,
    Ipv4Packet, UdpPacket,
};

use crate::{MacAddress, PortId, SwitchConfig, gateway, outbound};

mod ipv6;
mod nat;

use nat::Nat;

/// The first 16 bits of every subnet's IPv6 prefix.
pub(crate) const IPV6_NETWORK: u16 = 0xfd77;
/// The last octet of the router's address on every subnet.
const LAST_OCTET: u8 = 254;
/// Advertisements are periodic, because a late or restored VM sends no solicitation.
const ADVERTISEMENT_PERIOD: Duration = Duration::from_secs(10);
/// The neighbour table limit, which guards against a VM that floods addresses.
const NEIGHBOURS_MAX: usize = 4096;
const BROADCAST: MacAddress = MacAddress([0xff; 6]);
const DHCP_PORTS: [u16; 2] = [67, 68];

/// The network's optional features.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    pub ipv6: bool,
    /// The subnets behind NAT, by their third octet.
    pub translated: BTreeSet<u8>,
    /// The MTU that DHCP announces. The switch itself passes frames of any size.
    pub mtu: Option<u16>,
}

/// A frame from the router and its egress port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// A frame that the router originates.
    Own(PortId, Vec<u8>),
    /// A forwarded frame.
    Passed(PortId, Vec<u8>),
}

#[derive(Debug)]
pub struct Router {
    gateway: Ipv4Addr,
    /// The subnet of each port; the last is the gateway's.
    subnets: Vec<u8>,
    routing: Routing,
    neighbours: BTreeMap<IpAddr, (PortId, MacAddress)>,
    nat: Nat,
    advertisement_due: Duration,
}

/// The origin of a received frame.
#[derive(Clone, Copy, Debug)]
struct Sender {
    port: PortId,
    mac: MacAddress,
    subnet: u8,
}

/// The router's address on the subnet of `address`.
pub(crate) fn router_address(address: Ipv4Addr) -> Ipv4Addr {
    let [a, b, subnet, _] = address.octets();
    Ipv4Addr::new(a, b, subnet, LAST_OCTET)
}

/// Whether some port is not on the gateway's subnet.
pub(crate) fn has_subnets(config: &SwitchConfig) -> bool {
    config.ports.iter().any(|port| router_address(port.address) != router_address(config.gateway))
}

impl Router {
    /// The router's locally administered MAC address on every subnet, which no VM uses.
    pub const MAC: MacAddress = MacAddress([0x52, 0x54, 0x00, 0x70, 0xff, 0xfe]);

    /// Creates the router, or returns `None` if the configuration needs none.
    #[must_use]
    pub fn of(config: &SwitchConfig) -> Option<Self> {
        let addresses = config.ports.iter().map(|port| port.address).chain([config.gateway]);
        (config.routing.ipv6 || has_subnets(config)).then(|| Self {
            gateway: config.gateway,
            subnets: addresses.map(|address| address.octets()[2]).collect(),
            routing: config.routing.clone(),
            neighbours: BTreeMap::new(),
            nat: Nat::default(),
            advertisement_due: Duration::ZERO,
        })
    }

    /// Returns whether a frame may pass between two ports at layer 2.
    #[must_use]
    pub fn shares_segment(&self, from: PortId, to: PortId, frame: &[u8]) -> bool {
        let with_gateway = [from.0, to.0].contains(&(self.subnets.len() - 1));
        self.subnets.get(from.0) == self.subnets.get(to.0)
            || (with_gateway && is_dhcp_broadcast(frame))
    }

    /// Processes a frame from a port, whatever its destination MAC address.
    pub fn receive(&mut self, now: Duration, port: PortId, frame: &[u8]) -> Vec<Output> {
        let (Ok(frame), Some(&subnet)) =
            (EthernetFrame::new_checked(frame), self.subnets.get(port.0))
        else {
            return Vec::new();
        };
        let from = Sender { port, mac: MacAddress(frame.src_addr().0), subnet };
        let is_for_router = frame.dst_addr().0 == Self::MAC.0;
        let is_received = is_for_router || frame.dst_addr().is_multicast();
        match frame.ethertype() {
            EthernetProtocol::Arp if is_received => self.receive_arp(from, frame.payload()),
            EthernetProtocol::Ipv4 if is_for_router => self.route(now, from, frame.payload()),
            EthernetProtocol::Ipv6 if is_received && self.has_ipv6(subnet) => {
                self.receive_ipv6(from, is_for_router, frame.payload())
            }
            _ => None,
        }
        .unwrap_or_default()
    }

    /// The advertisements that are due.
    pub fn advertise(&mut self, now: Duration) -> Vec<(PortId, Vec<u8>)> {
        if self.next_advertisement().is_none_or(|due| now < due) {
            return Vec::new();
        }
        self.advertisement_due = now + ADVERTISEMENT_PERIOD;
        let vm_subnets = self.subnets.iter().take(self.subnets.len() - 1).enumerate();
        let with_ipv6 = vm_subnets.filter(|(_, subnet)| self.has_ipv6(**subnet));
        with_ipv6.map(|(port, subnet)| (PortId(port), ipv6::advertisement(*subnet))).collect()
    }

    /// The next time at which [`Router::advertise`] is due.
    #[must_use]
    pub fn next_advertisement(&self) -> Option<Duration> {
        self.routing.ipv6.then_some(self.advertisement_due)
    }

    fn receive_arp(&mut self, from: Sender, packet: &[u8]) -> Option<Vec<Output>> {
        let arp = ArpRepr::parse(&ArpPacket::new_checked(packet).ok()?).ok()?;
        let ArpRepr::EthernetIpv4 { operation, source_protocol_addr, target_protocol_addr, .. } =
            arp
        else {
            return None;
        };
        self.learn(source_protocol_addr.into(), from);
        let own_address = self.own_address(from.subnet);
        if operation != ArpOperation::Request || target_protocol_addr != own_address {
            return None;
        }
        let reply = arp_frame(ArpOperation::Reply, own_address, from.mac, source_protocol_addr);
        Some(vec![Output::Own(from.port, reply)])
    }

    /// Routes an IPv4 packet: to the gateway if it leaves the simulated network, and otherwise to its subnet, through
    /// NAT where configured. Returns `None` to drop it.
    fn route(&mut self, now: Duration, from: Sender, packet: &[u8]) -> Option<Vec<Output>> {
        let mut packet = Ipv4Packet::new_checked(packet.to_vec()).ok()?;
        let source = packet.src_addr();
        let destination = packet.dst_addr();
        self.learn(source.into(), from);
        if packet.hop_limit() <= 1 {
            return None;
        }
        packet.set_hop_limit(packet.hop_limit() - 1);
        let gateway_port = PortId(self.subnets.len() - 1);
        if from.port != gateway_port && !outbound::is_internal(self.gateway, destination) {
            packet.fill_checksum();
            let frame = frame(MacAddress(gateway::MAC.0), EthernetProtocol::Ipv4, packet.as_ref());
            return Some(vec![Output::Passed(gateway_port, frame)]);
        }
        if from.port != gateway_port && destination != self.gateway {
            let is_behind_nat = |subnet: u8| self.routing.translated.contains(&subnet);
            // A subnet behind NAT is reachable only through its external address.
            if self.subnet_of(destination.into()).is_some_and(is_behind_nat) {
                return None;
            }
            if is_behind_nat(from.subnet) {
                self.nat.translate_outbound(now, from.subnet, &mut packet)?;
            }
            if nat::is_outside_address(destination) {
                self.nat.translate_inbound(now, &mut packet)?;
            }
        }
        packet.fill_checksum();
        self.forward(packet.dst_addr().into(), &packet.into_inner())
    }

    fn receive_ipv6(
        &mut self,
        from: Sender,
        is_for_router: bool,
        packet: &[u8],
    ) -> Option<Vec<Output>> {
        let packet = ipv6::Packet::parse(packet)?;
        self.learn(packet.announced().unwrap_or(packet.source).into(), from);
        match packet.answer(from.subnet, from.mac) {
            Some(answer) => Some(vec![Output::Own(from.port, answer)]),
            None if is_for_router => self.forward(packet.destination.into(), &packet.forwarded()?),
            None => None,
        }
    }

    /// Forwards a packet. If the neighbour is unknown, solicits it and drops the packet, which the sender retransmits.
    fn forward(&self, destination: IpAddr, packet: &[u8]) -> Option<Vec<Output>> {
        let subnet = self.subnet_of(destination)?;
        if let Some(&(port, mac)) = self.neighbours.get(&destination) {
            let protocol = match destination {
                IpAddr::V4(_) => EthernetProtocol::Ipv4,
                IpAddr::V6(_) => EthernetProtocol::Ipv6,
            };
            return Some(vec![Output::Passed(port, frame(mac, protocol, packet))]);
        }
        let solicitation = match destination {
            IpAddr::V4(target) => {
                arp_frame(ArpOperation::Request, router_address(target), BROADCAST, target)
            }
            IpAddr::V6(target) => ipv6::solicitation(target),
        };
        let ports =
            self.subnets.iter().enumerate().filter(|(_, port_subnet)| **port_subnet == subnet);
        Some(ports.map(|(port, _)| Output::Own(PortId(port), solicitation.clone())).collect())
    }

    fn learn(&mut self, address: IpAddr, from: Sender) {
        let has_room =
            self.neighbours.len() < NEIGHBOURS_MAX || self.neighbours.contains_key(&address);
        if has_room && self.subnet_of(address) == Some(from.subnet) {
            self.neighbours.insert(address, (from.port, from.mac));
        }
    }

    fn subnet_of(&self, address: IpAddr) -> Option<u8> {
        let contains_address = |subnet: &u8| match address {
            IpAddr::V4(address) => router_address(address) == self.own_address(*subnet),
            IpAddr::V6(address) => self.has_ipv6(*subnet) && is_in_prefix(address, *subnet),
        };
        self.subnets.iter().copied().find(contains_address)
    }

    fn has_ipv6(&self, subnet: u8) -> bool {
        self.routing.ipv6 && !self.routing.translated.contains(&subnet)
    }

    fn own_address(&self, subnet: u8) -> Ipv4Addr {
        let [a, b, ..] = self.gateway.octets();
        Ipv4Addr::new(a, b, subnet, LAST_OCTET)
    }
}

fn is_in_prefix(address: Ipv6Addr, subnet: u8) -> bool {
    address.segments()[..4] == ipv6::prefix(subnet).segments()[..4]
}

/// Returns whether the frame is a DHCP broadcast, which a relay would forward.
fn is_dhcp_broadcast(frame: &[u8]) -> bool {
    udp_broadcast_port(frame).is_some_and(|port| DHCP_PORTS.contains(&port))
}

/// Returns the destination port if the frame is a UDP broadcast.
fn udp_broadcast_port(frame: &[u8]) -> Option<u16> {
    let frame = EthernetFrame::new_checked(frame).ok()?;
    let packet = Ipv4Packet::new_checked(frame.payload()).ok()?;
    let is_udp_broadcast = frame.dst_addr().is_broadcast()
        && frame.ethertype() == EthernetProtocol::Ipv4
        && packet.next_header() == IpProtocol::Udp;
    if !is_udp_broadcast {
        return None;
    }
    Some(UdpPacket::new_checked(packet.payload()).ok()?.dst_port())
}

fn arp_frame(
    operation: ArpOperation,
    source: Ipv4Addr,
    target_mac: MacAddress,
    target: Ipv4Addr,
) -> Vec<u8> {
    let arp = ArpRepr::EthernetIpv4 {
        operation,
        source_hardware_addr: EthernetAddress(Router::MAC.0),
        source_protocol_addr: source,
        target_hardware_addr: EthernetAddress(target_mac.0),
        target_protocol_addr: target,
    };
    let mut packet = vec![0; arp.buffer_len()];
    arp.emit(&mut ArpPacket::new_unchecked(&mut packet));
    frame(target_mac, EthernetProtocol::Arp, &packet)
}

/// Builds a frame with the router's source address.
fn frame(to: MacAddress, protocol: EthernetProtocol, packet: &[u8]) -> Vec<u8> {
    [&to.0[..], &Router::MAC.0, &u16::from(protocol).to_be_bytes(), packet].concat()
}

#[cfg(test)]
mod tests;
