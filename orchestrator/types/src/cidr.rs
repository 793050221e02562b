//! Ranges of IPv4 addresses that the cluster gives to Services and pods.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

/// The most bits of a prefix that leave an address to give: a range gives neither its first address nor its last.
const LONGEST_PREFIX: u8 = 30;

/// A range of IPv4 addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cidr {
    base: u32,
    prefix: u8,
}

/// Not an address and a prefix length.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a range of IPv4 addresses such as 10.96.0.0/16")]
pub struct CidrError(String);

impl Cidr {
    /// The range around an address. More than 30 bits of prefix leave no room, and count as 30.
    #[must_use]
    pub fn new(address: Ipv4Addr, prefix: u8) -> Self {
        let prefix = prefix.min(LONGEST_PREFIX);
        let mask = u32::MAX.checked_shl(u32::from(32 - prefix)).unwrap_or_default();
        Self { base: address.to_bits() & mask, prefix }
    }

    /// Whether an address may be given: it is in the range, and not its first or last.
    #[must_use]
    pub fn gives(self, address: Ipv4Addr) -> bool {
        let offset = address.to_bits().wrapping_sub(self.base);
        offset >= 1 && offset <= self.last_offset()
    }

    /// The first address that is given: in the cluster's own range that of the Service `kubernetes`.
    #[must_use]
    pub fn first(self) -> Ipv4Addr {
        self.at(1)
    }

    /// Whether the other range is within this one.
    #[must_use]
    pub fn holds(self, other: Self) -> bool {
        other.prefix >= self.prefix && Self::new(other.base(), self.prefix) == self
    }

    /// Its first address, which is not given.
    #[must_use]
    pub fn base(self) -> Ipv4Addr {
        self.at(0)
    }

    /// How many bits all its addresses begin with.
    #[must_use]
    pub fn prefix(self) -> u8 {
        self.prefix
    }

    /// The address so far behind the first.
    #[must_use]
    pub fn at(self, offset: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.base.wrapping_add(offset))
    }

    /// The place of the last address that is given.
    #[must_use]
    pub fn last_offset(self) -> u32 {
        u32::MAX.checked_shr(u32::from(self.prefix)).unwrap_or_default() - 1
    }
}

impl FromStr for Cidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        let error = || CidrError(text.to_owned());
        let (address, prefix) = text.split_once('/').ok_or_else(error)?;
        let address = address.parse().map_err(|_| error())?;
        let prefix = prefix.parse().ok().filter(|prefix| *prefix <= LONGEST_PREFIX);
        Ok(Self::new(address, prefix.ok_or_else(error)?))
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.base(), self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_gives_neither_its_first_nor_its_last_address() {
        let cidr: Cidr = "10.96.0.0/24".parse().expect("a range");
        assert_eq!(cidr.to_string(), "10.96.0.0/24");
        assert_eq!(cidr.first(), Ipv4Addr::new(10, 96, 0, 1));
        for (last, gives) in [(0, false), (1, true), (254, true), (255, false)] {
            assert_eq!(cidr.gives(Ipv4Addr::new(10, 96, 0, last)), gives, "{last}");
        }
        assert!(!cidr.gives(Ipv4Addr::new(10, 95, 255, 255)));
        assert!(!cidr.gives(Ipv4Addr::new(10, 96, 1, 1)));
        for bad in ["", "10.96.0.0", "10.96.0.0/31", "10.96.0/16", "a/8"] {
            assert!(bad.parse::<Cidr>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_range_holds_those_within_it() {
        let range = |text: &str| text.parse::<Cidr>().expect("a range");
        assert!(range("10.244.0.0/16").holds(range("10.244.7.0/24")));
        assert!(range("10.244.0.0/16").holds(range("10.244.0.0/16")));
        assert!(!range("10.244.7.0/24").holds(range("10.244.0.0/16")));
        assert!(!range("10.244.0.0/16").holds(range("10.245.7.0/24")));
    }
}
