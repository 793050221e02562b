use super::Job::{Backup, Prune, Rehearsal, Workers};
use super::*;

fn at(time: &str) -> Timestamp {
    format!("2027-03-{time}:00Z").parse().expect("a time")
}

/// Builds the test plan. The tests start on 1 March 2027, a Monday.
fn plan() -> BackupPlan {
    let spec = json!({"schedule": "0 3 * * *", "rehearsalSchedule": "0 4 * * 0", "workerSchedule": "@every 6h", "s3": {}});
    serde_json::from_value(json!({"metadata": {"generation": 1}, "spec": spec})).expect("a plan")
}

type Outcome = fn(String) -> JobOutcome;

/// Runs the jobs due at the given time. The first run of each listed job has the given outcome.
fn live(plan: &mut BackupPlan, time: &str, outcomes: &[(Job, Outcome)]) -> Vec<Job> {
    let mut done = Vec::new();
    while let NextAction::Do(job) = next(plan, at(time)) {
        assert!(done.len() < 9, "{done:?}");
        let listed = outcomes.iter().find(|(listed, _)| *listed == job && !done.contains(&job));
        let outcome = listed.map_or(JobOutcome::Done as Outcome, |(_, outcome)| *outcome);
        plan.status = status_after_job(plan, job, &outcome("message".to_owned()), at(time));
        done.push(job);
    }
    done
}

fn rehearsed(plan: &BackupPlan) -> &Value {
    &Rehearsal.find_condition(&plan.status).unwrap()["status"]
}

#[test]
fn new_plan_runs_all_jobs_once_then_follows_schedule() {
    let mut plan = plan();
    assert_eq!(live(&mut plan, "01T10:00", &[]), Job::ALL);
    assert_eq!(next(&plan, at("01T10:01")), NextAction::Wait(Some(at("01T12:00"))));
    assert_eq!(live(&mut plan, "02T03:00", &[]), [Workers, Backup, Prune]);
    assert_eq!(live(&mut plan, "20T10:00", &[]).len(), 4, "what was missed, once");
    assert_eq!(live(&mut plan, "05T10:00", &[]), Job::ALL, "the clock was wrong");
    plan.metadata.generation = Some(2);
    assert_eq!(live(&mut plan, "05T10:01", &[]), Job::ALL);
    (plan.metadata.generation, plan.spec.suspend) = (Some(3), true);
    assert_eq!(next(&plan, at("25T10:00")), NextAction::Wait(None));
}

#[test]
fn outage_is_retried_soon_and_damage_starts_one_backup() {
    let mut plan = plan();
    assert_eq!(
        live(&mut plan, "01T10:00", &[(Backup, JobOutcome::Failed)]),
        [Backup, Workers, Prune]
    );
    assert_eq!(live(&mut plan, "01T10:09", &[]), []);
    assert_eq!(
        live(&mut plan, "01T10:10", &[(Rehearsal, JobOutcome::Failed)]),
        [Backup, Rehearsal, Prune]
    );
    assert_eq!(rehearsed(&plan), "Unknown");
    plan.status =
        status_after_job(&plan, Rehearsal, &JobOutcome::Damaged(String::new()), at("01T10:20"));
    // The new backup is damaged too.
    assert_eq!(
        live(&mut plan, "01T10:20", &[(Rehearsal, JobOutcome::Damaged)]),
        [Backup, Rehearsal, Prune]
    );
    assert_eq!(live(&mut plan, "01T11:00", &[]), []);
    live(&mut plan, "02T03:00", &[(Rehearsal, JobOutcome::Failed)]);
    assert_eq!(rehearsed(&plan), "False");
    assert_eq!(live(&mut plan, "03T03:00", &[]), [Workers, Backup, Rehearsal, Prune]);
    assert!(plan.status.conditions.iter().all(|it| it["status"] == "True"));
}

#[test]
fn full_bucket_is_pruned_and_the_backup_repeated_only_if_that_freed_space() {
    let full = (Backup, JobOutcome::BucketFull as Outcome);
    assert_eq!(live(&mut plan(), "01T10:00", &[full]), [Backup, Prune, Workers]);
    assert_eq!(
        live(&mut plan(), "01T10:00", &[full, (Prune, JobOutcome::Freed)]),
        [Backup, Prune, Backup, Workers, Rehearsal, Prune]
    );
}

