//! Decides when the backup jobs of a BackupPlan are due, and computes the plan's status. Does no I/O.
//!
//! A job is due when the plan has changed, on request, when a scheduled time has passed since its last attempt, or a
//! few minutes after a failure. Missed times result in a single catch-up run. Pruning has no schedule: it follows each
//! backup, also a failed one, and [`choose_expiry`] limits what it may expire.

use jiff::{SignedDuration, Timestamp};
use podium_types::kinds::batch::cron_job::Schedule;
use podium_types::kinds::podium::backup_plan::{
    BackupPlan, BackupPlanStatus, BackupRun, CONDITIONS, RUN_BACKUP, RUN_PRUNE, TASKS,
};
use podium_types::time::print_time;
use serde_json::{Value, json};

use crate::Expiry;
use crate::format::Trigger;

/// Delay before a failed job is retried. Most bucket outages are over by then, and each failed attempt costs two
/// writes.
const RETRY: SignedDuration = SignedDuration::from_mins(10);
/// An attempt dated further than this in the future was recorded with a wrong clock and is ignored.
const SKEW: SignedDuration = SignedDuration::from_hours(1);
/// Maximum length of a condition message, in characters.
const MESSAGE_CHARS_MAX: usize = 4000;
/// Condition reasons.
const INCOMPLETE: &str = "Incomplete";
const BUCKET_FULL: &str = "BucketFull";
const DAMAGED: &str = "Damaged";
const CANCELLED: &str = "Cancelled";

/// The scheduled jobs of a BackupPlan, in the order of [`CONDITIONS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Job {
    /// Upload a backup to the bucket.
    Backup,
    /// Read and verify the latest backup in the bucket.
    Rehearsal,
    /// Send the state backup to each worker.
    Workers,
    /// Delete expired backups and unused data.
    Prune,
}

/// The next action for a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextAction {
    /// Run this job now.
    Do(Job),
    /// Wait until this time, or until the plan changes.
    Wait(Option<Timestamp>),
}

/// The outcome of a job, with a human-readable message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobOutcome {
    /// The job fully succeeded.
    Done(String),
    /// The job finished with an incomplete result. It is not retried before its next scheduled time.
    Partly(String),
    /// Pruning has succeeded and freed space.
    Freed(String),
    /// The job did not finish.
    Failed(String),
    /// The job did not finish for lack of space in the bucket.
    BucketFull(String),
    /// A rehearsal has found damage.
    Damaged(String),
    /// The job is not retried before its next scheduled time.
    Cancelled,
}

impl Job {
    pub const ALL: [Self; 4] = [Self::Backup, Self::Workers, Self::Rehearsal, Self::Prune];

    #[must_use]
    pub fn name(self) -> &'static str {
        TASKS[self as usize]
    }

    #[must_use]
    pub fn last_run(self, status: &BackupPlanStatus) -> &BackupRun {
        [&status.backup, &status.rehearsal, &status.workers, &status.prune][self as usize]
    }

    #[must_use]
    pub fn find_condition(self, status: &BackupPlanStatus) -> Option<&Value> {
        status.conditions.iter().find(|condition| condition["type"] == CONDITIONS[self as usize])
    }

    /// Whether the plan has what the job needs.
    #[must_use]
    pub fn applies_to(self, plan: &BackupPlan) -> bool {
        match self {
            Self::Workers => true,
            Self::Backup | Self::Prune => plan.spec.s3.is_some(),
            Self::Rehearsal => plan.spec.s3.is_some() && plan.status.backup.succeeded.is_some(),
        }
    }

    /// Whether the job has yet to answer a change of the plan or a request.
    #[must_use]
    pub fn is_pending(self, plan: &BackupPlan) -> bool {
        self.applies_to(plan)
            && (Some(self.last_run(&plan.status).generation) != plan.metadata.generation
                || (self != Self::Rehearsal && self.is_requested(plan)))
    }

    fn is_requested(self, plan: &BackupPlan) -> bool {
        !["", &self.last_run(&plan.status).request].contains(&self.read_request(plan))
    }

    fn read_request(self, plan: &BackupPlan) -> &str {
        match self {
            Self::Backup => read_annotation(plan, RUN_BACKUP),
            Self::Prune => read_annotation(plan, RUN_PRUNE),
            Self::Rehearsal => &plan.spec.requested,
            Self::Workers => "",
        }
    }

    fn last_run_mut(self, status: &mut BackupPlanStatus) -> &mut BackupRun {
        match self {
            Self::Backup => &mut status.backup,
            Self::Rehearsal => &mut status.rehearsal,
            Self::Workers => &mut status.workers,
            Self::Prune => &mut status.prune,
        }
    }

    fn has_reason(self, plan: &BackupPlan, reason: &str) -> bool {
        self.find_condition(&plan.status).is_some_and(|condition| condition["reason"] == reason)
    }

    fn find_scheduled_time(self, plan: &BackupPlan) -> Option<Timestamp> {
        self.find_time_after(plan, self.last_run(&plan.status).tried?)
    }

    fn find_time_after(self, plan: &BackupPlan, time: Timestamp) -> Option<Timestamp> {
        let schedule = match self {
            Self::Backup => &plan.spec.schedule,
            Self::Rehearsal => &plan.spec.rehearsal_schedule,
            Self::Workers => &plan.spec.worker_schedule,
            Self::Prune => return None,
        };
        Schedule::parse(schedule, plan.spec.time_zone.as_deref()).ok()?.next(time)
    }
}

