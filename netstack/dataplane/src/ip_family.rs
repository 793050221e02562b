//! IP family (IPv4 or IPv6) helpers, and the node's address ranges in each family.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use podium_link::Cidr;

use crate::nft::message::{FAMILY_IPV4, FAMILY_IPV6};

/// An IP address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    #[must_use]
    pub fn from_address(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// The netfilter protocol family number.
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::V4 => FAMILY_IPV4,
            Self::V6 => FAMILY_IPV6,
        }
    }

    /// The address length in bits.
    pub(crate) fn bits(self) -> u8 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }

    /// The range of all addresses (/0).
    pub(crate) fn default_route(self) -> Cidr {
        match self {
            Self::V4 => Cidr::new(Ipv4Addr::UNSPECIFIED.into(), 0),
            Self::V6 => Cidr::new(Ipv6Addr::UNSPECIFIED.into(), 0),
        }
    }

    /// Reads an address from the start of `bytes`.
    pub(crate) fn address(self, bytes: &[u8]) -> Option<IpAddr> {
        match self {
            Self::V4 => bytes.first_chunk::<4>().copied().map(IpAddr::from),
            Self::V6 => bytes.first_chunk::<16>().copied().map(IpAddr::from),
        }
    }
}

/// The address in network byte order.
pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The host prefix (/32 or /128) of an address.
pub(crate) fn host_prefix(address: IpAddr) -> Cidr {
    Cidr::new(address, Family::from_address(address).bits())
}

/// A node's address ranges in one IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FamilyConfig {
    /// The node's pod CIDR. Its first host address belongs to the node.
    pub node_pods: Cidr,
    /// The cluster CIDR, which [`crate::Dataplane::apply_network`] can enlarge.
    pub cluster_pods: Cidr,
    /// The primary Service CIDR. [`crate::Dataplane::apply_ranges`] adds others.
    pub services: Cidr,
    /// The cluster DNS address in this family, if any. Every node serves it locally.
    pub dns: Option<IpAddr>,
}

impl FamilyConfig {
    #[must_use]
    pub fn family(&self) -> Family {
        Family::from_address(self.node_pods.address)
    }

    /// The node's own address in its pod CIDR.
    #[must_use]
    pub fn node_address(&self) -> IpAddr {
        node_address(self.node_pods)
    }

    /// The addresses that local pods can have: all of the pod CIDR but the first two and the last, which belong to the
    /// node.
    pub(crate) fn pod_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let range = self.node_pods;
        (2..last_offset(range)).map(move |offset| address_at(range, offset))
    }

    /// Finds a configured range or address of the wrong IP family.
    pub(crate) fn mismatched_range(&self) -> Option<Cidr> {
        let mut others =
            [self.cluster_pods, self.services].into_iter().chain(self.dns.map(host_prefix));
        others.find(|range| Family::from_address(range.address) != self.family())
    }
}

/// The node's own address in its pod CIDR: the first host address.
#[must_use]
pub fn node_address(node_pods: Cidr) -> IpAddr {
    address_at(node_pods, 1)
}

/// The address from which a node's cluster DNS server queries pods: the last of its pod CIDR.
#[must_use]
pub fn dns_source_address(node_pods: Cidr) -> IpAddr {
    address_at(node_pods, last_offset(node_pods))
}

/// The offset of a pod CIDR's last address. A pod CIDR has at most 32 host bits in either family.
fn last_offset(range: Cidr) -> u32 {
    let host_bits = Family::from_address(range.address).bits().saturating_sub(range.prefix_length);
    u32::MAX.checked_shl(host_bits.into()).map_or(u32::MAX, |network_bits| !network_bits)
}

fn address_at(range: Cidr, offset: u32) -> IpAddr {
    match range.network().address {
        IpAddr::V4(network) => Ipv4Addr::from_bits(network.to_bits().wrapping_add(offset)).into(),
        IpAddr::V6(network) => {
            Ipv6Addr::from_bits(network.to_bits().wrapping_add(offset.into())).into()
        }
    }
}
