//! ControllerRevision: an immutable snapshot of a workload, used for rollback.

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::object;
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{AGE, Column, NAME, NONE, age_cell, name, number, string};
use crate::validation::{Path, Report};

/// The API resource `controllerrevisions.apps`.
pub const RESOURCE: GroupResource = GroupResource::new("apps", "controllerrevisions");

/// The label that holds a pod's revision.
pub const REVISION: &str = "controller-revision-hash";

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::new(RESOURCE, "ControllerRevision", ControllerRevision)
}

struct ControllerRevision;

impl Rules for ControllerRevision {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        report.not_negative(&root.child("revision"), &object["revision"]);
        let data = root.child("data");
        match (&object["data"], old) {
            (now, Some(old)) => report.immutable(&data, now, &old["data"]),
            (Value::Object(_), None) => {}
            (Value::Null, None) => report.required(&data, "data is mandatory"),
            (_, None) => report.required(&data, "data must be a valid JSON object"),
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Controller", "Workload that owns the revision."),
            string("Revision", "Revision number; the highest is the newest."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let revision = number(object, &["revision"]);
        vec![name(object), Value::from(format_controller(object)), revision, age_cell(object, now)]
    }
}

/// Formats the object's controller for a table, such as `statefulset.apps/web`.
fn format_controller(object: &Value) -> String {
    let Some(owner) = object::controller_of(object) else { return NONE.to_owned() };
    let kind = owner.kind.to_lowercase();
    match owner.api_version.split_once('/') {
        Some((group, _)) => format!("{kind}.{group}/{}", owner.name),
        None => format!("{kind}/{}", owner.name),
    }
}
