//! Validation of sizes, uniqueness and standard conditions.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Path, Report, items, text};
use crate::names;

/// Checks of common constraints. In these methods, `object` is at `path` and `field` is one of its fields.
impl Report {
    pub(crate) fn max_bytes(&mut self, path: &Path<'_>, object: &Value, field: &str, max: usize) {
        if text(object, field).len() > max {
            self.too_long(&path.child(field), &format!("may not be more than {max} bytes"));
        }
    }

    /// Limits the length of a list or a map.
    pub(crate) fn max_items(&mut self, path: &Path<'_>, object: &Value, field: &str, max: usize) {
        let count =
            object[field].as_object().map_or(items(object, field).len(), serde_json::Map::len);
        if count > max {
            self.too_many(&path.child(field), count, max);
        }
    }

    /// Requires the items of a list to differ in `key`, or as a whole if there is no key.
    pub(crate) fn unique(
        &mut self,
        path: &Path<'_>,
        object: &Value,
        field: &str,
        key: Option<&str>,
    ) {
        let mut seen = BTreeSet::new();
        self.check_each(path, object, field, |report, path, item| {
            let (path, value) = key.map_or((*path, item), |key| (path.child(key), &item[key]));
            if !seen.insert(value.to_string()) {
                report.duplicate(&path, value.clone());
            }
        });
    }

    /// Validates the field `conditions` as a list of `meta/v1` Conditions.
    pub(crate) fn standard_conditions(&mut self, path: &Path<'_>, object: &Value) {
        self.unique(path, object, "conditions", Some("type"));
        self.check_each(path, object, "conditions", |report, path, condition| {
            report.syntax(&path.child("type"), &condition["type"], names::qualified_name);
            let status = text(condition, "status").into();
            report.one_of(&path.child("status"), &status, &["False", "True", "Unknown"]);
            report
                .not_negative(&path.child("observedGeneration"), &condition["observedGeneration"]);
            if condition["lastTransitionTime"].is_null() {
                report.required(&path.child("lastTransitionTime"), "");
            }
            report.name(&path.child("reason"), &condition["reason"], check_condition_reason);
            report.max_bytes(path, condition, "reason", 1024);
            report.max_bytes(path, condition, "message", 32 << 10);
        });
    }
}

fn check_condition_reason(reason: &str) -> Vec<String> {
    let is_valid = reason.starts_with(|first: char| first.is_ascii_alphabetic())
        && reason
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "_,:".contains(character))
        && !reason.ends_with([',', ':']);
    let detail = "must start with a letter, contain only letters, digits and '_,:', and not end with ',' or ':'";
    Vec::from_iter((!is_valid).then(|| detail.to_owned()))
}
