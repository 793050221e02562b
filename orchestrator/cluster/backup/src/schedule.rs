//! Decides when the backup jobs of a BackupPlan are due, and computes the plan's status. Does no I/O.
//!
//! A job is due when the plan has changed, when a scheduled time has passed since its last attempt, or a few minutes after a failure.
//! Missed times result in a single catch-up run.

use jiff::{SignedDuration, Timestamp};
use podium_types::kinds::batch::cron_job::Schedule;
use podium_types::kinds::podium::backup_plan::{
    BackupPlan, BackupPlanStatus, BackupRun, CONDITIONS,
};
use podium_types::time::print_time;
use serde_json::json;

/// Retry delay. Most bucket outages are over by then, and each failed attempt costs two writes.
const RETRY: SignedDuration = SignedDuration::from_mins(10);
/// An attempt dated further than this in the future was recorded with a wrong clock and is ignored.
const SKEW: SignedDuration = SignedDuration::from_hours(1);
/// Maximum length of a condition message, in characters.
const MESSAGE_CHARS_MAX: usize = 1000;

/// The scheduled jobs of a BackupPlan, in the order of [`CONDITIONS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Job {
    /// Upload a backup to the bucket and prune old ones.
    Backup,
    /// Read and verify the latest backup in the bucket.
    Rehearsal,
    /// Send the state backup to each worker.
    Workers,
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
    /// The job did not finish.
    Failed(String),
}

impl Job {
    fn run(self, status: &mut BackupPlanStatus) -> &mut BackupRun {
        match self {
            Self::Backup => &mut status.backup,
            Self::Rehearsal => &mut status.rehearsal,
            Self::Workers => &mut status.workers,
        }
    }
}

/// Returns the job that is due, or the time of the next one.
#[must_use]
pub fn next(plan: &BackupPlan, now: Timestamp) -> NextAction {
    let jobs = [Job::Backup, Job::Workers, Job::Rehearsal].into_iter();
    let times: Vec<_> = jobs.filter_map(|job| Some((job, due(plan, job, now)?))).collect();
    // Pick the most overdue job, so that a backup that takes longer than its period cannot starve other jobs.
    match times.into_iter().min_by_key(|(_, at)| *at) {
        Some((job, at)) if at <= now => NextAction::Do(job),
        first => NextAction::Wait(first.map(|(_, at)| at)),
    }
}

fn due(plan: &BackupPlan, job: Job, now: Timestamp) -> Option<Timestamp> {
    let BackupPlan { metadata, spec, status } = plan;
    let (schedule, run, is_wanted) = match job {
        Job::Backup => (&spec.schedule, status.backup, spec.s3.is_some()),
        Job::Workers => (&spec.worker_schedule, status.workers, true),
        Job::Rehearsal => {
            let has_backup = spec.s3.is_some() && status.backup.succeeded.is_some();
            (&spec.rehearsal_schedule, status.rehearsal, has_backup)
        }
    };
    if spec.suspend || !is_wanted {
        return None;
    }
    let is_current = |tried: &Timestamp| {
        Some(run.generation) == metadata.generation && tried.duration_since(now) <= SKEW
    };
    let Some(tried) = run.tried.filter(is_current) else { return Some(Timestamp::MIN) };
    // A rehearsal reads everything, so retry it only after a newer backup.
    let may_help = job != Job::Rehearsal || status.backup.succeeded > run.tried;
    let again = tried.checked_add(RETRY).ok().filter(|_| run.has_failed() && may_help);
    let planned = Schedule::parse(schedule, spec.time_zone.as_deref()).ok();
    planned.and_then(|it| it.next(tried)).into_iter().chain(again).min()
}

