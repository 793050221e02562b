//! IPv6 addresses from stateless autoconfiguration (SLAAC, RFC 4862).

use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_route::address::{AddressHeaderFlags, AddressMessage, AddressScope};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{LinkWatch, Netlink, NetlinkError, address};
use crate::Cidr;

/// rtnetlink's multicast group for changes of IPv6 addresses (`RTNLGRP_IPV6_IFADDR`).
const GROUP_IPV6_ADDRESSES: u32 = 9;
/// The flags of excluded addresses: static, tentative, duplicate or deprecated.
const EXCLUDED_FLAGS: AddressHeaderFlags = AddressHeaderFlags::Permanent
    .union(AddressHeaderFlags::Tentative)
    .union(AddressHeaderFlags::Dadfailed)
    .union(AddressHeaderFlags::Deprecated);

impl Netlink {
    /// Lists the usable SLAAC addresses with their interface indexes, sorted.
    pub fn advertised_addresses(&mut self) -> Result<Vec<(u32, Cidr)>, NetlinkError> {
        let mut message = AddressMessage::default();
        message.header.family = AddressFamily::Inet6;
        let request = RouteNetlinkMessage::GetAddress(message);
        let replies = self.call(request, NLM_F_DUMP, "listing the IPv6 addresses")?;
        let advertised = |reply: &RouteNetlinkMessage| {
            let RouteNetlinkMessage::NewAddress(AddressMessage { header, .. }) = reply else {
                return None;
            };
            let counts = header.family == AddressFamily::Inet6
                && header.scope == AddressScope::Universe
                && !header.flags.intersects(EXCLUDED_FLAGS);
            Some((header.index, address(reply, header.index).filter(|_| counts)?))
        };
        let mut all: Vec<_> = replies.iter().filter_map(advertised).collect();
        all.sort_unstable();
        Ok(all)
    }
}

impl LinkWatch {
    /// Also subscribes to IPv6 address changes.
    pub fn with_ipv6_addresses(self) -> Result<Self, NetlinkError> {
        self.socket.add_membership(GROUP_IPV6_ADDRESSES).map_err(|source| {
            NetlinkError::Socket { doing: "listening for IPv6 addresses".to_owned(), source }
        })?;
        Ok(self)
    }
}
