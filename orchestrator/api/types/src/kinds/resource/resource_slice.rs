//! ResourceSlice (Dynamic Resource Allocation): the devices that a driver publishes.

pub(super) mod device;

use jiff::Timestamp;
use serde_json::Value;

use super::device_class::validate_driver;
use super::resource_claim::validate_names;
use crate::kinds::core::pod;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::selector::Field;
use crate::table::{AGE, Column, NAME, age_cell, name, string, text};
use crate::validation::{Path, Report, items};
use crate::{GroupResource, names};

/// The API resource `resourceslices.resource.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("resource.k8s.io", "resourceslices");

/// The mutually exclusive fields that select the nodes with access to the devices.
const NODE_SELECTION_FIELDS: [&str; 4] =
    ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        returns_deleted: true,
        ..ResourceDefinition::new(RESOURCE, "ResourceSlice", ResourceSlice)
            .selectable(["spec.nodeName", "spec.driver"].map(Field::path).into())
    }
}

struct ResourceSlice;

impl Rules for ResourceSlice {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        validate_driver(report, &path, spec);
        validate_node_selection(report, &path, spec, &NODE_SELECTION_FIELDS);
        let terms = items(&spec["nodeSelector"], "nodeSelectorTerms");
        if !spec["nodeSelector"].is_null() && terms.len() != 1 {
            report.invalid(
                &path.child("nodeSelector.nodeSelectorTerms"),
                terms,
                "must have exactly one node selector term",
            );
        }
        for (list, max) in [("devices", 128), ("sharedCounters", 8)] {
            validate_names(report, &path, spec, list);
            report.max_items(&path, spec, list, max);
        }
        report.check_each(&path, spec, "sharedCounters", device::validate_counters);
        report.check_each(&path, spec, "devices", |report, path, device| {
            let fields = &NODE_SELECTION_FIELDS[..3];
            if spec["perDeviceNodeSelection"] == true {
                validate_node_selection(report, path, device, fields);
            } else if fields.iter().any(|field| !device[field].is_null()) {
                report.invalid(
                    path,
                    Value::Null,
                    "may select nodes only if `perDeviceNodeSelection` is true",
                );
            }
            device::validate(report, path, device);
        });
        let pool = path.child("pool");
        validate_pool_name(report, &pool, &spec["pool"], "name");
        report.not_negative(&pool.child("generation"), &spec["pool"]["generation"]);
        let count = spec["pool"]["resourceSliceCount"].as_i64().unwrap_or_default();
        report.positive(&pool.child("resourceSliceCount"), &count.into());
        let Some(old) = old.map(|old| &old["spec"]) else { return };
        report.immutable(&pool.child("name"), &spec["pool"]["name"], &old["pool"]["name"]);
        for field in ["driver", "nodeName"] {
            report.immutable(&path.child(field), &spec[field], &old[field]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Node", "Node that provides the devices, if any."),
            string("Driver", "Driver that publishes the devices."),
            string("Pool", "Pool that the devices belong to."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![
            name(object),
            text(object, &["spec", "nodeName"], ""),
            text(object, &["spec", "driver"], ""),
            text(object, &["spec", "pool", "name"], ""),
            age_cell(object, now),
        ]
    }
}

pub(super) fn validate_pool_name(report: &mut Report, path: &Path<'_>, owner: &Value, field: &str) {
    let parts = |name: &str| name.split('/').flat_map(names::dns_subdomain).collect();
    report.name(&path.child(field), &owner[field], parts);
    report.max_bytes(path, owner, field, names::SUBDOMAIN_BYTES);
}

/// Requires exactly one of `fields` to select nodes. `false` and an empty string select none.
fn validate_node_selection(report: &mut Report, path: &Path<'_>, owner: &Value, fields: &[&str]) {
    report.exactly_one(path, owner, fields);
    let is_unset = |field: &&str| owner[*field] == false || owner[*field] == "";
    if fields.iter().any(is_unset)
        && fields.iter().all(|field| is_unset(field) || owner[*field].is_null())
    {
        report.required(path, "must select nodes");
    }
    report.syntax_if_set(&path.child("nodeName"), &owner["nodeName"], names::dns_subdomain);
    if let Some(selector) = owner.get("nodeSelector") {
        pod::validate_node_selector(report, &path.child("nodeSelector"), selector);
    }
    for field in fields.iter().filter(|field| owner[**field] == false) {
        report.invalid(&path.child(field), false, "must be either unset or set to true");
    }
}
