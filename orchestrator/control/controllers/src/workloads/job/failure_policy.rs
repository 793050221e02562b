//! Classification of a Job's finished pods: pod failure policy (KEP-3329) and pod replacement policy (KEP-3939).

use jiff::Timestamp;
use podium_types::k8s::api::batch::v1::{JobSpec, PodFailurePolicyRule};

use super::finalizer::is_tracked;
use crate::pod::{Exit, Phase, Pod};
use crate::workload::counts::size;

/// The label and annotation with a pod's completion index.
pub(super) const INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// A pod of a Job.
pub(super) struct JobPod<'a> {
    pub(super) pod: &'a Pod,
    /// The pod's completion index; `None` if the Job is not Indexed or the index is out of range.
    pub(super) index: Option<u32>,
    /// How the pod's termination counts for the Job; `None` until that is known.
    pub(super) outcome: Option<Outcome>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    Success,
    /// A failure that is ignored.
    Ignored,
    /// A failure that counts towards the backoff limit.
    Failure,
    /// A failure that fails the pod's index.
    FailsIndex,
    /// A failure that fails the Job, with the message.
    FailsJob(String),
}

/// The number of indexes of an Indexed Job.
pub(super) fn indexes(spec: &JobSpec) -> Option<u32> {
    let is_indexed = spec.completion_mode.as_deref() == Some("Indexed");
    if is_indexed { u32::try_from(size(spec.completions)).ok() } else { None }
}

impl<'a> JobPod<'a> {
    pub(super) fn new(pod: &'a Pod, spec: &JobSpec) -> Self {
        let index = pod.label(INDEX).and_then(|index| index.parse().ok());
        let index = index.filter(|index| indexes(spec).is_some_and(|end| *index < end));
        let mut job_pod = Self { pod, index, outcome: None };
        let is_awaited = spec.pod_replacement_policy.as_deref() == Some("Failed");
        job_pod.outcome = match pod.phase {
            Phase::Succeeded => Some(Outcome::Success),
            _ if pod.active() || (job_pod.is_terminating() && is_awaited) => None,
            // The controller deleted the pod, or has already counted it.
            _ if pod.terminating() && !is_tracked(pod) => Some(Outcome::Ignored),
            _ => Some(apply_failure_policy(pod, spec)),
        };
        job_pod
    }

    /// Whether the pod is terminating and may still be running.
    pub(super) fn is_terminating(&self) -> bool {
        let pod = self.pod;
        pod.terminating() && !pod.finished() && pod.metadata.grace_seconds != Some(0)
    }

    pub(super) fn counts_as_failure(&self) -> bool {
        matches!(self.outcome, Some(Outcome::Failure | Outcome::FailsIndex | Outcome::FailsJob(_)))
    }

    /// The failure count of the pod's index, including this pod.
    pub(super) fn failures(&self) -> u32 {
        self.pod.history.failures_before.saturating_add(self.counts_as_failure().into())
    }

    /// The time at which the last container exited, or else the pod's creation time.
    pub(super) fn ended(&self) -> Timestamp {
        let ends = self.pod.history.exits.iter().filter_map(|exit| exit.at);
        ends.max().unwrap_or(self.pod.metadata.created)
    }
}

/// Applies the first matching pod failure policy rule.
fn apply_failure_policy(pod: &Pod, spec: &JobSpec) -> Outcome {
    let rules = spec.pod_failure_policy.iter().flat_map(|policy| &policy.rules);
    let outcome = rules.enumerate().find_map(|(index, rule)| {
        let cause = match_exit_code(pod, rule).or_else(|| match_condition(pod, rule))?;
        Some(match rule.action.as_str() {
            "Ignore" => Outcome::Ignored,
            "FailIndex" => Outcome::FailsIndex,
            "FailJob" => {
                Outcome::FailsJob(format!("{cause} matching FailJob rule at index {index}"))
            }
            _ => Outcome::Failure,
        })
    });
    outcome.unwrap_or(Outcome::Failure)
}

fn match_exit_code(pod: &Pod, rule: &PodFailurePolicyRule) -> Option<String> {
    let codes = rule.on_exit_codes.as_ref()?;
    let Exit { container, code, .. } = pod.history.exits.iter().find(|exit| {
        exit.code != 0
            && codes.container_name.as_ref().is_none_or(|name| *name == exit.container)
            && codes.values.contains(&exit.code) == (codes.operator == "In")
    })?;
    let namespace = &pod.key.namespace;
    let name = &pod.key.name;
    Some(format!("Container {container} for pod {namespace}/{name} failed with exit code {code}"))
}

fn match_condition(pod: &Pod, rule: &PodFailurePolicyRule) -> Option<String> {
    let patterns = rule.on_pod_conditions.as_ref()?;
    let condition = pod.conditions().into_iter().find(|condition| {
        patterns.iter().any(|pattern| {
            pattern.type_ == condition.type_ && pattern.status.as_ref() == Some(&condition.status)
        })
    })?;
    Some(format!("Pod {}/{} has condition {}", pod.key.namespace, pod.key.name, condition.type_))
}