#[must_use]
pub fn read_annotation<'a>(plan: &'a BackupPlan, name: &str) -> &'a str {
    plan.metadata
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(name))
        .map_or("", String::as_str)
}

#[must_use]
pub fn is_bucket_full(plan: &BackupPlan) -> bool {
    Job::Backup.has_reason(plan, BUCKET_FULL)
}

#[must_use]
pub fn has_damage(plan: &BackupPlan) -> bool {
    Job::Rehearsal.has_reason(plan, DAMAGED)
}

/// Whether the pending backup repeats an incomplete one. It is not repeated again, because a machine may come and go
/// all day.
#[must_use]
pub fn is_repeat(plan: &BackupPlan) -> bool {
    plan.status.backup.generation == 0 && Job::Backup.has_reason(plan, INCOMPLETE)
}

/// Returns the reason for the backup that is due.
#[must_use]
pub fn find_trigger(plan: &BackupPlan, now: Timestamp) -> Trigger {
    let run = &plan.status.backup;
    // `podium backup now` edits `spec.requested`, whose last value only the rehearsal records.
    let has_new_spec = Some(run.generation) != plan.metadata.generation;
    if Job::Backup.is_requested(plan) || (has_new_spec && Job::Rehearsal.is_requested(plan)) {
        return Trigger::Manual;
    }
    // An edit of the schedule can put a scheduled time into the past. The generation 0 marks a repeat, not an edit.
    if has_new_spec && run.generation != 0 {
        return Trigger::Other;
    }
    // Counting from the last success, the retry of a scheduled backup is scheduled too.
    let due = run.succeeded.or(run.tried).and_then(|last| Job::Backup.find_time_after(plan, last));
    if due.is_some_and(|time| time <= now) { Trigger::Scheduled } else { Trigger::Other }
}

/// Returns the backups that the prune which is due may expire. `latest` is the trigger of the plan's latest backup, if
/// that is readable.
#[must_use]
pub fn choose_expiry(plan: &BackupPlan, latest: Option<Trigger>) -> Expiry {
    // A full bucket takes no backup until some have expired.
    if Job::Prune.is_requested(plan) || is_bucket_full(plan) {
        return Expiry::All;
    }
    let run = &plan.status.backup;
    if run.has_failed() || Some(run.generation) != plan.metadata.generation {
        return Expiry::None;
    }
    match latest {
        Some(Trigger::Scheduled) => Expiry::All,
        Some(Trigger::Manual) => Expiry::Manual,
        Some(Trigger::Other) | None => Expiry::None,
    }
}

/// Whether a rehearsal must read all data. After a mere edit of the plan, it reads only the data that is new.
#[must_use]
pub fn needs_full_rehearsal(plan: &BackupPlan, now: Timestamp) -> bool {
    let job = Job::Rehearsal;
    job.is_requested(plan)
        || plan.status.rehearsal.has_failed()
        || job.find_scheduled_time(plan).is_some_and(|time| time <= now)
}

/// Returns the job that is due, or the time of the next one.
#[must_use]
pub fn next(plan: &BackupPlan, now: Timestamp) -> NextAction {
    let order = if is_bucket_full(plan) {
        [Job::Prune, Job::Backup, Job::Workers, Job::Rehearsal]
    } else {
        Job::ALL
    };
    // Pick the most overdue job, so that a backup that takes longer than its period cannot starve other jobs.
    let due_times = order.into_iter().filter_map(|job| Some((job, find_due_time(plan, job, now)?)));
    match due_times.min_by_key(|(_, time)| *time) {
        Some((job, time)) if time <= now => NextAction::Do(job),
        first => NextAction::Wait(first.map(|(_, time)| time)),
    }
}

