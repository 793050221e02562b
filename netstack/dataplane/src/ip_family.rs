//! The two families of addresses, and what a node has of each.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use podium_link::Cidr;

use crate::nft::message::{FAMILY_IPV4, FAMILY_IPV6};

/// A family of addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// That of an address.
    #[must_use]
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// netfilter's number for it.
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::V4 => FAMILY_IPV4,
            Self::V6 => FAMILY_IPV6,
        }
    }

    /// How long an address is.
    pub(crate) fn bits(self) -> u8 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }

    /// All its addresses.
    pub(crate) fn everything(self) -> Cidr {
        match self {
            Self::V4 => Cidr::new(Ipv4Addr::UNSPECIFIED.into(), 0),
            Self::V6 => Cidr::new(Ipv6Addr::UNSPECIFIED.into(), 0),
        }
    }

    /// The address with which these bytes begin.
    pub(crate) fn address(self, bytes: &[u8]) -> Option<IpAddr> {
        match self {
            Self::V4 => bytes.first_chunk::<4>().copied().map(IpAddr::from),
            Self::V6 => bytes.first_chunk::<16>().copied().map(IpAddr::from),
        }
    }
}

/// An address as packets have it.
pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The range of this address alone.
pub(crate) fn alone(address: IpAddr) -> Cidr {
    Cidr::new(address, Family::of(address).bits())
}

/// A node's addresses of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FamilyConfig {
    /// The node's part of the pod addresses; its first address is the node's own.
    pub node_pods: Cidr,
    /// All pod addresses of the cluster. They may become more: [`crate::Dataplane::apply_network`].
    pub cluster_pods: Cidr,
    /// The cluster's own range of service addresses. Others may come: [`crate::Dataplane::apply_ranges`].
    pub services: Cidr,
    /// The cluster's DNS address, if it has one of this family: every node answers it itself.
    pub dns: Option<IpAddr>,
}

impl FamilyConfig {
    /// Which family it is of.
    #[must_use]
    pub fn family(&self) -> Family {
        Family::of(self.node_pods.address)
    }

    /// The node's own address among the pods'.
    #[must_use]
    pub fn node_address(&self) -> IpAddr {
        node_address(self.node_pods)
    }

    /// A range or address in it that is of the other family.
    pub(crate) fn stray(&self) -> Option<Cidr> {
        let mut others = [self.cluster_pods, self.services].into_iter().chain(self.dns.map(alone));
        others.find(|range| Family::of(range.address) != self.family())
    }
}

/// A node's own address in its part of the pod addresses: the first.
#[must_use]
pub fn node_address(node_pods: Cidr) -> IpAddr {
    match node_pods.network().address {
        IpAddr::V4(network) => Ipv4Addr::from_bits(network.to_bits().wrapping_add(1)).into(),
        IpAddr::V6(network) => Ipv6Addr::from_bits(network.to_bits().wrapping_add(1)).into(),
    }
}
