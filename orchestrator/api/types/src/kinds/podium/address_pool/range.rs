//! Contiguous IP address ranges of an AddressPool.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// An inclusive range of IP addresses of one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

/// A string is not a valid address range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "must be an IP address, an ascending range FIRST-LAST of one IP family, or a CIDR such as 192.0.2.128/28"
)]
pub struct SpanError;

impl AddressRange {
    /// Parses a CIDR such as `192.0.2.0/24` into all its addresses. Host bits may be set.
    #[must_use]
    pub fn network(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/')?;
        let address: IpAddr = address.parse().ok()?;
        let width: u32 = if address.is_ipv4() { 32 } else { 128 };
        let host_bits = width.checked_sub(prefix.parse().ok()?)?;
        let hosts = u128::MAX.checked_shr(128_u32.saturating_sub(host_bits)).unwrap_or_default();
        let bits = bits(address);
        Some(Self {
            first: in_family_of(address, bits & !hosts),
            last: in_family_of(address, bits | hosts),
        })
    }

    /// The host addresses of a network, excluding the network address and the IPv4 broadcast address. A two-address
    /// network has neither (RFC 3021).
    #[must_use]
    pub fn hosts(self) -> Self {
        if self.size() <= 2 {
            return self;
        }
        let last = bits(self.last).saturating_sub(u128::from(self.last.is_ipv4()));
        Self {
            first: in_family_of(self.first, bits(self.first).saturating_add(1)),
            last: in_family_of(self.last, last),
        }
    }

    #[must_use]
    pub fn first(self) -> IpAddr {
        self.first
    }

    /// The number of addresses.
    #[must_use]
    pub fn size(self) -> u128 {
        bits(self.last).saturating_sub(bits(self.first)).saturating_add(1)
    }

    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Iterates over the addresses in ascending order.
    pub fn addresses(self) -> impl Iterator<Item = IpAddr> {
        (bits(self.first)..=bits(self.last)).map(move |bits| in_family_of(self.first, bits))
    }
}

/// Parses an AddressPool entry. A CIDR yields its [`AddressRange::hosts`].
impl FromStr for AddressRange {
    type Err = SpanError;

    fn from_str(text: &str) -> Result<Self, SpanError> {
        if text.contains('/') {
            return Self::network(text).map(Self::hosts).ok_or(SpanError);
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let address = |text: &str| text.trim().parse::<IpAddr>().map_err(|_| SpanError);
        let first = address(first)?;
        let last = address(last)?;
        let fits = first.is_ipv4() == last.is_ipv4() && first <= last;
        fits.then_some(Self { first, last }).ok_or(SpanError)
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", self.first, self.last)
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Converts `bits` to an address of the same family as `family`.
fn in_family_of(family: IpAddr, bits: u128) -> IpAddr {
    match family {
        IpAddr::V4(_) => Ipv4Addr::from_bits(u32::try_from(bits).unwrap_or(u32::MAX)).into(),
        IpAddr::V6(_) => Ipv6Addr::from_bits(bits).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_range_parses_to_usable_host_addresses() {
        for (text, read, size) in [
            ("192.0.2.7", "192.0.2.7-192.0.2.7", 1),
            ("192.0.2.250 - 192.0.3.1", "192.0.2.250-192.0.3.1", 8),
            ("192.0.2.128/28", "192.0.2.129-192.0.2.142", 14),
            ("192.0.2.6/31", "192.0.2.6-192.0.2.7", 2),
            ("192.0.2.6/32", "192.0.2.6-192.0.2.6", 1),
            ("fd00::100/120", "fd00::101-fd00::1ff", 255),
        ] {
            let span: AddressRange = text.parse().expect("a span");
            assert_eq!((span.to_string().as_str(), span.size()), (read, size));
            assert_eq!(span.addresses().count() as u128, size);
        }
        for bad in ["", "192.0.2.9-192.0.2.1", "192.0.2.1-fd00::1", "192.0.2.0/33", "a/8"] {
            assert_eq!(bad.parse::<AddressRange>(), Err(SpanError), "{bad}");
        }
    }

    #[test]
    fn ipv4_and_ipv6_ranges_never_overlap() {
        let [v4, v6] =
            ["0.0.0.0/0", "::/0"].map(|it| AddressRange::network(it).expect("a network"));
        assert!(!v4.overlaps(v6) && !v6.contains(v4.first()) && v6.overlaps(v6));
    }
}
