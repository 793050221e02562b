//! Validation of the `x-kubernetes-` extensions in a CRD schema.

use std::collections::BTreeSet;

use serde_json::Value;

use super::schema::{must_be, resolve, says};
use crate::schema::structural::{
    EMBEDDED, INT_OR_STRING, LIST_KEYS, LIST_TYPE, MAP_TYPE, PRESERVE, RULES,
};
use crate::validation::{Path, Report, items, text};

const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Validates one node of the structural schema. `has_past` is whether a value there can be correlated with its old value.
pub(super) fn validate(report: &mut Report, path: &Path<'_>, schema: &Value, has_past: bool) {
    if schema[PRESERVE] == false {
        report.invalid(&path.child(PRESERVE), false, "must be true or undefined");
    }
    for word in [PRESERVE, EMBEDDED] {
        if says(schema, INT_OR_STRING) && says(schema, word) {
            report.invalid(
                &path.child(word),
                true,
                &format!("must be false if {INT_OR_STRING} is true"),
            );
        }
    }
    if says(schema, EMBEDDED) {
        if schema.get("additionalProperties").is_some() {
            let detail = format!("must not be used if {EMBEDDED} is set");
            report.forbidden(&path.child("additionalProperties"), &detail);
        }
        if !says(schema, PRESERVE) && !says(schema, "properties") {
            let detail = format!("must not be empty if {EMBEDDED} is true without {PRESERVE}");
            report.required(&path.child("properties"), &detail);
        }
    }
    for (word, of, known) in [
        (MAP_TYPE, "object", &["atomic", "granular"][..]),
        (LIST_TYPE, "array", &["atomic", "set", "map"]),
    ] {
        if !schema[word].is_null() {
            must_be(report, path, schema, of, &format!("if {word} is specified"));
            report.one_of(&path.child(word), &schema[word], known);
        }
    }
    list(report, path, schema);
    for (index, given) in items(schema, RULES).iter().enumerate() {
        rule(report, &path.child(RULES).index(index), given, schema, has_past);
    }
}

fn list(report: &mut Report, path: &Path<'_>, schema: &Value) {
    let (kind, item, item_path) = (text(schema, LIST_TYPE), &schema["items"], path.child("items"));
    if kind != "map" && says(schema, LIST_KEYS) {
        report.invalid(
            &path.child(LIST_TYPE),
            kind,
            &format!("must be map if {LIST_KEYS} is non-empty"),
        );
    }
    if matches!(kind, "set" | "map") && says(item, "nullable") {
        let detail = format!("cannot be nullable when {LIST_TYPE} is {kind}");
        report.forbidden(&item_path.child("nullable"), &detail);
    }
    // By default, objects are granular and lists are atomic.
    let with_parts = match text(item, "type") {
        "object" => Some(MAP_TYPE).filter(|_| item[MAP_TYPE] != "atomic"),
        _ => Some(LIST_TYPE).filter(|_| says(item, LIST_TYPE) && item[LIST_TYPE] != "atomic"),
    };
    if let ("set", Some(word)) = (kind, with_parts) {
        let detail = format!("must be atomic as item of a list with {LIST_TYPE}=set");
        report.invalid(&item_path.child(word), item[word].clone(), &detail);
    }
    if kind == "map" {
        must_be(
            report,
            &item_path,
            item,
            "object",
            &format!("if parent array's {LIST_TYPE} is map"),
        );
        keys(report, path, items(schema, LIST_KEYS), item);
    }
}

fn keys(report: &mut Report, path: &Path<'_>, keys: &[Value], item: &Value) {
    let (keys_path, item_path) = (path.child(LIST_KEYS), path.child("items"));
    if keys.is_empty() {
        report.required(&keys_path, &format!("must not be empty if {LIST_TYPE} is map"));
    }
    let required: BTreeSet<_> = items(item, "required").iter().filter_map(Value::as_str).collect();
    let (properties, mut seen) = (item_path.child("properties"), BTreeSet::new());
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
        let (path, since) =
            (properties.key(name), format!("this property is in {LIST_KEYS}, so it"));
        if matches!(text(key, "type"), "array" | "object") {
            let detail = format!("must be a scalar type if parent array's {LIST_TYPE} is map");
            report.invalid(&path.child("type"), text(key, "type"), &detail);
        }
        if !required.contains(name) && key["default"].is_null() {
            let detail = format!("{since} must have a default or be a required property");
            report.required(&path.child("default"), &detail);
        }
        if says(key, "nullable") {
            report.forbidden(&path.child("nullable"), &format!("{since} cannot be nullable"));
        }
    }
}

fn rule(report: &mut Report, path: &Path<'_>, given: &Value, schema: &Value, has_past: bool) {
    let (rule, message) = (text(given, "rule").trim(), text(given, "message").trim());
    let has_lines = |text: &str| text.contains(['\n', '\r']);
    if rule.is_empty() {
        report.required(&path.child("rule"), "rule is not specified");
    }
    for field in ["message", "messageExpression"] {
        if says(given, field) && text(given, field).trim().is_empty() {
            report.invalid(
                &path.child(field),
                text(given, field),
                "must be non-empty if specified",
            );
        }
    }
    if has_lines(message) {
        report.invalid(&path.child("message"), message, "must not contain line breaks");
    } else if has_lines(rule) && message.is_empty() {
        let detail = "message must be specified if rule contains line breaks";
        report.required(&path.child("message"), detail);
    }
    report.one_of(&path.child("reason"), &given["reason"], &REASONS);
    if resolve(schema, text(given, "fieldPath")).is_none() {
        report.invalid(&path.child("fieldPath"), text(given, "fieldPath"), "must be a valid path");
    }
    let mut words = rule.split(|it: char| !it.is_alphanumeric() && !"_'\"".contains(it));
    if !words.any(|word| word == "oldSelf") {
        if let Some(optional) = given.get("optionalOldSelf") {
            let detail = "may not be set if oldSelf is not used in rule";
            report.invalid(&path.child("optionalOldSelf"), optional.clone(), detail);
        }
    } else if !has_past {
        let detail = "oldSelf cannot be used on the uncorrelatable portion of the schema";
        report.invalid(&path.child("rule"), rule, detail);
    }
}
