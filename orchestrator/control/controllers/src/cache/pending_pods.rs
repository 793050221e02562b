//! The scheduler's queues of pending pods. Pods with the same namespace, controller, labels and spec share one queue,
//! oldest first.
//!
//! Such pods are interchangeable for scheduling, so the scheduler's result for the first pod applies to the whole
//! queue.

use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;

use jiff::Timestamp;
use podium_types::ObjectKey;

use super::pod_counts::decrement;
use crate::pod::{Pod, PodClass, Spec, Unschedulable};

/// An iterator over the pods of one scheduling queue, ordered by creation time and key.
pub type QueuedPod<'a> = btree_map::Iter<'a, (Timestamp, Arc<ObjectKey>), Arc<Pod>>;

/// A queue of equivalent pending pods.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PodQueue {
    pods: BTreeMap<(Timestamp, Arc<ObjectKey>), Arc<Pod>>,
    /// The number of pods with each reported scheduling failure.
    pods_by_failure: BTreeMap<Option<Arc<Unschedulable>>, usize>,
}

impl PodQueue {
    /// The pods, oldest first.
    pub fn pods(&self) -> QueuedPod<'_> {
        self.pods.iter()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.pods.len()
    }

    /// Whether the queue has no pods; always false for a queue in the cache.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pods.is_empty()
    }

    /// Whether every pod already reports exactly this scheduling failure.
    #[must_use]
    pub fn all_report(&self, refusal: &Unschedulable) -> bool {
        let mut failures = self.pods_by_failure.keys();
        failures.next().is_some_and(|failure| failure.as_deref() == Some(refusal))
            && failures.next().is_none()
    }
}

/// All scheduling queues.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PendingPods {
    queues: BTreeMap<(Arc<PodClass>, Arc<Spec>), PodQueue>,
    /// Pending pod counts by [`metric_labels`].
    pub(super) pods_by_metric_labels: BTreeMap<(String, usize), usize>,
    /// Counts, by creation time, of the pods that are only waiting for the default scheduler to try them.
    pub(super) untried_by_creation_time: BTreeMap<Timestamp, usize>,
}

impl PendingPods {
    /// Adds a pod to its queue and to the counts, if it is pending.
    pub(super) fn insert(&mut self, pod: &Arc<Pod>) {
        if !is_pending(pod) {
            return;
        }
        let queue = self.queues.entry(queue_key(pod)).or_default();
        queue.pods.insert(position_in_queue(pod), Arc::clone(pod));
        *queue.pods_by_failure.entry(pod.scheduling_failure.clone()).or_default() += 1;
        *self.pods_by_metric_labels.entry(metric_labels(pod)).or_default() += 1;
        if is_untried(pod) {
            *self.untried_by_creation_time.entry(pod.metadata.created).or_default() += 1;
        }
    }

    /// Undoes [`Self::insert`], and drops the queue if it becomes empty.
    pub(super) fn remove(&mut self, pod: &Pod) {
        if !is_pending(pod) {
            return;
        }
        let key = queue_key(pod);
        let Some(queue) = self.queues.get_mut(&key) else { return };
        queue.pods.remove(&position_in_queue(pod));
        decrement(&mut queue.pods_by_failure, &pod.scheduling_failure);
        decrement(&mut self.pods_by_metric_labels, &metric_labels(pod));
        if is_untried(pod) {
            decrement(&mut self.untried_by_creation_time, &pod.metadata.created);
        }
        if queue.is_empty() {
            self.queues.remove(&key);
        }
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = (&Arc<PodClass>, &Arc<Spec>, &PodQueue)> {
        self.queues.iter().map(|((pod_class, spec), queue)| (pod_class, spec, queue))
    }
}

/// The key of a pod's queue.
fn queue_key(pod: &Pod) -> (Arc<PodClass>, Arc<Spec>) {
    (Arc::clone(&pod.pod_class), Arc::clone(&pod.spec))
}

/// The key that sorts a pod within its queue, oldest first.
fn position_in_queue(pod: &Pod) -> (Timestamp, Arc<ObjectKey>) {
    (pod.metadata.created, Arc::clone(&pod.key))
}

fn is_pending(pod: &Pod) -> bool {
    pod.active() && !pod.bound()
}

/// A pod's scheduler name and queue: active (0), gated (1) or unschedulable (2).
fn metric_labels(pod: &Pod) -> (String, usize) {
    let fits_nowhere =
        pod.scheduling_failure.as_ref().is_some_and(|refusal| refusal.reason == "Unschedulable");
    (pod.spec.scheduler.clone(), if pod.spec.gated { 1 } else { 2 * usize::from(fits_nowhere) })
}

fn is_untried(pod: &Pod) -> bool {
    pod.scheduling_failure.is_none()
        && pod.spec.scheduler.is_empty()
        && pod.spec.claims.is_empty()
        && pod.spec.resource_claims.is_empty()
}
