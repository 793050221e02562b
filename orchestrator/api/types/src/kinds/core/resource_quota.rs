//! ResourceQuota: limits on the total resource usage of a namespace.
//!
//! [`crate::quota`] computes each object's usage.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::names;
use crate::object::{at, list_at, map_of};
use crate::quantity::{self, Quantity};
use crate::requirements::amounts;
use crate::resource::{ResourceDefinition, Rules, Subresource};
use crate::table::{AGE, Column, NAME, name, since_creation, string};
use crate::validation::{Path, Report, entries, items, text};

/// `resourcequotas`
pub const RESOURCE: GroupResource = GroupResource::new("", "resourcequotas");

const SCOPES: [&str; 6] = [
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
];
/// Scopes that exclude each other.
const OPPOSITES: [[&str; 2]; 2] =
    [["BestEffort", "NotBestEffort"], ["NotTerminating", "Terminating"]];
/// Resources that require integer quantities.
const INTEGER_RESOURCES: [&str; 9] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];
const COMPUTE: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        ..ResourceDefinition::new(RESOURCE, "ResourceQuota", ResourceQuota).short(&["quota"])
    }
}

struct ResourceQuota;

impl Rules for ResourceQuota {
    fn prepare_create(&self, object: &mut Value) {
        map_of(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        quantities(report, &path.child("hard"), spec, "hard");
        scopes(report, &path, spec);
        if let Some(old) = old {
            let (new, old) = (at(object, &["spec", "scopes"]), at(old, &["spec", "scopes"]));
            report.immutable(&path.child("scopes"), new, old);
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let path = Path::Root.child("status");
        for field in ["hard", "used"] {
            quantities(report, &path.child(field), at(object, &["status"]), field);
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
        let list = |limits: bool| {
            let wanted = hard.iter().filter(|(name, _)| name.starts_with("limits.") == limits);
            let each = wanted.map(|(name, hard)| {
                let used = used.get(name).copied().unwrap_or(Quantity::ZERO);
                format!("{name}: {used}/{hard}")
            });
            Value::from(each.collect::<Vec<_>>().join(", "))
        };
        vec![name(object), list(false), list(true), since_creation(object, now)]
    }
}

fn quantities(report: &mut Report, path: &Path<'_>, object: &Value, field: &str) {
    for (name, amount) in entries(object, field) {
        let path = path.key(name);
        report.reasons(&path, name, names::qualified_name(name));
        if !name.contains('/') && !is_standard(name) {
            report.invalid(&path, name, "must be a standard resource for quota");
        }
        let Some(quantity) = quantity::of(amount) else { continue };
        if quantity.is_negative() {
            report.invalid(&path, amount.clone(), "must be greater than or equal to 0");
        }
        if (INTEGER_RESOURCES.contains(&name) || name.starts_with("count/")) && !quantity.is_whole()
        {
            report.invalid(&path, amount.clone(), "must be an integer");
        }
    }
}

fn is_standard(name: &str) -> bool {
    let bounded = name.strip_prefix("requests.").or_else(|| name.strip_prefix("limits."));
    let compute = bounded.unwrap_or(name);
    INTEGER_RESOURCES.contains(&name)
        || COMPUTE.contains(&compute)
        || name == "requests.storage"
        || compute.starts_with("hugepages-")
}

fn scopes(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let given = items(spec, "scopes");
    for (index, scope) in given.iter().enumerate() {
        let list = path.child("scopes");
        report.one_of(&list.index(index), scope, &SCOPES);
    }
    let has = |name: &&str| given.iter().any(|scope| scope == *name);
    if OPPOSITES.iter().any(|pair| pair.iter().all(has)) {
        report.invalid(&path.child("scopes"), given.to_vec(), "conflicting scopes");
    }
    let selector = path.child("scopeSelector");
    let expressions = list_at(spec, &["scopeSelector", "matchExpressions"]);
    for (index, expression) in expressions.iter().enumerate() {
        let list = selector.child("matchExpressions");
        expression_of_scope(report, &list.index(index), expression);
    }
}

fn expression_of_scope(report: &mut Report, path: &Path<'_>, expression: &Value) {
    report.one_of(&path.child("scopeName"), &expression["scopeName"], &SCOPES);
    let (operator, values) = (text(expression, "operator"), items(expression, "values"));
    if text(expression, "scopeName") != "PriorityClass" && operator != "Exists" {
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
