//! Blocking rtnetlink client (rtnetlink(7)), the counterpart of `ip link`, `ip address` and `ip route`.
//!
//! A client stays bound to the network namespace in which it was opened. Additions and removals are idempotent. Tunnels
//! and static neighbours are in `netlink/overlay.rs`, bonds and VLANs in `netlink/bonds_vlans.rs`, autoconfigured IPv6
//! addresses in `netlink/slaac.rs`, and routing rules in `netlink/policy_routing.rs`.

use std::io;
use std::net::IpAddr;
use std::num::NonZeroI32;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkHeader,
    NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
    RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};

use crate::Cidr;

mod bonds_vlans;
mod bridge;
mod message;
mod overlay;
mod policy_routing;
mod proxy_arp;
mod slaac;
mod types;

use message::{Reply, Request};
pub use overlay::{Neighbour, NeighbourTable, Vxlan};
pub use policy_routing::SourceRule;
pub use proxy_arp::OnLink;
pub use types::{BondMode, NIC_ALIAS, Route};

const EOPNOTSUPP: i32 = 95;
const EEXIST: i32 = 17;
const ENODEV: i32 = 19;
const ENOENT: i32 = 2;
const ESRCH: i32 = 3;
const EADDRNOTAVAIL: i32 = 99;
const ENOBUFS: i32 = 105;
/// rtnetlink's multicast group for changes of links (RTNLGRP_LINK).
const GROUP_LINK: u32 = 1;
/// The kernel's default metric for IPv6 routes (`IP6_RT_PRIO_USER`).
const DEFAULT_IPV6_METRIC: u32 = 1024;

/// A failed rtnetlink request, with the operation that was attempted.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    #[error("netlink socket failed while {doing}")]
    Socket {
        doing: String,
        #[source]
        source: io::Error,
    },
    /// The kernel rejected the request.
    #[error("{doing}")]
    Refused {
        doing: String,
        #[source]
        source: io::Error,
    },
    #[error("invalid netlink reply while {0}")]
    InvalidReply(String),
}

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// The MAC address, if the interface has a 6-byte one.
    pub mac: Option<[u8; 6]>,
    pub mtu: u32,
    /// The administrative state.
    pub up: bool,
    pub carrier: bool,
    /// True for physical and virtual Ethernet.
    pub ethernet: bool,
    /// The kind of a virtual interface, such as `bridge`; `None` for hardware.
    pub kind: Option<String>,
}

/// A connection to the kernel's routing subsystem.
#[derive(Debug)]
pub struct Netlink {
    socket: Socket,
    sequence: u32,
}

impl Netlink {
    /// Opens a connection in the calling thread's network namespace.
    pub fn open() -> Result<Self, NetlinkError> {
        let failed = |source| NetlinkError::Socket {
            doing: "opening an rtnetlink socket".to_owned(),
            source,
        };
        let mut socket = Socket::new(NETLINK_ROUTE).map_err(failed)?;
        socket.bind_auto().map_err(failed)?;
        socket.connect(&SocketAddr::new(0, 0)).map_err(failed)?;
        Ok(Self { socket, sequence: 0 })
    }

    /// Lists all interfaces in index order.
    pub fn links(&mut self) -> Result<Vec<Link>, NetlinkError> {
        let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
        let replies = self.call(request, NLM_F_DUMP, "listing the links")?;
        Ok(replies.into_iter().filter_map(|reply| parse_link(&reply)).collect())
    }

    /// Finds an interface by name.
    pub fn link(&mut self, name: &str) -> Result<Option<Link>, NetlinkError> {
        Ok(self.links()?.into_iter().find(|link| link.name == name))
    }

