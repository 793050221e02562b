//! Validation of resource names and quantities, shared by pods, nodes, claims, LimitRanges and ResourceQuotas.

use serde_json::Value;

use super::{Path, Report};
use crate::requirements::HUGE_PAGES;
use crate::{names, quantity};

const COMPUTE: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
const OBJECT_COUNTS: [&str; 9] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];

/// Whether a resource name belongs to Kubernetes itself: it has no domain, or one under `kubernetes.io`.
pub(crate) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether this is a valid extended resource name. It must stay valid with the prefix that quotas add.
fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && names::qualified_name(&format!("requests.{name}")).is_empty()
}

/// Whether a ResourceQuota may limit this name without a domain.
pub(crate) fn is_standard_for_quota(name: &str) -> bool {
    let requested = name.strip_prefix("requests.").unwrap_or(name);
    OBJECT_COUNTS.contains(&name)
        || COMPUTE.contains(&name.strip_prefix("limits.").unwrap_or(requested))
        || name == "requests.storage"
        || requested.starts_with(HUGE_PAGES)
}

/// Validates the name of any resource.
pub(crate) fn validate_any_name(report: &mut Report, path: &Path<'_>, name: &str) {
    report.reasons(path, name, names::qualified_name(name));
    if !name.contains('/') && name != "storage" && !is_standard_for_quota(name) {
        report.invalid(path, name, "must be a standard resource type or fully qualified");
    }
}

/// Validates the name of a resource that a container can request.
pub(crate) fn validate_container_name(report: &mut Report, path: &Path<'_>, name: &str) {
    validate_any_name(report, path, name);
    if !name.contains('/') && !name.starts_with(HUGE_PAGES) && !COMPUTE.contains(&name) {
        report.invalid(path, name, "must be a standard resource for containers");
    } else if !is_native(name) && !is_extended(name) {
        report.ratcheted().invalid(path, name, "doesn't follow extended resource name standard");
    }
}

/// Validates a quantity of the resource `name`.
pub(crate) fn validate_amount(report: &mut Report, path: &Path<'_>, name: &str, amount: &Value) {
    let Some(amount) = quantity::from_value(amount) else { return };
    if amount.is_negative() {
        report.invalid(path, amount.to_string(), "must be greater than or equal to 0");
    }
    if !amount.is_integer() && (OBJECT_COUNTS.contains(&name) || is_extended(name)) {
        report.invalid(path, amount.to_string(), "must be an integer");
    }
}

/// Warns about quantities such as `500m` of memory, where `500M` was probably meant. `lists` are the fields of `object`
/// to check.
pub(crate) fn warn_of_fractional_bytes(
    report: &mut Report,
    path: &Path<'_>,
    object: &Value,
    lists: &[&str],
) {
    for name in ["memory", "ephemeral-storage", "storage"] {
        for list in lists {
            if let Some(amount) =
                quantity::from_value(&object[*list][name]).filter(|amount| !amount.is_integer())
            {
                let detail =
                    format!(r#"fractional byte value "{amount}" is invalid, must be an integer"#);
                report.warn(&path.child(list).key(name), &detail);
            }
        }
    }
}
