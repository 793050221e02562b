//! IPv6 addresses that the kernel makes by itself of what routers advertise (RFC 4862).

use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_route::address::{AddressHeaderFlags, AddressMessage, AddressScope};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{LinkWatch, Netlink, NetlinkError, address};
use crate::Cidr;

/// rtnetlink's multicast group for changes of IPv6 addresses (`RTNLGRP_IPV6_IFADDR`).
const GROUP_IPV6_ADDRESSES: u32 = 9;
/// Given by somebody, not known to be free yet, another machine's, or on its way out.
const LEFT_OUT: AddressHeaderFlags = AddressHeaderFlags::Permanent
    .union(AddressHeaderFlags::Tentative)
    .union(AddressHeaderFlags::Dadfailed)
    .union(AddressHeaderFlags::Deprecated);

impl Netlink {
    /// Those of all links that may be told to others, each with its link's index, in order.
    ///
    /// # Errors
    /// [`NetlinkError`].
    pub fn advertised_addresses(&mut self) -> Result<Vec<(u32, Cidr)>, NetlinkError> {
        let mut message = AddressMessage::default();
        message.header.family = AddressFamily::Inet6;
        let request = RouteNetlinkMessage::GetAddress(message);
        let answers = self.call(request, NLM_F_DUMP, "listing the IPv6 addresses")?;
        let advertised = |answer: &RouteNetlinkMessage| {
            let RouteNetlinkMessage::NewAddress(AddressMessage { header, .. }) = answer else {
                return None;
            };
            let counts = header.family == AddressFamily::Inet6
                && header.scope == AddressScope::Universe
                && !header.flags.intersects(LEFT_OUT);
            Some((header.index, address(answer, header.index).filter(|_| counts)?))
        };
        let mut all: Vec<_> = answers.iter().filter_map(advertised).collect();
        all.sort_unstable();
        Ok(all)
    }
}

impl LinkWatch {
    /// Also becomes readable when an IPv6 address comes, goes, or changes.
    ///
    /// # Errors
    /// [`NetlinkError::Socket`].
    pub fn with_ipv6_addresses(self) -> Result<Self, NetlinkError> {
        self.socket.add_membership(GROUP_IPV6_ADDRESSES).map_err(|source| {
            NetlinkError::Socket { doing: "listening for IPv6 addresses".to_owned(), source }
        })?;
        Ok(self)
    }
}
