//! Job validation.

use serde_json::{Value, json};

use super::{Indexes, UID};
use crate::kind::Kind;
use crate::object::{self, at, bool_at, child_mut, ensure_map, i64_at};
use crate::schema::without_zeros;
use crate::selector::LabelSelector;
use crate::validation::{Path, Report, items, text};
use crate::{defaults, names, workload};

/// Kubernetes' limits for indexed Jobs. They keep the status, which lists indexes, within the object size limit.
const MOST_INDEXES_AT_ONCE: i64 = 100_000;
const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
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

pub(super) fn validate_job(report: &mut Report, job: &Value, old: Option<&Value>) {
    let path = Path::Root.child("spec");
    let job_spec = at(job, &["spec"]);
    let selector =
        workload::validate_selector(report, &path.child("selector"), "job", &job_spec["selector"]);
    let is_generated = job_spec["selector"]["matchLabels"][UID] == object::uid(job);
    if !bool_at(job_spec, &["manualSelector"]) && !is_generated {
        let detail = "`selector` not auto-generated";
        report.invalid(&path.child("selector"), job_spec["selector"].clone(), detail);
    }
    if !bool_at(job_spec, &["manualSelector"]) && !job_spec["selector"].is_null() {
        let selector = if is_generated { selector.as_ref() } else { None };
        validate_generated_labels(report.ratcheted(), job, old, selector);
    }
    if is_indexed(job_spec) {
        let end = i64_at(job_spec, &["completions"]).unwrap_or_default();
        workload::validate_numbered_hosts(report, object::name(job), end);
    }
    validate_spec(report, &path, selector.as_ref(), job_spec);
}

/// Checks that a Job without `manualSelector` keeps the values of its generated labels, and that its selector needs no
/// other labels.
fn validate_generated_labels(
    report: &mut Report,
    job: &Value,
    old: Option<&Value>,
    selector: Option<&LabelSelector>,
) {
    let name = object::name(job);
    let uid = object::uid(job);
    let expected = json!({"metadata": {"labels": {
        "controller-uid": uid, UID: uid, "job-name": name, "batch.kubernetes.io/job-name": name,
    }}});
    let path = Path::Root.child("spec.template.metadata.labels");
    // A Job that was stored without the prefixed labels does not need them.
    let is_required = |key: &str| {
        !key.contains('/')
            || old.is_none_or(|old| object::label(&old["spec"]["template"], key).is_some())
    };
    for (key, value) in object::labels(&expected).filter(|(key, _)| is_required(key)) {
        match object::label(&job["spec"]["template"], key) {
            None => report.required(&path.key(key), &format!("must be '{value}'")),
            Some(other) if other != value => {
                report.invalid(&path.key(key), other, &format!("must be '{value}'"));
            }
            Some(_) => {}
        }
    }
    if selector.is_some_and(|selector| !selector.matches(&expected)) {
        report.invalid(
            &Path::Root.child("spec.selector"),
            job["spec"]["selector"].clone(),
            "`selector` not auto-generated",
        );
    }
}

