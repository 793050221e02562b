//! Job controller: runs pods until enough have succeeded or too many have failed, and applies
//! `ttlSecondsAfterFinished`.
//!
//! ```text
//!   suspended ◄──► running ──► SuccessCriteriaMet ──► Complete ──┐ ttlSecondsAfterFinished
//!                     └──────► FailureTarget ───────► Failed ────┴──────────► deleted
//!                              (remaining pods are terminated)
//! ```
//!
//! # Invariants
//!
//! - Every finished pod is counted exactly once, despite deletions and leader changes (`pod_tracking`).
//! - Succeeded plus running pods never exceed `completions`, and no index has two running pods.
//! - The Job's result is persisted before it is acted on, and is then final.
//!
//! `failure_policy` classifies a finished pod, `completion` determines the Job's result, `manage_pods` creates and
//! deletes pods, and `finalizer` removes finalizers from pods that no Job tracks.

mod completion;
mod failure_policy;
mod finalizer;
mod manage_pods;
mod pod_tracking;

use podium_types::k8s::api::batch::v1::{CronJob, Job, JobCondition, JobSpec, JobStatus};
use podium_types::k8s::api::core::v1::Node;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::{EventRecord, Now, ObjectKey, Propagation, Severity};

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::machines::node_lifecycle::taint;
use crate::object::{Object, Typed};
use crate::plan::{Plan, Verb};
use crate::pod::{Pod, elapsed};
use crate::workload::counts::{nonzero, number, seconds};
use crate::workload::ownership::{Owner, claimants};
use crate::workload::pods::Workload;
use crate::workload::status;
use crate::workloads::cron_job;
use completion::JobResult;
use failure_policy::JobPod;
use pod_tracking::PodTracker;

pub use finalizer::JobPodRelease;

const COMPONENT: &str = "job-controller";
/// The `managedBy` value that selects this controller.
const MANAGER: &str = "kubernetes.io/job-controller";
/// The condition type of a successful Job.
pub(crate) const COMPLETE: &str = "Complete";
const FAILED: &str = "Failed";
const SUSPENDED: &str = "Suspended";

#[derive(Debug, Clone, Copy, Default)]
pub struct JobController;

impl Controller for JobController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let jobs_of = |pod: &Object| claimants::<Job>(cache, pod);
        if change.key.resource == Job::RESOURCE {
            vec![(*change.key).clone()]
        } else if change.key.resource == Pod::RESOURCE {
            change.versions().flat_map(jobs_of).collect()
        } else if change.key.resource == CronJob::RESOURCE {
            let jobs =
                change.after.iter().flat_map(|cron_job| cache.dependents_of::<Job>(cron_job.uid()));
            jobs.map(|(key, _)| (**key).clone()).collect()
        } else if change.after::<Node>().is_some_and(|node| taint::is_dead(node)) {
            let pods = cache.pods_on(&change.key.name).filter_map(|pod| cache.object(&pod.key));
            pods.flat_map(jobs_of).collect()
        } else {
            Vec::new()
        }
    }

    fn scan_size(&self, cache: &Cache, key: &ObjectKey) -> usize {
        cache.object(key).map_or(0, |object| cache.dependents_count(object.uid()))
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some((object, job)) = cache.get_with_object::<Job>(key) else { return Plan::nothing() };
        let (Some(spec), Some(selector)) = (&job.spec, object.view.selector()) else {
            return Plan::nothing();
        };
        let is_ours = spec.managed_by.as_deref().is_none_or(|manager| manager == MANAGER);
        match terminal_condition(job) {
            _ if object.terminating() => return Plan::nothing(),
            Some(end) => return expire(object, spec, end, now),
            None if !is_ours || !cron_job::may_begin(cache, object, job) => return Plan::nothing(),
            None => {}
        }
        let pods = match (Owner { object, selector }).each_pod(cache, Pod::active) {
            Ok(pods) => pods,
            Err(prerequisite) => return prerequisite,
        };
        let job_pods = pods.into_iter().map(|pod| JobPod::new(pod, spec)).collect();
        let workload = Workload { object, component: COMPONENT };
        let stored = job.status.clone().unwrap_or_default();
        JobSync { cache, workload, spec, stored, job_pods, now }.plan()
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

/// A Job's terminal condition, if it has finished.
pub(crate) fn terminal_condition(job: &Job) -> Option<&JobCondition> {
    [COMPLETE, FAILED].into_iter().find_map(|kind| true_condition(job.status.as_ref()?, kind))
}

fn true_condition<'a>(status: &'a JobStatus, kind: &str) -> Option<&'a JobCondition> {
    status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == kind && condition.status == "True")
}