#[test]
fn cancelled_run_waits_for_its_schedule_or_a_request() {
    let mut plan = plan();
    live(&mut plan, "01T09:00", &[]);
    plan.metadata.generation = Some(2);
    assert_eq!(
        live(&mut plan, "01T10:00", &[(Backup, |_| JobOutcome::Cancelled)]),
        [Backup, Workers]
    );
    assert_eq!(live(&mut plan, "01T11:00", &[]), []);
    plan.metadata.annotations = Some([(RUN_PRUNE.into(), "1".into())].into());
    assert_eq!(live(&mut plan, "01T11:00", &[]), [Prune]);
    plan.metadata.annotations = Some([(RUN_BACKUP.into(), "1".into())].into());
    assert_eq!(live(&mut plan, "01T11:00", &[]), [Backup, Prune]);
}

#[test]
fn rehearsal_reads_everything_on_schedule_and_on_request_but_not_after_an_edit() {
    let mut plan = plan();
    live(&mut plan, "01T09:00", &[]);
    plan.metadata.generation = Some(2);
    assert!(
        !needs_full_rehearsal(&plan, at("02T09:00")) && needs_full_rehearsal(&plan, at("07T04:00"))
    );
    plan.spec.requested = "now".into();
    assert!(needs_full_rehearsal(&plan, at("02T09:00")));
}

#[test]
fn plan_without_bucket_only_distributes_to_workers() {
    let mut plan = plan();
    live(&mut plan, "01T10:00", &[(Backup, JobOutcome::Failed)]);
    (plan.metadata.generation, plan.spec.s3) = (Some(2), None);
    assert_eq!(live(&mut plan, "01T10:01", &[]), [Workers]);
    assert_eq!(plan.status.conditions.len(), 1);
}

/// Runs the jobs that are due, and returns the trigger of the backup and the scope of the prune after it.
fn trace(plan: &mut BackupPlan, time: &str, backup_outcome: Outcome) -> (Trigger, Expiry) {
    let mut trigger = None;
    let mut scope = None;
    while let NextAction::Do(job) = next(plan, at(time)) {
        match job {
            Backup => trigger = Some(find_trigger(plan, at(time))),
            Prune => scope = Some(choose_expiry(plan, trigger)),
            Rehearsal | Workers => {}
        }
        let outcome = if job == Backup { backup_outcome } else { JobOutcome::Done };
        plan.status = status_after_job(plan, job, &outcome(String::new()), at(time));
    }
    (trigger.unwrap(), scope.unwrap())
}

fn edit(plan: &mut BackupPlan, change: impl FnOnce(&mut BackupPlan)) {
    change(plan);
    plan.metadata.generation = plan.metadata.generation.map(|generation| generation + 1);
}

#[test]
fn only_a_scheduled_backup_applies_the_whole_retention() {
    const SCHEDULED: (Trigger, Expiry) = (Trigger::Scheduled, Expiry::All);
    const MANUAL: (Trigger, Expiry) = (Trigger::Manual, Expiry::Manual);
    const OTHER: (Trigger, Expiry) = (Trigger::Other, Expiry::None);
    let plan = &mut plan();
    assert_eq!(trace(plan, "01T10:00", JobOutcome::Done), OTHER);
    assert_eq!(trace(plan, "02T03:00", JobOutcome::Done), SCHEDULED);
    edit(plan, |plan| plan.spec.schedule = "0 4 * * *".into());
    assert_eq!(choose_expiry(plan, Some(Trigger::Scheduled)), Expiry::None);
    assert_eq!(trace(plan, "02T10:00", JobOutcome::Done), OTHER);
    edit(plan, |plan| plan.spec.requested = "now".into());
    assert_eq!(trace(plan, "02T10:01", JobOutcome::Done), MANUAL);
    plan.metadata.annotations = Some([(RUN_BACKUP.into(), "1".into())].into());
    assert_eq!(trace(plan, "02T10:02", JobOutcome::Done), MANUAL);
    plan.status.backup.generation = 0;
    assert_eq!(trace(plan, "02T10:03", JobOutcome::Done), OTHER, "a new key");
    edit(plan, |plan| plan.spec.keep = 1);
    assert_eq!(trace(plan, "02T10:04", JobOutcome::Failed), OTHER);
    assert_eq!(trace(plan, "02T10:14", JobOutcome::Done), OTHER);
    assert_eq!(trace(plan, "03T04:00", JobOutcome::Failed), (Trigger::Scheduled, Expiry::None));
    assert_eq!(trace(plan, "03T04:10", JobOutcome::Done), SCHEDULED);
}

#[test]
fn requested_prune_and_full_bucket_apply_the_whole_retention() {
    let plan = &mut plan();
    assert_eq!(trace(plan, "01T10:00", JobOutcome::BucketFull).1, Expiry::All);
    assert_eq!(trace(plan, "01T10:10", JobOutcome::Done).1, Expiry::None);
    plan.metadata.annotations = Some([(RUN_PRUNE.into(), "1".into())].into());
    assert_eq!(choose_expiry(plan, Some(Trigger::Other)), Expiry::All);
}
