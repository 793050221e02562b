//! DaemonSet defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::controller_revision::REVISION;
use crate::defaults::{set_default, text as text_or};
use crate::feature_annotations::{self, ROLL_ON_CHANGE};
use crate::kinds::core::pod;
use crate::object::{annotation, set_annotation};
use crate::object::{at, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Subresource};
use crate::schema::{MergeMarker, by};
use crate::schema::{Schema, without_zeros};
use crate::table::{AGE, Column, NAME, age_cell, integer, name, number, pairs, string};
use crate::validation::{Path, Report};
use crate::{GroupResource, workload};

/// The API resource `daemonsets.apps`.
pub const RESOURCE: GroupResource = GroupResource::new("apps", "daemonsets");

/// The taint that keeps other pods off a new node until its DaemonSet pods are ready.
pub const STARTING: &str = "podium.dev/daemons-starting";

const MERGE: &[MergeMarker] = &[("DaemonSetStatus", "conditions", by("type"))];

/// The table columns that show pod counts: column name, status field and description.
const COUNTS: [(&str, &str, &str); 5] = [
    ("Desired", "desiredNumberScheduled", "Number of nodes that should run the pod."),
    ("Current", "currentNumberScheduled", "Number of desired nodes that run the pod."),
    ("Ready", "numberReady", "Number of nodes with a ready pod."),
    ("Up-to-date", "updatedNumberScheduled", "Number of nodes with an up-to-date pod."),
    ("Available", "numberAvailable", "Number of nodes with an available pod."),
];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        has_generation: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "DaemonSet", DaemonSet)
            .short(&["ds"])
            .with_all_category()
    }
}

struct DaemonSet;

/// The annotation that counts changes of the template. Ansible reads it to roll back.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

/// Reads [`TEMPLATE_GENERATION`]. Clients can write the annotation, so an invalid value restarts the count at 1.
fn read_template_generation(object: &Value) -> i64 {
    annotation(object, TEMPLATE_GENERATION).and_then(|text| text.parse().ok()).unwrap_or(1).max(1)
}

impl Rules for DaemonSet {
    fn set_defaults(&self, object: &mut Value) {
        let generation = read_template_generation(object);
        set_annotation(object, TEMPLATE_GENERATION, Some(&generation.to_string()));
        let spec = child_mut(ensure_map(object), "spec");
        set_default(spec, "revisionHistoryLimit", 10);
        let strategy = child_mut(spec, "updateStrategy");
        text_or(strategy, "type", "RollingUpdate");
        if strategy.get("type").is_some_and(|kind| kind == "RollingUpdate") {
            let rolling = child_mut(strategy, "rollingUpdate");
            set_default(rolling, "maxUnavailable", 1);
            set_default(rolling, "maxSurge", 0);
        }
        pod::set_template_defaults(child_mut(spec, "template"));
    }

    fn prepare_create(&self, object: &mut Value) {
        let status = json!({
            "currentNumberScheduled": 0, "desiredNumberScheduled": 0,
            "numberMisscheduled": 0, "numberReady": 0,
        });
        ensure_map(object).insert("status".to_owned(), status);
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        let schema = Schema::built_in("io.k8s.api.core.v1.PodTemplateSpec".to_owned());
        let template = |object: &Value| without_zeros(&schema, &object["spec"]["template"]);
        let generation =
            read_template_generation(old).saturating_add((template(new) != template(old)).into());
        set_annotation(new, TEMPLATE_GENERATION, Some(&generation.to_string()));
    }

    fn prepare_subresource(&self, _: &str, new: &mut Value, old: &Value) {
        set_annotation(new, TEMPLATE_GENERATION, annotation(old, TEMPLATE_GENERATION));
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        workload::warn_of_template(report, object, old, "spec.template");
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        feature_annotations::validate(report, object, &[ROLL_ON_CHANGE]);
        workload::validate(report, "daemonset", spec);
        workload::forbid_reserved_labels(report, spec, &[REVISION]);
        report.not_negative(&path.child("revisionHistoryLimit"), &spec["revisionHistoryLimit"]);
        let path = path.child("updateStrategy");
        let strategy = &spec["updateStrategy"];
        report.one_of(&path, &strategy["type"], &["RollingUpdate", "OnDelete"]);
        if strategy["type"] == "RollingUpdate" {
            validate_rolling_update(
                report,
                &path.child("rollingUpdate"),
                &strategy["rollingUpdate"],
            );
        }
        if let Some(old) = old {
            workload::forbid_selector_change(report, object, old);
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        workload::validate_status(report, object);
    }

    fn validate_subresource(&self, report: &mut Report, _: &str, object: &Value, old: &Value) {
        workload::validate_collision_count(report, object, old);
    }

    fn columns(&self) -> Vec<Column> {
        let mut columns = vec![NAME];
        columns.extend(COUNTS.map(|(heading, _, description)| integer(heading, description)));
        columns.extend([string("Node Selector", "Labels that select the nodes."), AGE]);
        columns.extend(workload::template_columns());
        columns
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let nodes = pairs(at(object, &["spec", "template", "spec", "nodeSelector"]));
        let mut cells = vec![name(object)];
        cells.extend(COUNTS.map(|(_, field, _)| number(object, &["status", field])));
        cells.extend([nodes.into(), age_cell(object, now)]);
        cells.extend(workload::template_cells(object));
        cells
    }
}

/// Validates `rollingUpdate`. Exactly one of `maxUnavailable` and `maxSurge` must be nonzero.
fn validate_rolling_update(report: &mut Report, path: &Path<'_>, rolling: &Value) {
    let [has_unavailable, has_surge] = ["maxUnavailable", "maxSurge"].map(|field| {
        workload::validate_bounded_amount(report, &path.child(field), &rolling[field]);
        !workload::is_zero(&rolling[field])
            && rolling[field].as_str().is_none_or(|text| text.ends_with('%'))
    });
    if has_unavailable && has_surge {
        let detail = "may not be set when maxUnavailable is non-zero";
        report.invalid(&path.child("maxSurge"), rolling["maxSurge"].clone(), detail);
    } else if !has_unavailable && !has_surge {
        report.required(&path.child("maxUnavailable"), "cannot be 0 when maxSurge is 0");
    }
}
