//! Validation of a container's environment variables.

use serde_json::Value;

use crate::validation::{Path, Report, items, text};
use crate::{names, quantity};

/// Pod fields that the downward API exposes as environment variables.
const FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// Pod fields that the downward API exposes as files.
pub(super) const FILE_FIELDS: [&str; 5] = [
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];
/// Container resources that the downward API exposes as environment variables.
const RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

pub(super) fn validate_variables(report: &mut Report, list: &Path<'_>, container: &Value) {
    for (index, variable) in items(container, "env").iter().enumerate() {
        let path = list.index(index);
        let name = text(variable, "name");
        if name.is_empty() {
            report.required(&path.child("name"), "");
        } else {
            report.reasons(&path.child("name"), name, names::environment_variable(name));
        }
        let source = &variable["valueFrom"];
        if !source.is_null() {
            validate_value_from(report, &path.child("valueFrom"), text(variable, "value"), source);
        }
    }
}

/// Validates a variable's `valueFrom`, which must have exactly one source and excludes `value`.
fn validate_value_from(report: &mut Report, path: &Path<'_>, value: &str, source: &Value) {
    let supported = ["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef"];
    let set_fields: Vec<&str> =
        supported.into_iter().filter(|field| !source[*field].is_null()).collect();
    if !source["fileKeyRef"].is_null() {
        report.reject_unimplemented(&path.child("fileKeyRef"));
        return;
    }
    if set_fields.is_empty() {
        let detail = "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`";
        report.invalid(path, "", detail);
    } else if !value.is_empty() {
        report.invalid(path, "", "may not be specified when `value` is not empty");
    } else if set_fields.len() > 1 {
        report.invalid(path, "", "may not have more than one field specified at a time");
    }
    for field in set_fields {
        let path = path.child(field);
        let source = &source[field];
        match field {
            "fieldRef" => {
                validate_api_version(report, &path, source);
                validate_field_reference(report, &path, source, &FIELDS);
            }
            "resourceFieldRef" => validate_resource_reference(report, &path, source),
            _ => validate_key_reference(report, &path, source),
        }
    }
}

/// Rejects a fieldRef in another API version than `v1`.
pub(super) fn validate_api_version(report: &mut Report, path: &Path<'_>, source: &Value) {
    if source["apiVersion"] != "v1" {
        report.ratcheted().reject_unimplemented_if_set(path, source, "apiVersion");
    }
}

/// Validates a fieldRef to one of `fields`, or to one label or annotation, as in `metadata.labels['a']`.
pub(super) fn validate_field_reference(
    report: &mut Report,
    path: &Path<'_>,
    source: &Value,
    fields: &[&str],
) {
    let field_path = path.child("fieldPath");
    let field = text(source, "fieldPath");
    match field.strip_suffix("']").and_then(|subscripted| subscripted.split_once("['")) {
        Some(("metadata.labels", key)) => report.reasons(path, key, names::qualified_name(key)),
        Some(("metadata.annotations", key)) => {
            report.reasons(path, key, names::qualified_name(&key.to_lowercase()));
        }
        Some((map, _)) => report.invalid(&field_path, map, "does not support subscript"),
        None if field.is_empty() => report.required(&field_path, ""),
        None if FIELDS.contains(&field) => {
            report.ratcheted().one_of(&field_path, &field.into(), fields);
        }
        None if FILE_FIELDS.contains(&field) => report.one_of(&field_path, &field.into(), fields),
        None => {
            let detail = format!("error converting fieldPath: field label not supported: {field}");
            report.invalid(&field_path, field, &detail);
        }
    }
}

pub(super) fn validate_resource_reference(report: &mut Report, path: &Path<'_>, source: &Value) {
    let resource = text(source, "resource");
    if !["limits.hugepages-", "requests.hugepages-"]
        .iter()
        .any(|prefix| resource.starts_with(prefix))
    {
        report.required_one_of(&path.child("resource"), &source["resource"], &RESOURCES);
    }
    let Some(divisor) =
        quantity::from_value(&source["divisor"]).filter(|divisor| !divisor.is_zero())
    else {
        return;
    };
    let units = if resource.ends_with(".cpu") {
        "1m, 1"
    } else {
        "1, 1k, 1M, 1G, 1T, 1P, 1E, 1Ki, 1Mi, 1Gi, 1Ti, 1Pi, 1Ei"
    };
    let divisor = divisor.to_string();
    if !units.split(", ").any(|unit| unit == divisor) {
        report.ratcheted().invalid(
            &path.child("divisor"),
            divisor,
            &format!("must be one of {units} for {resource}"),
        );
    }
}

fn validate_key_reference(report: &mut Report, path: &Path<'_>, source: &Value) {
    let names_report =
        if text(source, "name").is_empty() { &mut *report } else { report.ratcheted() };
    names_report.syntax(&path.child("name"), &source["name"], names::dns_subdomain);
    let key = text(source, "key");
    if key.is_empty() {
        report.required(&path.child("key"), "");
    } else {
        report.reasons(&path.child("key"), key, names::config_key(key));
    }
}

/// Validates a container's `envFrom`.
pub(super) fn validate_sources(report: &mut Report, list: &Path<'_>, container: &Value) {
    for (index, source) in items(container, "envFrom").iter().enumerate() {
        let path = list.index(index);
        let prefix = text(source, "prefix");
        if !prefix.is_empty() {
            report.reasons(&path.child("prefix"), prefix, names::environment_variable(prefix));
        }
        let set_fields: Vec<&str> = ["configMapRef", "secretRef"]
            .into_iter()
            .filter(|field| !source[*field].is_null())
            .collect();
        match set_fields.as_slice() {
            [] => report.invalid(list, "", "must specify one of: `configMapRef` or `secretRef`"),
            [field] if text(&source[*field], "name").is_empty() => {
                report.required(&path.child(field).child("name"), "");
            }
            [field] => report.ratcheted().syntax(
                &path.child(field).child("name"),
                &source[*field]["name"],
                names::dns_subdomain,
            ),
            _ => report.invalid(list, "", "may not have more than one field specified at a time"),
        }
    }
}
