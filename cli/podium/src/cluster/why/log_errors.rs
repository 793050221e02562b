//! Looks for recurring errors in the logs of ready pods, with the user's own permissions.
//!
//! A pod that cannot reach its database looks healthy in every object. What its log says is shown as evidence,
//! and confirms a suspected mistake in the same workload.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use crate::cluster::objects::{Page, Pod, Trouble, WithJson};
use crate::connect::Api;
use crate::connect::api::escaped;

/// Each container costs a request to its node.
const CONTAINERS_MAX: usize = 24;
const LISTED_PODS_MAX: usize = 500;
const LOG_QUERY: &str = "tailLines=40&sinceSeconds=300";
const LOG_BYTES_MAX: usize = 64 << 10;
/// Errors that are followed by this many other lines are over.
pub(super) const CLEAN_LINES: usize = 5;
const SHOWN_LINES: usize = 3;
const LINE_CHARS_MAX: usize = 300;
/// The fields of a structured log line that say what has happened. `record` is where some wrap another program's line.
const MESSAGE_FIELDS: [&str; 7] =
    ["/level", "/msg", "/message", "/error", "/err", "/record/message", "/record/detail"];
/// Part of the API server's answer to an account that lacks a permission.
pub(super) const RBAC_DENIAL: &str = "is forbidden: User";
const ERROR_PHRASES: [&str; 21] = [
    "authentication required",
    "bad address",
    "can't",
    "cannot",
    "could not",
    "denied",
    "error",
    "exception",
    "fail",
    "fatal",
    "forbidden",
    "no such",
    "not known",
    "nxdomain",
    "panic",
    "refused",
    "timed out",
    "unable to",
    "unauthorized",
    "unreachable",
    "wrongpass",
];
/// Structured logs and statistics use the same words to report success.
const HARMLESS_PHRASES: [&str; 10] = [
    "error=nil",
    "error=<nil>",
    "error\":null",
    "error\":\"\"",
    "errors=0",
    "errors: 0",
    " 0 error",
    "failed=0",
    "failover",
    " 0 fail",
];

#[derive(Debug, Serialize)]
pub(super) struct LogErrors {
    namespace: String,
    pod: String,
    container: String,
    lines: Vec<String>,
    /// The kind and name of the pod's controller.
    #[serde(skip)]
    owner: Option<(String, String)>,
}

/// Reads the logs of one ready pod of each owner. `namespace` is `None` for all namespaces. A log that cannot be read
/// is left out.
pub(super) fn search(
    api: &Api,
    namespace: Option<&str>,
    is_relevant: impl Fn(&Pod) -> bool,
) -> Vec<LogErrors> {
    let scope = namespace.map(|name| format!("/namespaces/{}", escaped(name))).unwrap_or_default();
    let path =
        format!("/api/v1{scope}/pods?fieldSelector=status.phase%3DRunning&limit={LISTED_PODS_MAX}");
    let pods = api.read_as::<Page<Pod>>(&path).map(|page| page.items).unwrap_or_default();
    let mut samples = BTreeMap::new();
    for pod in pods.iter().filter(|pod| pod.is_ready() && is_relevant(pod)) {
        let owner = pod.metadata.controller().map_or(pod.uid(), |owner| owner.uid);
        samples.entry((&pod.metadata.namespace, owner)).or_insert(pod);
    }
    let containers = samples
        .into_values()
        .flat_map(|pod| pod.spec.containers.iter().map(move |container| (pod, &container.name)));
    containers
        .take(CONTAINERS_MAX)
        .filter_map(|(pod, container)| read(api, pod, container))
        .collect()
}

/// Whether a pod is this object, or belongs to it. The name of a Deployment's or CronJob's child extends its own.
pub(super) fn belongs_to(pod: &Pod, kind: &str, name: &str) -> bool {
    let owner = pod.metadata.controller().map(|owner| (owner.kind, owner.name));
    is_part_of(&pod.metadata.name, owner, kind, name)
}

fn is_part_of(pod: &str, owner: Option<(&str, &str)>, kind: &str, name: &str) -> bool {
    match (kind, owner) {
        ("Pod", _) => pod == name,
        ("Deployment" | "CronJob", Some((_, owner))) => {
            owner.rsplit_once('-').is_some_and(|(parent, _)| parent == name)
        }
        _ => owner == Some((kind, name)),
    }
}

