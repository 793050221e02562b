//! Validation of the devices in a ResourceSlice. The limits are those of Kubernetes.

use serde_json::Value;

use crate::kinds::resource::device_class::LIST_MAX;
use crate::kinds::storage::csi_driver;
use crate::validation::{Path, Report, entries, items};
use crate::{names, quantity};

pub(crate) const TAINT_EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

pub(super) fn validate(report: &mut Report, path: &Path<'_>, device: &Value) {
    let count = entries(device, "attributes").chain(entries(device, "capacity")).count();
    if count > LIST_MAX {
        report.invalid(
            path,
            count,
            &format!("may have at most {LIST_MAX} attributes and capacities"),
        );
    }
    for (name, value) in entries(device, "attributes") {
        let map = path.child("attributes");
        validate_attribute_name(report, &map.key(name), name);
        validate_attribute(report, &map.key(name), value);
    }
    for (name, capacity) in entries(device, "capacity") {
        let map = path.child("capacity");
        let path = map.key(name);
        validate_attribute_name(report, &path, name);
        let path = path.child("requestPolicy");
        if device["allowMultipleAllocations"] == true {
            validate_request_policy(report, &path, &capacity["requestPolicy"], &capacity["value"]);
        } else if !capacity["requestPolicy"].is_null() {
            report.forbidden(&path, "allowMultipleAllocations must be true");
        }
    }
    report.max_items(path, device, "taints", 16);
    report.check_each(path, device, "taints", |report, path, taint| {
        report.syntax(&path.child("key"), &taint["key"], names::qualified_name);
        report.syntax(&path.child("value"), &taint["value"], names::label_value);
        report.required_one_of(&path.child("effect"), &taint["effect"], &TAINT_EFFECTS);
    });
    report.max_items(path, device, "consumesCounters", 2);
    report.unique(path, device, "consumesCounters", Some("counterSet"));
    report.check_each(path, device, "consumesCounters", |report, path, consumption| {
        report.name(&path.child("counterSet"), &consumption["counterSet"], names::dns_label);
        validate_counters(report, path, consumption);
    });
    validate_binding_conditions(report, path, device);
}

pub(super) fn validate_counters(report: &mut Report, path: &Path<'_>, owner: &Value) {
    report.max_items(path, owner, "counters", LIST_MAX);
    let path = path.child("counters");
    if entries(owner, "counters").next().is_none() {
        report.required(&path, "");
    }
    for (name, _) in entries(owner, "counters") {
        report.reasons(&path.key(name), name, names::dns_label(name));
    }
}

/// Validates the name of an attribute or a capacity: a C identifier with an optional domain.
pub(crate) fn validate_attribute_name(report: &mut Report, path: &Path<'_>, name: &str) {
    let id = name.split_once('/').map_or(name, |(domain, id)| {
        report.reasons(path, domain, csi_driver::name_reasons(domain));
        id
    });
    if id.len() > 32 {
        report.too_long(path, "may not be more than 32 bytes");
    }
    if !id.starts_with(|first: char| !first.is_ascii_digit())
        || !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    {
        report.invalid(path, id, "must be a C identifier");
    }
}

fn validate_attribute(report: &mut Report, path: &Path<'_>, attribute: &Value) {
    match attribute.as_object().map_or(0, serde_json::Map::len) {
        0 => report.required(path, "exactly one value must be specified"),
        1 => {}
        _ => report.invalid(path, attribute.clone(), "exactly one value must be specified"),
    }
    for field in ["string", "version"] {
        report.max_bytes(path, attribute, field, 64);
    }
    if let Some(version) =
        attribute["version"].as_str().filter(|version| !is_semantic_version(version))
    {
        report.invalid(
            &path.child("version"),
            version,
            "must be a semantic version, such as 1.2.3",
        );
    }
}

fn is_semantic_version(version: &str) -> bool {
    let (version, build) = version.split_once('+').unwrap_or((version, "0"));
    let (core, prerelease) = version.split_once('-').unwrap_or((version, "0"));
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let is_identifier = |part: &str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let has_leading_zero = |part: &str| part.len() > 1 && part.starts_with('0') && is_digits(part);
    core.split('.').map(is_digits).eq([true; 3])
        && core
            .split('.')
            .chain(prerelease.split('.'))
            .all(|part| is_identifier(part) && !has_leading_zero(part))
        && build.split('.').all(is_identifier)
}

