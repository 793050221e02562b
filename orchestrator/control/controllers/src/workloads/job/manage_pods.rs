//! Creation and deletion of a Job's pods, with failure backoff.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::k8s::api::core::v1::{EnvVar, PodTemplateSpec};
use podium_types::kinds::core::pod::DISRUPTED;
use podium_types::object::{add_finalizer, set_annotation};
use serde_json::json;

use super::JobSync;
use super::failure_policy::{INDEX, JobPod, Outcome, indexes};
use super::finalizer::{TRACKING, add_tracking_finalizer, is_tracked, remove_tracking_finalizer};
use super::pod_tracking::PodTracker;
use crate::plan::Plan;
use crate::pod::{DeletionRank, Pod, remaining_delay};
use crate::workload::counts::size;
use crate::workload::pods::{BURST, max_pods_per_plan};

/// The initial backoff, which doubles with each failure up to the maximum. Both values match Kubernetes.
const INITIAL_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
const INDEX_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";

/// The failures from which a backoff is computed.
#[derive(Clone, Copy)]
struct Failures {
    count: u32,
    latest: Timestamp,
}

impl JobSync<'_> {
    /// Creates or deletes pods until an unfinished Job has the desired number.
    pub(super) fn manage_pods(&self, tracker: &PodTracker<'_>, plan: &mut Plan) {
        let desired = self.count_desired(tracker);
        let mut active: Vec<&JobPod<'_>> = self.active().collect();
        active.sort_by_cached_key(|job_pod| Reverse(DeletionRank::new(job_pod.pod, None)));
        let mut kept = 0;
        let mut seen_indexes = BTreeSet::new();
        for JobPod { pod, index, .. } in active {
            // In an Indexed Job, only the first pod of each index has work.
            let has_work = indexes(self.spec).is_none()
                || index.is_some_and(|index| seen_indexes.insert(index));
            if has_work && kept < desired {
                kept += 1;
                if !is_tracked(pod) {
                    plan.steps.push(add_tracking_finalizer(pod));
                }
            } else if plan.steps.len() < BURST {
                self.delete_uncounted(pod, plan);
            }
        }
        let unfinished = self.job_pods.iter().filter(|job_pod| job_pod.outcome.is_none()).count();
        if unfinished < desired {
            self.create_pods(desired - unfinished, tracker, plan);
        }
    }

    /// Terminates the remaining pods of a Job whose result is known. If the Job failed, they count as failures.
    pub(super) fn terminate_remaining(&self, success: bool, plan: &mut Plan) {
        for JobPod { pod, .. } in self.active().take(BURST) {
            if success { self.delete_uncounted(pod, plan) } else { self.workload.delete(pod, plan) }
        }
    }

    /// Returns how many pods should be running.
    fn count_desired(&self, tracker: &PodTracker<'_>) -> usize {
        let succeeded = tracker.succeeded(self.spec);
        let needed = match self.spec.completions {
            _ if self.is_suspended() => 0,
            completions @ Some(_) => size(completions).saturating_sub(succeeded),
            None if succeeded > 0 => self.active().count(),
            None => usize::MAX,
        };
        needed.min(size(self.spec.parallelism))
    }

    /// Deletes a pod without counting it as succeeded or failed.
    fn delete_uncounted(&self, pod: &Pod, plan: &mut Plan) {
        if is_tracked(pod) {
            plan.steps.push(remove_tracking_finalizer(pod));
        }
        self.workload.delete(pod, plan);
    }

    /// Creates up to `count` pods, unless a backoff is active.
    fn create_pods(&self, count: usize, tracker: &PodTracker<'_>, plan: &mut Plan) {
        let backs_off_per_index = self.spec.backoff_limit_per_index.is_some();
        if !backs_off_per_index && self.is_backing_off(self.find_consecutive_failures(), plan) {
            return;
        }
        if self.job_pods.iter().any(|job_pod| self.delays_replacement(job_pod, tracker, plan)) {
            return;
        }
        let mut template = json!(self.spec.template);
        add_finalizer(&mut template, TRACKING);
        let count = count.min(max_pods_per_plan(&template));
        let workload = self.workload;
        let job_name = &workload.object.key.name;
        let name_seed = workload.fingerprint(self.cache);
        let Some(index_count) = indexes(self.spec) else {
            for name in workload.fresh_names(self.cache, job_name, name_seed).take(count) {
                workload.create(&template, &name, plan);
            }
            return;
        };
        // An Indexed Job starts the indexes that are not finished, running or backing off.
        let mut occupied_indexes = tracker.completed.union(&tracker.failed_indexes);
        let unfinished = self.job_pods.iter().filter(|job_pod| job_pod.outcome.is_none());
        unfinished
            .filter_map(|job_pod| job_pod.index)
            .for_each(|index| occupied_indexes.insert(index));
        let startable_indexes = occupied_indexes
            .missing(index_count)
            .filter(|index| !self.is_backing_off(find_failures(tracker, *index), plan));
        for index in startable_indexes.take(count).collect::<Vec<_>>() {
            let hostname = format!("{job_name}-{index}");
            let mut template = json!(add_index(self.spec.template.clone(), index, &hostname));
            add_finalizer(&mut template, TRACKING);
            if backs_off_per_index {
                let failures = find_failures(tracker, index).map_or(0, |failures| failures.count);
                set_annotation(&mut template, INDEX_FAILURE_COUNT, Some(&failures.to_string()));
            }
            // Truncating a long name may cut off the index.
            let name = workload
                .fresh_names(self.cache, &hostname, name_seed.wrapping_add(index.into()))
                .next();
            workload.create(&template, &name.unwrap_or_default(), plan);
        }
    }

    /// Whether this pod was evicted from the node that the template's `nodeName` names, and its replacement, which
    /// would be evicted too, must still wait. The pod is kept during the delay as the only record of the eviction time.
    pub(super) fn delays_replacement(
        &self,
        job_pod: &JobPod<'_>,
        tracker: &PodTracker<'_>,
        plan: &mut Plan,
    ) -> bool {
        let node = self.spec.template.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        let pod = job_pod.pod;
        let count = u32::try_from(tracker.failed()).unwrap_or(u32::MAX);
        node.is_some_and(|node| !node.is_empty())
            && self.spec.backoff_limit_per_index.is_none()
            && pod.terminating()
            && is_tracked(pod)
            && job_pod.outcome.as_ref().is_some_and(|outcome| *outcome != Outcome::Success)
            && pod.conditions().iter().any(|condition| condition.type_ == DISRUPTED)
            && self.is_backing_off(Some(Failures { count, latest: job_pod.ended() }), plan)
    }

    /// Returns the failures since the last success. Deleted pods are excluded.
    fn find_consecutive_failures(&self) -> Option<Failures> {
        let finished = self
            .job_pods
            .iter()
            .filter(|job_pod| job_pod.pod.finished() && !job_pod.pod.terminating());
        let succeeded =
            finished.clone().filter(|job_pod| job_pod.outcome == Some(Outcome::Success));
        let last_success = succeeded.map(JobPod::ended).max();
        let failure_times = finished.map(JobPod::ended).filter(|ended| Some(*ended) > last_success);
        let count = u32::try_from(failure_times.clone().count()).unwrap_or(u32::MAX);
        Some(Failures { count, latest: failure_times.max()? })
    }

    /// Whether the backoff after these failures is still active. If so, requeues the plan for its end.
    fn is_backing_off(&self, failures: Option<Failures>, plan: &mut Plan) -> bool {
        let Some(Failures { count, latest }) = failures else { return false };
        let backoff = INITIAL_BACKOFF.saturating_mul(2_u32.saturating_pow(count.saturating_sub(1)));
        let Some(remaining) = remaining_delay(backoff.min(MAX_BACKOFF), latest, self.now) else {
            return false;
        };
        plan.wake(remaining);
        true
    }
}

/// Returns the failures of one completion index, as recorded on its latest pod.
fn find_failures(tracker: &PodTracker<'_>, index: u32) -> Option<Failures> {
    let job_pod = tracker.latest.get(&index)?;
    Some(Failures { count: job_pod.failures(), latest: job_pod.ended() })
}

/// Exposes the completion index in the pod's hostname, a label, an annotation and the environment.
fn add_index(mut template: PodTemplateSpec, index: u32, hostname: &str) -> PodTemplateSpec {
    let index = index.to_string();
    let metadata = template.metadata.get_or_insert_default();
    metadata.labels.get_or_insert_default().insert(INDEX.to_owned(), index.clone());
    metadata.annotations.get_or_insert_default().insert(INDEX.to_owned(), index.clone());
    let spec = template.spec.get_or_insert_default();
    spec.hostname = Some(hostname.to_owned());
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        let variables = container.env.get_or_insert_default();
        if variables.iter().all(|variable| variable.name != INDEX_VARIABLE) {
            // Insert it first, so that other variables can reference it.
            let variable = EnvVar {
                name: INDEX_VARIABLE.to_owned(),
                value: Some(index.clone()),
                value_from: None,
            };
            variables.insert(0, variable);
        }
    }
    template
}
