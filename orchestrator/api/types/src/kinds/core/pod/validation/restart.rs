//! Validation of per-container restart policies and rules, which override the pod's (KEP-5307).

use serde_json::Value;

use crate::validation::{Path, Report, items, text};

/// Kubernetes' limits on a container's restart rules and on the exit codes in one rule.
const MOST_RULES: usize = 20;
const MOST_CODES: usize = 255;

/// Validates a container's `restartPolicy` and `restartPolicyRules`.
pub(super) fn validate_policy(report: &mut Report, path: &Path<'_>, container: &Value) {
    let rules = items(container, "restartPolicyRules");
    if let Some(policy) = container["restartPolicy"].as_str() {
        let report = if policy.is_empty() { report.ratcheted() } else { &mut *report };
        let policies = ["Always", "OnFailure", "Never"];
        report.one_of(&path.child("restartPolicy"), &container["restartPolicy"], &policies);
    } else if !rules.is_empty() {
        report.required(
            &path.child("restartPolicy"),
            "must be set when restartPolicyRules is set; it applies when no rule matches",
        );
    }
    let list = path.child("restartPolicyRules");
    if rules.len() > MOST_RULES {
        report.too_many(&list, rules.len(), MOST_RULES);
    }
    for (index, rule) in rules.iter().enumerate() {
        let path = list.index(index);
        report.one_of(
            &path.child("action"),
            &text(rule, "action").into(),
            &["Restart", "RestartAllContainers"],
        );
        let path = path.child("exitCodes");
        let codes = &rule["exitCodes"];
        if codes.is_null() {
            report.required(&path, "");
            continue;
        }
        report.one_of(&path.child("operator"), &text(codes, "operator").into(), &["In", "NotIn"]);
        let count = items(codes, "values").len();
        if count > MOST_CODES {
            report.too_many(&path.child("values"), count, MOST_CODES);
        }
    }
}
