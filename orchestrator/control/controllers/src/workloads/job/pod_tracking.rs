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
use super::finalizer::{is_tracked, set_tracking_finalizer};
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
    listed: BTreeSet<&'a str>,
    /// The number of pods that do not fit in `uncountedTerminatedPods` yet.
    waiting: usize,
}

impl<'a> TerminatedPods<'a> {
    fn of(counted: Option<i32>, uids: Option<&'a Vec<String>>, tracked: &BTreeSet<&str>) -> Self {
        let uids = uids.into_iter().flatten().map(String::as_str);
        let (listed, released): (BTreeSet<_>, _) = uids.partition(|uid| tracked.contains(uid));
        Self { counted: size(counted) + released.len(), listed, waiting: 0 }
    }

    /// Lists a pod as uncounted, or counts it as waiting if the list is full.
    fn add(&mut self, uid: &'a str) {
        if self.listed.len() < BURST {
            self.listed.insert(uid);
        } else {
            self.waiting += 1;
        }
    }

    fn total(&self) -> usize {
        self.counted + self.listed.len() + self.waiting
    }

    fn uids(&self) -> Option<Vec<String>> {
        let uids = self.listed.iter().map(|uid| (*uid).to_owned());
        (!self.listed.is_empty()).then(|| uids.collect())
    }
}

impl<'a> PodTracker<'a> {
    /// Records finished pods, and plans finalizer removal for those already persisted. `is_job_decided` means that no
    /// more pods will be created.
    pub(super) fn of(job: &'a JobSync<'a>, is_job_decided: bool, plan: &mut Plan) -> Self {
        let mut tracker = Self::stored(job);
        let finished_indexes = tracker.completed.union(&tracker.failed_indexes);
        let ended = job.job_pods.iter().filter(|pod| is_tracked(pod.pod) && pod.outcome.is_some());
        for job_pod in ended {
            let uid = &*job_pod.pod.metadata.uid;
            let is_listed =
                tracker.successes.listed.contains(uid) || tracker.failures.listed.contains(uid);
            let open_index = job_pod.index.filter(|index| !finished_indexes.contains(*index));
            let latest = open_index.and_then(|index| tracker.latest.get(&index));
            // An unfinished index keeps its failure count only on its latest pod, which must therefore stay.
            let holds_index_failures =
                !is_job_decided && latest.is_some_and(|pod| pod.pod.key == job_pod.pod.key);
            let is_unrecorded = !is_listed && job_pod.outcome != Some(Outcome::Ignored);
            if is_unrecorded && !planted_bugs::active(Bug::ReleaseUncounted) {
                tracker.record_finished_pod(job_pod, job.spec);
            } else if !holds_index_failures
                && (is_job_decided || !job.delays_replacement(job_pod, &tracker, plan))
            {
                plan.push(set_tracking_finalizer(job_pod.pod, false));
            }
        }
        tracker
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
        let lists = status.uncounted_terminated_pods.as_ref();
        let mut job_pods = Vec::new();
        if job.spec.backoff_limit_per_index.is_some() {
            job_pods.extend(&job.job_pods);
        }
        // The last pod of each index wins.
        job_pods.sort_by_key(|job_pod| {
            (job_pod.failures(), job_pod.outcome.is_none(), job_pod.pod.metadata.created)
        });
        Self {
            successes: TerminatedPods::of(
                status.succeeded,
                lists.and_then(|lists| lists.succeeded.as_ref()),
                &tracked,
            ),
            failures: TerminatedPods::of(
                status.failed,
                lists.and_then(|lists| lists.failed.as_ref()),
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
        let is_open =
            |index: &u32| !self.completed.contains(*index) && !self.failed_indexes.contains(*index);
        let index = job_pod.index.filter(is_open);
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
        self.successes.listed.is_empty() && self.failures.listed.is_empty()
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
