//! CronJob controller: creates one Job per scheduled time. Of several missed times, only the latest is run.
//!
//! # Invariant
//!
//! No scheduled time runs twice, despite leader changes and clock jumps:
//!
//! ```text
//!   1. the Job is created, named after its time   a duplicate is rejected while the Job exists
//!   2. the schedule history records the time      a duplicate is never requested
//!   3. only then does the Job get pods            a Job deleted before (2) has not run
//! ```

mod schedule_history;

use std::time::Duration;

use jiff::Timestamp;
use podium_types::k8s::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use podium_types::k8s::api::core::v1::ObjectReference;
use podium_types::kinds::batch::cron_job::Schedule;
use podium_types::time::{parse_time, print_time};
use podium_types::{EventRecord, Now, ObjectKey, Propagation, Severity, Step};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::{Plan, Report, StepRef, Verb};
use crate::planted_bugs::{self, Bug};
use crate::pod::elapsed;
use crate::workload::counts::{seconds, size};
use crate::workload::ownership::{claimants, reference_to};
use crate::workload::pods::Workload;
use crate::workloads::job::{COMPLETE, terminal_condition};
use schedule_history::ScheduleHistory;

const COMPONENT: &str = "cronjob-controller";
/// The annotation with a Job's scheduled time. Manually created Jobs lack it.
const DUE: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// Maximum requeue delay. Timers are monotonic, and a wall-clock jump must be noticed within a minute.
const MAX_REQUEUE_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default)]
pub struct CronJobController;

impl Controller for CronJobController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.key.resource == CronJob::RESOURCE {
            return vec![(*change.key).clone()];
        }
        if change.key.resource != Job::RESOURCE {
            return Vec::new();
        }
        change.versions().flat_map(|job| claimants::<CronJob>(cache, job)).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let live =
            cache.get_with_object::<CronJob>(key).filter(|(object, _)| !object.terminating());
        live.and_then(|(object, cron)| plan(cache, object, cron, now)).unwrap_or_default()
    }

    fn refused(
        &self,
        cache: &Cache,
        key: &ObjectKey,
        verb: Verb,
        message: &str,
    ) -> Option<EventRecord> {
        Workload { object: cache.object(key)?, component: COMPONENT }.refused(verb, message)
    }
}

/// Whether a Job may create pods: its CronJob, if any, must have recorded the scheduled time.
pub(crate) fn may_begin(cache: &Cache, object: &Object, job: &Job) -> bool {
    let owner = object.metadata.controller().and_then(|owner| cache.by_uid(&owner.uid));
    let cron = owner.and_then(|owner| CronJob::from_view(&owner.view));
    cron.zip(scheduled_time(job))
        .is_none_or(|(cron, time)| ScheduleHistory::from_cron_job(cron).has_run(time))
}

fn scheduled_time(job: &Job) -> Option<Timestamp> {
    let time = parse_time(job.metadata.annotations.as_ref()?.get(DUE)?)?;
    Timestamp::from_second(time.as_second()).ok()
}

/// A CronJob with its Jobs, the oldest first.
struct CronJobRuns<'a> {
    workload: Workload<'a>,
    spec: &'a CronJobSpec,
    jobs: Vec<(&'a Object, &'a Job)>,
}

/// Lists the Jobs of a CronJob, oldest first.
fn list_jobs<'a>(cache: &'a Cache, cron_job: &Object) -> Vec<(&'a Object, &'a Job)> {
    let mut jobs: Vec<(&Object, &Job)> = Vec::new();
    for dependent in cache.dependents(cron_job.uid()) {
        if dependent.key.namespace == cron_job.key.namespace
            && let Some(job) = Job::from_view(&dependent.view)
        {
            jobs.push((dependent, job));
        }
    }
    jobs.sort_by_key(|(object, _)| object.metadata.created);
    jobs
}

/// Starts the Job that is due, unless its deadline has passed, and updates the status and the schedule history.
fn plan(cache: &Cache, object: &Object, cron: &CronJob, now: Now) -> Option<Plan> {
    let spec = &cron.spec;
    let schedule = Schedule::parse(&spec.schedule, spec.time_zone.as_deref()).ok()?;
    let jobs = list_jobs(cache, object);
    let runs = CronJobRuns { workload: Workload { object, component: COMPONENT }, spec, jobs };
    let mut plan = Plan::nothing();
    let mut history = ScheduleHistory::from_cron_job(cron);
    if planted_bugs::active(Bug::ForgetLastRun) {
        history = ScheduleHistory::from_cron_job(&CronJob { status: None, ..cron.clone() });
    }
    for time in runs.jobs.iter().filter_map(|(_, job)| scheduled_time(job)) {
        history.record_run(time, &schedule);
    }
    history.handle_future_creation_time(&schedule, now.wall);
    let mut missed = None;
    if spec.suspend != Some(true) {
        let deadline = spec.starting_deadline_seconds.map_or(Duration::MAX, seconds);
        match history.due(&schedule, now.wall) {
            Some(time) if elapsed(time, now).as_secs() > deadline.as_secs() => {
                if !history.is_recorded_as_missed(time) {
                    missed = Some(time);
                }
                history.record_missed(time);
            }
            Some(time) => runs.start(time, &mut plan),
            None => {}
        }
        if let Some(next) = schedule.next(now.wall) {
            plan.wake(next.duration_since(now.wall).unsigned_abs().min(MAX_REQUEUE_DELAY));
        }
    }
    let status_step = history.write(object, cron, runs.status(cron));
    if status_step.is_some() {
        // These Events are recorded only if the status update, which is the next step, succeeds.
        let status_update = StepRef { step: plan.steps.len(), pod_index: 0 };
        for event in runs.describe_ended_jobs(cron) {
            plan.reports.push(Report { event, after_step: Some(status_update) });
        }
    }
    match (status_step, missed) {
        (Some(step), Some(time)) => {
            let message = format!("Missed scheduled time to start a job: {}", print_time(time));
            plan.push_with_event(
                step,
                object.build_event(COMPONENT, Severity::Warning, "MissSchedule", message),
            );
        }
        (Some(step), None) => plan.steps.push(step),
        // Prune only once the status reflects the Jobs to be deleted.
        (None, _) => runs.prune(&mut plan),
    }
    Some(plan)
}

