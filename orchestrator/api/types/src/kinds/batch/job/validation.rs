//! Job validation.

use serde_json::Value;

use super::{Indexes, UID};
use crate::kind::Kind;
use crate::object::{self, at, bool_at, child_mut, i64_at, map_of};
use crate::schema::without_zeros;
use crate::selector::LabelSelector;
use crate::validation::{Path, Report, items, text};
use crate::{defaults, workload};

/// Kubernetes' limits. They keep the status, which lists indexes, within the object size limit.
const MOST_INDEXES_AT_ONCE: i64 = 100_000;
const RULES_MAX: usize = 20;
const NEEDS_INDEXES: &str = "requires indexed completion mode";

const COUNTS: [&str; 7] = [
    "parallelism",
    "completions",
    "activeDeadlineSeconds",
    "backoffLimit",
    "backoffLimitPerIndex",
    "maxFailedIndexes",
    "ttlSecondsAfterFinished",
];
const IMMUTABLE: [&str; 6] = [
    "selector",
    "completionMode",
    "podFailurePolicy",
    "successPolicy",
    "backoffLimitPerIndex",
    "managedBy",
];

pub(super) fn job(report: &mut Report, job: &Value) {
    let (path, job_spec) = (Path::Root.child("spec"), at(job, &["spec"]));
    let selector =
        workload::selector(report, &path.child("selector"), "job", &job_spec["selector"]);
    let is_generated = job_spec["selector"]["matchLabels"][UID] == object::uid(job);
    if !bool_at(job_spec, &["manualSelector"]) && !is_generated {
        let detail = "`selector` not auto-generated";
        report.invalid(&path.child("selector"), job_spec["selector"].clone(), detail);
    }
    if is_indexed(job_spec) {
        let end = i64_at(job_spec, &["completions"]).unwrap_or_default();
        workload::numbered_hosts(report, object::name(job), end);
    }
    spec(report, &path, selector.as_ref(), job_spec);
}

/// Validates a defaulted Job spec at any path.
pub(crate) fn spec(
    report: &mut Report,
    path: &Path<'_>,
    selector: Option<&LabelSelector>,
    spec: &Value,
) {
    for field in COUNTS {
        report.not_negative(&path.child(field), &spec[field]);
    }
    if !spec["scheduling"].is_null() {
        report.not_yet(&path.child("scheduling"));
    }
    indexes(report, path, spec);
    let has_failure_policy = !spec["podFailurePolicy"].is_null();
    let allowed: &[&str] =
        if has_failure_policy { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    report.one_of(&path.child("podReplacementPolicy"), &spec["podReplacementPolicy"], allowed);
    rules(report, path, spec, ("podFailurePolicy", failure_rule));
    rules(report, path, spec, ("successPolicy", success_rule));
    let (path, template) = (path.child("template"), &spec["template"]);
    workload::selected_template(report, &path, selector, template);
    let counts_pods = has_failure_policy || !spec["backoffLimitPerIndex"].is_null();
    let restarts: &[&str] = if counts_pods { &["Never"] } else { &["OnFailure", "Never"] };
    let policy = &template["spec"]["restartPolicy"];
    report.one_of(&path.child("spec").child("restartPolicy"), policy, restarts);
}

fn is_indexed(spec: &Value) -> bool {
    spec["completionMode"] == "Indexed"
}

fn indexes(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let mode = &spec["completionMode"];
    report.one_of(&path.child("completionMode"), mode, &["NonIndexed", "Indexed"]);
    let has = |field: &str| !spec[field].is_null();
    if !is_indexed(spec) {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
            if has(field) {
                report.invalid(&path.child(field), spec[field].clone(), NEEDS_INDEXES);
            }
        }
        return;
    }
    let Some(completions) = i64_at(spec, &["completions"]) else {
        return report.required(&path.child("completions"), "when completion mode is Indexed");
    };
    let failures = completions.min(MOST_INDEXES_AT_ONCE);
    for (field, most) in [("parallelism", MOST_INDEXES_AT_ONCE), ("maxFailedIndexes", failures)] {
        if let Some(count) = i64_at(spec, &[field]).filter(|count| *count > most) {
            let detail = format!("must be less than or equal to {most}");
            report.invalid(&path.child(field), count, &detail);
        }
    }
    if has("maxFailedIndexes") && !has("backoffLimitPerIndex") {
        report.required(&path.child("backoffLimitPerIndex"), "when maxFailedIndexes is specified");
    }
    if has("backoffLimitPerIndex") && !has("maxFailedIndexes") && failures < completions {
        let detail = format!("when completions is above {MOST_INDEXES_AT_ONCE}");
        report.required(&path.child("maxFailedIndexes"), &detail);
    }
}

