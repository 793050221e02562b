//! Reverse DNS names for PTR lookups (RFC 1035, 3.5; RFC 3596, 2.5).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::below;

const V4: &str = "in-addr.arpa";
const V6: &str = "ip6.arpa";

/// The reverse zone that contains the name, if any.
pub(super) fn apex(name: &str) -> Option<&'static str> {
    [V4, V6].into_iter().find(|apex| below(name, apex).is_some())
}

/// Parses a reverse name. Returns `None` unless it encodes a complete address.
pub(super) fn address(name: &str) -> Option<IpAddr> {
    if let Some(backwards) = below(name, V4) {
        let backwards: Ipv4Addr = backwards.parse().ok()?;
        return Some(Ipv4Addr::from_bits(backwards.to_bits().swap_bytes()).into());
    }
    let mut bits = 0_u128;
    let mut count = 0_usize;
    for label in below(name, V6)?.rsplit('.') {
        let &[digit] = label.as_bytes() else { return None };
        bits = (bits << 4) | u128::from(char::from(digit).to_digit(16)?);
        count += 1;
    }
    (count == 32).then(|| Ipv6Addr::from_bits(bits).into())
}

pub(super) fn contains((network, prefix_length): (IpAddr, u8), address: IpAddr) -> bool {
    let common_bits = match (network, address) {
        (IpAddr::V4(network), IpAddr::V4(address)) => {
            (network.to_bits() ^ address.to_bits()).leading_zeros()
        }
        (IpAddr::V6(network), IpAddr::V6(address)) => {
            (network.to_bits() ^ address.to_bits()).leading_zeros()
        }
        _ => return false,
    };
    common_bits >= u32::from(prefix_length)
}