    /// Sets an interface up or down.
    pub fn set_up(&mut self, index: u32, up: bool) -> Result<(), NetlinkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.header.change_mask = LinkFlags::Up;
        message.header.flags = if up { LinkFlags::Up } else { LinkFlags::empty() };
        let doing = format!("switching link {index} {}", if up { "on" } else { "off" });
        self.call(RouteNetlinkMessage::SetLink(message), NLM_F_ACK, &doing).map(|_| ())
    }

    /// Turns ARP and NDP on or off. Without them, an interface neither claims its addresses nor reaches a neighbour.
    pub fn set_arp(&mut self, index: u32, is_enabled: bool) -> Result<(), NetlinkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.header.change_mask = LinkFlags::Noarp;
        message.header.flags = if is_enabled { LinkFlags::empty() } else { LinkFlags::Noarp };
        let doing = format!("setting ARP of link {index}");
        self.call(RouteNetlinkMessage::SetLink(message), NLM_F_ACK, &doing).map(|_| ())
    }

    /// Makes an interface that has just gained carrier ready to send. The kernel normally does this asynchronously and
    /// drops packets meanwhile; since Linux 6.8, querying the interface does it immediately.
    pub fn sync_carrier(&mut self, index: u32) -> Result<(), NetlinkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        let doing = format!("querying link {index}");
        self.call(RouteNetlinkMessage::GetLink(message), NLM_F_ACK, &doing).map(|_| ())
    }

    pub fn set_mtu(&mut self, index: u32, mtu: u32) -> Result<(), NetlinkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.attributes.push(LinkAttribute::Mtu(mtu));
        let doing = format!("setting the MTU of link {index} to {mtu}");
        self.call(RouteNetlinkMessage::SetLink(message), NLM_F_ACK, &doing).map(|_| ())
    }

    /// Creates a dummy interface unless the name exists. Falls back to an empty bridge if the kernel lacks the driver.
    pub fn add_dummy(&mut self, name: &str) -> Result<(), NetlinkError> {
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        message.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Dummy)]));
        let doing = format!("creating the dummy link {name}");
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        match self.call_ignoring(RouteNetlinkMessage::NewLink(message), flags, &doing, &[EEXIST]) {
            Err(NetlinkError::Refused { source, .. })
                if source.raw_os_error() == Some(EOPNOTSUPP) =>
            {
                self.add_bridge(name)
            }
            result => result,
        }
    }

    /// Creates a veth pair with `peer_name` in another namespace, unless `name` exists. Both ends get the MTU.
    pub fn add_veth(
        &mut self,
        name: &str,
        peer_name: &str,
        peer_namespace: BorrowedFd<'_>,
        mtu: u32,
    ) -> Result<(), NetlinkError> {
        let link_message = |name: &str| {
            let mut message = LinkMessage::default();
            message.attributes.push(LinkAttribute::IfName(name.to_owned()));
            message.attributes.push(LinkAttribute::Mtu(mtu));
            message
        };
        let mut peer = link_message(peer_name);
        peer.attributes.push(LinkAttribute::NetNsFd(peer_namespace.as_raw_fd()));
        let mut message = link_message(name);
        message.attributes.push(LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Veth),
            LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer))),
        ]));
        let doing = format!("creating the veth pair {name}");
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        self.call_ignoring(RouteNetlinkMessage::NewLink(message), flags, &doing, &[EEXIST])
    }

    /// Deletes an interface if it exists. A veth disappears with its peer's namespace.
    pub fn delete_link(&mut self, index: u32) -> Result<(), NetlinkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        let doing = format!("removing link {index}");
        self.call_ignoring(RouteNetlinkMessage::DelLink(message), NLM_F_ACK, &doing, &[ENODEV])
    }

    /// Lists the addresses of an interface.
    pub fn addresses(&mut self, index: u32) -> Result<Vec<Cidr>, NetlinkError> {
        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        let replies = self.call(request, NLM_F_DUMP, "listing the addresses")?;
        Ok(replies.into_iter().filter_map(|reply| parse_address(&reply, index)).collect())
    }

    /// Adds an address without duplicate address detection, so that it is usable immediately.
    pub fn add_address(&mut self, index: u32, address: Cidr) -> Result<(), NetlinkError> {
        let message = address_message(index, address);
        let doing = format!("adding {address} to link {index}");
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        self.call_ignoring(RouteNetlinkMessage::NewAddress(message), flags, &doing, &[EEXIST])
    }

    pub fn delete_address(&mut self, index: u32, address: Cidr) -> Result<(), NetlinkError> {
        let message = address_message(index, address);
        let doing = format!("removing {address} from link {index}");
        self.call_ignoring(
            RouteNetlinkMessage::DelAddress(message),
            NLM_F_ACK,
            &doing,
            &[EADDRNOTAVAIL],
        )
    }

    /// Lists the IPv4 and IPv6 routes of the main table.
    pub fn routes(&mut self) -> Result<Vec<Route>, NetlinkError> {
        self.routes_in(RouteHeader::RT_TABLE_MAIN)
    }

    /// Lists the IPv4 and IPv6 routes of a table.
    pub fn routes_in(&mut self, table: u8) -> Result<Vec<Route>, NetlinkError> {
        let mut routes = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut message = RouteMessage::default();
            message.header.address_family = family;
            let replies = self.call(
                RouteNetlinkMessage::GetRoute(message),
                NLM_F_DUMP,
                "listing the routes",
            )?;
            routes.extend(replies.into_iter().filter_map(|reply| parse_route(table, &reply)));
        }
        Ok(routes)
    }

    /// Adds a route, or replaces the one with the same destination and metric.
    pub fn replace_route(&mut self, route: &Route) -> Result<(), NetlinkError> {
        self.replace_route_in(RouteHeader::RT_TABLE_MAIN, route)
    }

    pub fn replace_route_in(&mut self, table: u8, route: &Route) -> Result<(), NetlinkError> {
        let doing = format!("routing {}", route.destination);
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        self.call(RouteNetlinkMessage::NewRoute(route_message(table, route)), flags, &doing)
            .map(|_| ())
    }

    pub fn delete_route(&mut self, route: &Route) -> Result<(), NetlinkError> {
        self.delete_route_in(RouteHeader::RT_TABLE_MAIN, route)
    }

    pub fn delete_route_in(&mut self, table: u8, route: &Route) -> Result<(), NetlinkError> {
        let doing = format!("removing the route to {}", route.destination);
        let message = RouteNetlinkMessage::DelRoute(route_message(table, route));
        self.call_ignoring(message, NLM_F_ACK, &doing, &[ESRCH, ENOENT])
    }

    /// Sends one request, and treats the error numbers in `ignored_errors` as success.
    fn call_ignoring(
        &mut self,
        message: RouteNetlinkMessage,
        flags: u16,
        doing: &str,
        ignored_errors: &[i32],
    ) -> Result<(), NetlinkError> {
        match self.call(message, flags, doing) {
            Ok(_) => Ok(()),
            Err(NetlinkError::Refused { source, .. })
                if source.raw_os_error().is_some_and(|code| ignored_errors.contains(&code)) =>
            {
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Sends one request and collects the replies up to the end of the dump or the acknowledgement. `doing` describes
    /// the operation in errors.
    fn call(
        &mut self,
        message: RouteNetlinkMessage,
        flags: u16,
        doing: &str,
    ) -> Result<Vec<RouteNetlinkMessage>, NetlinkError> {
        let failed = |source| NetlinkError::Socket { doing: doing.to_owned(), source };
        let body =
            Request::new(&message).ok_or_else(|| failed(io::ErrorKind::Unsupported.into()))?;
        self.sequence = self.sequence.wrapping_add(1);
        let mut header = NetlinkHeader::default();
        header.flags = NLM_F_REQUEST | flags;
        header.sequence_number = self.sequence;
        let mut request = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(body));
        request.finalize();
        let mut bytes = vec![0; request.buffer_len()];
        request.serialize(&mut bytes);
        self.socket.send(&bytes, 0).map_err(failed)?;
        let mut replies = Vec::new();
        loop {
            let (datagram, _) = self.socket.recv_from_full().map_err(failed)?;
            let mut rest = datagram.as_slice();
            while !rest.is_empty() {
                let reply = NetlinkMessage::<Reply>::deserialize(rest)
                    .map_err(|_| NetlinkError::InvalidReply(doing.to_owned()))?;
                let length = usize::try_from(reply.header.length)
                    .unwrap_or(usize::MAX)
                    .next_multiple_of(4)
                    .max(16);
                rest = rest.get(length..).unwrap_or_default();
                if reply.header.sequence_number != self.sequence {
                    continue;
                }
                match reply.payload {
                    NetlinkPayload::Done(_) => return Ok(replies),
                    NetlinkPayload::Error(error) => {
                        return check_acknowledgement(error.code, doing).map(|()| replies);
                    }
                    NetlinkPayload::InnerMessage(Reply(message)) => replies.extend(message),
                    _ => {}
                }
            }
        }
    }
}

fn check_acknowledgement(code: Option<NonZeroI32>, doing: &str) -> Result<(), NetlinkError> {
    let Some(code) = code else { return Ok(()) };
    let source = io::Error::from_raw_os_error(code.get().saturating_abs());
    Err(NetlinkError::Refused { doing: doing.to_owned(), source })
}

/// A socket that becomes readable when an interface is added, removed or changed.
#[derive(Debug)]
pub struct LinkWatch {
    socket: Socket,
}

impl LinkWatch {
    pub fn open() -> Result<Self, NetlinkError> {
        let failed = |source| NetlinkError::Socket {
            doing: "listening for link changes".to_owned(),
            source,
        };
        let mut socket = Socket::new(NETLINK_ROUTE).map_err(failed)?;
        socket.bind_auto().map_err(failed)?;
        socket.add_membership(GROUP_LINK).map_err(failed)?;
        socket.set_non_blocking(true).map_err(failed)?;
        Ok(Self { socket })
    }

    /// Waits for a notification, then discards all pending ones.
    pub fn wait(&mut self) -> Result<(), NetlinkError> {
        use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
        let failed = |error: nix::Error| NetlinkError::Socket {
            doing: "waiting for link changes".to_owned(),
            source: error.into(),
        };
        loop {
            let mut sockets = [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)];
            match poll(&mut sockets, PollTimeout::NONE) {
                Ok(_) | Err(nix::Error::EINTR) => {}
                Err(error) => return Err(failed(error)),
            }
            if self.drain() {
                return Ok(());
            }
        }
    }

    /// Discards pending notifications and returns whether there were any. Read the new state with [`Netlink::links`].
    pub fn drain(&mut self) -> bool {
        let mut has_changed = false;
        loop {
            match self.socket.recv_from_full() {
                Ok(_) => has_changed = true,
                // An overrun also means that something changed.
                Err(error) if error.raw_os_error() == Some(ENOBUFS) => has_changed = true,
                Err(_) => return has_changed,
            }
        }
    }
}

