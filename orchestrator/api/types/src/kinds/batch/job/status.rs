//! Validation of a Job's status, which an external controller writes if the Job has `managedBy` (KEP-4368).

use std::collections::BTreeSet;

use serde_json::Value;

use super::Indexes;
use crate::table::condition;
use crate::time::time_of;
use crate::validation::{Path, Report, text};

const STATUS: Path<'static> = Path::Child(&Path::Root, "status");
/// For each Job outcome, the interim condition and the final one. The final condition is valid only together with the
/// interim one.
const OUTCOMES: [[&str; 2]; 2] = [["SuccessCriteriaMet", "Complete"], ["FailureTarget", "Failed"]];

pub(super) fn validate_update(report: &mut Report, job: &Value, old: &Value) {
    validate_conditions(report, job, old);
    validate_counts(report, job, old);
    validate_times(report, job, old);
    validate_indexes(report, &job["status"], &job["spec"]);
}

fn has_condition(job: &Value, kind: &str) -> bool {
    condition(job, kind) == Some(true)
}

fn is_finished(job: &Value) -> bool {
    has_condition(job, "Complete") || has_condition(job, "Failed")
}

fn validate_conditions(report: &mut Report, job: &Value, old: &Value) {
    let path = STATUS.child("conditions");
    if OUTCOMES.iter().all(|kinds| kinds.iter().any(|kind| has_condition(job, kind))) {
        report.invalid(&path, "", "a Job cannot both succeed and fail");
    }
    for [interim, last] in OUTCOMES {
        if has_condition(job, last) && !has_condition(job, interim) {
            report.invalid(&path, last, &format!("requires the condition {interim}=True"));
        }
    }
    for kind in OUTCOMES
        .into_iter()
        .flatten()
        .filter(|kind| has_condition(old, kind) && !has_condition(job, kind))
    {
        report.invalid(&path, kind, "cannot be disabled once it is true");
    }
}

/// Validates the pod counts and `uncountedTerminatedPods`. Only an elastic indexed Job may lower `succeeded`.
fn validate_counts(report: &mut Report, job: &Value, old: &Value) {
    let count = |job: &Value, field: &str| job["status"][field].as_i64().unwrap_or_default();
    let spec = &job["spec"];
    let is_elastic =
        spec["completionMode"] == "Indexed" && spec["completions"] == spec["parallelism"];
    let has_decreased = |field| count(job, field) < count(old, field);
    let is_left_over = |field| is_finished(job) && count(job, field) > 0;
    let exceeds_active =
        !job["status"]["ready"].is_null() && count(job, "ready") > count(job, "active");
    for (field, is_wrong, detail) in [
        ("failed", has_decreased("failed"), "cannot decrease"),
        ("succeeded", has_decreased("succeeded") && !is_elastic, "cannot decrease"),
        ("active", is_left_over("active"), "must be 0 for a finished Job"),
        ("terminating", is_left_over("terminating"), "must be 0 for a finished Job"),
        ("ready", exceeds_active, "cannot be greater than status.active"),
    ] {
        if is_wrong {
            report.invalid(&STATUS.child(field), count(job, field), detail);
        }
    }
    let path = STATUS.child("uncountedTerminatedPods");
    let uncounted = &job["status"]["uncountedTerminatedPods"];
    let mut uids = BTreeSet::new();
    for list in ["succeeded", "failed"] {
        report.check_each(&path, uncounted, list, |report, path, uid| {
            if uid == "" {
                report.invalid(path, "", "must not be empty");
            } else if !uids.insert(uid.as_str()) {
                report.duplicate(path, uid.clone());
            }
        });
    }
    if is_finished(job) && !uids.is_empty() {
        report.invalid(&path, uncounted.clone(), "must be empty for a finished Job");
    }
}

/// Validates `startTime` and `completionTime` against the conditions and the stored values.
fn validate_times(report: &mut Report, job: &Value, old: &Value) {
    let start = &job["status"]["startTime"];
    let end = &job["status"]["completionTime"];
    let path = STATUS.child("startTime");
    let old_time = &old["status"]["startTime"];
    let is_suspended = job["spec"]["suspend"] == true;
    let never_starts = is_suspended && job["spec"]["completions"] == 0;
    if start.is_null() && is_finished(job) && !never_starts {
        report.required(&path, "for a finished Job");
    }
    let resumes = has_condition(old, "Suspended") && !has_condition(job, "Suspended");
    if !old_time.is_null() && !is_suspended && !resumes {
        report.immutable(&path, start, old_time);
    }
    let path = STATUS.child("completionTime");
    let old_time = &old["status"]["completionTime"];
    match (time_of(end), has_condition(job, "Complete")) {
        (None, true) => report.required(&path, "for a complete Job"),
        (Some(_), false) => {
            report.invalid(&path, end.clone(), "requires the condition Complete=True");
        }
        (time, true) if time < time_of(start) => {
            report.invalid(&path, end.clone(), "must be equal to or after `startTime`");
        }
        (_, true) if !old_time.is_null() => report.immutable(&path, end, old_time),
        _ => {}
    }
}

/// Validates `completedIndexes` and `failedIndexes`.
fn validate_indexes(report: &mut Report, status: &Value, spec: &Value) {
    let completions = spec["completions"].as_i64().unwrap_or(i64::MAX);
    let mut reject = |field: &str, detail: &str| {
        report.invalid(&STATUS.child(field), text(status, field), detail);
    };
    let [completed, failed] = ["completedIndexes", "failedIndexes"].map(|field| {
        let set =
            Indexes::parse(text(status, field)).filter(|set| i64::from(set.end()) <= completions);
        if set.is_none() {
            reject(field, "must be indexes below spec.completions in increasing order");
        }
        set.unwrap_or_default()
    });
    if completed.count() > 0 && spec["completionMode"] != "Indexed" {
        reject("completedIndexes", "requires indexed completion mode");
    }
    if !status["failedIndexes"].is_null() && spec["backoffLimitPerIndex"].is_null() {
        reject("failedIndexes", "requires spec.backoffLimitPerIndex");
    }
    if completed.union(&failed).count() < completed.count() + failed.count() {
        reject("failedIndexes", "must not overlap completedIndexes");
    }
}
