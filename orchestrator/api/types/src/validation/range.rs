//! Validation of pod CIDRs.

use std::net::IpAddr;

use serde_json::Value;

use super::{Path, Report, items};
use crate::object::at;

/// Requires valid CIDRs in `spec.podCIDRs`.
pub(crate) fn pod_ranges(report: &mut Report, object: &Value) {
    let path = Path::Root.child("spec");
    let ranges = items(at(object, &["spec"]), "podCIDRs").iter().filter_map(Value::as_str);
    for (index, range) in ranges.enumerate().filter(|(_, range)| !is_range(range)) {
        let detail = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
        report.invalid(&path.child("podCIDRs").index(index), range, detail);
    }
}

fn is_range(text: &str) -> bool {
    let Some((address, bits)) = text.split_once('/') else { return false };
    let (Ok(address), Ok(bits)) = (address.parse::<IpAddr>(), bits.parse::<u8>()) else {
        return false;
    };
    bits <= if address.is_ipv4() { 32 } else { 128 }
}
