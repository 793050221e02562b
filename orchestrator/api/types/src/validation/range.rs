//! Validation of pod CIDRs.

use serde_json::Value;

use super::{Path, Report, ip, items};
use crate::object::at;

/// Requires valid CIDRs in `spec.podCIDRs`.
pub(crate) fn validate_pod_ranges(report: &mut Report, object: &Value) {
    let path = Path::Root.child("spec");
    let ranges = items(at(object, &["spec"]), "podCIDRs").iter().filter_map(Value::as_str);
    for (index, range) in ranges.enumerate() {
        ip::validate_cidr(report, &path.child("podCIDRs").index(index), range);
    }
}