/// Makes a suspected mistake a warning if a pod of its workload keeps logging errors. A binding is confirmed by any
/// pod of its namespace that logs denied requests.
pub(super) fn confirm(trouble: &mut WithJson<Trouble>, log_errors: &[LogErrors]) {
    let Trouble { about, reason, acknowledged, .. } = &trouble.view;
    let mut in_namespace = log_errors.iter().filter(|errors| errors.namespace == about.namespace);
    let is_confirmed = in_namespace.any(|errors| {
        let owner = errors.owner.as_ref().map(|(kind, name)| (kind.as_str(), name.as_str()));
        match reason.as_str() {
            "BindingBroken" => errors.lines.iter().any(|line| line.contains(RBAC_DENIAL)),
            "ConfigOutdated" | "Misconfigured" => {
                is_part_of(&errors.pod, owner, &about.kind, &about.name)
            }
            _ => false,
        }
    });
    if trouble.is_waiting() && !acknowledged && is_confirmed {
        "Warning".clone_into(&mut trouble.view.severity);
        trouble.json["severity"] = "Warning".into();
    }
}

fn read(api: &Api, pod: &Pod, container: &str) -> Option<LogErrors> {
    let owner =
        pod.metadata.controller().map(|owner| (owner.kind.to_owned(), owner.name.to_owned()));
    let [namespace, pod, container] =
        [pod.metadata.namespace.as_str(), &pod.metadata.name, container].map(str::to_owned);
    let lines =
        select_recurring_errors(&read_log(api, (&namespace, &pod, &container), LOG_QUERY)?)?;
    Some(LogErrors { namespace, pod, container, lines, owner })
}

/// Returns `None` if the user may not read the log, or if its node does not answer.
pub(super) fn read_log(
    api: &Api,
    (namespace, pod, container): (&str, &str, &str),
    query: &str,
) -> Option<String> {
    let path = format!(
        "/api/v1/namespaces/{}/pods/{}/log?container={}&{query}&limitBytes={LOG_BYTES_MAX}",
        escaped(namespace),
        escaped(pod),
        escaped(container)
    );
    let response = api.get(&path).ok().filter(|response| response.status == 200)?;
    Some(String::from_utf8_lossy(&response.body).into_owned())
}

/// Cuts a long line. A line of JSON is reduced to its message first, which often comes last.
pub(super) fn shorten(line: &str) -> String {
    let mut text = line.to_owned();
    if line.len() > LINE_CHARS_MAX
        && let Ok(record) = serde_json::from_str::<Value>(line)
    {
        let fields = MESSAGE_FIELDS.iter().filter_map(|path| record.pointer(path)?.as_str());
        let fields: Vec<&str> = fields.collect();
        if fields.len() > 1 {
            text = fields.join(": ").replace('\n', " ");
        }
    }
    text.chars().take(LINE_CHARS_MAX).collect()
}

/// Returns the last distinct error lines, if there are at least two errors and the log has not moved on. The newest
/// line follows in any case, because it may be an error that [`is_error`] does not know.
fn select_recurring_errors(log: &str) -> Option<Vec<String>> {
    let errors: Vec<&str> = log.lines().rev().filter(|line| is_error(line)).collect();
    if errors.len() < 2 || !log.lines().rev().take(CLEAN_LINES).any(is_error) {
        return None;
    }
    let newest = log.lines().rfind(|line| !line.trim().is_empty());
    let mut shown: Vec<String> = Vec::new();
    for line in newest.into_iter().chain(errors).map(shorten) {
        if shown.len() < SHOWN_LINES && !shown.contains(&line) {
            shown.insert(0, line);
        }
    }
    Some(shown)
}

fn is_error(line: &str) -> bool {
    match serde_json::from_str(line) {
        Ok(record @ Value::Object(_)) => has_error(&record),
        _ => has_error_phrase(line) && !is_klog_info(line),
    }
}

