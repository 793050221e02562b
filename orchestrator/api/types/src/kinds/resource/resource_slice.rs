//! ResourceSlice (Dynamic Resource Allocation): the devices that a driver publishes.

use jiff::Timestamp;
use serde_json::Value;

use super::resource_claim::named;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::selector::Field;
use crate::table::{AGE, Column, NAME, name, since_creation, string, text};
use crate::validation::{Path, Report, items};
use crate::{GroupResource, names};

/// `resourceslices.resource.k8s.io`
pub const RESOURCE: GroupResource = GroupResource::new("resource.k8s.io", "resourceslices");

/// The alternative fields that select the nodes with access to the devices.
const NODE_SELECTION_FIELDS: [&str; 4] =
    ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        counts_generations: true,
        returns_deleted: true,
        ..ResourceDefinition::new(RESOURCE, "ResourceSlice", ResourceSlice)
            .selectable(["spec.nodeName", "spec.driver"].map(Field::path).into())
    }
}

struct ResourceSlice;

impl Rules for ResourceSlice {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let (path, spec) = (Path::Root.child("spec"), &object["spec"]);
        report.name(&path.child("driver"), &spec["driver"], names::dns_subdomain);
        report.exactly_one(&path, spec, &NODE_SELECTION_FIELDS);
        named(report, &path.child("devices"), items(spec, "devices"));
        let pool = path.child("pool");
        let parts = |name: &str| name.split('/').flat_map(names::dns_subdomain).collect();
        report.name(&pool.child("name"), &spec["pool"]["name"], parts);
        report.not_negative(&pool.child("generation"), &spec["pool"]["generation"]);
        report.positive(&pool.child("resourceSliceCount"), &spec["pool"]["resourceSliceCount"]);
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
            since_creation(object, now),
        ]
    }
}
