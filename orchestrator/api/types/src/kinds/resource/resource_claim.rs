//! ResourceClaim (Dynamic Resource Allocation): a request for devices.

mod status;

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::device_class::{LIST_MAX, validate_configuration, validate_selectors};
use super::resource_slice::device::{TAINT_EFFECTS, validate_attribute_name};
use crate::defaults::{list_items_mut, nonzero, text as text_or};
use crate::object::{child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, names};

/// The API resource `resourceclaims.resource.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("resource.k8s.io", "resourceclaims");

const MERGE: &[MergeMarker] = &[("ResourceClaimStatus", "reservedFor", by("uid"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        returns_deleted: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "ResourceClaim", ResourceClaim)
    }
}

struct ResourceClaim;

impl Rules for ResourceClaim {
    fn set_defaults(&self, object: &mut Value) {
        spec_defaults(child_mut(ensure_map(object), "spec"));
        if let Some(Value::Object(devices)) = object.pointer_mut("/status/allocation/devices") {
            for result in list_items_mut(devices, "results") {
                list_items_mut(result, "tolerations")
                    .for_each(|toleration| text_or(toleration, "operator", "Equal"));
            }
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        if let Some(old) = old {
            report.immutable(&path, &object["spec"], &old["spec"]);
        }
        validate_spec(report, &path, &object["spec"]);
    }

    fn validate_subresource(&self, report: &mut Report, _: &str, object: &Value, old: &Value) {
        status::validate(report.ratcheted(), object, old);
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("State", "Allocation and reservation state."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let status = &object["status"];
        let state = match (&status["allocation"], items(status, "reservedFor")) {
            (Value::Null, _) => "pending",
            (_, []) => "allocated",
            _ => "allocated,reserved",
        };
        vec![name(object), state.into(), age_cell(object, now)]
    }
}

pub(super) fn spec_defaults(spec: &mut Map<String, Value>) {
    let set_request_defaults = |request: &mut Map<String, Value>| {
        list_items_mut(request, "tolerations")
            .for_each(|toleration| text_or(toleration, "operator", "Equal"));
        text_or(request, "allocationMode", "ExactCount");
        if request["allocationMode"] == "ExactCount" {
            nonzero(request, "count", 1);
        }
    };
    for request in list_items_mut(child_mut(spec, "devices"), "requests") {
        request
            .get_mut("exactly")
            .and_then(Value::as_object_mut)
            .into_iter()
            .for_each(set_request_defaults);
        list_items_mut(request, "firstAvailable").for_each(set_request_defaults);
    }
}

pub(super) fn validate_spec(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let path = path.child("devices");
    let devices = &spec["devices"];
    validate_names(report, &path, devices, "requests");
    report.check_each(&path, devices, "requests", |report, path, request| {
        if request.get("exactly").is_some() && request.get("firstAvailable").is_some() {
            report.invalid(path, Value::Null, "exactly one of exactly, firstAvailable must be set");
        } else {
            report.exactly_one(path, request, &["exactly", "firstAvailable"]);
        }
        if let Some(exactly) = request.get("exactly") {
            validate_device_request(report, &path.child("exactly"), exactly);
        }
        validate_names(report, path, request, "firstAvailable");
        report.max_items(path, request, "firstAvailable", 8);
        report.check_each(path, request, "firstAvailable", validate_device_request);
    });
    for list in ["requests", "constraints", "config"] {
        report.max_items(&path, devices, list, LIST_MAX);
    }
    report.check_each(&path, devices, "constraints", validate_constraint);
    report.check_each(&path, devices, "config", validate_configuration);
    for list in ["constraints", "config"] {
        report.check_each(&path, devices, list, |report, path, item| {
            validate_request_references(report, path, item, spec);
        });
    }
}

fn validate_constraint(report: &mut Report, path: &Path<'_>, constraint: &Value) {
    let fields = ["matchAttribute", "distinctAttribute"];
    report.exactly_one(path, constraint, &fields);
    for field in fields {
        let Some(name) = constraint[field].as_str() else { continue };
        if name.is_empty() {
            report.required(&path.child(field), "");
            continue;
        }
        validate_attribute_name(report, &path.child(field), name);
        if !name.contains('/') {
            report.invalid(&path.child(field), name, "must include a domain");
        }
    }
}

/// Validates the field `requests` of a constraint or a configuration.
fn validate_request_references(report: &mut Report, path: &Path<'_>, owner: &Value, spec: &Value) {
    report.max_items(path, owner, "requests", LIST_MAX);
    report.unique(path, owner, "requests", None);
    report.check_each(path, owner, "requests", |report, path, name| {
        validate_request_reference(report, path, name, spec);
    });
}

/// Requires `name` to be a request of the claim, or `request/subrequest` with one of its `firstAvailable` alternatives.
fn validate_request_reference(report: &mut Report, path: &Path<'_>, name: &Value, spec: &Value) {
    let name = name.as_str().unwrap_or_default();
    let mut levels = name.splitn(2, '/').zip(["requests", "firstAvailable"]);
    let request = levels.try_fold(&spec["devices"], |parent, (name, list)| {
        items(parent, list).iter().take(LIST_MAX).find(|request| request["name"] == name)
    });
    if request.is_none() {
        report.invalid(
            path,
            name,
            "must name a request of the claim, as `request` or `request/subrequest`",
        );
    }
}

fn validate_toleration(report: &mut Report, path: &Path<'_>, toleration: &Value) {
    report.syntax_if_set(&path.child("key"), &toleration["key"], names::qualified_name);
    report.one_of(&path.child("operator"), &toleration["operator"], &["Equal", "Exists"]);
    report.one_of(&path.child("effect"), &toleration["effect"], &TAINT_EFFECTS);
    report.syntax(&path.child("value"), &toleration["value"], names::label_value);
    if toleration["operator"] == "Exists" && !text(toleration, "value").is_empty() {
        report.invalid(
            &path.child("value"),
            text(toleration, "value"),
            "must be empty for operator `Exists`",
        );
    }
}

/// Validates the `exactly` of a request, or one of its `firstAvailable` alternatives.
fn validate_device_request(report: &mut Report, path: &Path<'_>, request: &Value) {
    report.name(&path.child("deviceClassName"), &request["deviceClassName"], names::dns_subdomain);
    report.one_of(
        &path.child("allocationMode"),
        &request["allocationMode"],
        &["All", "ExactCount"],
    );
    report.positive(&path.child("count"), &request["count"]);
    if request["allocationMode"] == "All" && !request["count"].is_null() {
        report.invalid(
            &path.child("count"),
            request["count"].clone(),
            "must not be specified when allocationMode is 'All'",
        );
    }
    report.check_each(path, request, "tolerations", validate_toleration);
    validate_selectors(report, path, request);
    report.reject_unimplemented_if_set(path, request, "derivedAttributes");
}

/// Requires a unique name on each list item.
pub(super) fn validate_names(report: &mut Report, path: &Path<'_>, owner: &Value, list: &str) {
    report.unique(path, owner, list, Some("name"));
    report.check_each(path, owner, list, |report, path, item| {
        let check = if list == "sharedCounters" { Report::name } else { Report::syntax };
        check(report, &path.child("name"), &item["name"], names::dns_label);
    });
}
