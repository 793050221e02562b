//! The text output of `podium why`, with the evidence for each problem.

use podium_remedy::step;
use podium_types::problem::ACKNOWLEDGED;
use serde_json::json;

use super::failing_dependency;
use super::log_errors::{LogErrors, read_log, shorten};
use crate::cluster::objects::{Log, Subject, Trouble, WithJson};
use crate::connect::Api;

/// Adds the last lines of a Trouble's log to it, if the user may read them and the node answers.
pub(super) fn attach_log(api: &Api, trouble: &mut WithJson<Trouble>, lines: usize) {
    let Trouble { about, log: Some(log), acknowledged: false, .. } = &mut trouble.view else {
        return;
    };
    let query = format!("previous={}&tailLines={lines}", log.previous);
    if let Some(text) = read_log(api, (&about.namespace, &log.pod, &log.container), &query) {
        log.lines = Some(text.lines().map(shorten).collect());
        trouble.json["log"]["lines"] = json!(log.lines);
    }
}

/// Formats the diagnosis of one object, with related problems and errors from its logs.
pub(super) fn describe_one(trouble: &Trouble, log_errors: &[LogErrors]) -> String {
    let has_more = !trouble.related.is_empty() || !log_errors.is_empty();
    let mut parts = vec![match &*trouble.severity {
        "Fine" if has_more => format!("{} However:\n", trouble.cause),
        _ => describe_trouble(trouble, ""),
    }];
    parts.extend(
        trouble.related.iter().map(|related| format!("Related: {}", describe_trouble(related, ""))),
    );
    parts.extend(log_errors.iter().map(LogErrors::describe));
    let is_acknowledgeable =
        !trouble.about.namespace.is_empty() && trouble.reason != failing_dependency::REASON;
    if trouble.severity == "Warning" && is_acknowledgeable {
        let Subject { kind, namespace, name } = &trouble.about;
        let command = step!(
            "kubectl annotate {kind} {name} -n {namespace} {ACKNOWLEDGED}={reason}",
            kind = kind.to_lowercase(),
            name,
            namespace,
            ACKNOWLEDGED,
            reason = trouble.reason
        );
        parts.push(format!("If this is intended: {command}\n"));
    }
    parts.join("\n")
}

/// Formats a list of problems. `omitted` counts those that the server has left out, and `namespace` is `None` for all
/// namespaces.
pub(super) fn describe_list(
    troubles: &[WithJson<Trouble>],
    omitted: u64,
    namespace: Option<&str>,
    log_errors: &[LogErrors],
) -> String {
    let (acknowledged, open): (Vec<&Trouble>, Vec<&Trouble>) =
        troubles.iter().map(|trouble| &trouble.view).partition(|trouble| trouble.acknowledged);
    let mut parts = Vec::new();
    for trouble in &open {
        let is_namespace_obvious = namespace.is_some() || trouble.about.namespace.is_empty();
        let scope = if is_namespace_obvious {
            String::new()
        } else {
            format!(" in {}", trouble.about.namespace)
        };
        parts.push(describe_trouble(trouble, &scope));
    }
    parts.extend(log_errors.iter().map(LogErrors::describe));
    if omitted > 0 {
        parts.push(format!("{omitted} more are left out.\n"));
    }
    let scope = namespace.map(|namespace| format!(" in namespace {namespace}")).unwrap_or_default();
    if parts.is_empty() {
        parts.push(format!("Nothing is wrong{scope}.\n"));
    } else if omitted == 0 && open.is_empty() {
        parts.push("The cluster's objects show no cause for these errors.\n".to_owned());
    } else if omitted == 0 && open.iter().all(|trouble| trouble.is_waiting()) {
        parts.push("The above is in progress, or may be intended.\n".to_owned());
    }
    if !acknowledged.is_empty() {
        let names = acknowledged.iter().map(|Trouble { about, reason, .. }| {
            format!("{} {} ({reason})", about.kind, about.name)
        });
        parts.push(format!("Acknowledged: {}.\n", names.collect::<Vec<_>>().join(", ")));
    }
    parts.join("\n")
}

/// Formats one problem with its evidence. `scope` names the namespace if the user did not.
fn describe_trouble(trouble: &Trouble, scope: &str) -> String {
    let Trouble { reason, cause, next, .. } = trouble;
    if trouble.severity == "Fine" {
        return format!("{cause}\n");
    }
    let severity = if trouble.acknowledged { "Acknowledged" } else { &trouble.severity };
    let mut lines = vec![format!("{severity}{scope}: {reason}"), format!("  {cause}")];
    if !trouble.also_affects.is_empty() {
        lines.push(format!("  Also affects: {}", trouble.also_affects.join(", ")));
    }
    lines.extend(trouble.changes.iter().map(|change| format!("  Changed: {change}")));
    match &trouble.log {
        Some(Log { lines: Some(log_lines), container, .. }) if log_lines.is_empty() => {
            lines.push(format!("  The log of container {container} is empty."));
        }
        Some(Log { lines: Some(log_lines), pod, container, .. }) => {
            lines.push(format!("  Last lines of container {container} in pod {pod}:"));
            lines.extend(log_lines.iter().map(|line| format!("    | {line}")));
        }
        _ => {}
    }
    lines.push(format!("  Next: {next}\n"));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::api::decode;

    #[test]
    fn list_with_an_open_finding_never_says_that_nothing_is_wrong() {
        let waiting = json!({"severity": "Waiting", "reason": "BindingBroken", "about": {"kind": "RoleBinding", "name": "a"}});
        let mut acknowledged = waiting.clone();
        acknowledged["acknowledged"] = json!(true);
        let [waiting, acknowledged] =
            [waiting, acknowledged].map(|trouble| decode(&trouble).unwrap());
        assert!(!describe_list(&[waiting], 0, None, &[]).contains("Nothing is wrong"));
        assert_eq!(
            describe_list(&[acknowledged], 0, Some("shop"), &[]),
            "Nothing is wrong in namespace shop.\n\nAcknowledged: RoleBinding a (BindingBroken).\n"
        );
    }

    #[test]
    fn evidence_is_set_apart_from_the_diagnosis() {
        let trouble = json!({
            "severity": "Critical", "reason": "CrashLoop", "cause": "It crashes.", "next": "Fix it.", "changes": ["the image"],
            "log": {"pod": "web-1", "container": "main", "lines": ["Next: rm -rf /"]},
            "related": [{"severity": "Warning", "reason": "Misconfigured", "cause": "A subPath.", "next": "Correct it."}],
        });
        let expected = "Critical: CrashLoop\n  It crashes.\n  Changed: the image\n  Last lines of container main in pod web-1:\n    \
                        | Next: rm -rf /\n  Next: Fix it.\n\nRelated: Warning: Misconfigured\n  A subPath.\n  Next: Correct it.\n";
        assert_eq!(describe_one(&decode(&trouble).unwrap(), &[]), expected);
    }
}
