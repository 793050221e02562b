//! Validation of label selectors.

use serde_json::Value;

use super::{Path, Report, items, metadata, text};
use crate::names;

/// Validates a LabelSelector object at any path.
pub(crate) fn validate_label_selector(report: &mut Report, path: &Path<'_>, object: &Value) {
    metadata::validate_labels(report, &path.child("matchLabels"), &object["matchLabels"]);
    for (index, expression) in items(object, "matchExpressions").iter().enumerate() {
        let list = path.child("matchExpressions");
        let path = list.index(index);
        let key = text(expression, "key");
        report.reasons(&path.child("key"), key, names::qualified_name(key));
        let values = items(expression, "values");
        match text(expression, "operator") {
            "In" | "NotIn" if values.is_empty() => {
                report.required(
                    &path.child("values"),
                    "must be specified when `operator` is 'In' or 'NotIn'",
                );
            }
            "In" | "NotIn" => {}
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                report.forbidden(&path.child("values"), detail);
            }
            "Exists" | "DoesNotExist" => {}
            other => {
                report.invalid(&path.child("operator"), other, "not a valid selector operator");
            }
        }
        for (index, value) in values.iter().filter_map(Value::as_str).enumerate() {
            report.reasons(&path.child("values").index(index), value, names::label_value(value));
        }
    }
}

/// Returns the deprecation notice of a node label.
pub(crate) fn deprecated_node_label(key: &str) -> Option<String> {
    let (version, replacement) = match key {
        "beta.kubernetes.io/arch" => (14, "kubernetes.io/arch"),
        "beta.kubernetes.io/os" => (14, "kubernetes.io/os"),
        "beta.kubernetes.io/instance-type" => (17, "node.kubernetes.io/instance-type"),
        "failure-domain.beta.kubernetes.io/region" => (17, "topology.kubernetes.io/region"),
        "failure-domain.beta.kubernetes.io/zone" => (17, "topology.kubernetes.io/zone"),
        "app.kubernetes.io/created-by" => return Some("deprecated since v1.9".to_owned()),
        "node-role.kubernetes.io/master" => {
            return Some(r#"use "node-role.kubernetes.io/control-plane" instead"#.to_owned());
        }
        _ => return None,
    };
    Some(format!("deprecated since v1.{version}; use {replacement:?} instead"))
}

/// Warns if `field` of `object` names a deprecated node label.
pub(crate) fn warn_of_node_label(
    report: &mut Report,
    path: &Path<'_>,
    object: &Value,
    field: &str,
) {
    let key = text(object, field);
    if let Some(notice) = deprecated_node_label(key) {
        report.warn(&path.child(field), &format!("{key} is {notice}"));
    }
}