fn validate_managed_by(report: &mut Report, path: &Path<'_>, controller: &Value) {
    let Some(name) = controller.as_str() else { return };
    report.name(path, controller, |name| {
        let is_allowed = |character: char| {
            character.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(character)
        };
        match name.split_once('/') {
            Some((domain, rest)) if !rest.is_empty() && rest.chars().all(is_allowed) => {
                names::dns_subdomain(domain)
            }
            _ => vec![r#"must be a domain-prefixed path (such as "acme.io/foo")"#.to_owned()],
        }
    });
    if name.len() > names::LABEL_BYTES {
        report.too_long(path, "may not be more than 63 bytes");
    }
}

/// Validates an enum. An earlier release stored an empty value in Job templates, which means the default.
fn validate_optional_enum(report: &mut Report, path: &Path<'_>, value: &Value, supported: &[&str]) {
    let report = if value == "" { report.ratcheted() } else { report };
    report.one_of(path, value, supported);
}

/// Validates a defaulted Job spec at any path.
pub(crate) fn validate_spec(
    report: &mut Report,
    path: &Path<'_>,
    selector: Option<&LabelSelector>,
    spec: &Value,
) {
    for field in COUNTS {
        report.not_negative(&path.child(field), &spec[field]);
    }
    if !spec["scheduling"].is_null() {
        report.reject_unimplemented(&path.child("scheduling"));
    }
    validate_indexes(report, path, spec);
    let has_failure_policy = !spec["podFailurePolicy"].is_null();
    let allowed: &[&str] =
        if has_failure_policy { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    validate_optional_enum(
        report,
        &path.child("podReplacementPolicy"),
        &spec["podReplacementPolicy"],
        allowed,
    );
    validate_policy_rules(report, path, spec, "podFailurePolicy", validate_failure_rule);
    if is_indexed(spec) && !spec["successPolicy"].is_null() {
        validate_policy_rules(report, path, spec, "successPolicy", validate_success_rule);
        if items(&spec["successPolicy"], "rules").is_empty() {
            report.ratcheted().required(&path.child("successPolicy.rules"), "");
        }
    }
    validate_managed_by(report.ratcheted(), &path.child("managedBy"), &spec["managedBy"]);
    let path = path.child("template");
    let template = &spec["template"];
    workload::validate_selected_template(report, &path, selector, template);
    let path = path.child("spec.restartPolicy");
    let policy = &template["spec"]["restartPolicy"];
    if policy == "Always" {
        report.required(&path, r#"valid values: "OnFailure", "Never""#);
    } else if policy == "OnFailure" && has_failure_policy {
        report.invalid(
            &path,
            "OnFailure",
            r#"only "Never" is supported when podFailurePolicy is specified"#,
        );
    }
}

fn is_indexed(spec: &Value) -> bool {
    spec["completionMode"] == "Indexed"
}

/// Validates the completion mode, and the fields that only an indexed Job may have.
fn validate_indexes(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let mode = &spec["completionMode"];
    validate_optional_enum(report, &path.child("completionMode"), mode, &["NonIndexed", "Indexed"]);
    let is_set = |field: &str| !spec[field].is_null();
    if is_set("maxFailedIndexes") && !is_set("backoffLimitPerIndex") {
        report.required(&path.child("backoffLimitPerIndex"), "when maxFailedIndexes is specified");
    }
    if !is_indexed(spec) {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
            if is_set(field) {
                report.invalid(&path.child(field), spec[field].clone(), NEEDS_INDEXES);
            }
        }
        return;
    }
    let Some(completions) = i64_at(spec, &["completions"]) else {
        return report.required(&path.child("completions"), "when completion mode is Indexed");
    };
    let failed_indexes_max = completions.min(MOST_INDEXES_AT_ONCE);
    for (field, max) in
        [("parallelism", MOST_INDEXES_AT_ONCE), ("maxFailedIndexes", failed_indexes_max)]
    {
        if let Some(count) = i64_at(spec, &[field]).filter(|count| *count > max) {
            let detail = format!("must be less than or equal to {max}");
            report.invalid(&path.child(field), count, &detail);
        }
    }
    if completions > MOST_INDEXES_AT_ONCE {
        validate_many_indexes(report.ratcheted(), path, spec);
    }
    if is_set("backoffLimitPerIndex")
        && !is_set("maxFailedIndexes")
        && failed_indexes_max < completions
    {
        let detail = format!("when completions is above {MOST_INDEXES_AT_ONCE}");
        report.required(&path.child("maxFailedIndexes"), &detail);
    }
}

/// Applies the stricter limits for a Job with a very large number of completions.
fn validate_many_indexes(report: &mut Report, path: &Path<'_>, spec: &Value) {
    for field in ["parallelism", "maxFailedIndexes"] {
        let Some(count) = spec[field].as_i64().filter(|count| *count > 10_000) else { continue };
        if spec["backoffLimitPerIndex"].is_null() {
            let detail = "In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes when a big number of indexes fail";
            report.warn(path, detail);
        } else {
            report.invalid(
                &path.child(field),
                count,
                "must be at most 10000 when completions is above 100000",
            );
        }
    }
}

/// Validates one policy rule of a Job spec.
type Check = fn(&mut Report, &Path<'_>, &Value, &Value);

fn validate_policy_rules(
    report: &mut Report,
    path: &Path<'_>,
    spec: &Value,
    policy: &str,
    check: Check,
) {
    let path = path.child(policy);
    let path = path.child("rules");
    let rules = items(&spec[policy], "rules");
    if rules.len() > RULES_MAX {
        return report.too_many(&path, rules.len(), RULES_MAX);
    }
    for (index, rule) in rules.iter().enumerate() {
        check(report, &path.index(index), rule, spec);
    }
}

/// Validates a rule of `podFailurePolicy`.
fn validate_failure_rule(report: &mut Report, path: &Path<'_>, rule: &Value, spec: &Value) {
    let action = Value::from(text(rule, "action"));
    report.required_one_of(
        &path.child("action"),
        &action,
        &["Count", "FailIndex", "FailJob", "Ignore"],
    );
    if action == "FailIndex" && spec["backoffLimitPerIndex"].is_null() {
        let detail = "requires the backoffLimitPerIndex to be set";
        report.invalid(&path.child("action"), action, detail);
    }
    let codes = &rule["onExitCodes"];
    let patterns = items(rule, "onPodConditions");
    if codes.is_null() == patterns.is_empty() {
        report.invalid(
            path,
            rule.clone(),
            "exactly one of onExitCodes and onPodConditions is required",
        );
    }
    if !codes.is_null() {
        validate_exit_codes(report, &path.child("onExitCodes"), codes, &spec["template"]["spec"]);
    }
    let list = path.child("onPodConditions");
    if patterns.len() > RULES_MAX {
        report.ratcheted().too_many(&list, patterns.len(), RULES_MAX);
    }
    for (index, pattern) in patterns.iter().enumerate() {
        let path = list.index(index);
        let kind = text(pattern, "type");
        report.reasons(&path.child("type"), kind, names::qualified_name(kind));
        report.one_of(&path.child("status"), &pattern["status"], &["False", "True", "Unknown"]);
    }
}

/// Validates the `onExitCodes` of a failure rule. `pod` is the spec of the Job's template.
fn validate_exit_codes(report: &mut Report, path: &Path<'_>, codes: &Value, pod: &Value) {
    let operator = Value::from(text(codes, "operator"));
    let values = items(codes, "values");
    report.required_one_of(&path.child("operator"), &operator, &["In", "NotIn"]);
    let list = path.child("values");
    if values.is_empty() {
        report.invalid(&list, values, "at least one value is required");
    } else if values.len() > EXIT_CODES_MAX {
        report.ratcheted().too_many(&list, values.len(), EXIT_CODES_MAX);
    }
    if !values.is_sorted_by_key(Value::as_i64) {
        report.ratcheted().invalid(&list, values, "must be ordered");
    }
    for (index, code) in values.iter().enumerate() {
        if operator == "In" && code == 0 {
            report.invalid(&list.index(index), 0, "must not be 0 for the In operator");
        }
        if values[..index].last() == Some(code) {
            report.ratcheted().duplicate(&list.index(index), code.clone());
        }
    }
    let name = &codes["containerName"];
    let mut containers = items(pod, "containers").iter().chain(items(pod, "initContainers"));
    if !name.is_null() && !containers.any(|container| container["name"] == *name) {
        let detail = "must be one of the container or initContainer names in the pod template";
        report.invalid(&path.child("containerName"), name.clone(), detail);
    }
}

/// Validates a rule of `successPolicy`. Its count is limited by its own indexes, or else by the Job's completions.
fn validate_success_rule(report: &mut Report, path: &Path<'_>, rule: &Value, spec: &Value) {
    let indexes = rule["succeededIndexes"].as_str();
    let count = rule["succeededCount"].as_i64();
    if indexes.is_none() && count.is_none() {
        report
            .required(path, "at least one of succeededCount or succeededIndexes must be specified");
    }
    let mut count_max = i64_at(spec, &["completions"]).unwrap_or_default();
    if let Some(text) = indexes {
        match Indexes::parse(text).filter(|set| (1..=count_max).contains(&i64::from(set.end()))) {
            Some(set) => count_max = i64::try_from(set.count()).unwrap_or(count_max),
            None => {
                let detail =
                    "must be indexes below .spec.completions in increasing order, such as 1,3-5,7";
                report.invalid(&path.child("succeededIndexes"), text, detail);
                count_max = 0;
            }
        }
    }
    if let Some(count) = count.filter(|count| !(0..=count_max).contains(count)) {
        let detail = format!("must be between 0 and {count_max}");
        report.invalid(&path.child("succeededCount"), count, &detail);
    }
}

/// Rejects changes to immutable fields. A suspended Job without active pods may change its template's scheduling
/// fields.
pub(super) fn validate_update(report: &mut Report, new: &Value, old: &Value) {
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
    let completions = (!is_elastic).then_some("completions");
    for field in IMMUTABLE.into_iter().chain(["template"]).chain(completions) {
        report.immutable(&path.child(field), &new[field], &old[field]);
    }
}

/// Removes the template fields that Job queue controllers change before they resume a Job.
fn strip_scheduling_fields(template: &mut Value) {
    ensure_map(template).remove("metadata");
    let spec = child_mut(ensure_map(template), "spec");
    child_mut(spec, "affinity").remove("nodeAffinity");
    for field in ["nodeSelector", "tolerations", "schedulingGates"] {
        spec.remove(field);
    }
    for list in ["containers", "initContainers"] {
        defaults::list_items_mut(spec, list)
            .for_each(|container| drop(container.remove("resources")));
    }
}
