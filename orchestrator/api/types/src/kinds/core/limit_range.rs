//! LimitRange: per-container and per-pod resource bounds and defaults in a namespace.

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::GroupResource;
use crate::defaults::{each, round_quantities};
use crate::names;
use crate::object::{child_mut, list_at, map_of, str_at};
use crate::quantity::Quantity;
use crate::requirements::{HUGE_PAGES, ResourceAmounts, amounts};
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
    /// For containers, the default limit falls back to max, and the default request to the default limit or else to min.
    fn set_defaults(&self, object: &mut Value) {
        for limit in each(child_mut(map_of(object), "spec"), "limits") {
            round_quantities(limit, &LISTS);
            if limit.get("type").is_some_and(|of| of == "Container") {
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
            let of = text(limit, "type");
            if seen.contains(&of) {
                report.duplicate(&path.child("type"), of);
            }
            seen.push(of);
            one(report, &path, of, limit);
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

fn one(report: &mut Report, path: &Path<'_>, of: &str, limit: &Value) {
    report.reasons(&path.child("type"), of, names::qualified_name(of));
    if !of.contains('/') && !["Container", "PersistentVolumeClaim", "Pod"].contains(&of) {
        report.invalid(&path.child("type"), of, "must be a standard limit type or fully qualified");
    }
    let check_name = if of == "Pod" || of == "Container" {
        resources::container_name
    } else {
        resources::any_name
    };
    for list in LISTS {
        entries(limit, list)
            .for_each(|(name, _)| check_name(report, &path.child(list).key(name), name));
    }
    if of == "PersistentVolumeClaim"
        && limit["min"]["storage"].is_null()
        && limit["max"]["storage"].is_null()
    {
        report
            .required(&path.child("limits"), "either minimum or maximum storage value is required");
    }
    let known: Vec<(&str, &str, ResourceAmounts)> =
        ORDER.iter().map(|(field, words)| (*field, *words, amounts(&limit[*field]))).collect();
    if of == "Pod" {
        for field in ["default", "defaultRequest"] {
            if !limit[field].is_null() {
                report.forbidden(&path.child(field), "may not be specified when `type` is 'Pod'");
            }
        }
    }
    for (index, (field, words, lower)) in known.iter().enumerate() {
        for (upper_field, other, upper) in &known[index + 1..] {
            // A default outside the bounds is the error, not the bound.
            let field = if *field == "min" && *upper_field != "max" { upper_field } else { field };
            for (name, low) in lower {
                let Some(high) = upper.get(name).filter(|high| *low > **high) else { continue };
                let detail = format!("{words} value {low} is greater than {other} value {high}");
                report.invalid(&path.child(field).key(name), low.to_string(), &detail);
            }
        }
    }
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
