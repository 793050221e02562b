//! ReplicaSet defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::defaults::set_default;
use crate::kinds::core::pod;
use crate::object::{child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, age_cell, integer, name, number};
use crate::validation::Report;
use crate::workload;

/// The API resource `replicasets.apps`.
pub const RESOURCE: GroupResource = GroupResource::new("apps", "replicasets");

const MERGE: &[MergeMarker] = &[("ReplicaSetStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: workload::subresources(),
        has_generation: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "ReplicaSet", ReplicaSet)
            .short(&["rs"])
            .with_all_category()
    }
}

pub(in crate::kinds) struct ReplicaSet;

impl Rules for ReplicaSet {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        set_default(spec, "replicas", 1);
        pod::set_template_defaults(child_mut(spec, "template"));
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({"replicas": 0}));
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        workload::warn_of_pod_names(report, object, old);
        workload::warn_of_template(report, object, old, "spec.template");
        workload::validate(report, "replica set", &object["spec"]);
        if let Some(old) = old {
            workload::forbid_selector_change(report, object, old);
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        workload::validate_status(report, object);
    }

    fn columns(&self) -> Vec<Column> {
        let columns = [
            NAME,
            integer("Desired", "Desired number of pods."),
            integer("Current", "Current number of pods."),
            integer("Ready", "Number of ready pods."),
            AGE,
        ];
        columns.into_iter().chain(workload::template_columns()).collect()
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let mut cells = vec![
            name(object),
            number(object, &["spec", "replicas"]),
            number(object, &["status", "replicas"]),
            number(object, &["status", "readyReplicas"]),
            age_cell(object, now),
        ];
        cells.extend(workload::template_cells(object));
        cells
    }
}
