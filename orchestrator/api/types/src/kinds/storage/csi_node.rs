//! CSINode: the CSI drivers installed on a node, and the node's ID in each.

use jiff::Timestamp;
use serde_json::Value;

use crate::object::{child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, age_cell, integer, name};
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, names};

/// The API resource `csinodes.storage.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("storage.k8s.io", "csinodes");

const MERGE: &[MergeMarker] =
    &[("CSINodeSpec", "drivers", by("name")), ("CSINodeStatus", "storageHealth", by("name"))];
/// Maximum length of a node ID, as specified for CSI's `NodeGetInfo`.
const NODE_ID_BYTES_MAX: usize = 256;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        returns_deleted: true,
        merge_markers: MERGE,
        unconditional_update: false,
        ..ResourceDefinition::new(RESOURCE, "CSINode", Drivers)
    }
}

struct Drivers;

impl Rules for Drivers {
    fn set_defaults(&self, object: &mut Value) {
        child_mut(ensure_map(object), "spec");
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).remove("status");
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let spec = Path::Root.child("spec");
        let list = spec.child("drivers");
        let drivers = items(&object["spec"], "drivers");
        let old_drivers = old.map(|old| items(&old["spec"], "drivers")).unwrap_or_default();
        for (index, driver) in drivers.iter().enumerate() {
            let path = list.index(index);
            validate_driver(report, &path, driver);
            let is_same = |other: &&Value| other["name"] == driver["name"];
            if drivers.iter().take(index).any(|other| is_same(&other)) {
                report.duplicate(&path.child("name"), text(driver, "name"));
            }
            // Existing attachments use this ID.
            if let Some(old_driver) = old_drivers.iter().find(is_same) {
                report.immutable(&path.child("nodeID"), &driver["nodeID"], &old_driver["nodeID"]);
                if items(driver, "topologyKeys") != items(old_driver, "topologyKeys") {
                    report.ratcheted().invalid(&list, driver.clone(), "topologyKeys is immutable");
                }
            }
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, integer("Drivers", "Number of drivers on the node."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let drivers = items(&object["spec"], "drivers").len();
        vec![name(object), drivers.into(), age_cell(object, now)]
    }
}

fn validate_driver(report: &mut Report, path: &Path<'_>, driver: &Value) {
    report.driver_name(path, driver, "name");
    report.name(&path.child("nodeID"), &driver["nodeID"], |id| {
        let reason = || format!("must be {NODE_ID_BYTES_MAX} characters or less");
        Vec::from_iter((id.len() > NODE_ID_BYTES_MAX).then(reason))
    });
    report.not_negative(&path.child("allocatable").child("count"), &driver["allocatable"]["count"]);
    report.unique(path, driver, "topologyKeys", None);
    for (index, key) in items(driver, "topologyKeys").iter().enumerate() {
        report.name(&path.child("topologyKeys").index(index), key, names::qualified_name);
    }
}
