//! CronJob defaulting, validation and table columns.

mod schedule;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::job::{self, Job};
use crate::defaults::{set_default, text as text_or};
use crate::kinds::core::pod;
use crate::object::{at, bool_at, child_mut, ensure_map, list_at};
use crate::resource::{ResourceDefinition, Rules, Subresource};
use crate::table::{self, AGE, Column, NAME, NONE, age_cell, integer, since, string};
use crate::time::time_of;
use crate::validation::{Path, Report, metadata, text};
use crate::{GroupResource, names, workload};

pub use schedule::{Schedule, ScheduleError, named_zone};

/// The API resource `cronjobs.batch`.
pub const RESOURCE: GroupResource = GroupResource::new("batch", "cronjobs");

/// Maximum length of a CronJob's name. The names of its Jobs are eleven characters longer and must be valid label
/// values.
const LONGEST_NAME: usize = 52;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        has_generation: true,
        ..ResourceDefinition::new(RESOURCE, "CronJob", CronJob).short(&["cj"]).with_all_category()
    }
}

struct CronJob;

impl Rules for CronJob {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        text_or(spec, "concurrencyPolicy", "Allow");
        set_default(spec, "suspend", false);
        set_default(spec, "successfulJobsHistoryLimit", 3);
        set_default(spec, "failedJobsHistoryLimit", 1);
        let job = child_mut(child_mut(spec, "jobTemplate"), "spec");
        pod::set_template_defaults(child_mut(job, "template"));
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        let mut reasons = names::dns_subdomain(name);
        if name.len() > LONGEST_NAME {
            reasons.push(format!("must be no more than {LONGEST_NAME} characters"));
        }
        reasons
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        workload::warn_of_pod_names(report, object, old);
        workload::warn_of_template(report, object, old, "spec.jobTemplate.spec.template");
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        if text(spec, "schedule").is_empty() {
            report.required(&path.child("schedule"), "");
        } else if let Err(error) =
            Schedule::parse(text(spec, "schedule"), spec["timeZone"].as_str())
        {
            let field = if error == ScheduleError::Zone { "timeZone" } else { "schedule" };
            report.invalid(&path.child(field), text(spec, field), &error.to_string());
        }
        let policy = &spec["concurrencyPolicy"];
        report.one_of(&path.child("concurrencyPolicy"), policy, &["Allow", "Forbid", "Replace"]);
        for field in
            ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"]
        {
            report.not_negative(&path.child(field), &spec[field]);
        }
        validate_template(report, &path.child("jobTemplate"), spec["jobTemplate"].clone());
    }

    fn columns(&self) -> Vec<Column> {
        let columns = [
            NAME,
            string("Schedule", "Cron schedule."),
            string("Timezone", "Time zone of the schedule."),
            Column::new("boolean", "Suspend", "Whether the CronJob is suspended."),
            integer("Active", "Number of active Jobs."),
            string("Last Schedule", "Time since the last scheduled run."),
            AGE,
        ];
        columns.into_iter().chain(workload::template_columns()).collect()
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let last_run = time_of(at(object, &["status", "lastScheduleTime"]));
        let cells = [
            table::name(object),
            table::text(object, &["spec", "schedule"], ""),
            table::text(object, &["spec", "timeZone"], NONE),
            json!(if bool_at(object, &["spec", "suspend"]) { "True" } else { "False" }),
            json!(list_at(object, &["status", "active"]).len()),
            last_run.map_or(json!(NONE), |last_run| json!(since(Some(last_run), now))),
            age_cell(object, now),
        ];
        let template = workload::template_cells(at(object, &["spec", "jobTemplate"]));
        cells.into_iter().chain(template).collect()
    }
}

/// Validates the Job template when the CronJob is written, rather than when the first Job is due.
fn validate_template(report: &mut Report, path: &Path<'_>, mut job: Value) {
    let metadata_path = path.child("metadata");
    metadata::validate_labels(
        report,
        &metadata_path.child("labels"),
        at(&job, &["metadata", "labels"]),
    );
    metadata::validate_annotations(
        report,
        &metadata_path.child("annotations"),
        at(&job, &["metadata"]),
    );
    // An indexed template must state its completions. Setting parallelism prevents their default.
    if job["spec"]["completionMode"] == "Indexed" && job["spec"]["completions"].is_null() {
        job["spec"]["parallelism"] = json!(1);
    }
    Job.set_defaults(&mut job);
    let path = path.child("spec");
    let spec = &job["spec"];
    if bool_at(spec, &["manualSelector"]) {
        report.not_supported(
            &path.child("manualSelector"),
            &spec["manualSelector"],
            &["nil", "false"],
        );
    }
    if !spec["selector"].is_null() {
        let detail = "`selector` will be auto-generated";
        report.invalid(&path.child("selector"), spec["selector"].clone(), detail);
    }
    job::validate_spec(report, &path, None, spec);
}
