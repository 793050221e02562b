//! Job defaulting, selector generation and table columns.

mod indexes;
mod status;
mod validation;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::defaults::{list_items_mut, set_default, text as text_or};
use crate::kinds::core::pod;
use crate::object::{self, at, bool_at, child_mut, ensure_map, i64_at};
use crate::resource::{Deletion, ResourceDefinition, Rules, Subresource};
use crate::schema::{MergeMarker, by};
use crate::selector::Field;
use crate::table::{AGE, Column, NAME, age_cell, condition, name, number, since, string};
use crate::time::time_of;
use crate::validation::Report;
use crate::{GroupResource, workload};

pub use indexes::Indexes;
pub(super) use validation::validate_spec;

/// The API resource `jobs.batch`.
pub const RESOURCE: GroupResource = GroupResource::new("batch", "jobs");

/// The label by which a Job selects its pods, unless it has a manual selector.
const UID: &str = "batch.kubernetes.io/controller-uid";
const MERGE: &[MergeMarker] = &[
    ("JobStatus", "conditions", by("type")),
    ("JobSchedulingConfiguration", "resourceClaims", by("name")),
];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let succeeded = |job: &Value, _: &str| number(job, &["status", "succeeded"]).to_string();
    let fields = vec![Field::read_by("status.successful", succeeded)];
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        deletion: Deletion::Orphaning,
        has_generation: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "Job", Job).with_all_category().selectable(fields)
    }
}

pub(super) struct Job;

impl Rules for Job {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        if !spec.contains_key("parallelism") {
            set_default(spec, "completions", 1);
        }
        set_default(spec, "parallelism", 1);
        let backoff_limit = if spec.contains_key("backoffLimitPerIndex") { i32::MAX } else { 6 };
        set_default(spec, "backoffLimit", backoff_limit);
        set_default(spec, "completionMode", "NonIndexed");
        set_default(spec, "suspend", false);
        set_default(spec, "manualSelector", false);
        if let Some(policy) = spec.get_mut("podFailurePolicy").and_then(Value::as_object_mut) {
            for pattern in list_items_mut(policy, "rules")
                .flat_map(|rule| list_items_mut(rule, "onPodConditions"))
            {
                text_or(pattern, "status", "True");
            }
            set_default(spec, "podReplacementPolicy", "Failed");
        }
        set_default(spec, "podReplacementPolicy", "TerminatingOrFailed");
        pod::set_template_defaults(child_mut(spec, "template"));
        workload::inherit_labels(object);
    }

    /// Resets the status and, unless the selector is manual, generates the selector and the pod labels from the Job's
    /// UID and name.
    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
        if bool_at(object, &["spec", "manualSelector"]) {
            return;
        }
        let name = object::name(object).to_owned();
        let uid = object::uid(object).to_owned();
        let spec = child_mut(ensure_map(object), "spec");
        set_default(child_mut(child_mut(spec, "selector"), "matchLabels"), UID, &*uid);
        let labels = child_mut(child_mut(child_mut(spec, "template"), "metadata"), "labels");
        for (label, value) in [("controller-uid", &uid), ("job-name", &name)] {
            set_default(labels, label, &**value);
            set_default(labels, &format!("batch.kubernetes.io/{label}"), &**value);
        }
        // A name that is not a valid label value is reported for the template alone.
        if crate::names::label_value(&name).is_empty() {
            workload::inherit_labels(object);
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        workload::warn_of_pod_names(report, object, old);
        workload::warn_of_template(report, object, old, "spec.template");
        validation::validate_job(report, object, old);
        if let Some(old) = old {
            validation::validate_update(report, object, old);
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        workload::validate_status(report, object);
    }

    fn validate_subresource(&self, report: &mut Report, _: &str, object: &Value, old: &Value) {
        status::validate_update(report.ratcheted(), object, old);
    }

    fn columns(&self) -> Vec<Column> {
        let columns = [
            NAME,
            string("Status", "Status of the Job."),
            string("Completions", "Number of succeeded pods out of the required completions."),
            string("Duration", "Run time of the Job."),
            AGE,
        ];
        columns.into_iter().chain(workload::template_columns()).collect()
    }

    fn cells(&self, job: &Value, now: Timestamp) -> Vec<Value> {
        let time = |field| time_of(at(job, &["status", field]));
        let end = time("completionTime").unwrap_or(now);
        let duration = time("startTime").map(|start| since(Some(start), end)).unwrap_or_default();
        let succeeded = number(job, &["status", "succeeded"]);
        let completions =
            match (i64_at(job, &["spec", "completions"]), i64_at(job, &["spec", "parallelism"])) {
                (Some(required), _) => format!("{succeeded}/{required}"),
                (None, Some(workers @ 2..)) => format!("{succeeded}/1 of {workers}"),
                (None, _) => format!("{succeeded}/1"),
            };
        let age = age_cell(job, now);
        let cells = [name(job), state(job).into(), completions.into(), duration.into(), age];
        cells.into_iter().chain(workload::template_cells(job)).collect()
    }
}

fn state(job: &Value) -> &'static str {
    let applies = |state: &&str| match *state {
        "Terminating" => object::deletion_timestamp(job).is_some(),
        state => condition(job, state) == Some(true),
    };
    ["Complete", "Failed", "Terminating", "Suspended", "FailureTarget", "SuccessCriteriaMet"]
        .into_iter()
        .find(applies)
        .unwrap_or("Running")
}
