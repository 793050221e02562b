//! Addresses of one family that follow each other.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// See the module. Both ends belong to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

/// Not a span.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "must be an address, two of one family with '-' between them and the lower first, or a network such as 192.0.2.128/28"
)]
pub struct SpanError;

impl AddressRange {
    /// All addresses of the network that is written as `192.0.2.0/24`; host bits may be set.
    #[must_use]
    pub fn network(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/')?;
        let address: IpAddr = address.parse().ok()?;
        let width: u32 = if address.is_ipv4() { 32 } else { 128 };
        let host_bits = width.checked_sub(prefix.parse().ok()?)?;
        let hosts = u128::MAX.checked_shr(128_u32.saturating_sub(host_bits)).unwrap_or_default();
        let bits = bits(address);
        Some(Self { first: like(address, bits & !hosts), last: like(address, bits | hosts) })
    }

    /// Of a network, what hosts may have: not its first address, nor the broadcast of IPv4. One of two addresses has neither (RFC 3021).
    #[must_use]
    pub fn hosts(self) -> Self {
        if self.size() <= 2 {
            return self;
        }
        let last = bits(self.last).saturating_sub(u128::from(self.last.is_ipv4()));
        Self {
            first: like(self.first, bits(self.first).saturating_add(1)),
            last: like(self.last, last),
        }
    }

    /// Its lowest address.
    #[must_use]
    pub fn first(self) -> IpAddr {
        self.first
    }

    /// How many addresses it has.
    #[must_use]
    pub fn size(self) -> u128 {
        bits(self.last).saturating_sub(bits(self.first)).saturating_add(1)
    }

    /// Whether it has this one.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    /// Whether the two share an address.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Its addresses, the lowest first.
    pub fn addresses(self) -> impl Iterator<Item = IpAddr> {
        (bits(self.first)..=bits(self.last)).map(move |bits| like(self.first, bits))
    }
}

/// As a pool writes it; of a network it is the [`AddressRange::hosts`].
impl FromStr for AddressRange {
    type Err = SpanError;

    fn from_str(text: &str) -> Result<Self, SpanError> {
        if text.contains('/') {
            return Self::network(text).map(Self::hosts).ok_or(SpanError);
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let address = |text: &str| text.trim().parse::<IpAddr>().map_err(|_| SpanError);
        let (first, last) = (address(first)?, address(last)?);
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

/// The address with these bits, of the family of another.
fn like(family: IpAddr, bits: u128) -> IpAddr {
    match family {
        IpAddr::V4(_) => Ipv4Addr::from_bits(u32::try_from(bits).unwrap_or(u32::MAX)).into(),
        IpAddr::V6(_) => Ipv6Addr::from_bits(bits).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_is_what_hosts_may_have_of_what_is_written() {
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
    fn families_share_nothing() {
        let [v4, v6] = ["0.0.0.0/0", "::/0"].map(|it| AddressRange::network(it).expect("a network"));
        assert!(!v4.overlaps(v6) && !v6.contains(v4.first()) && v6.overlaps(v6));
    }
}
