//! Validation of IP addresses and CIDRs in fields that allow non-canonical IPv6 (KEP-4858).

use std::net::IpAddr;

use super::{Path, Report};

/// Validates an address without warning about its form.
pub(crate) fn parse(report: &mut Report, path: &Path<'_>, text: &str) -> Option<IpAddr> {
    let address = text.parse::<IpAddr>().ok();
    match address {
        None => report.invalid(
            path,
            text,
            "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
        ),
        Some(address) if address != address.to_canonical() => {
            report.ratcheted().invalid(path, text, "must not be an IPv4-mapped IPv6 address");
        }
        Some(_) => {}
    }
    address
}

/// Validates an address and warns if it is not canonical.
pub(crate) fn validate_address(report: &mut Report, path: &Path<'_>, text: &str) -> Option<IpAddr> {
    warn_if_not_canonical(report, path, text);
    parse(report, path, text)
}

pub(crate) fn warn_if_not_canonical(report: &mut Report, path: &Path<'_>, text: &str) {
    let Ok(address) = text.parse::<IpAddr>() else { return };
    let canonical = address.to_canonical().to_string();
    if address != address.to_canonical() {
        report
            .warn(path, &format!("non-standard IP address {text:?} is invalid: use {canonical:?}"));
    } else if canonical != text {
        report.warn(
            path,
            &format!(
                "IPv6 address {text:?} should be in RFC 5952 canonical format ({canonical:?})"
            ),
        );
    }
}

/// Validates a CIDR without host bits, and warns if it is not canonical.
pub(crate) fn validate_cidr(report: &mut Report, path: &Path<'_>, text: &str) {
    let parsed = text.split_once('/').and_then(|(address, bits)| {
        Some((address.parse::<IpAddr>().ok()?, bits.parse::<u8>().ok()?))
    });
    let Some((address, bits)) =
        parsed.filter(|(address, bits)| *bits <= if address.is_ipv4() { 32 } else { 128 })
    else {
        return report.invalid(
            path,
            text,
            "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
        );
    };
    let canonical = format!("{address}/{bits}");
    if !text.ends_with(&format!("/{bits}")) {
        report.ratcheted().invalid(path, text, "must not have leading 0s in IP or prefix length");
    } else if address != address.to_canonical() {
        report.ratcheted().invalid(path, text, "must not have an IPv4-mapped IPv6 address");
    } else if has_host_bits(address, bits) {
        report.ratcheted().invalid(path, text, "must not have bits set beyond the prefix length");
    } else if canonical != text {
        report.warn(
            path,
            &format!(
                "IPv6 CIDR value {text:?} should be in RFC 5952 canonical format ({canonical:?})"
            ),
        );
    }
}

/// Allows at most one address or CIDR of each IP family.
pub(crate) fn require_one_per_family(report: &mut Report, path: &Path<'_>, values: &[&str]) {
    let ipv6 = values.iter().filter(|value| value.contains(':')).count();
    if ipv6 > 1 || values.len() > ipv6 + 1 {
        report.invalid(path, values, "may specify no more than one value for each IP family");
    }
}

fn has_host_bits(address: IpAddr, prefix: u8) -> bool {
    let bits = match address {
        IpAddr::V4(ipv4) => u128::from(ipv4.to_bits()) << 96,
        IpAddr::V6(ipv6) => ipv6.to_bits(),
    };
    bits.checked_shl(prefix.into()).is_some_and(|host| host != 0)
}
