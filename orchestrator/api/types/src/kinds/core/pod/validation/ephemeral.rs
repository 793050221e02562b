//! Validation of ephemeral debug containers (KEP-277). They reserve no resources, expose no ports and run once.

use serde_json::Value;

use super::super::subresources::normalized_spec;
use crate::validation::{Path, Report, items, text};

const LIST: &str = "ephemeralContainers";
/// Maximum number of ephemeral containers. They are never removed, and each adds 500 bytes to the status. This many use
/// half of the status size that a node may write.
const CONTAINERS_MAX: usize = 64;
const FORBIDDEN_FIELDS: [&str; 9] = [
    "lifecycle",
    "livenessProbe",
    "ports",
    "readinessProbe",
    "resizePolicy",
    "resources",
    "restartPolicy",
    "restartPolicyRules",
    "startupProbe",
];

/// Rejects ephemeral containers in a new pod or a template.
pub(in super::super) fn forbid_any(report: &mut Report, path: &Path<'_>, spec: &Value) {
    if !items(spec, LIST).is_empty() {
        let detail = "can only be added to an existing pod, through pods/ephemeralcontainers";
        report.forbidden(&path.child(LIST), detail);
    }
}

/// Rejects changes to existing ephemeral containers.
pub(in super::super) fn validate_update(report: &mut Report, new: &Value, old: &Value) {
    let new = normalized_spec(new);
    let old = normalized_spec(old);
    if items(&new, LIST).len() > CONTAINERS_MAX {
        report.too_many(
            &Path::Root.child("spec").child(LIST),
            items(&new, LIST).len(),
            CONTAINERS_MAX,
        );
    }
    for container in
        items(&old, LIST).iter().filter(|container| !items(&new, LIST).contains(container))
    {
        let detail = format!("{:?} may not be changed or removed", text(container, "name"));
        report.forbidden(&Path::Root.child("spec").child(LIST), &detail);
    }
}

/// Applies the rules specific to ephemeral containers. `targets` are the names of the pod's regular containers.
pub(super) fn validate_container(
    report: &mut Report,
    path: &Path<'_>,
    container: &Value,
    targets: &[&str],
) {
    let detail = "may not be set for ephemeral containers";
    let is_set = |field: &&str| match *field {
        "lifecycle" => !container[*field].is_null(),
        _ => has_content(&container[*field]),
    };
    for field in FORBIDDEN_FIELDS.into_iter().filter(is_set) {
        report.forbidden(&path.child(field), detail);
    }
    for (index, mount) in items(container, "volumeMounts").iter().enumerate() {
        for field in ["subPath", "subPathExpr"] {
            if !text(mount, field).is_empty() {
                report.forbidden(&path.child("volumeMounts").index(index).child(field), detail);
            }
        }
    }
    let target = text(container, "targetContainerName");
    if !target.is_empty() && !targets.contains(&target) {
        report.not_found(&path.child("targetContainerName"), target);
    }
}

fn has_content(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => map.values().any(has_content),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => true,
    }
}