impl AsFd for LinkWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Decodes an `RTM_NEWLINK` message. Returns `None` for any other.
fn parse_link(message: &RouteNetlinkMessage) -> Option<Link> {
    let RouteNetlinkMessage::NewLink(message) = message else { return None };
    let mut link = Link {
        index: message.header.index,
        name: String::new(),
        mac: None,
        mtu: 0,
        up: message.header.flags.contains(LinkFlags::Up),
        carrier: message.header.flags.contains(LinkFlags::LowerUp),
        ethernet: message.header.link_layer_type == LinkLayerType::Ether,
        kind: None,
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Address(bytes) => link.mac = bytes.as_slice().try_into().ok(),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::LinkInfo(infos) => {
                link.kind = infos.iter().find_map(|info| match info {
                    LinkInfo::Kind(kind) => Some(kind.to_string()),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    // A virtual interface with this alias counts as a physical NIC, which has no kind.
    let is_nic_alias = |attribute: &LinkAttribute| matches!(attribute, LinkAttribute::IfAlias(alias) if alias == NIC_ALIAS);
    if message.attributes.iter().any(is_nic_alias) {
        link.kind = None;
    }
    Some(link)
}

/// Decodes an `RTM_NEWADDR` message, if it is for the interface `index`.
fn parse_address(message: &RouteNetlinkMessage, index: u32) -> Option<Cidr> {
    let RouteNetlinkMessage::NewAddress(message) = message else { return None };
    if message.header.index != index {
        return None;
    }
    let local = message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::Local(address) => Some(*address),
        _ => None,
    });
    // This is the peer's address on a point-to-point link, and otherwise the link's own.
    let fallback = message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::Address(address) => Some(*address),
        _ => None,
    });
    Some(Cidr::new(local.or(fallback)?, message.header.prefix_len))
}

