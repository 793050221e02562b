//! ConfigMap validation and table columns.

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::names;
use crate::object::{at, bool_at};
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{AGE, Column, NAME, age_cell, count, name, string};
use crate::validation::{Path, Report, entries};

/// The API resource `configmaps`.
pub const RESOURCE: GroupResource = GroupResource::new("", "configmaps");

/// Maximum data size, which fits in one stored object.
pub(super) const CONTENT_BYTES: usize = 1024 * 1024;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::new(RESOURCE, "ConfigMap", ConfigMap).short(&["cm"])
}

struct ConfigMap;

impl Rules for ConfigMap {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        let mut bytes = 0;
        for (key, value) in entries(object, "data") {
            report.reasons(&root.child("data").key(key), key, names::config_key(key));
            if object.get("binaryData").is_some_and(|binary| binary.get(key).is_some()) {
                report.invalid(
                    &root.child("data").key(key),
                    key,
                    "duplicate of key present in binaryData",
                );
            }
            bytes += value.as_str().map_or(0, str::len);
        }
        for (key, value) in entries(object, "binaryData") {
            report.reasons(&root.child("binaryData").key(key), key, names::config_key(key));
            bytes += decoded_bytes(value);
        }
        if bytes > CONTENT_BYTES {
            report.too_long(&root, &format!("may not be more than {CONTENT_BYTES} bytes"));
        }
        if let Some(old) = old {
            validate_immutable(report, object, old);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("Data", "Number of entries."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), count(object, &["data", "binaryData"]), age_cell(object, now)]
    }
}

/// Rejects a change of type, and changes to an object that is marked immutable.
pub(super) fn validate_immutable(report: &mut Report, new: &Value, old: &Value) {
    let root = Path::Root;
    report.immutable(&root.child("type"), at(new, &["type"]), at(old, &["type"]));
    if !bool_at(old, &["immutable"]) {
        return;
    }
    if !bool_at(new, &["immutable"]) {
        report.forbidden(&root.child("immutable"), "field is immutable when `immutable` is set");
    }
    for field in ["data", "binaryData"] {
        if entries(new, field).ne(entries(old, field)) {
            report.forbidden(&root.child(field), "field is immutable when `immutable` is set");
        }
    }
}

/// The decoded length of a base64 string.
pub(super) fn decoded_bytes(value: &Value) -> usize {
    let text = value.as_str().unwrap_or_default();
    text.trim_end_matches('=').len() * 3 / 4
}