/// Returns the plan's status after a job.
#[must_use]
pub fn after(plan: &BackupPlan, job: Job, ending: &JobOutcome, now: Timestamp) -> BackupPlanStatus {
    let (mut status, generation) = (plan.status.clone(), plan.metadata.generation);
    let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
    let (holds, reason, message) = match ending {
        JobOutcome::Done(words) => ("True", "Done", words),
        JobOutcome::Partly(words) => ("False", "Incomplete", words),
        JobOutcome::Failed(words) => ("False", "Failed", words),
    };
    let run = job.run(&mut status);
    // A failure in the same second as a success must not be mistaken for that success.
    let before = run.succeeded.filter(|before| *before == now);
    (run.tried, run.generation) = (Some(now), generation.unwrap_or_default());
    if !matches!(ending, JobOutcome::Failed(_)) {
        run.succeeded = Some(now);
    } else if before.is_some() {
        run.tried = now.checked_add(SignedDuration::from_secs(1)).ok();
    }
    let kind = CONDITIONS[job as usize];
    let same = status.conditions.iter().find(|it| it["type"] == kind && it["status"] == holds);
    let since = same.map_or_else(|| json!(print_time(now)), |it| it["lastTransitionTime"].clone());
    // Without a bucket, the bucket conditions would stay stale forever.
    let has_bucket = plan.spec.s3.is_some();
    status.conditions.retain(|it| it["type"] != kind && has_bucket);
    status.conditions.push(json!({
        "type": kind, "status": holds, "reason": reason, "lastTransitionTime": since,
        "message": message.chars().take(MESSAGE_CHARS_MAX).collect::<String>(), "observedGeneration": generation,
    }));
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(time: &str) -> Timestamp {
        format!("2027-03-{time}:00Z").parse().expect("a time")
    }

    /// 1 March 2027 is a Monday.
    fn plan() -> BackupPlan {
        let spec = json!({"schedule": "0 3 * * *", "rehearsalSchedule": "0 4 * * 0", "workerSchedule": "@every 6h", "s3": {}});
        serde_json::from_value(json!({"metadata": {"generation": 1}, "spec": spec}))
            .expect("a plan")
    }

    /// Runs the jobs due at the given time, failing the listed ones.
    fn live(plan: &mut BackupPlan, time: &str, failing: &[Job]) -> Vec<Job> {
        let mut done = Vec::new();
        while let NextAction::Do(job) = next(plan, at(time)) {
            assert!(!done.contains(&job), "{job:?} twice");
            let end = if failing.contains(&job) { JobOutcome::Failed } else { JobOutcome::Done };
            plan.status = after(plan, job, &end("words".to_owned()), at(time));
            done.push(job);
        }
        done
    }

    #[test]
    fn new_plan_runs_all_jobs_once_then_follows_schedule() {
        let (mut plan, all) = (plan(), [Job::Backup, Job::Workers, Job::Rehearsal]);
        assert_eq!(live(&mut plan, "01T10:00", &[]), all);
        assert_eq!(next(&plan, at("01T10:01")), NextAction::Wait(Some(at("01T12:00"))));
        assert_eq!(live(&mut plan, "02T03:00", &[]), [Job::Workers, Job::Backup]);
        assert_eq!(live(&mut plan, "20T10:00", &[]).len(), 3, "what was missed, once");
        assert_eq!(live(&mut plan, "05T10:00", &[]), all, "the clock was wrong");
        plan.metadata.generation = Some(2);
        assert_eq!(live(&mut plan, "05T10:01", &[]), all);
        (plan.metadata.generation, plan.spec.suspend) = (Some(3), true);
        assert_eq!(next(&plan, at("25T10:00")), NextAction::Wait(None));
    }

    #[test]
    fn failed_backup_retries_soon_and_rehearsal_after_next_backup() {
        let mut plan = plan();
        assert_eq!(live(&mut plan, "01T10:00", &[Job::Backup]), [Job::Backup, Job::Workers]);
        assert_eq!(live(&mut plan, "01T10:09", &[]), []);
        assert_eq!(live(&mut plan, "01T10:10", &[Job::Rehearsal]), [Job::Backup, Job::Rehearsal]);
        let last = plan.status.conditions.last().expect("a condition");
        assert_eq!((&last["type"], &last["status"]), (&json!("Rehearsed"), &json!("False")));
        assert_eq!(live(&mut plan, "01T11:00", &[]), []);
        assert_eq!(live(&mut plan, "02T03:00", &[]), [Job::Workers, Job::Backup, Job::Rehearsal]);
        assert!(plan.status.conditions.iter().all(|it| it["status"] == "True"));
    }

    #[test]
    fn plan_without_bucket_only_distributes_to_workers() {
        let mut plan = plan();
        live(&mut plan, "01T10:00", &[Job::Backup]);
        (plan.metadata.generation, plan.spec.s3) = (Some(2), None);
        assert_eq!(live(&mut plan, "01T10:01", &[]), [Job::Workers]);
        assert_eq!(plan.status.conditions.len(), 1);
    }
}