/// Only the values of a structured line count, because every line may have a field such as `error_severity`.
fn has_error(record: &Value) -> bool {
    let is_set = |name: &str| {
        record[name].is_object() || record[name].as_str().is_some_and(|text| !text.is_empty())
    };
    match record {
        Value::String(text) => has_error_phrase(text),
        Value::Array(items) => items.iter().any(has_error),
        Value::Object(fields) => is_set("error") || is_set("err") || fields.values().any(has_error),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Whether a line starts like `I0105 `, as the informational ones of Kubernetes controllers do.
fn is_klog_info(line: &str) -> bool {
    let date = line.strip_prefix('I').and_then(|rest| rest.split_once(' ')).map(|(date, _)| date);
    date.is_some_and(|date| date.len() == 4 && date.bytes().all(|digit| digit.is_ascii_digit()))
}

fn has_error_phrase(text: &str) -> bool {
    let text =
        HARMLESS_PHRASES.iter().fold(text.to_lowercase(), |text, phrase| text.replace(phrase, ""));
    ERROR_PHRASES.iter().any(|phrase| text.contains(phrase))
}

impl LogErrors {
    /// The namespace, the pod and the container.
    pub(super) fn source(&self) -> (&str, &str, &str) {
        (&self.namespace, &self.pod, &self.container)
    }

    pub(super) fn describe(&self) -> String {
        let Self { namespace, pod, container, lines, .. } = self;
        let lines = lines.iter().flat_map(|line| ["    | ", line, "\n"]);
        format!(
            "Pod {pod} in {namespace} is ready, but container {container} has logged errors in the last five minutes:\n{}",
            lines.collect::<String>()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_that_recur_and_last_are_shown() {
        let refused = "connect: Connection refused\n";
        for (log, expected) in [
            (refused.repeat(9), Some(vec![refused.trim_end().to_owned()])),
            (
                "NOAUTH Authentication required.\n".repeat(2),
                Some(vec!["NOAUTH Authentication required.".to_owned()]),
            ),
            (
                refused.repeat(2) + &"LOADING dataset\n".repeat(2),
                Some(vec![refused.trim_end().to_owned(), "LOADING dataset".to_owned()]),
            ),
            (format!("starting\n{refused}"), None),
            (refused.repeat(3) + &"GET / 200\n".repeat(5), None),
            ("synced, errors=0\n".repeat(9), None),
            ("I0105 15:34:37 re-queuing error=conflict\n".repeat(9), None),
            ("{\"record\":{\"error_severity\":\"LOG\"}}\n".repeat(9), None),
            ("{\"err\":\"EOF\"}\n".repeat(9), Some(vec![r#"{"err":"EOF"}"#.to_owned()])),
        ] {
            assert_eq!(select_recurring_errors(&log), expected, "{log}");
        }
    }

    #[test]
    fn long_json_line_keeps_its_message() {
        let line =
            serde_json::json!({"level": "error", "context": "x".repeat(400), "msg": "no WAL"});
        assert_eq!(shorten(&line.to_string()), "error: no WAL");
        assert_eq!(shorten(&"x".repeat(400)).len(), LINE_CHARS_MAX);
    }

    #[test]
    fn errors_confirm_a_suspected_mistake_of_their_own_workload() {
        let owner = Some(("ReplicaSet".to_owned(), "web-5d4".to_owned()));
        let [namespace, pod, container] = ["shop", "web-5d4-x", "main"].map(str::to_owned);
        let lines = vec![r#"pods is forbidden: User "web" cannot list resource "pods""#.to_owned()];
        let errors = [LogErrors { namespace, pod, container, lines, owner }];
        for (name, reason, expected) in [
            ("web", "Misconfigured", "Warning"),
            ("db", "Misconfigured", "Waiting"),
            ("reader", "BindingBroken", "Warning"),
            ("web", "Starting", "Waiting"),
        ] {
            let about =
                serde_json::json!({"kind": "Deployment", "namespace": "shop", "name": name});
            let listed =
                serde_json::json!({"severity": "Waiting", "reason": reason, "about": about});
            let mut trouble = crate::connect::api::decode(&listed).unwrap();
            confirm(&mut trouble, &errors);
            assert_eq!(
                (trouble.severity.as_str(), &trouble.json["severity"]),
                (expected, &expected.into())
            );
        }
    }
}
