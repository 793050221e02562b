//! ResourceQuota: limits on the total resource usage of a namespace.
//!
//! [`crate::quota`] computes each object's usage.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::defaults::round_quantities;
use crate::names;
use crate::object::{at, ensure_map, list_at};
use crate::quantity::Quantity;
use crate::requirements::amounts;
use crate::resource::{ResourceDefinition, Rules, Subresource};
use crate::table::{AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, entries, items, resources, text};

/// The API resource `resourcequotas`.
pub const RESOURCE: GroupResource = GroupResource::new("", "resourcequotas");

const SCOPES: [&str; 7] = [
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
/// Scopes that exclude each other.
const OPPOSITES: [[&str; 2]; 2] =
    [["BestEffort", "NotBestEffort"], ["NotTerminating", "Terminating"]];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        returns_deleted: true,
        ..ResourceDefinition::new(RESOURCE, "ResourceQuota", ResourceQuota).short(&["quota"])
    }
}

struct ResourceQuota;

impl Rules for ResourceQuota {
    fn set_defaults(&self, object: &mut Value) {
        for field in ["spec", "status"] {
            if let Some(Value::Object(map)) = object.get_mut(field) {
                round_quantities(map, &["hard", "used"]);
            }
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        validate_quantities(report, &path.child("hard"), spec, "hard");
        validate_scopes(report, &path, spec);
        let Some(old) = old else { return warn_of_requests_above_limits(report, spec) };
        let set = |spec| items(spec, "scopes").iter().map(Value::as_str).collect::<BTreeSet<_>>();
        if set(spec) != set(&old["spec"]) {
            report.invalid(&path.child("scopes"), items(spec, "scopes"), "field is immutable");
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let path = Path::Root.child("status");
        for field in ["hard", "used"] {
            validate_quantities(report, &path.child(field), at(object, &["status"]), field);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Request", "Used and hard quota for requests and object counts."),
            string("Limit", "Used and hard quota for limits."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let used = amounts(at(object, &["status", "used"]));
        let hard = amounts(at(object, &["status", "hard"]));
        let format_usage = |is_limit: bool| {
            let selected = hard.iter().filter(|(name, _)| name.starts_with("limits.") == is_limit);
            let entries = selected.map(|(name, hard)| {
                let used = used.get(name).copied().unwrap_or(Quantity::ZERO);
                format!("{name}: {used}/{hard}")
            });
            Value::from(entries.collect::<Vec<_>>().join(", "))
        };
        vec![name(object), format_usage(false), format_usage(true), age_cell(object, now)]
    }
}

fn validate_quantities(report: &mut Report, path: &Path<'_>, object: &Value, field: &str) {
    for (name, amount) in entries(object, field) {
        let path = path.key(name);
        report.reasons(&path, name, names::qualified_name(name));
        if !name.contains('/') && !resources::is_standard_for_quota(name) {
            report.ratcheted().invalid(&path, name, "must be a standard resource for quota");
        }
        resources::validate_amount(report.ratcheted(), &path, name, amount);
    }
}

/// Warns if the quota for a resource's requests exceeds the quota for its limits.
fn warn_of_requests_above_limits(report: &mut Report, spec: &Value) {
    let hard = amounts(&spec["hard"]);
    for resource in ["cpu", "memory", "ephemeral-storage"] {
        let request = hard
            .get_key_value(&format!("requests.{resource}"))
            .or_else(|| hard.get_key_value(resource));
        if let Some((name, request)) = request
            && let Some(limit) = hard.get(&format!("limits.{resource}"))
            && request > limit
        {
            let limit = format!("limits.{resource} ({limit})");
            report.warn(
                &Path::Root,
                &format!("ResourceQuota {name} ({request}) should be less than {limit}"),
            );
        }
    }
}

fn validate_scopes(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let list = path.child("scopes");
    let scopes = items(spec, "scopes");
    scopes.iter().for_each(|scope| validate_scope_name(report, &list, scope));
    validate_scope_set(report, &list, &scopes.iter().filter_map(Value::as_str).collect(), spec);
    let list = path.child("scopeSelector.matchExpressions");
    let expressions = list_at(spec, &["scopeSelector", "matchExpressions"]);
    expressions.iter().for_each(|expression| validate_scope_expression(report, &list, expression));
    validate_scope_set(
        report,
        &list,
        &expressions.iter().map(|expression| text(expression, "scopeName")).collect(),
        spec,
    );
}

fn validate_scope_name(report: &mut Report, path: &Path<'_>, scope: &Value) {
    if !SCOPES.iter().any(|supported| scope == supported) {
        report.invalid(
            path,
            scope.clone(),
            &format!("unsupported scope; use one of {}", SCOPES.join(", ")),
        );
    }
}

/// Rejects scopes that exclude each other, or that do not apply to a limited resource.
fn validate_scope_set(report: &mut Report, path: &Path<'_>, scopes: &BTreeSet<&str>, spec: &Value) {
    for pair in OPPOSITES.iter().filter(|pair| pair.iter().all(|scope| scopes.contains(scope))) {
        report.invalid(path, pair.as_slice(), "conflicting scopes");
    }
    for scope in SCOPES.into_iter().filter(|scope| scopes.contains(scope)) {
        for (name, _) in
            entries(spec, "hard").filter(|(name, _)| resources::is_standard_for_quota(name))
        {
            let is_compute = matches!(name.rsplit('.').next(), Some("cpu" | "memory"));
            let is_supported = match scope {
                "VolumeAttributesClass" => {
                    matches!(name, "persistentvolumeclaims" | "requests.storage")
                }
                "BestEffort" => name == "pods",
                _ => name == "pods" || is_compute,
            };
            if !is_supported {
                report.invalid(
                    path,
                    scope,
                    &format!("unsupported scope applied to resource {name}"),
                );
            }
        }
    }
}

fn validate_scope_expression(report: &mut Report, path: &Path<'_>, expression: &Value) {
    validate_scope_name(report, &path.child("scopeName"), &expression["scopeName"]);
    let operator = text(expression, "operator");
    let values = items(expression, "values");
    let scope = text(expression, "scopeName");
    if SCOPES.contains(&scope)
        && !matches!(scope, "PriorityClass" | "VolumeAttributesClass")
        && operator != "Exists"
    {
        let detail = "must be 'Exists' when scope is any of Terminating, NotTerminating, BestEffort, NotBestEffort or CrossNamespacePodAffinity";
        report.invalid(&path.child("operator"), operator, detail);
    }
    match operator {
        "In" | "NotIn" if values.is_empty() => {
            let detail =
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
            report.required(&path.child("values"), detail);
        }
        "In" | "NotIn" => {}
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let detail =
                "must be no value when `operator` is 'Exists' or 'DoesNotExist' for scope selector";
            report.invalid(&path.child("values"), values.to_vec(), detail);
        }
        "Exists" | "DoesNotExist" => {}
        other => report.invalid(&path.child("operator"), other, "not a valid selector operator"),
    }
}
