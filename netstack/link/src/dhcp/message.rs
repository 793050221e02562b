//! DHCP message encoding and decoding with smoltcp.
//!
//! Renewals are unicast datagrams (RFC 2131, section 4.4.5). Messages sent without an address or while rebinding are
//! broadcast Ethernet frames.
//!
//! UDP checksums are not verified: with checksum offload, hypervisors deliver frames without one, and Ethernet has its
//! own. Unused fields are ignored.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, DhcpMessageType, DhcpOption, DhcpPacket, DhcpRepr,
    EthernetAddress, EthernetFrame, EthernetProtocol, EthernetRepr, IpProtocol, Ipv4Packet,
    Ipv4Repr, UdpPacket, UdpRepr,
};

use super::Lease;
use crate::Cidr;
use crate::routes::StaticRoute;

pub const CLIENT_PORT: u16 = 68;
pub const SERVER_PORT: u16 = 67;
const OPTION_HOST_NAME: u8 = 12;
const OPTION_DOMAIN: u8 = 15;
const OPTION_SEARCH: u8 = 119;
/// Each domain costs a pod one more query for every external name.
const SEARCH_DOMAINS_MAX: usize = 6;
const OPTION_MTU: u8 = 26;
const OPTION_TIME_SERVERS: u8 = 42;
const OPTION_ROUTERS: u8 = 3;
const OPTION_ROUTES: u8 = 121;
/// Mask, routes (which have to come before the router, RFC 3442), router, DNS, host name, domain, search list, MTU,
/// time servers, lease, renewal and rebinding times.
const PARAMETERS: &[u8] = &[1, 121, 3, 6, 12, 15, 119, 26, 42, 51, 58, 59];
/// The maximum message size advertised to servers: the receive buffer minus headers.
const MAX_MESSAGE_BYTES: u16 = 1472;
/// The size of a BOOTP message. Relay agents and servers may drop shorter ones (RFC 1542, section 2.1).
const MIN_MESSAGE_BYTES: usize = 300;
/// The minimum for IPv4 (RFC 791). A smaller MTU option is ignored.
const SMALLEST_MTU: u16 = 576;

/// A message to a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outgoing {
    /// The transaction ID.
    pub transaction: u32,
    /// The time since the transaction began.
    pub seconds: u16,
    pub kind: Kind,
}

impl Outgoing {
    /// The source and destination of a unicast message; `None` for a broadcast.
    pub fn unicast_addresses(&self) -> Option<(Ipv4Addr, Ipv4Addr)> {
        match self.kind {
            Kind::Renew { server: Some(server), ours } => Some((ours, server)),
            Kind::Renew { server: None, .. }
            | Kind::Discover
            | Kind::Rediscover { .. }
            | Kind::Request { .. } => None,
        }
    }
}

/// The type of a client message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Discover,
    /// A DHCPDISCOVER that asks for the address of the previous lease.
    Rediscover {
        address: Ipv4Addr,
    },
    /// A DHCPREQUEST that accepts an offer.
    Request {
        server: Ipv4Addr,
        address: Ipv4Addr,
    },
    /// A DHCPREQUEST that extends the lease.
    Renew {
        /// `None` when rebinding with any server.
        server: Option<Ipv4Addr>,
        /// Our address.
        ours: Ipv4Addr,
    },
}

/// A message from a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Incoming {
    Offer { transaction: u32, server: Ipv4Addr, address: Ipv4Addr },
    Ack { transaction: u32, lease: Lease },
    Nak { transaction: u32, server: Ipv4Addr },
}

