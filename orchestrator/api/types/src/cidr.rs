//! IPv4 and IPv6 CIDR ranges for allocating Service and pod addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use podium_std_ext::cidr::Cidr;

/// Minimum host bits that leave an allocatable address. The first and last addresses are never allocated.
const FEWEST_HOST_BITS: u8 = 2;
/// The longest IPv6 prefix that leaves 32 bits for an embedded IPv4 address.
pub const LONGEST_EMBEDDING_PREFIX: u8 = 96;

/// A network, without host bits, that is large enough to allocate addresses from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AllocatableCidr(Cidr);

/// A string is not a valid CIDR.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid CIDR, such as 10.96.0.0/16")]
pub struct CidrError(String);

impl AllocatableCidr {
    /// Returns the range that contains `address`. The prefix is clamped so that the range has at least four addresses.
    #[must_use]
    pub fn new(address: impl Into<IpAddr>, prefix: u8) -> Self {
        let address = address.into();
        Self(Cidr::new(address, prefix.min(longest_prefix(address))).network())
    }

    #[must_use]
    pub fn is_ipv6(self) -> bool {
        self.0.address.is_ipv6()
    }

    /// Whether an address is allocatable: it is in the range, and is neither the range's first nor its last address.
    #[must_use]
    pub fn is_allocatable(self, address: impl Into<IpAddr>) -> bool {
        let address = address.into();
        let offset = bits(address).wrapping_sub(bits(self.0.address));
        address.is_ipv6() == self.is_ipv6() && (1..self.hosts()).contains(&offset)
    }

    /// The first allocatable address. In the cluster's Service CIDR, it belongs to the Service `kubernetes`.
    #[must_use]
    pub fn first(self) -> IpAddr {
        self.at(1)
    }

    /// Whether the other range is within this one.
    #[must_use]
    pub fn contains(self, other: Self) -> bool {
        other.prefix() >= self.prefix() && self.0.contains(other.base())
    }

    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.0.overlaps(other.0)
    }

    /// The network address, which is not allocatable.
    #[must_use]
    pub fn base(self) -> IpAddr {
        self.0.address
    }

    /// The prefix length.
    #[must_use]
    pub fn prefix(self) -> u8 {
        self.0.prefix_length
    }

    /// The address at `offset` from the network address.
    #[must_use]
    pub fn at(self, offset: u32) -> IpAddr {
        in_family_of(self.0.address, bits(self.0.address).wrapping_add(offset.into()))
    }

    /// The offset of the last automatically allocated address. Very large ranges are capped at about four billion.
    #[must_use]
    #[allow(
        clippy::arithmetic_side_effects,
        reason = "a prefix leaves at least `FEWEST_HOST_BITS`"
    )]
    pub fn last_offset(self) -> u32 {
        u32::try_from(self.hosts()).unwrap_or(u32::MAX) - 1
    }

    /// Embeds an IPv4 range in the last 32 bits of this IPv6 range, as in RFC 6052. Returns `None` if the families are wrong or the prefix
    /// is too long.
    #[must_use]
    pub fn embed_ipv4(self, of: Self) -> Option<Self> {
        self.0.embed_ipv4(of.0).map(Self)
    }

    /// The host mask.
    #[allow(
        clippy::arithmetic_side_effects,
        reason = "a prefix leaves at least `FEWEST_HOST_BITS`"
    )]
    fn hosts(self) -> u128 {
        u128::MAX >> (128 - (width(self.0.address) - self.0.prefix_length))
    }
}

fn longest_prefix(address: IpAddr) -> u8 {
    width(address).saturating_sub(FEWEST_HOST_BITS)
}

fn width(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Converts `bits` to an address of the same family as `other`.
fn in_family_of(other: IpAddr, bits: u128) -> IpAddr {
    match other {
        IpAddr::V4(_) => Ipv4Addr::from_bits(bits as u32).into(),
        IpAddr::V6(_) => Ipv6Addr::from_bits(bits).into(),
    }
}

impl FromStr for AllocatableCidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        let cidr = text.parse::<Cidr>().ok();
        let cidr = cidr.filter(|cidr| cidr.prefix_length <= longest_prefix(cidr.address));
        Ok(Self(cidr.ok_or_else(|| CidrError(text.to_owned()))?.network()))
    }
}

impl fmt::Display for AllocatableCidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidr_excludes_first_and_last_address_from_allocation() {
        let cidr: AllocatableCidr = "10.96.0.0/24".parse().expect("a range");
        assert_eq!(cidr.to_string(), "10.96.0.0/24");
        assert_eq!(cidr.first(), Ipv4Addr::new(10, 96, 0, 1));
        for (last, is_allocatable) in [(0, false), (1, true), (254, true), (255, false)] {
            assert_eq!(
                cidr.is_allocatable(Ipv4Addr::new(10, 96, 0, last)),
                is_allocatable,
                "{last}"
            );
        }
        assert!(!cidr.is_allocatable(Ipv4Addr::new(10, 95, 255, 255)));
        assert!(!cidr.is_allocatable(Ipv4Addr::new(10, 96, 1, 1)));
        for bad in ["", "10.96.0.0", "10.96.0.0/31", "10.96.0/16", "a/8"] {
            assert!(bad.parse::<AllocatableCidr>().is_err(), "{bad}");
        }
    }

    #[test]
    fn ipv6_cidr_works_like_ipv4_and_never_overlaps_it() {
        let range = |text: &str| text.parse::<AllocatableCidr>().expect("a range");
        let (small, vast) = (range("fd00:96::/112"), range("fd00:96::7/48"));
        assert_eq!((small.last_offset(), vast.last_offset()), (0xfffe, u32::MAX - 1));
        assert_eq!(vast.to_string(), "fd00:96::/48");
        assert!(
            vast.overlaps(small)
                && small.is_allocatable(small.first())
                && !small.is_allocatable(small.base())
        );
        assert!(!range("::/0").overlaps(range("0.0.0.0/0")));
        assert!(!range("::/0").is_allocatable(Ipv4Addr::new(10, 96, 0, 1)));
        let part = range("10.244.1.0/24");
        assert_eq!(vast.embed_ipv4(part), Some(range("fd00:96::af4:100/120")));
        assert_eq!((small.embed_ipv4(part), part.embed_ipv4(part)), (None, None));
    }

    #[test]
    fn cidr_contains_its_subnets() {
        let range = |text: &str| text.parse::<AllocatableCidr>().expect("a range");
        assert!(range("10.244.0.0/16").contains(range("10.244.7.0/24")));
        assert!(range("10.244.0.0/16").contains(range("10.244.0.0/16")));
        assert!(!range("10.244.7.0/24").contains(range("10.244.0.0/16")));
        assert!(!range("10.244.0.0/16").contains(range("10.245.7.0/24")));
    }
}
