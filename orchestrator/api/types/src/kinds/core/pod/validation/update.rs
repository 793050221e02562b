//! Validation of pod updates. Only container images and a few other fields are mutable.

use serde_json::{Map, Value};

use super::{REQUIRED, annotations};
use crate::kind::Kind;
use crate::object::{at, child_mut, i64_at, list_at};
use crate::schema::without_zeros;
use crate::validation::{Path, Report, entries, items, text};

const UPDATES: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Maximum number of changed fields listed in the error.
const NAMED: usize = 10;

/// Rejects changes to a pod's immutable fields, and lists the fields that changed.
pub(in super::super) fn validate_update(report: &mut Report, new: &Value, old: &Value) {
    annotations::validate_update(report.ratcheted(), new, old);
    let root = Path::Root;
    let path = root.child("spec");
    let kind = Kind::built_in("", "v1", "Pod");
    let new = without_zeros(&kind.schema, new);
    let old = without_zeros(&kind.schema, old);
    let new = at(&new, &["spec"]);
    let old = at(&old, &["spec"]);
    for list in ["containers", "initContainers"] {
        if items(new, list).len() != items(old, list).len() {
            report.forbidden(&path.child(list), "pod updates may not add or remove containers");
            return;
        }
    }
    validate_deadline(report, &path, new, old);
    validate_tolerations(report, &path, new, old);
    for (index, gate) in items(new, "schedulingGates").iter().enumerate() {
        if !items(old, "schedulingGates").contains(gate) {
            let name = text(gate, "name");
            let detail =
                format!("only deletion is allowed, but found new scheduling gate '{name}'");
            report.forbidden(&path.child("schedulingGates").index(index).child("name"), &detail);
        }
    }
    let is_gated = !items(old, "schedulingGates").is_empty();
    if is_gated {
        validate_narrowed_placement(report, &path, new, old);
    }
    let mut changed = Vec::new();
    collect_differences(
        "spec",
        &immutable_part(new, is_gated),
        &immutable_part(old, is_gated),
        &mut changed,
    );
    if !changed.is_empty() {
        changed.truncate(NAMED);
        report.forbidden(&path, &format!("{UPDATES}\nchanged: {}", changed.join(", ")));
    }
}

/// Checks that an update to a pod with scheduling gates only narrows the set of nodes that the pod may run on
/// (KEP-3838).
fn validate_narrowed_placement(report: &mut Report, path: &Path<'_>, new: &Value, old: &Value) {
    let detail = "only additions are allowed (no mutations or deletions)";
    if entries(old, "nodeSelector").any(|(key, value)| new["nodeSelector"][key] != *value) {
        report.invalid(&path.child("nodeSelector"), new["nodeSelector"].clone(), detail);
    }
    let fields = ["affinity", "nodeAffinity", REQUIRED, "nodeSelectorTerms"];
    let name = fields.join(".");
    let new = list_at(new, &fields);
    let old = list_at(old, &fields);
    let path = path.child(&name);
    if !old.is_empty() && new.len() != old.len() {
        return report.invalid(&path, new, "terms may not be added or removed");
    }
    let lists = ["matchExpressions", "matchFields"];
    // An empty term matches no node, so adding to it would widen the set.
    let is_empty = |term| lists.iter().all(|list| items(term, list).is_empty());
    for (index, (new, old)) in new.iter().zip(old).enumerate() {
        if is_empty(new) != is_empty(old)
            || !lists.iter().all(|list| items(new, list).starts_with(items(old, list)))
        {
            report.invalid(&path.index(index), new.clone(), detail);
        }
    }
}

/// Checks that an update only adds tolerations or changes their `tolerationSeconds`. They cannot be removed.
fn validate_tolerations(report: &mut Report, path: &Path<'_>, new: &Value, old: &Value) {
    let without_seconds = |spec| {
        items(spec, "tolerations").iter().cloned().map(|mut toleration| {
            if let Some(toleration) = toleration.as_object_mut() {
                toleration.remove("tolerationSeconds");
            }
            toleration
        })
    };
    let new_tolerations: Vec<Value> = without_seconds(new).collect();
    if without_seconds(old).any(|toleration| !new_tolerations.contains(&toleration)) {
        let detail = "existing toleration can not be modified except its tolerationSeconds";
        report.forbidden(&path.child("tolerations"), detail);
    }
}

fn validate_deadline(report: &mut Report, path: &Path<'_>, new: &Value, old: &Value) {
    let field = "activeDeadlineSeconds";
    let path = path.child(field);
    match (i64_at(new, &[field]), i64_at(old, &[field])) {
        (Some(new), Some(old)) if new > old => {
            report.invalid(&path, new, "must be less than or equal to previous value");
        }
        (None, Some(_)) => report.invalid(
            &path,
            Value::Null,
            "must not update from a positive integer to nil value",
        ),
        _ => {}
    }
}

/// The spec without its mutable fields.
fn immutable_part(spec: &Value, is_gated: bool) -> Value {
    let mut spec = spec.as_object().cloned().unwrap_or_default();
    if is_gated {
        spec.remove("nodeSelector");
        child_mut(&mut spec, "affinity").remove("nodeAffinity");
    }
    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        spec.remove(field);
    }
    for list in ["containers", "initContainers"] {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(container) = container.as_object_mut() {
                container.remove("image");
            }
        }
    }
    Value::Object(spec)
}

/// Collects the paths of the deepest fields that differ.
fn collect_differences(path: &str, new: &Value, old: &Value, changed: &mut Vec<String>) {
    match (new, old) {
        _ if new == old => {}
        (Value::Object(new), Value::Object(old)) => {
            let missing = Value::Null;
            for key in keys(new, old) {
                let value = |map: &Map<String, Value>| {
                    map.get(key).cloned().unwrap_or_else(|| missing.clone())
                };
                collect_differences(&format!("{path}.{key}"), &value(new), &value(old), changed);
            }
        }
        (Value::Array(new), Value::Array(old)) if new.len() == old.len() => {
            for (index, (new, old)) in new.iter().zip(old).enumerate() {
                collect_differences(&format!("{path}[{index}]"), new, old, changed);
            }
        }
        _ => changed.push(path.to_owned()),
    }
}

fn keys<'a>(
    new: &'a Map<String, Value>,
    old: &'a Map<String, Value>,
) -> impl Iterator<Item = &'a String> {
    new.keys().chain(old.keys().filter(|key| !new.contains_key(*key)))
}