/// Returns when a job is next due, by its schedule or as a retry, or `None` if it is not. `Timestamp::MIN` means at
/// once: it has never run, is pending, or its last run lies in the future.
fn find_due_time(plan: &BackupPlan, job: Job, now: Timestamp) -> Option<Timestamp> {
    if plan.spec.suspend || !job.applies_to(plan) {
        return None;
    }
    let run = job.last_run(&plan.status);
    let Some(tried) = run.tried else { return Some(Timestamp::MIN) };
    if job.is_pending(plan) || tried.duration_since(now) > SKEW {
        return Some(Timestamp::MIN);
    }
    // Only a newer backup can change a rehearsal's verdict.
    let has_verdict = job == Job::Rehearsal
        && (job.has_reason(plan, DAMAGED) || job.has_reason(plan, INCOMPLETE));
    let is_retried = run.has_failed() && !has_verdict && !job.has_reason(plan, CANCELLED);
    let retry = if is_retried { tried.checked_add(RETRY).ok() } else { None };
    job.find_scheduled_time(plan).into_iter().chain(retry).min()
}

/// Returns the plan's status after a job. Cancelling one also cancels those that wait for the bucket.
#[must_use]
pub fn status_after_job(
    plan: &BackupPlan,
    job: Job,
    outcome: &JobOutcome,
    now: Timestamp,
) -> BackupPlanStatus {
    let mut status = BackupPlanStatus { writing: false, progress: None, ..plan.status.clone() };
    record(plan, &mut status, job, outcome, now);
    // A job without a generation is pending.
    match (job, outcome) {
        (_, JobOutcome::Cancelled) => {
            for other in [Job::Backup, Job::Rehearsal, Job::Prune] {
                if other != job && other.is_pending(plan) {
                    record(plan, &mut status, other, outcome, now);
                }
            }
        }
        (Job::Backup, _) => {
            status.prune.generation = 0;
            let may_be_repaired =
                Job::Rehearsal.has_reason(plan, DAMAGED) && !status.backup.has_failed();
            let is_complete_again = Job::Rehearsal.has_reason(plan, INCOMPLETE)
                && matches!(outcome, JobOutcome::Done(_));
            if may_be_repaired || is_complete_again {
                status.rehearsal.generation = 0;
            }
        }
        // The next backup uploads the damaged data again. If that one is damaged too, a third would not help.
        (Job::Rehearsal, JobOutcome::Damaged(_)) if !has_damage(plan) => {
            status.backup.generation = 0;
        }
        (Job::Prune, JobOutcome::Freed(_)) if is_bucket_full(plan) => status.backup.generation = 0,
        _ => {}
    }
    status
}

/// Records a job's outcome in `status`: the times of its last run, and its condition.
fn record(
    plan: &BackupPlan,
    status: &mut BackupPlanStatus,
    job: Job,
    outcome: &JobOutcome,
    now: Timestamp,
) {
    let generation = plan.metadata.generation;
    let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
    let run = job.last_run_mut(status);
    run.tried = Some(now);
    run.generation = generation.unwrap_or_default();
    job.read_request(plan).clone_into(&mut run.request);
    if matches!(outcome, JobOutcome::Done(_) | JobOutcome::Freed(_) | JobOutcome::Partly(_)) {
        run.succeeded = Some(now);
    } else if run.succeeded == Some(now) {
        // A failure in the same second as a success must not be mistaken for that success.
        run.tried = now.checked_add(SignedDuration::from_secs(1)).ok();
    }
    let previous = job.find_condition(&plan.status).unwrap_or(&Value::Null);
    let unfinished = if job == Job::Rehearsal { "Unknown" } else { "False" };
    let (value, reason, message) = match outcome {
        JobOutcome::Done(message) | JobOutcome::Freed(message) => {
            ("True", "Done", message.as_str())
        }
        JobOutcome::Partly(message) => ("False", INCOMPLETE, message.as_str()),
        JobOutcome::Damaged(message) => ("False", DAMAGED, message.as_str()),
        // An unfinished rehearsal does not disprove damage.
        _ if job.has_reason(plan, DAMAGED) => {
            ("False", DAMAGED, previous["message"].as_str().unwrap_or_default())
        }
        JobOutcome::Failed(message) => (unfinished, "Failed", message.as_str()),
        JobOutcome::BucketFull(message) => (unfinished, BUCKET_FULL, message.as_str()),
        JobOutcome::Cancelled => (unfinished, CANCELLED, "the run was cancelled"),
    };
    let kind = CONDITIONS[job as usize];
    let since = if previous["status"] == value {
        previous["lastTransitionTime"].clone()
    } else {
        json!(print_time(now))
    };
    // Without a bucket, the bucket conditions would stay stale forever.
    status.conditions.retain(|condition| condition["type"] != kind && plan.spec.s3.is_some());
    status.conditions.push(json!({
        "type": kind, "status": value, "reason": reason, "lastTransitionTime": since,
        "message": message.chars().take(MESSAGE_CHARS_MAX).collect::<String>(), "observedGeneration": generation,
    }));
}

#[cfg(test)]
mod tests;