impl CronJobRuns<'_> {
    /// The unfinished scheduled Jobs. Manually created Jobs are exempt from the concurrency policy.
    fn active(&self) -> impl Iterator<Item = &Object> {
        self.jobs
            .iter()
            .filter(|(_, job)| terminal_condition(job).is_none() && scheduled_time(job).is_some())
            .map(|(object, _)| *object)
    }

    /// Creates the Job for a scheduled time, unless the concurrency policy requires the active Jobs to end first.
    fn start(&self, time: Timestamp, plan: &mut Plan) {
        let mut running = self.active().filter(|job| !job.terminating()).peekable();
        match self.spec.concurrency_policy.as_deref() {
            Some("Forbid") if self.active().next().is_some() => return,
            Some("Replace") if running.peek().is_some() => {
                for job in running {
                    self.delete(job, plan);
                }
                return;
            }
            _ => {}
        }
        let cron = self.workload.object;
        let template = &self.spec.job_template;
        let name = format!("{}-{}", cron.key.name, time.as_second() / 60);
        let metadata = template.metadata.clone().unwrap_or_default();
        let mut annotations = metadata.annotations.unwrap_or_default();
        annotations.insert(DUE.to_owned(), print_time(time));
        let object = json!({
            "apiVersion": "batch/v1", "kind": "Job", "spec": template.spec,
            "metadata": {
                "name": name, "namespace": cron.key.namespace, "ownerReferences": [reference_to(cron)],
                "labels": metadata.labels.unwrap_or_default(), "annotations": annotations,
            },
        });
        let event = self.workload.build_event("SuccessfulCreate", format!("Created job {name}"));
        plan.push_with_event(Step::Create { resource: Job::RESOURCE, object }, event);
    }

    /// Deletes finished Jobs beyond the history limits.
    fn prune(&self, plan: &mut Plan) {
        let limits = [
            (true, self.spec.successful_jobs_history_limit),
            (false, self.spec.failed_jobs_history_limit),
        ];
        for (is_success, limit) in limits {
            let finished = self.jobs.iter().rev().filter(|(object, job)| {
                !object.terminating()
                    && terminal_condition(job)
                        .is_some_and(|condition| (condition.type_ == COMPLETE) == is_success)
            });
            for (object, _) in finished.skip(size(limit)) {
                self.delete(object, plan);
            }
        }
    }

    fn delete(&self, job: &Object, plan: &mut Plan) {
        let event =
            self.workload.build_event("SuccessfulDelete", format!("Deleted job {}", job.key.name));
        plan.push_with_event(job.delete(Propagation::Background), event);
    }

    /// Returns an Event for each Job that the status lists as active, but that has finished or is gone.
    fn describe_ended_jobs(&self, cron: &CronJob) -> Vec<podium_types::EventRecord> {
        let listed = cron.status.iter().flat_map(|status| status.active.iter().flatten());
        let names = listed.filter_map(|job| job.name.as_deref());
        let ended = names.filter(|name| self.active().all(|job| job.key.name != *name));
        let mut events = Vec::new();
        for name in ended {
            let exists =
                self.jobs.iter().any(|(job, _)| job.key.name == name && !job.terminating());
            events.push(if exists {
                self.workload.build_event("SawCompletedJob", format!("Saw completed job: {name}"))
            } else {
                self.workload.build_event("MissingJob", format!("Active job went missing: {name}"))
            });
        }
        events
    }

    /// Builds the status with the active Jobs and the time of the last success.
    fn status(&self, cron: &CronJob) -> CronJobStatus {
        let reference = |job: &Object| ObjectReference {
            api_version: Some("batch/v1".to_owned()),
            kind: Some(Job::KIND.to_owned()),
            namespace: Some(job.key.namespace.clone()),
            name: Some(job.key.name.clone()),
            uid: Some(job.uid().to_owned()),
            ..ObjectReference::default()
        };
        let active: Vec<_> = self.active().map(reference).collect();
        let before = cron.status.clone().unwrap_or_default();
        let completion_times =
            self.jobs.iter().filter_map(|(_, job)| job.status.as_ref()?.completion_time.clone());
        CronJobStatus {
            active: Some(active).filter(|active| !active.is_empty()),
            last_successful_time: completion_times.chain(before.last_successful_time).max(),
            ..before
        }
    }
}