/// Encodes a message as a UDP payload.
pub fn datagram(mac: [u8; 6], hostname: Option<&str>, message: &Outgoing) -> Vec<u8> {
    let mac = EthernetAddress(mac);
    let (client_address, requested, server, message_type) = match message.kind {
        Kind::Discover => (Ipv4Addr::UNSPECIFIED, None, None, DhcpMessageType::Discover),
        Kind::Rediscover { address } => {
            (Ipv4Addr::UNSPECIFIED, Some(address), None, DhcpMessageType::Discover)
        }
        Kind::Request { server, address } => {
            (Ipv4Addr::UNSPECIFIED, Some(address), Some(server), DhcpMessageType::Request)
        }
        Kind::Renew { ours, .. } => (ours, None, None, DhcpMessageType::Request),
    };
    let name = hostname.map(|name| DhcpOption { kind: OPTION_HOST_NAME, data: name.as_bytes() });
    let options: Vec<DhcpOption<'_>> = name.into_iter().collect();
    let dhcp = DhcpRepr {
        message_type,
        transaction_id: message.transaction,
        secs: message.seconds,
        client_hardware_address: mac,
        client_ip: client_address,
        your_ip: Ipv4Addr::UNSPECIFIED,
        server_ip: Ipv4Addr::UNSPECIFIED,
        router: None,
        subnet_mask: None,
        relay_agent_ip: Ipv4Addr::UNSPECIFIED,
        broadcast: client_address.is_unspecified(),
        requested_ip: requested,
        client_identifier: Some(mac),
        server_identifier: server,
        parameter_request_list: Some(PARAMETERS),
        dns_servers: None,
        max_size: Some(MAX_MESSAGE_BYTES),
        lease_duration: None,
        renew_duration: None,
        rebind_duration: None,
        additional_options: &options,
    };
    let mut bytes = vec![0; dhcp.buffer_len()];
    // This cannot fail, because the buffer was sized for this message.
    let _ = dhcp.emit(&mut DhcpPacket::new_unchecked(&mut bytes));
    bytes.resize(bytes.len().max(MIN_MESSAGE_BYTES), 0);
    bytes
}

/// Encodes a message as a broadcast Ethernet frame.
pub fn broadcast(mac: [u8; 6], hostname: Option<&str>, message: &Outgoing) -> Vec<u8> {
    let payload = datagram(mac, hostname, message);
    let mac = EthernetAddress(mac);
    let ours = match message.kind {
        Kind::Renew { ours, .. } => ours,
        Kind::Discover | Kind::Rediscover { .. } | Kind::Request { .. } => Ipv4Addr::UNSPECIFIED,
    };
    let udp = UdpRepr { src_port: CLIENT_PORT, dst_port: SERVER_PORT };
    let ip = Ipv4Repr {
        src_addr: ours,
        dst_addr: Ipv4Addr::BROADCAST,
        next_header: IpProtocol::Udp,
        payload_len: udp.header_len() + payload.len(),
        hop_limit: 64,
    };
    let ethernet = EthernetRepr {
        src_addr: mac,
        dst_addr: EthernetAddress::BROADCAST,
        ethertype: EthernetProtocol::Ipv4,
    };
    let mut bytes =
        vec![0; ethernet.buffer_len() + ip.buffer_len() + udp.header_len() + payload.len()];
    let mut frame = EthernetFrame::new_unchecked(&mut bytes);
    ethernet.emit(&mut frame);
    let checksums = ChecksumCapabilities::default();
    let mut packet = Ipv4Packet::new_unchecked(frame.payload_mut());
    ip.emit(&mut packet, &checksums);
    udp.emit(
        &mut UdpPacket::new_unchecked(packet.payload_mut()),
        &ip.src_addr.into(),
        &ip.dst_addr.into(),
        payload.len(),
        |room| room.copy_from_slice(&payload),
        &checksums,
    );
    bytes
}

