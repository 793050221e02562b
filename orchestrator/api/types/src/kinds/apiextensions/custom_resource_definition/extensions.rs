//! Validation of the `x-kubernetes-` extensions in a CRD schema.

use std::collections::BTreeSet;

use serde_json::Value;

use super::schema::{is_set, must_be, resolve};
use crate::schema::structural::{
    EMBEDDED, INT_OR_STRING, LIST_KEYS, LIST_TYPE, MAP_TYPE, PRESERVE, RULES,
};
use crate::validation::{Path, Report, items, text};

const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Validates one node of the structural schema. `is_correlatable` is whether a value at this node can be matched to its old value in an
/// update.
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
    for (keyword, of, known) in [
        (MAP_TYPE, "object", &["atomic", "granular"][..]),
        (LIST_TYPE, "array", &["atomic", "set", "map"]),
    ] {
        if !schema[keyword].is_null() {
            must_be(report, path, schema, of, &format!("if {keyword} is specified"));
            report.one_of(&path.child(keyword), &schema[keyword], known);
        }
    }
    list(report, path, schema);
    for (index, given) in items(schema, RULES).iter().enumerate() {
        rule(report, &path.child(RULES).index(index), given, schema, is_correlatable);
    }
}

fn list(report: &mut Report, path: &Path<'_>, schema: &Value) {
    let (kind, item, item_path) = (text(schema, LIST_TYPE), &schema["items"], path.child("items"));
    if kind != "map" && is_set(schema, LIST_KEYS) {
        report.invalid(
            &path.child(LIST_TYPE),
            kind,
            &format!("must be map if {LIST_KEYS} is non-empty"),
        );
    }
    if matches!(kind, "set" | "map") && is_set(item, "nullable") {
        let detail = format!("cannot be nullable when {LIST_TYPE} is {kind}");
        report.forbidden(&item_path.child("nullable"), &detail);
    }
    // By default, objects are granular and lists are atomic.
    let non_atomic = match text(item, "type") {
        "object" => Some(MAP_TYPE).filter(|_| item[MAP_TYPE] != "atomic"),
        _ => Some(LIST_TYPE).filter(|_| is_set(item, LIST_TYPE) && item[LIST_TYPE] != "atomic"),
    };
    if let ("set", Some(keyword)) = (kind, non_atomic) {
        let detail = format!("must be atomic as item of a list with {LIST_TYPE}=set");
        report.invalid(&item_path.child(keyword), item[keyword].clone(), &detail);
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
        if is_set(key, "nullable") {
            report.forbidden(&path.child("nullable"), &format!("{since} cannot be nullable"));
        }
    }
}

fn rule(
    report: &mut Report,
    path: &Path<'_>,
    given: &Value,
    schema: &Value,
    is_correlatable: bool,
) {
    let (rule, message) = (text(given, "rule").trim(), text(given, "message").trim());
    let has_lines = |text: &str| text.contains(['\n', '\r']);
    if rule.is_empty() {
        report.required(&path.child("rule"), "rule is not specified");
    }
    for field in ["message", "messageExpression"] {
        if is_set(given, field) && text(given, field).trim().is_empty() {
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
    if !words.any(|keyword| keyword == "oldSelf") {
        if let Some(optional) = given.get("optionalOldSelf") {
            let detail = "may not be set if oldSelf is not used in rule";
            report.invalid(&path.child("optionalOldSelf"), optional.clone(), detail);
        }
    } else if !is_correlatable {
        let detail = "oldSelf cannot be used on the uncorrelatable portion of the schema";
        report.invalid(&path.child("rule"), rule, detail);
    }
}
