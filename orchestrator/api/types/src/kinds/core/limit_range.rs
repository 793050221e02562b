//! LimitRange: per-container and per-pod resource bounds and defaults in a namespace.

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::GroupResource;
use crate::defaults::{list_items_mut, round_quantities};
use crate::names;
use crate::object::{child_mut, ensure_map, list_at, str_at};
use crate::quantity::Quantity;
use crate::requirements::{HUGE_PAGES, amounts};
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{Column, NAME, name};
use crate::validation::{Path, Report, entries, resources, text};

/// The API resource `limitranges`.
pub const RESOURCE: GroupResource = GroupResource::new("", "limitranges");

/// The quantity fields of a LimitRange item in ascending order: a field's value may not exceed that of a later field.
const ORDER: [(&str, &str); 4] =
    [("min", "min"), ("defaultRequest", "default request"), ("default", "default"), ("max", "max")];

const LISTS: [&str; 5] = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::new(RESOURCE, "LimitRange", LimitRange).short(&["limits"])
}

struct LimitRange;

impl Rules for LimitRange {
    /// For containers, the default limit falls back to max, and the default request to the default limit or else to
    /// min.
    fn set_defaults(&self, object: &mut Value) {
        for limit in list_items_mut(child_mut(ensure_map(object), "spec"), "limits") {
            round_quantities(limit, &LISTS);
            if limit.get("type").is_some_and(|limit_type| limit_type == "Container") {
                fill(limit, "default", "max");
                fill(limit, "defaultRequest", "default");
                fill(limit, "defaultRequest", "min");
            }
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let list = path.child("limits");
        let mut seen: Vec<&str> = Vec::new();
        for (index, limit) in list_at(object, &["spec", "limits"]).iter().enumerate() {
            let path = list.index(index);
            let limit_type = text(limit, "type");
            if seen.contains(&limit_type) {
                report.duplicate(&path.child("type"), limit_type);
            }
            seen.push(limit_type);
            validate_limit(report, &path, limit_type, limit);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, Column::new("date", "Created At", "Creation time.")]
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        let created = str_at(object, &["metadata", "creationTimestamp"]).unwrap_or_default();
        vec![name(object), json!(created)]
    }
}

/// Copies the quantities that `field` lacks from the field `from`.
fn fill(limit: &mut Map<String, Value>, field: &str, from: &str) {
    let Some(Value::Object(source)) = limit.get(from).cloned() else { return };
    let target = child_mut(limit, field);
    for (name, amount) in source {
        target.entry(name).or_insert(amount);
    }
}

/// Validates one item of `spec.limits`.
fn validate_limit(report: &mut Report, path: &Path<'_>, limit_type: &str, limit: &Value) {
    report.reasons(&path.child("type"), limit_type, names::qualified_name(limit_type));
    if !limit_type.contains('/')
        && !["Container", "PersistentVolumeClaim", "Pod"].contains(&limit_type)
    {
        report.invalid(
            &path.child("type"),
            limit_type,
            "must be a standard limit type or fully qualified",
        );
    }
    let check_name = if limit_type == "Pod" || limit_type == "Container" {
        resources::validate_container_name
    } else {
        resources::validate_any_name
    };
    for list in LISTS {
        entries(limit, list)
            .for_each(|(name, _)| check_name(report, &path.child(list).key(name), name));
    }
    if limit_type == "PersistentVolumeClaim"
        && limit["min"]["storage"].is_null()
        && limit["max"]["storage"].is_null()
    {
        report
            .required(&path.child("limits"), "either minimum or maximum storage value is required");
    }
    if limit_type == "Pod" {
        for field in ["default", "defaultRequest"] {
            if !limit[field].is_null() {
                report.forbidden(&path.child(field), "may not be specified when `type` is 'Pod'");
            }
        }
    }
    validate_order(report, path, limit);
    validate_overcommit(report, path, limit);
}

/// Checks that each resource's amounts ascend as in [`ORDER`].
fn validate_order(report: &mut Report, path: &Path<'_>, limit: &Value) {
    let bounds = ORDER.map(|(field, label)| (field, label, amounts(&limit[field])));
    for (index, (field, lower_label, lower)) in bounds.iter().enumerate() {
        for (upper_field, upper_label, upper) in &bounds[index + 1..] {
            // A default outside the bounds is the error, not the bound.
            let field = if *field == "min" && *upper_field != "max" { upper_field } else { field };
            for (name, low) in lower {
                let Some(high) = upper.get(name).filter(|high| *low > **high) else { continue };
                let detail =
                    format!("{lower_label} value {low} is greater than {upper_label} value {high}");
                report.invalid(&path.child(field).key(name), low.to_string(), &detail);
            }
        }
    }
}

/// Checks the gap between requests and limits: the defaults of resources that cannot be overcommitted, and
/// `maxLimitRequestRatio`.
fn validate_overcommit(report: &mut Report, path: &Path<'_>, limit: &Value) {
    let [min, requests, limits, max] = ORDER.map(|(field, _)| amounts(&limit[field]));
    for (name, request) in requests {
        let is_exact = !resources::is_native(&name) || name.starts_with(HUGE_PAGES);
        if is_exact && limits.get(&name).is_some_and(|limit| *limit != request) {
            let detail =
                "must equal the default limit, because the resource cannot be overcommitted";
            report.invalid(&path.child("defaultRequest").key(&name), request.to_string(), detail);
        }
    }
    for (name, ratio) in amounts(&limit["maxLimitRequestRatio"]) {
        let milli = |amount: &Quantity| i128::from(amount.milli_value());
        if let (Some(min), Some(max)) = (min.get(&name), max.get(&name))
            && milli(&ratio).saturating_mul(milli(min)) > milli(max).saturating_mul(1000)
        {
            report.invalid(
                &path.child("maxLimitRequestRatio").key(&name),
                ratio.to_string(),
                &format!("ratio {ratio} is greater than max/min"),
            );
        }
        if ratio < Quantity::from_value(1) {
            let path = path.child("maxLimitRequestRatio");
            report.invalid(
                &path.key(&name),
                ratio.to_string(),
                &format!("ratio {ratio} is less than 1"),
            );
        }
    }
}
