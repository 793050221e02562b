//! ResourceClaim (Dynamic Resource Allocation): a request for devices.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::device_class::selectors;
use crate::defaults::{each, nonzero, text as text_or};
use crate::object::{child_mut, map_of};
use crate::resource::{ResourceDefinition, Rules, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, name, since_creation, string};
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, names};

/// `resourceclaims.resource.k8s.io`
pub const RESOURCE: GroupResource = GroupResource::new("resource.k8s.io", "resourceclaims");

const MERGE: &[MergeMarker] = &[("ResourceClaimStatus", "reservedFor", by("uid"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        returns_deleted: true,
        merge_marks: MERGE,
        ..ResourceDefinition::new(RESOURCE, "ResourceClaim", ResourceClaim)
    }
}

struct ResourceClaim;

impl Rules for ResourceClaim {
    fn set_defaults(&self, object: &mut Value) {
        spec_defaults(child_mut(map_of(object), "spec"));
    }

    fn prepare_create(&self, object: &mut Value) {
        map_of(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        match old {
            Some(old) => report.immutable(&path, &object["spec"], &old["spec"]),
            None => validate_spec(report, &path, &object["spec"]),
        }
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
        vec![name(object), state.into(), since_creation(object, now)]
    }
}

pub(super) fn spec_defaults(spec: &mut Map<String, Value>) {
    let one_device = |choice: &mut Map<String, Value>| {
        text_or(choice, "allocationMode", "ExactCount");
        if choice["allocationMode"] == "ExactCount" {
            nonzero(choice, "count", 1);
        }
    };
    for request in each(child_mut(spec, "devices"), "requests") {
        request.get_mut("exactly").and_then(Value::as_object_mut).into_iter().for_each(one_device);
        each(request, "firstAvailable").for_each(one_device);
    }
}

pub(super) fn validate_spec(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let path = path.child("devices");
    let (list, requests) = (path.child("requests"), items(&spec["devices"], "requests"));
    named(report, &list, requests);
    for (index, request) in requests.iter().enumerate() {
        let path = list.index(index);
        report.exactly_one(&path, request, &["exactly", "firstAvailable"]);
        if let Some(exactly) = request.get("exactly") {
            choice(report, &path.child("exactly"), exactly);
        }
        let (list, choices) = (path.child("firstAvailable"), items(request, "firstAvailable"));
        named(report, &list, choices);
        choices.iter().enumerate().for_each(|(index, it)| choice(report, &list.index(index), it));
    }
}

fn choice(report: &mut Report, path: &Path<'_>, choice: &Value) {
    report.name(&path.child("deviceClassName"), &choice["deviceClassName"], names::dns_subdomain);
    report.one_of(&path.child("allocationMode"), &choice["allocationMode"], &["All", "ExactCount"]);
    report.positive(&path.child("count"), &choice["count"]);
    selectors(report, path, choice);
    // Admin access is limited to namespaces labelled by an administrator, and that check is not implemented.
    if choice["adminAccess"] == true {
        report.not_yet(&path.child("adminAccess"));
    }
}

/// Requires a unique name on each list item.
pub(super) fn named(report: &mut Report, list: &Path<'_>, all: &[Value]) {
    let mut seen = BTreeSet::new();
    for (index, item) in all.iter().enumerate() {
        let path = list.index(index);
        report.name(&path.child("name"), &item["name"], names::dns_label);
        if !seen.insert(text(item, "name")) {
            report.duplicate(&path.child("name"), text(item, "name"));
        }
    }
}