/// Validates one policy rule of a Job spec.
type Check = fn(&mut Report, &Path<'_>, &Value, &Value);

fn rules(report: &mut Report, path: &Path<'_>, spec: &Value, (policy, check): (&str, Check)) {
    let path = path.child(policy);
    let (path, rules) = (path.child("rules"), items(&spec[policy], "rules"));
    if rules.len() > RULES_MAX {
        return report.too_many(&path, rules.len(), RULES_MAX);
    }
    for (index, rule) in rules.iter().enumerate() {
        check(report, &path.index(index), rule, spec);
    }
}

fn failure_rule(report: &mut Report, path: &Path<'_>, rule: &Value, spec: &Value) {
    let action = Value::from(text(rule, "action"));
    report.one_of(&path.child("action"), &action, &["Count", "FailIndex", "FailJob", "Ignore"]);
    if action == "FailIndex" && spec["backoffLimitPerIndex"].is_null() {
        let detail = "requires the backoffLimitPerIndex to be set";
        report.invalid(&path.child("action"), action, detail);
    }
    let (codes, patterns) = (&rule["onExitCodes"], items(rule, "onPodConditions"));
    if codes.is_null() == patterns.is_empty() {
        report.invalid(
            path,
            rule.clone(),
            "exactly one of onExitCodes and onPodConditions is required",
        );
    }
    if !codes.is_null() {
        exit_codes(report, &path.child("onExitCodes"), codes, &spec["template"]["spec"]);
    }
    let list = path.child("onPodConditions");
    for (index, pattern) in patterns.iter().enumerate() {
        let (path, kind) = (list.index(index), text(pattern, "type"));
        report.reasons(&path.child("type"), kind, crate::names::qualified_name(kind));
        report.one_of(&path.child("status"), &pattern["status"], &["False", "True", "Unknown"]);
    }
}

fn exit_codes(report: &mut Report, path: &Path<'_>, codes: &Value, pod: &Value) {
    let (operator, values) = (Value::from(text(codes, "operator")), items(codes, "values"));
    report.one_of(&path.child("operator"), &operator, &["In", "NotIn"]);
    if values.is_empty() {
        report.required(&path.child("values"), "at least one value is required");
    }
    if operator == "In" && values.iter().any(|code| code == 0) {
        report.invalid(&path.child("values"), values, "must not be 0 for the In operator");
    }
    let name = &codes["containerName"];
    let mut containers = items(pod, "containers").iter().chain(items(pod, "initContainers"));
    if !name.is_null() && !containers.any(|container| container["name"] == *name) {
        let detail = "must be one of the container or initContainer names in the pod template";
        report.invalid(&path.child("containerName"), name.clone(), detail);
    }
}

fn success_rule(report: &mut Report, path: &Path<'_>, rule: &Value, spec: &Value) {
    let (named, count) = (rule["succeededIndexes"].as_str(), rule["succeededCount"].as_i64());
    if named.is_none() && count.is_none() {
        report
            .required(path, "at least one of succeededCount or succeededIndexes must be specified");
    }
    let mut most = i64_at(spec, &["completions"]).unwrap_or_default();
    if let Some(text) = named {
        match Indexes::parse(text).filter(|set| (1..=most).contains(&i64::from(set.end()))) {
            Some(set) => most = i64::try_from(set.count()).unwrap_or(most),
            None => {
                let detail =
                    "must be indexes below .spec.completions in increasing order, such as 1,3-5,7";
                report.invalid(&path.child("succeededIndexes"), text, detail);
            }
        }
    }
    if let Some(count) = count.filter(|count| !(0..=most).contains(count)) {
        let detail = format!("must be between 0 and {most}");
        report.invalid(&path.child("succeededCount"), count, &detail);
    }
}

pub(super) fn update(report: &mut Report, new: &Value, old: &Value) {
    let path = Path::Root.child("spec");
    let is_idle = bool_at(old, &["spec", "suspend"])
        && i64_at(old, &["status", "active"]).unwrap_or_default() == 0;
    let schema = Kind::built_in("batch", "v1", "Job").schema;
    let [new, old] = [new, old].map(|job| {
        let mut spec = without_zeros(&schema, job)["spec"].take();
        if is_idle {
            strip_scheduling_fields(&mut spec["template"]);
        }
        spec
    });
    // Elastic Indexed Jobs: completions may change while it equals parallelism.
    let is_elastic = is_indexed(&new) && new["completions"] == new["parallelism"];
    let size = (!is_elastic).then_some("completions");
    for field in IMMUTABLE.into_iter().chain(["template"]).chain(size) {
        report.immutable(&path.child(field), &new[field], &old[field]);
    }
}

/// Removes the template fields that Job queue controllers change before they resume a Job.
fn strip_scheduling_fields(template: &mut Value) {
    map_of(template).remove("metadata");
    let spec = child_mut(map_of(template), "spec");
    for field in ["affinity", "nodeSelector", "tolerations", "schedulingGates"] {
        spec.remove(field);
    }
    for list in ["containers", "initContainers"] {
        defaults::each(spec, list).for_each(|container| drop(container.remove("resources")));
    }
}
