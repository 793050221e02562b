//! Job success and failure criteria. Failure takes precedence if both are met.

use podium_types::k8s::api::batch::v1::{JobStatus, SuccessPolicyRule};
use podium_types::kinds::batch::job::Indexes;

use super::failure_policy::Outcome;
use super::pod_tracking::PodTracker;
use super::{JobSync, true_condition};
use crate::plan::Plan;
use crate::pod::elapsed;
use crate::workload::counts::{seconds, size};

const SUCCEEDING: &str = "SuccessCriteriaMet";
const FAILING: &str = "FailureTarget";

pub(super) struct JobResult {
    pub(super) success: bool,
    pub(super) reason: String,
    pub(super) message: String,
}

/// A reason and a message.
type ConditionReason = (&'static str, String);

impl JobResult {
    pub(super) fn stored(status: &JobStatus) -> Option<Self> {
        let condition =
            true_condition(status, FAILING).or(true_condition(status, SUCCEEDING))?.clone();
        Some(Self {
            success: condition.type_ == SUCCEEDING,
            reason: condition.reason.unwrap_or_default(),
            message: condition.message.unwrap_or_default(),
        })
    }

    /// Returns `None` while the Job is undecided, and requeues the plan for its deadline.
    pub(super) fn decide(
        job: &JobSync<'_>,
        tracker: &PodTracker<'_>,
        plan: &mut Plan,
    ) -> Option<Self> {
        let failure = check_failure(job, tracker, plan);
        let is_success = failure.is_none();
        let (reason, message) = failure.or_else(|| check_success(job, tracker))?;
        Some(Self { success: is_success, reason: reason.to_owned(), message })
    }

    /// The condition type that announces the Job's result while pods are still running.
    pub(super) fn target(&self) -> &'static str {
        if self.success { SUCCEEDING } else { FAILING }
    }
}

/// Returns why the Job has failed, if it has, in the order of Kubernetes' checks.
fn check_failure(
    job: &JobSync<'_>,
    tracker: &PodTracker<'_>,
    plan: &mut Plan,
) -> Option<ConditionReason> {
    for job_pod in &job.job_pods {
        if let Some(Outcome::FailsJob(message)) = &job_pod.outcome {
            return Some(("PodFailurePolicy", message.clone()));
        }
    }
    let spec = job.spec;
    let failed_indexes = tracker.failed_indexes.count();
    let (reason, message) = if exceeds_backoff_limit(job, tracker) {
        ("BackoffLimitExceeded", "Job has reached the specified backoff limit")
    } else if exceeds_deadline(job, plan) {
        ("DeadlineExceeded", "Job was active longer than specified deadline")
    } else if spec.max_failed_indexes.is_some() && failed_indexes > size(spec.max_failed_indexes) {
        (
            "MaxFailedIndexesExceeded",
            "Job has exceeded the specified maximal number of failed indexes",
        )
    } else if failed_indexes > 0
        && failed_indexes + tracker.completed.count() >= size(spec.completions)
    {
        ("FailedIndexes", "Job has failed indexes")
    } else {
        return None;
    };
    Some((reason, message.to_owned()))
}

fn exceeds_backoff_limit(job: &JobSync<'_>, tracker: &PodTracker<'_>) -> bool {
    let limit = job.spec.backoff_limit;
    let pod = job.spec.template.spec.as_ref();
    let restarts_in_place = pod.and_then(|pod| pod.restart_policy.as_deref()) == Some("OnFailure");
    let restarts: i64 = job.active().map(|job_pod| job_pod.pod.history.restarts).sum();
    tracker.failed() > size(limit)
        || restarts_in_place && restarts >= limit.unwrap_or_default().max(1).into()
}

fn exceeds_deadline(job: &JobSync<'_>, plan: &mut Plan) -> bool {
    if job.is_suspended() {
        return false;
    }
    let start = job.stored.start_time.as_ref();
    let Some((start, limit)) = start.zip(job.spec.active_deadline_seconds) else { return false };
    let remaining = seconds(limit).saturating_sub(elapsed(start.0, job.now));
    // Waking at once would replan without pause for as long as the driver defers the status write.
    if !remaining.is_zero() {
        plan.wake(remaining);
    }
    remaining.is_zero()
}

fn check_success(job: &JobSync<'_>, tracker: &PodTracker<'_>) -> Option<ConditionReason> {
    let mut rules = job.spec.success_policy.iter().flat_map(|policy| &policy.rules);
    if let Some(index) = rules.position(|rule| is_met(rule, &tracker.completed)) {
        return Some(("SuccessPolicy", format!("Matched rules at index {index}")));
    }
    // Without `completions` the pods share a work queue, and one success means that it is empty.
    let enough = tracker.succeeded(job.spec) >= size(job.spec.completions.or(Some(1)));
    (enough && job.active().next().is_none())
        .then(|| ("CompletionsReached", "Reached expected number of succeeded pods".to_owned()))
}

/// Whether the completed indexes satisfy a `successPolicy` rule.
fn is_met(rule: &SuccessPolicyRule, completed: &Indexes) -> bool {
    let Some(named) = rule.succeeded_indexes.as_deref().and_then(Indexes::parse) else {
        return completed.count() >= size(rule.succeeded_count).max(1);
    };
    let completed_among_named = named.count() + completed.count() - named.union(completed).count();
    completed_among_named
        >= rule.succeeded_count.map_or(named.count(), |count| size(Some(count))).max(1)
}
