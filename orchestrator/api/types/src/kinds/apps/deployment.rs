//! Deployment defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::defaults::{set_default, text as text_or};
use crate::feature_annotations::{self, REBALANCE, ROLL_BACK, ROLL_BACK_MONITOR, ROLL_ON_CHANGE};
use crate::kinds::core::pod;
use crate::object::{at, child_mut, ensure_map, i64_at};
use crate::resource::{ResourceDefinition, Rules};
use crate::schema::{MergeMarker, by, retain};
use crate::table::{AGE, Column, NAME, age_cell, name, number, string};
use crate::validation::{Path, Report, text};
use crate::workload;

/// The API resource `deployments.apps`.
pub const RESOURCE: GroupResource = GroupResource::new("apps", "deployments");

const MERGE: &[MergeMarker] =
    &[("DeploymentSpec", "strategy", retain()), ("DeploymentStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: workload::subresources(),
        has_generation: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "Deployment", Deployment)
            .short(&["deploy"])
            .with_all_category()
    }
}

struct Deployment;

impl Rules for Deployment {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        set_default(spec, "replicas", 1);
        set_default(spec, "revisionHistoryLimit", 10);
        set_default(spec, "progressDeadlineSeconds", 600);
        let strategy = child_mut(spec, "strategy");
        text_or(strategy, "type", "RollingUpdate");
        if strategy.get("type").is_some_and(|kind| kind == "RollingUpdate") {
            let rolling = child_mut(strategy, "rollingUpdate");
            set_default(rolling, "maxUnavailable", "25%");
            set_default(rolling, "maxSurge", "25%");
        }
        pod::set_template_defaults(child_mut(spec, "template"));
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn changes_generation(&self, new: &Value, old: &Value) -> bool {
        let changed = |path: &[&str]| at(new, path) != at(old, path);
        changed(&["spec"]) || changed(&["metadata", "annotations"])
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        workload::warn_of_pod_names(report, object, old);
        workload::warn_of_template(report, object, old, "spec.template");
        let root = Path::Root;
        let path = root.child("spec");
        let spec = at(object, &["spec"]);
        let features = [ROLL_ON_CHANGE, ROLL_BACK, ROLL_BACK_MONITOR, REBALANCE];
        feature_annotations::validate(report, object, &features);
        workload::validate(report, "deployment", spec);
        validate_strategy(report, &path.child("strategy"), &spec["strategy"]);
        report.not_negative(&path.child("revisionHistoryLimit"), &spec["revisionHistoryLimit"]);
        if let Some(deadline) = i64_at(spec, &["progressDeadlineSeconds"]) {
            report.not_negative(
                &path.child("progressDeadlineSeconds"),
                &spec["progressDeadlineSeconds"],
            );
            if deadline <= i64_at(spec, &["minReadySeconds"]).unwrap_or_default() {
                report.invalid(
                    &path.child("progressDeadlineSeconds"),
                    deadline,
                    "must be greater than minReadySeconds",
                );
            }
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
        let columns = [
            NAME,
            string("Ready", "Number of ready pods out of the desired number."),
            string("Up-to-date", "Number of pods with the current template."),
            string("Available", "Number of available pods."),
            AGE,
        ];
        columns.into_iter().chain(workload::template_columns()).collect()
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let count = |path: &[&str]| i64_at(object, path).unwrap_or_default();
        let mut cells = vec![
            name(object),
            Value::from(format!(
                "{}/{}",
                count(&["status", "readyReplicas"]),
                count(&["spec", "replicas"])
            )),
            number(object, &["status", "updatedReplicas"]),
            number(object, &["status", "availableReplicas"]),
            age_cell(object, now),
        ];
        cells.extend(workload::template_cells(object));
        cells
    }
}

fn validate_strategy(report: &mut Report, path: &Path<'_>, strategy: &Value) {
    let rolling = &strategy["rollingUpdate"];
    match text(strategy, "type") {
        "Recreate" if !rolling.is_null() => {
            let detail = "may not be specified when strategy `type` is 'Recreate'";
            report.forbidden(&path.child("rollingUpdate"), detail);
        }
        "Recreate" => {}
        "RollingUpdate" if rolling.is_null() => {
            report.required(
                &path.child("rollingUpdate"),
                "this should be defaulted and never be nil",
            );
        }
        "RollingUpdate" => validate_rolling_update(report, &path.child("rollingUpdate"), rolling),
        _ => report.not_supported(path, &strategy["type"], &["Recreate", "RollingUpdate"]),
    }
}

fn validate_rolling_update(report: &mut Report, path: &Path<'_>, rolling: &Value) {
    let unavailable = &rolling["maxUnavailable"];
    let surge = &rolling["maxSurge"];
    workload::validate_bounded_amount(report, &path.child("maxUnavailable"), unavailable);
    workload::validate_amount(report, &path.child("maxSurge"), surge);
    if workload::is_zero(unavailable) && workload::is_zero(surge) {
        let detail = "may not be 0 when `maxSurge` is 0";
        report.invalid(&path.child("maxUnavailable"), unavailable.clone(), detail);
    }
}
