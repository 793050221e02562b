//! Job tracking with finalizers (KEP-2307): counts each pod exactly once, although pod and Job cannot be written
//! atomically.
//!
//! ```text
//!   the pod has finished, and a finalizer keeps it
//!     1. add its UID to status.uncountedTerminatedPods, and record its index as done
//!     2. once that is stored, remove the finalizer
//!     3. once that is stored, drop the UID and increment the counter
//! ```
//!
//! An index's failure count is stored only on its latest pod, so that pod is kept until it has a successor. A pod that
//! determines a backoff is kept until the backoff expires.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::k8s::api::batch::v1::{JobSpec, JobStatus, UncountedTerminatedPods};
use podium_types::kinds::batch::job::Indexes;

use super::JobSync;
use super::failure_policy::{JobPod, Outcome, indexes};
use super::finalizer::{is_tracked, remove_tracking_finalizer};
use crate::plan::Plan;
use crate::planted_bugs::{self, Bug};
use crate::workload::counts::{nonzero, size};
use crate::workload::pods::BURST;

/// The accounting of a Job's pods, including changes not yet persisted.
pub(super) struct PodTracker<'a> {
    successes: TerminatedPods<'a>,
    failures: TerminatedPods<'a>,
    pub(super) completed: Indexes,
    pub(super) failed_indexes: Indexes,
    /// The latest pod of each index, if `backoffLimitPerIndex` is set.
    pub(super) latest: BTreeMap<u32, &'a JobPod<'a>>,
}

/// The accounting of either succeeded or failed pods.
struct TerminatedPods<'a> {
    counted: usize,
    /// UIDs that are, or are about to be, in `uncountedTerminatedPods`.
    uncounted: BTreeSet<&'a str>,
    /// The number of pods that do not fit in `uncountedTerminatedPods` yet.
    waiting: usize,
}

impl<'a> TerminatedPods<'a> {
    /// Reads the stored counter and uncounted UIDs. A UID that is not in `tracked` has lost its finalizer, and moves to
    /// the counter.
    fn from_status(
        counted: Option<i32>,
        uids: Option<&'a Vec<String>>,
        tracked: &BTreeSet<&str>,
    ) -> Self {
        let uids = uids.into_iter().flatten().map(String::as_str);
        let (uncounted, released): (BTreeSet<_>, _) = uids.partition(|uid| tracked.contains(uid));
        Self { counted: size(counted) + released.len(), uncounted, waiting: 0 }
    }

    /// Lists a pod as uncounted, or counts it as waiting if the list is full.
    fn add(&mut self, uid: &'a str) {
        if self.uncounted.len() < BURST {
            self.uncounted.insert(uid);
        } else {
            self.waiting += 1;
        }
    }

    fn total(&self) -> usize {
        self.counted + self.uncounted.len() + self.waiting
    }

    fn uids(&self) -> Option<Vec<String>> {
        let uids = self.uncounted.iter().map(|uid| (*uid).to_owned());
        (!self.uncounted.is_empty()).then(|| uids.collect())
    }
}

impl<'a> PodTracker<'a> {
    /// Advances the accounting of each finished pod that still has the tracking finalizer: records a pod that the
    /// stored status does not list yet, and otherwise adds the removal of its finalizer to `plan`, unless the pod is
    /// still needed. `is_job_decided` means that no more pods will be created.
    pub(super) fn track_finished_pods(
        job: &'a JobSync<'a>,
        is_job_decided: bool,
        plan: &mut Plan,
    ) -> Self {
        let mut tracker = Self::stored(job);
        let finished_indexes = tracker.completed.union(&tracker.failed_indexes);
        let finished_pods =
            job.job_pods.iter().filter(|pod| is_tracked(pod.pod) && pod.outcome.is_some());
        for job_pod in finished_pods {
            let uid = &*job_pod.pod.metadata.uid;
            let is_recorded = tracker.successes.uncounted.contains(uid)
                || tracker.failures.uncounted.contains(uid);
            let needs_recording = !is_recorded && job_pod.outcome != Some(Outcome::Ignored);
            // The injected bug, which tests must detect, removes the finalizer without recording the pod.
            if needs_recording && !planted_bugs::active(Bug::ReleaseUncounted) {
                tracker.record_finished_pod(job_pod, job.spec);
                continue;
            }
            // A replacement pod depends on this one for the failure count of its index, or for its backoff.
            let is_still_needed = !is_job_decided
                && (tracker.holds_index_failure_count(job_pod, &finished_indexes)
                    || job.delays_replacement(job_pod, &tracker, plan));
            if !is_still_needed {
                plan.push(remove_tracking_finalizer(job_pod.pod));
            }
        }
        tracker
    }