/// The message in a frame, if it is a DHCP message from a server to this client.
pub fn decode(mac: [u8; 6], frame: &[u8]) -> Option<Incoming> {
    let frame = EthernetFrame::new_checked(frame).ok()?;
    if frame.ethertype() != EthernetProtocol::Ipv4 {
        return None;
    }
    let packet = Ipv4Packet::new_checked(frame.payload()).ok()?;
    if packet.next_header() != IpProtocol::Udp || packet.frag_offset() != 0 || packet.more_frags() {
        return None;
    }
    let datagram = UdpPacket::new_checked(packet.payload()).ok()?;
    if datagram.src_port() != SERVER_PORT || datagram.dst_port() != CLIENT_PORT {
        return None;
    }
    let dhcp = DhcpPacket::new_checked(datagram.payload()).ok()?;
    let repr = DhcpRepr::parse(&dhcp).ok()?;
    if repr.client_hardware_address != EthernetAddress(mac) {
        return None;
    }
    // Every reply must carry a server identifier (RFC 2131, table 3).
    let server = repr.server_identifier?;
    let transaction = repr.transaction_id;
    match repr.message_type {
        DhcpMessageType::Offer => {
            Some(Incoming::Offer { transaction, server, address: if_unicast(repr.your_ip)? })
        }
        DhcpMessageType::Ack => {
            Some(Incoming::Ack { transaction, lease: parse_lease(&dhcp, &repr, server)? })
        }
        DhcpMessageType::Nak => Some(Incoming::Nak { transaction, server }),
        _ => None,
    }
}

/// Returns the address if a host on the network can have it.
fn if_unicast(address: Ipv4Addr) -> Option<Ipv4Addr> {
    let is_special = address.is_unspecified()
        || address.is_broadcast()
        || address.is_loopback()
        || address.is_multicast();
    (!is_special).then_some(address)
}

/// Extracts the lease from a DHCPACK. Returns `None` if its address or subnet mask is invalid.
fn parse_lease(dhcp: &DhcpPacket<&[u8]>, repr: &DhcpRepr<'_>, server: Ipv4Addr) -> Option<Lease> {
    let mask = u32::from(repr.subnet_mask.unwrap_or(Ipv4Addr::new(255, 255, 255, 0)));
    let prefix_length = u8::try_from(mask.leading_ones()).ok()?;
    if mask.count_ones() != mask.leading_ones() {
        return None;
    }
    let seconds = |value: Option<u32>| Duration::from_secs(value.unwrap_or_default().into());
    let text = |kind| find_option(dhcp, kind).and_then(parse_plain_name);
    let dns_servers = repr.dns_servers.iter().flatten().copied();
    Some(Lease {
        address: Cidr::v4(if_unicast(repr.your_ip)?, prefix_length),
        routes: lease_routes(dhcp),
        nameservers: dns_servers.filter(|server| if_unicast(*server).is_some()).collect(),
        domain: find_option(dhcp, OPTION_SEARCH)
            .and_then(|data| parse_search_list(&data))
            .or_else(|| text(OPTION_DOMAIN)),
        hostname: text(OPTION_HOST_NAME),
        time_servers: find_option(dhcp, OPTION_TIME_SERVERS)
            .map(parse_addresses)
            .unwrap_or_default(),
        mtu: find_option(dhcp, OPTION_MTU)
            .and_then(|data| data.try_into().ok())
            .map(u16::from_be_bytes)
            .filter(|mtu| *mtu >= SMALLEST_MTU),
        server,
        valid_for: seconds(repr.lease_duration),
        renew_after: seconds(repr.renew_duration),
        rebind_after: seconds(repr.rebind_duration),
    })
}

/// Returns the classless static routes, or else a default route through the first router (RFC 3442).
fn lease_routes(dhcp: &DhcpPacket<&[u8]>) -> Vec<StaticRoute> {
    if let Some(routes) = find_option(dhcp, OPTION_ROUTES).and_then(|data| parse_routes(&data)) {
        return routes;
    }
    let routers = find_option(dhcp, OPTION_ROUTERS).map(parse_addresses).unwrap_or_default();
    let first_router = routers.first().map(|router| IpAddr::V4(*router));
    first_router.map(StaticRoute::default_through).into_iter().collect()
}

/// The value of an option, concatenated if it was split (RFC 3396).
fn find_option(dhcp: &DhcpPacket<&[u8]>, kind: u8) -> Option<Vec<u8>> {
    let pieces = dhcp.options().filter(|option| option.kind == kind).map(|option| option.data);
    pieces.map(<[u8]>::to_vec).reduce(|whole, piece| [whole, piece].concat())
}