/// Deletes a finished Job once `ttlSecondsAfterFinished` has passed since its terminal `condition`.
fn expire(object: &Object, spec: &JobSpec, condition: &JobCondition, now: Now) -> Plan {
    let Some(ttl) = spec.ttl_seconds_after_finished else { return Plan::nothing() };
    let ended =
        condition.last_transition_time.as_ref().map_or(object.metadata.created, |time| time.0);
    let remaining = seconds(ttl).saturating_sub(elapsed(ended, now));
    if remaining.is_zero() {
        Plan::from_steps(vec![object.delete(Propagation::Background)])
    } else {
        Plan::wait(remaining)
    }
}

/// The state of an unfinished Job during one reconcile.
struct JobSync<'a> {
    cache: &'a Cache,
    workload: Workload<'a>,
    spec: &'a JobSpec,
    stored: JobStatus,
    job_pods: Vec<JobPod<'a>>,
    now: Now,
}

impl JobSync<'_> {
    /// Counts finished pods, and then either finishes a Job whose result is stored, decides its result, or manages its
    /// pods.
    fn plan(&self) -> Plan {
        let mut plan = Plan::nothing();
        let mut status = self.stored.clone();
        let decided = JobResult::stored(&self.stored);
        let tracker = PodTracker::track_finished_pods(self, decided.is_some(), &mut plan);
        tracker.write(self.spec, &mut status);
        status.active = nonzero(self.active().count());
        status.ready = Some(number(self.active().filter(|job_pod| job_pod.pod.ready()).count()));
        status.terminating =
            Some(number(self.job_pods.iter().filter(|job_pod| job_pod.is_terminating()).count()));
        let event = if let Some(result) = decided {
            self.terminate_remaining(result.success, &mut plan);
            if tracker.is_settled() && self.has_no_running_pods() {
                Some(self.mark_finished(&result, &mut status))
            } else {
                None
            }
        } else {
            let event = self.update_start_time(&mut status);
            match JobResult::decide(self, &tracker, &mut plan) {
                Some(result) => self.set_condition(
                    &mut status,
                    result.target(),
                    true,
                    &result.reason,
                    &result.message,
                ),
                None => self.manage_pods(&tracker, &mut plan),
            }
            event
        };
        match (status::write(self.workload.object, &self.stored, &status), event) {
            (Some(step), Some(event)) => plan.push_with_event(step, event),
            (Some(step), None) => {
                let is_urgent = status.active.is_none();
                status::add(&mut plan, step, is_urgent);
            }
            (None, _) => {}
        }
        plan
    }

    fn active(&self) -> impl Iterator<Item = &JobPod<'_>> {
        self.job_pods.iter().filter(|job_pod| job_pod.pod.active())
    }

    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// Whether no pod is running. Already replaced pods on a dead node do not block the Job.
    fn has_no_running_pods(&self) -> bool {
        let is_lost =
            |pod: &Pod| self.cache.node(&pod.node).is_some_and(|node| taint::is_dead(node));
        let mut terminating = self.job_pods.iter().filter(|job_pod| job_pod.is_terminating());
        self.active().next().is_none()
            && terminating.all(|job_pod| job_pod.outcome.is_some() && is_lost(job_pod.pod))
    }

    /// Maintains `startTime`, which resets on resume, and the `Suspended` condition.
    fn update_start_time(&self, status: &mut JobStatus) -> Option<EventRecord> {
        let suspended = self.is_suspended();
        let start = status.start_time.take().unwrap_or(Time(self.now.wall));
        status.start_time = (!suspended).then_some(start);
        if true_condition(status, SUSPENDED).is_some() == suspended {
            return None;
        }
        let reason = if suspended { SUSPENDED } else { "Resumed" };
        let message = format!("Job {}", reason.to_lowercase());
        self.set_condition(status, SUSPENDED, suspended, &format!("Job{reason}"), &message);
        Some(self.workload.build_event(reason, message))
    }

    /// Sets the Job's terminal condition, and returns the Event that announces it.
    fn mark_finished(&self, result: &JobResult, status: &mut JobStatus) -> EventRecord {
        let JobResult { success, reason, message } = result;
        self.set_condition(status, if *success { COMPLETE } else { FAILED }, true, reason, message);
        status.terminating = Some(0);
        if *success {
            status.completion_time = Some(Time(self.now.wall));
            return self.workload.build_event("Completed", "Job completed".to_owned());
        }
        self.workload.object.build_event(COMPONENT, Severity::Warning, reason, message.clone())
    }

    /// Replaces the condition of this type.
    fn set_condition(
        &self,
        status: &mut JobStatus,
        kind: &str,
        is_true: bool,
        reason: &str,
        message: &str,
    ) {
        let conditions = status.conditions.get_or_insert_default();
        conditions.retain(|condition| condition.type_ != kind);
        conditions.push(JobCondition {
            type_: kind.to_owned(),
            status: if is_true { "True" } else { "False" }.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_probe_time: Some(Time(self.now.wall)),
            last_transition_time: Some(Time(self.now.wall)),
        });
    }
}