/// Validates a capacity's `requestPolicy`, which has either a list of valid values or a valid range.
fn validate_request_policy(report: &mut Report, path: &Path<'_>, policy: &Value, capacity: &Value) {
    let values = items(policy, "validValues");
    let range = &policy["validRange"];
    if values.is_empty() && range.is_null() {
        return;
    }
    report.exactly_one(path, policy, &["validValues", "validRange"]);
    let Some(default) = quantity::from_value(&policy["default"]) else {
        return report.required(&path.child("default"), "");
    };
    let capacity = quantity::from_value(capacity).unwrap_or_default();
    if range.is_null() {
        validate_valid_values(report, path, policy, default, capacity);
    } else {
        validate_valid_range(report, &path.child("validRange"), range, default, capacity);
    }
}

/// Requires the `validValues` of a request policy to ascend, fit the capacity and include the default.
fn validate_valid_values(
    report: &mut Report,
    path: &Path<'_>,
    policy: &Value,
    default: quantity::Quantity,
    capacity: quantity::Quantity,
) {
    report.max_items(path, policy, "validValues", 10);
    let values = items(policy, "validValues");
    let amounts: Vec<_> = values.iter().filter_map(quantity::from_value).collect();
    let list = path.child("validValues");
    for (index, amount) in amounts.iter().enumerate() {
        if *amount > capacity {
            report.invalid(&list.index(index), amount.to_string(), "must not exceed the capacity");
        }
        if amounts[..index].last() == Some(amount) {
            report.duplicate(&list.index(index), amount.to_string());
        }
    }
    if !amounts.is_sorted() || !amounts.contains(&default) {
        report.invalid(&path.child("validValues"), values, "must ascend and include the default");
    }
}

/// Requires the `validRange` of a request policy to fit the capacity, and its steps to reach the default and the
/// maximum.
fn validate_valid_range(
    report: &mut Report,
    path: &Path<'_>,
    range: &Value,
    default: quantity::Quantity,
    capacity: quantity::Quantity,
) {
    let [min, max, step] = ["min", "max", "step"].map(|field| quantity::from_value(&range[field]));
    let Some(min) = min else { return report.required(&path.child("min"), "") };
    let fits_step = |step: quantity::Quantity| {
        let is_multiple = |amount: quantity::Quantity| {
            (amount - min).value().checked_rem(step.value()) == Some(0)
        };
        min + step <= capacity && is_multiple(default) && max.is_none_or(is_multiple)
    };
    for (field, is_valid, detail) in [
        ("min", min <= default && min <= capacity, "must not exceed the default or the capacity"),
        (
            "max",
            max.is_none_or(|max| default <= max && max <= capacity),
            "must be between the default and the capacity",
        ),
        (
            "step",
            step.is_none_or(fits_step),
            "must fit the capacity, and lead from min to the default and to max",
        ),
    ] {
        if !is_valid {
            report.invalid(&path.child(field), range[field].clone(), detail);
        }
    }
}

/// Validates the binding conditions of a device or an allocation result.
pub(crate) fn validate_binding_conditions(report: &mut Report, path: &Path<'_>, owner: &Value) {
    const MAX: usize = 4;
    let success = "bindingConditions";
    let failure = "bindingFailureConditions";
    for (list, other) in [(success, failure), (failure, success)] {
        report.max_items(path, owner, list, MAX);
        report.unique(path, owner, list, None);
        report.check_each(path, owner, list, |report, path, condition| {
            report.syntax(path, condition, names::qualified_name);
            if list == failure
                && items(owner, success).iter().take(MAX).any(|other| other == condition)
            {
                report.invalid(path, condition.clone(), "must not also be in bindingConditions");
            }
        });
        if items(owner, list).is_empty() && !items(owner, other).is_empty() {
            report.invalid(&path.child(list), Value::Null, &format!("is required with {other}"));
        }
    }
}