fn address_message(index: u32, address: Cidr) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.index = index;
    message.header.prefix_len = address.prefix_length;
    message.header.family = family(address.address);
    message.header.scope = AddressScope::Universe;
    if address.address.is_ipv6() {
        message.header.flags = AddressHeaderFlags::Nodad;
    }
    message.attributes.push(AddressAttribute::Local(address.address));
    message.attributes.push(AddressAttribute::Address(address.address));
    message
}

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

/// Decodes an `RTM_NEWROUTE` message, if it is a unicast route in `table`. The default metric is returned as 0.
fn parse_route(table: u8, message: &RouteNetlinkMessage) -> Option<Route> {
    let RouteNetlinkMessage::NewRoute(message) = message else { return None };
    if message.header.table != table || message.header.kind != RouteType::Unicast {
        return None;
    }
    let unspecified = if message.header.address_family == AddressFamily::Inet {
        IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED)
    } else {
        IpAddr::V6(std::net::Ipv6Addr::UNSPECIFIED)
    };
    let mut route = Route {
        destination: Cidr::new(unspecified, message.header.destination_prefix_length),
        gateway: None,
        link: 0,
        preferred_source: None,
        metric: 0,
        onlink: message.header.flags.contains(RouteFlags::Onlink),
    };
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => {
                route.destination.address = parse_ip(address).unwrap_or(unspecified);
            }
            RouteAttribute::Gateway(address) => route.gateway = parse_ip(address),
            RouteAttribute::PrefSource(address) => route.preferred_source = parse_ip(address),
            RouteAttribute::Oif(index) => route.link = *index,
            RouteAttribute::Priority(DEFAULT_IPV6_METRIC) if unspecified.is_ipv6() => {}
            RouteAttribute::Priority(metric) => route.metric = *metric,
            _ => {}
        }
    }
    Some(route)
}

fn parse_ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
        _ => None,
    }
}

fn route_message(table: u8, route: &Route) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(route.destination.address);
    message.header.destination_prefix_length = route.destination.prefix_length;
    message.header.table = table;
    message.header.protocol = RouteProtocol::Static;
    message.header.scope =
        if route.gateway.is_some() { RouteScope::Universe } else { RouteScope::Link };
    message.header.kind = RouteType::Unicast;
    if route.onlink {
        message.header.flags = RouteFlags::Onlink;
    }
    if route.destination.prefix_length > 0 {
        message
            .attributes
            .push(RouteAttribute::Destination(route.destination.network().address.into()));
    }
    if let Some(gateway) = route.gateway {
        message.attributes.push(RouteAttribute::Gateway(gateway.into()));
    }
    if let Some(source) = route.preferred_source {
        message.attributes.push(RouteAttribute::PrefSource(source.into()));
    }
    message.attributes.push(RouteAttribute::Oif(route.link));
    if route.metric > 0 {
        message.attributes.push(RouteAttribute::Priority(route.metric));
    }
    message
}