    /// Whether the pod is the latest one of an unfinished index, and so the only record of that index's failure count.
    fn holds_index_failure_count(&self, job_pod: &JobPod<'_>, finished_indexes: &Indexes) -> bool {
        let Some(index) = job_pod.index else { return false };
        !finished_indexes.contains(index)
            && self.latest.get(&index).is_some_and(|latest| latest.pod.key == job_pod.pod.key)
    }

    /// Reads the accounting from the Job's stored status. The controller wrote the index lists, so they parse.
    fn stored(job: &'a JobSync<'a>) -> Self {
        let status = &job.stored;
        let index_count = indexes(job.spec).unwrap_or_default();
        let read_indexes = |text: &Option<String>| {
            text.as_deref().and_then(Indexes::parse).unwrap_or_default().below(index_count)
        };
        let tracked = job.job_pods.iter().filter(|job_pod| is_tracked(job_pod.pod));
        let tracked = tracked.map(|job_pod| &*job_pod.pod.metadata.uid).collect();
        let uncounted = status.uncounted_terminated_pods.as_ref();
        let mut job_pods = Vec::new();
        if job.spec.backoff_limit_per_index.is_some() {
            job_pods.extend(&job.job_pods);
        }
        // `latest` keeps the last pod of each index in this order: most failures, then unfinished, then newest.
        job_pods.sort_by_key(|job_pod| {
            (job_pod.failures(), job_pod.outcome.is_none(), job_pod.pod.metadata.created)
        });
        Self {
            successes: TerminatedPods::from_status(
                status.succeeded,
                uncounted.and_then(|lists| lists.succeeded.as_ref()),
                &tracked,
            ),
            failures: TerminatedPods::from_status(
                status.failed,
                uncounted.and_then(|lists| lists.failed.as_ref()),
                &tracked,
            ),
            completed: read_indexes(&status.completed_indexes),
            failed_indexes: read_indexes(&status.failed_indexes),
            latest: job_pods
                .into_iter()
                .filter_map(|job_pod| Some((job_pod.index?, job_pod)))
                .collect(),
        }
    }

    /// Counts a finished pod, and marks its index as completed, or as failed once it may not be retried.
    fn record_finished_pod(&mut self, job_pod: &JobPod<'a>, spec: &JobSpec) {
        let is_unfinished =
            |index: &u32| !self.completed.contains(*index) && !self.failed_indexes.contains(*index);
        let index = job_pod.index.filter(is_unfinished);
        if job_pod.outcome == Some(Outcome::Success) {
            self.successes.add(&job_pod.pod.metadata.uid);
            if let Some(index) = index {
                self.completed.insert(index);
            }
            return;
        }
        self.failures.add(&job_pod.pod.metadata.uid);
        let limit = spec.backoff_limit_per_index.map_or(i64::MAX, i64::from);
        let fails_index =
            job_pod.outcome == Some(Outcome::FailsIndex) || i64::from(job_pod.failures()) > limit;
        if fails_index && let Some(index) = index {
            self.failed_indexes.insert(index);
        }
    }

    pub(super) fn succeeded(&self, spec: &JobSpec) -> usize {
        if indexes(spec).is_some() { self.completed.count() } else { self.successes.total() }
    }

    pub(super) fn failed(&self) -> usize {
        self.failures.total()
    }

    /// Whether every finished pod has been added to the counters.
    pub(super) fn is_settled(&self) -> bool {
        self.successes.uncounted.is_empty() && self.failures.uncounted.is_empty()
    }

    pub(super) fn write(&self, spec: &JobSpec, status: &mut JobStatus) {
        let succeeded = self.successes.uids();
        let failed = self.failures.uids();
        status.uncounted_terminated_pods = Some(UncountedTerminatedPods { succeeded, failed });
        status.failed = nonzero(self.failures.counted);
        status.succeeded =
            nonzero(indexes(spec).map_or(self.successes.counted, |_| self.completed.count()));
        status.completed_indexes = Some(self.completed.to_string()).filter(|text| !text.is_empty());
        status.failed_indexes =
            spec.backoff_limit_per_index.map(|_| self.failed_indexes.to_string());
    }
}
