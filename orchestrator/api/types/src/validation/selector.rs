//! Validation of label selectors.

use serde_json::Value;

use super::{Path, Report, items, metadata, text};
use crate::names;

/// Validates a LabelSelector object at any path.
pub(crate) fn label_selector(report: &mut Report, path: &Path<'_>, object: &Value) {
    metadata::labels(report, &path.child("matchLabels"), &object["matchLabels"]);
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
