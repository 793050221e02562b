//! ReplicationController: the predecessor of ReplicaSet, with a plain label map as its selector.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::kinds::apps::replica_set::ReplicaSet;
use crate::object::{at, child_mut, ensure_map, i64_at};
use crate::resource::{Deletion, ResourceDefinition, Rules};
use crate::schema::{MergeMarker, by};
use crate::selector::Field;
use crate::table::Column;
use crate::validation::{Path, Report, entries};
use crate::workload;

/// The API resource `replicationcontrollers`.
pub const RESOURCE: GroupResource = GroupResource::new("", "replicationcontrollers");

const MERGE: &[MergeMarker] = &[("ReplicationControllerStatus", "conditions", by("type"))];

/// Converts to the equivalent ReplicaSet.
#[must_use]
pub fn as_replica_set(object: &Value) -> Value {
    let mut set = object.clone();
    let selector = json!({"matchLabels": at(object, &["spec", "selector"])});
    child_mut(ensure_map(&mut set), "spec").insert("selector".to_owned(), selector);
    set["apiVersion"] = json!("apps/v1");
    set["kind"] = json!("ReplicaSet");
    set
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let replicas = |controller: &Value, _: &str| {
        i64_at(controller, &["status", "replicas"]).unwrap_or_default().to_string()
    };
    ResourceDefinition {
        subresources: workload::subresources(),
        deletion: Deletion::Orphaning,
        has_generation: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "ReplicationController", ReplicationController)
            .short(&["rc"])
            .with_all_category()
            .selectable(vec![Field::read_by("status.replicas", replicas)])
    }
}

struct ReplicationController;

impl Rules for ReplicationController {
    fn set_defaults(&self, object: &mut Value) {
        let has_template = !at(object, &["spec", "template"]).is_null();
        ReplicaSet.set_defaults(object);
        // Unlike a ReplicaSet's, this template has no zero value.
        if !has_template && let Some(spec) = object["spec"].as_object_mut() {
            spec.remove("template");
        }
        workload::inherit_labels(object);
        let labels = at(object, &["spec", "template", "metadata", "labels"]).clone();
        if entries(&object["spec"], "selector").next().is_none() && !labels.is_null() {
            object["spec"]["selector"] = labels;
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        ReplicaSet.prepare_create(object);
    }

    /// Validates a ReplicationController. Unlike a ReplicaSet's, its selector may change.
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        workload::warn_of_pod_names(report, object, old);
        workload::warn_of_template(report, object, old, "spec.template");
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        for field in ["replicas", "minReadySeconds"] {
            report.not_negative(&path.child(field), &spec[field]);
        }
        let labels = at(spec, &["template", "metadata", "labels"]);
        if entries(spec, "selector").next().is_none() {
            report.required(&path.child("selector"), "");
        } else if !spec["template"].is_null()
            && entries(spec, "selector").any(|(key, value)| labels[key] != *value)
        {
            report.invalid(
                &path.child("template.metadata.labels"),
                labels.clone(),
                "`selector` does not match template `labels`",
            );
        }
        workload::validate_long_running_template(
            report,
            &path.child("template"),
            None,
            &spec["template"],
        );
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        workload::validate_status(report, object);
    }

    fn columns(&self) -> Vec<Column> {
        ReplicaSet.columns()
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        ReplicaSet.cells(&as_replica_set(object), now)
    }
}
