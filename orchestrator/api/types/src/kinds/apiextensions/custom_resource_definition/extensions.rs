//! Validation of the `x-kubernetes-` extensions in a CRD schema.

use std::collections::BTreeSet;

use serde_json::Value;

use super::schema::{is_set, require_type, resolve};
use crate::schema::structural::{
    EMBEDDED, INT_OR_STRING, LIST_KEYS, LIST_TYPE, MAP_TYPE, PRESERVE, RULES,
};
use crate::validation::{Path, Report, items, text};

const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Validates one node of the structural schema. `is_correlatable` is whether a value at this node can be matched to its
/// old value in an update.
pub(super) fn validate(
    report: &mut Report,
    path: &Path<'_>,
    schema: &Value,
    is_correlatable: bool,
) {
    if schema[PRESERVE] == false {
        report.invalid(&path.child(PRESERVE), false, "must be true or undefined");
    }
    for keyword in [PRESERVE, EMBEDDED] {
        if is_set(schema, INT_OR_STRING) && is_set(schema, keyword) {
            report.invalid(
                &path.child(keyword),
                true,
                &format!("must be false if {INT_OR_STRING} is true"),
            );
        }
    }
    if is_set(schema, EMBEDDED) {
        if schema.get("additionalProperties").is_some() {
            let detail = format!("must not be used if {EMBEDDED} is set");
            report.forbidden(&path.child("additionalProperties"), &detail);
        }
        if !is_set(schema, PRESERVE) && !is_set(schema, "properties") {
            let detail = format!("must not be empty if {EMBEDDED} is true without {PRESERVE}");
            report.required(&path.child("properties"), &detail);
        }
    }
    for (keyword, schema_type, supported) in [
        (MAP_TYPE, "object", &["atomic", "granular"][..]),
        (LIST_TYPE, "array", &["atomic", "set", "map"]),
    ] {
        if !schema[keyword].is_null() {
            require_type(report, path, schema, schema_type, &format!("if {keyword} is specified"));
            report.one_of(&path.child(keyword), &schema[keyword], supported);
        }
    }
    validate_list_type(report, path, schema);
    for (index, rule) in items(schema, RULES).iter().enumerate() {
        validate_cel_rule(report, &path.child(RULES).index(index), rule, schema, is_correlatable);
    }
}

/// Checks that an array's items suit its `x-kubernetes-list-type`.
fn validate_list_type(report: &mut Report, path: &Path<'_>, schema: &Value) {
    let list_type = text(schema, LIST_TYPE);
    let item = &schema["items"];
    let item_path = path.child("items");
    if list_type != "map" && is_set(schema, LIST_KEYS) {
        report.invalid(
            &path.child(LIST_TYPE),
            list_type,
            &format!("must be map if {LIST_KEYS} is non-empty"),
        );
    }
    if matches!(list_type, "set" | "map") && is_set(item, "nullable") {
        let detail = format!("cannot be nullable when {LIST_TYPE} is {list_type}");
        report.forbidden(&item_path.child("nullable"), &detail);
    }
    // By default, objects are granular and lists are atomic.
    let (keyword, is_atomic) = match text(item, "type") {
        "object" => (MAP_TYPE, item[MAP_TYPE] == "atomic"),
        _ => (LIST_TYPE, !is_set(item, LIST_TYPE) || item[LIST_TYPE] == "atomic"),
    };
    if list_type == "set" && !is_atomic {
        let detail = format!("must be atomic as item of a list with {LIST_TYPE}=set");
        report.invalid(&item_path.child(keyword), item[keyword].clone(), &detail);
    }
    if list_type == "map" {
        require_type(
            report,
            &item_path,
            item,
            "object",
            &format!("if parent array's {LIST_TYPE} is map"),
        );
        validate_list_keys(report, path, items(schema, LIST_KEYS), item);
    }
}

/// Checks that each key of a map list is a distinct scalar property that every item has.
fn validate_list_keys(report: &mut Report, path: &Path<'_>, keys: &[Value], item: &Value) {
    let keys_path = path.child(LIST_KEYS);
    let item_path = path.child("items");
    if keys.is_empty() {
        report.required(&keys_path, &format!("must not be empty if {LIST_TYPE} is map"));
    }
    let required: BTreeSet<_> = items(item, "required").iter().filter_map(Value::as_str).collect();
    let properties = item_path.child("properties");
    let mut seen = BTreeSet::new();
    for name in keys.iter().filter_map(Value::as_str) {
        let Some(key) = item["properties"].get(name) else {
            return report.invalid(
                &keys_path,
                keys,
                "entries must all be names of item properties",
            );
        };
        if !seen.insert(name) {
            return report.invalid(&keys_path, keys, "must not contain duplicate entries");
        }
        let path = properties.key(name);
        let prefix = format!("this property is in {LIST_KEYS}, so it");
        if matches!(text(key, "type"), "array" | "object") {
            let detail = format!("must be a scalar type if parent array's {LIST_TYPE} is map");
            report.invalid(&path.child("type"), text(key, "type"), &detail);
        }
        if !required.contains(name) && key["default"].is_null() {
            let detail = format!("{prefix} must have a default or be a required property");
            report.required(&path.child("default"), &detail);
        }
        if is_set(key, "nullable") {
            report.forbidden(&path.child("nullable"), &format!("{prefix} cannot be nullable"));
        }
    }
}

/// Validates an entry of `x-kubernetes-validations`, without compiling its expression.
fn validate_cel_rule(
    report: &mut Report,
    path: &Path<'_>,
    entry: &Value,
    schema: &Value,
    is_correlatable: bool,
) {
    let rule = text(entry, "rule").trim();
    let message = text(entry, "message").trim();
    let has_line_breaks = |text: &str| text.contains(['\n', '\r']);
    if rule.is_empty() {
        report.required(&path.child("rule"), "rule is not specified");
    }
    for field in ["message", "messageExpression"] {
        if is_set(entry, field) && text(entry, field).trim().is_empty() {
            report.invalid(
                &path.child(field),
                text(entry, field),
                "must be non-empty if specified",
            );
        }
    }
    if has_line_breaks(message) {
        report.invalid(&path.child("message"), message, "must not contain line breaks");
    } else if has_line_breaks(rule) && message.is_empty() {
        let detail = "message must be specified if rule contains line breaks";
        report.required(&path.child("message"), detail);
    }
    report.one_of(&path.child("reason"), &entry["reason"], &REASONS);
    if resolve(schema, text(entry, "fieldPath")).is_none() {
        report.invalid(&path.child("fieldPath"), text(entry, "fieldPath"), "must be a valid path");
    }
    let mut words =
        rule.split(|character: char| !character.is_alphanumeric() && !"_'\"".contains(character));
    if !words.any(|word| word == "oldSelf") {
        if let Some(optional) = entry.get("optionalOldSelf") {
            let detail = "may not be set if oldSelf is not used in rule";
            report.invalid(&path.child("optionalOldSelf"), optional.clone(), detail);
        }
    } else if !is_correlatable {
        let detail = "oldSelf cannot be used on the uncorrelatable portion of the schema";
        report.invalid(&path.child("rule"), rule, detail);
    }
}
