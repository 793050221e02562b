//! rtnetlink operations for the pod overlay: tunnel interfaces and static neighbour entries.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::RouteType;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{EEXIST, ENOENT, ESRCH, Link, Netlink, NetlinkError, family};

/// The settings of a VXLAN interface (RFC 7348) with learning disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vxlan<'a> {
    pub name: &'a str,
    /// The 24-bit VNI.
    pub id: u32,
    /// The UDP port, which is the same on all nodes.
    pub port: u16,
    pub mac: [u8; 6],
    pub mtu: u32,
    /// Selects an IPv6 underlay instead of IPv4.
    pub ipv6: bool,
}

/// The kernel table that holds a neighbour entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NeighbourTable {
    /// The ARP or NDP cache, from IP address to MAC address.
    Addresses,
    /// The VXLAN forwarding database, from MAC address to underlay address.
    Forwarding,
}

/// A permanent neighbour entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbour {
    pub address: IpAddr,
    pub mac: [u8; 6],
}

impl Netlink {
    /// Creates a WireGuard interface unless the name exists.
    pub fn add_wireguard(&mut self, name: &str, mtu: u32) -> Result<(), NetlinkError> {
        let attributes = vec![
            LinkAttribute::IfName(name.to_owned()),
            LinkAttribute::Mtu(mtu),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Wireguard)]),
        ];
        self.add_link(attributes, &format!("creating the WireGuard link {name}"))
    }

    /// Creates a VXLAN interface unless the name exists.
    pub fn add_vxlan(&mut self, vxlan: &Vxlan<'_>) -> Result<(), NetlinkError> {
        let mut data =
            vec![InfoVxlan::Id(vxlan.id), InfoVxlan::Port(vxlan.port), InfoVxlan::Learning(false)];
        // The local address selects the underlay's IP family, and may be unspecified.
        data.extend(vxlan.ipv6.then_some(InfoVxlan::Local6(Ipv6Addr::UNSPECIFIED)));
        let infos = vec![LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(InfoData::Vxlan(data))];
        let attributes = vec![
            LinkAttribute::IfName(vxlan.name.to_owned()),
            LinkAttribute::Mtu(vxlan.mtu),
            LinkAttribute::Address(vxlan.mac.to_vec()),
            LinkAttribute::LinkInfo(infos),
        ];
        self.add_link(attributes, &format!("creating the VXLAN link {}", vxlan.name))
    }

    fn add_link(
        &mut self,
        attributes: Vec<LinkAttribute>,
        doing: &str,
    ) -> Result<(), NetlinkError> {
        let mut message = LinkMessage::default();
        message.attributes = attributes;
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        self.call_ignoring(RouteNetlinkMessage::NewLink(message), flags, doing, &[EEXIST])
    }

    /// Finds the interface that has this address.
    pub fn link_with(&mut self, address: IpAddr) -> Result<Option<Link>, NetlinkError> {
        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        let replies = self.call(request, NLM_F_DUMP, "listing the addresses")?;
        let is_address = |attribute: &AddressAttribute| match attribute {
            AddressAttribute::Local(found) | AddressAttribute::Address(found) => *found == address,
            _ => false,
        };
        let index = replies.iter().find_map(|reply| match reply {
            RouteNetlinkMessage::NewAddress(message)
                if message.attributes.iter().any(is_address) =>
            {
                Some(message.header.index)
            }
            _ => None,
        });
        let Some(index) = index else { return Ok(None) };
        Ok(self.links()?.into_iter().find(|link| link.index == index))
    }

    /// Lists the permanent neighbour entries of an interface.
    pub fn neighbours(
        &mut self,
        index: u32,
        table: NeighbourTable,
    ) -> Result<Vec<Neighbour>, NetlinkError> {
        let mut message = NeighbourMessage::default();
        message.header.family = match table {
            NeighbourTable::Addresses => AddressFamily::Unspec,
            NeighbourTable::Forwarding => AddressFamily::Bridge,
        };
        let request = RouteNetlinkMessage::GetNeighbour(message);
        let replies = self.call(request, NLM_F_DUMP, "listing the neighbours")?;
        Ok(replies.iter().filter_map(|reply| parse_neighbour(reply, index)).collect())
    }

    /// Adds or replaces a permanent neighbour entry.
    pub fn replace_neighbour(
        &mut self,
        index: u32,
        table: NeighbourTable,
        neighbour: &Neighbour,
    ) -> Result<(), NetlinkError> {
        let message = neighbour_message(index, table, neighbour);
        let doing = format!("adding the neighbour {} on link {index}", neighbour.address);
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        self.call(RouteNetlinkMessage::NewNeighbour(message), flags, &doing).map(|_| ())
    }

    pub fn delete_neighbour(
        &mut self,
        index: u32,
        table: NeighbourTable,
        neighbour: &Neighbour,
    ) -> Result<(), NetlinkError> {
        let message = neighbour_message(index, table, neighbour);
        let doing = format!("removing the neighbour {} from link {index}", neighbour.address);
        let message = RouteNetlinkMessage::DelNeighbour(message);
        self.call_ignoring(message, NLM_F_ACK, &doing, &[ESRCH, ENOENT])
    }
}

/// Builds a permanent entry for the ARP/NDP table or the forwarding database of the interface `index`.
fn neighbour_message(index: u32, table: NeighbourTable, neighbour: &Neighbour) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.ifindex = index;
    message.header.state = NeighbourState::Permanent;
    message.header.kind = RouteType::Unspec;
    match table {
        NeighbourTable::Addresses => message.header.family = family(neighbour.address),
        NeighbourTable::Forwarding => {
            message.header.family = AddressFamily::Bridge;
            message.header.flags = NeighbourFlags::Own;
        }
    }
    message.attributes.push(NeighbourAttribute::Destination(neighbour.address.into()));
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(neighbour.mac.to_vec()));
    message
}

/// Decodes an `RTM_NEWNEIGH` message, if it is a permanent entry of the interface `index`.
fn parse_neighbour(message: &RouteNetlinkMessage, index: u32) -> Option<Neighbour> {
    let RouteNetlinkMessage::NewNeighbour(message) = message else { return None };
    if message.header.ifindex != index || message.header.state != NeighbourState::Permanent {
        return None;
    }
    let address = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(address) => parse_ip(address),
        _ => None,
    })?;
    let mac = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(bytes) => bytes.as_slice().try_into().ok(),
        _ => None,
    })?;
    Some(Neighbour { address, mac })
}

/// Decodes a neighbour's IP address. In the forwarding database only the length indicates the IP family.
fn parse_ip(address: &NeighbourAddress) -> Option<IpAddr> {
    let bytes = match address {
        NeighbourAddress::Inet(address) => return Some(IpAddr::V4(*address)),
        NeighbourAddress::Inet6(address) => return Some(IpAddr::V6(*address)),
        NeighbourAddress::Other(bytes) => bytes.as_slice(),
        _ => return None,
    };
    match bytes.len() {
        4 => bytes.first_chunk::<4>().map(|octets| Ipv4Addr::from(*octets).into()),
        16 => bytes.first_chunk::<16>().map(|octets| Ipv6Addr::from(*octets).into()),
        _ => None,
    }
}
