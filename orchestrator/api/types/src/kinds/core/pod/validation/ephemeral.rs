//! Containers that are added to a pod to debug it (KEP-277). They reserve nothing, serve nothing, and run once.

use serde_json::Value;

use super::super::subresources::said;
use crate::validation::{Path, Report, items, text};

const LIST: &str = "ephemeralContainers";
/// None ever goes, and each takes 500 bytes of the status: these are half of what a node may write.
const MOST: usize = 64;
const NOT_THEIRS: [&str; 9] = [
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

/// A new pod has none, and neither has a template.
pub(in super::super) fn none(report: &mut Report, path: &Path<'_>, spec: &Value) {
    if !items(spec, LIST).is_empty() {
        let detail = "can only be added to a pod that exists, by pods/ephemeralcontainers";
        report.forbidden(&path.child(LIST), detail);
    }
}

/// Those that a pod has stay as they are.
pub(in super::super) fn update(report: &mut Report, new: &Value, old: &Value) {
    let (new, old) = (said(new), said(old));
    if items(&new, LIST).len() > MOST {
        report.too_many(&Path::Root.child("spec").child(LIST), items(&new, LIST).len(), MOST);
    }
    for container in items(&old, LIST).iter().filter(|it| !items(&new, LIST).contains(it)) {
        let detail = format!("{:?} may not be changed or removed", text(container, "name"));
        report.forbidden(&Path::Root.child("spec").child(LIST), &detail);
    }
}

/// What holds for one of them beyond the rules of all containers; `targets` are the pod's own.
pub(super) fn container(report: &mut Report, path: &Path<'_>, item: &Value, targets: &[&str]) {
    let detail = "may not be set for ephemeral containers";
    for field in NOT_THEIRS.into_iter().filter(|field| says_something(&item[*field])) {
        report.forbidden(&path.child(field), detail);
    }
    for (index, mount) in items(item, "volumeMounts").iter().enumerate() {
        for field in ["subPath", "subPathExpr"] {
            if !text(mount, field).is_empty() {
                report.forbidden(&path.child("volumeMounts").index(index).child(field), detail);
            }
        }
    }
    let target = text(item, "targetContainerName");
    if !target.is_empty() && !targets.contains(&target) {
        report.not_found(&path.child("targetContainerName"), target);
    }
}

fn says_something(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => map.values().any(says_something),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => true,
    }
}