/// Parses classless static routes (RFC 3442): prefix length, significant network bytes, and router (0.0.0.0 for
/// on-link). Returns `None` if malformed.
fn parse_routes(mut data: &[u8]) -> Option<Vec<StaticRoute>> {
    let mut routes = Vec::new();
    while let Some((prefix_length, rest)) = data.split_first() {
        let significant = usize::from(prefix_length.div_ceil(8));
        let (network, rest) = rest.split_at_checked(significant)?;
        let (router, rest) = rest.split_first_chunk::<4>()?;
        let mut address = [0; 4];
        address.get_mut(..significant)?.copy_from_slice(network);
        let destination = Cidr::v4(Ipv4Addr::from(address), *prefix_length).network();
        let router = Ipv4Addr::from(*router);
        if router.is_unspecified() || if_unicast(router).is_some() {
            let router = (!router.is_unspecified()).then_some(IpAddr::V4(router));
            routes.push(StaticRoute { destination, router });
        }
        data = rest;
    }
    (!routes.is_empty()).then_some(routes)
}

/// Parses the search list of RFC 3397 into names separated by spaces. Returns `None` if malformed.
pub(super) fn parse_search_list(data: &[u8]) -> Option<String> {
    let mut names = Vec::new();
    let mut start = 0;
    while start < data.len() && names.len() < SEARCH_DOMAINS_MAX {
        let (name, end) = parse_name(data, start)?;
        names.push(parse_plain_name(name)?);
        start = end;
    }
    (!names.is_empty()).then(|| names.join(" "))
}

/// Returns a compressed name (RFC 1035, section 4.1.4), and the offset after it.
fn parse_name(data: &[u8], mut offset: usize) -> Option<(Vec<u8>, usize)> {
    const LABELS_MAX: usize = 128;
    let mut labels = Vec::new();
    let mut end = None;
    for _ in 0..LABELS_MAX {
        let next = offset.checked_add(1)?;
        match *data.get(offset)? {
            0 => return Some((labels.join(&b'.'), end.unwrap_or(next))),
            high @ 0xc0.. => {
                end = end.or(next.checked_add(1));
                offset = u16::from_be_bytes([high & 0x3f, *data.get(next)?]).into();
            }
            length => {
                offset = next.checked_add(length.into())?;
                labels.push(data.get(next..offset)?);
            }
        }
    }
    None
}

fn parse_addresses(data: Vec<u8>) -> Vec<Ipv4Addr> {
    let quads = data.as_chunks::<4>().0;
    quads
        .iter()
        .map(|quad| Ipv4Addr::from(*quad))
        .filter(|address| if_unicast(*address).is_some())
        .collect()
}

/// Validates an untrusted name that will be written to files and the console: only letters, digits, `-`, `_` and `.`.
fn parse_plain_name(data: Vec<u8>) -> Option<String> {
    let text = std::str::from_utf8(&data).ok()?.trim_end_matches('\0');
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    (!text.is_empty() && text.len() <= 253 && text.chars().all(is_allowed)).then(|| text.to_owned())
}

/// Builds a gratuitous ARP frame, which updates stale neighbour caches (RFC 5227, section 3).
pub fn announcement(mac: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    let mac = EthernetAddress(mac);
    let arp = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Request,
        source_hardware_addr: mac,
        source_protocol_addr: address,
        target_hardware_addr: EthernetAddress([0; 6]),
        target_protocol_addr: address,
    };
    let ethernet = EthernetRepr {
        src_addr: mac,
        dst_addr: EthernetAddress::BROADCAST,
        ethertype: EthernetProtocol::Arp,
    };
    let mut bytes = vec![0; ethernet.buffer_len() + arp.buffer_len()];
    let mut frame = EthernetFrame::new_unchecked(&mut bytes);
    ethernet.emit(&mut frame);
    arp.emit(&mut ArpPacket::new_unchecked(frame.payload_mut()));
    bytes
}
