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
    reported: BTreeMap<Option<Arc<Unschedulable>>, usize>,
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
        let mut reported = self.reported.keys();
        reported.next().is_some_and(|reported| reported.as_deref() == Some(refusal))
            && reported.next().is_none()
    }
}

/// All scheduling queues.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PendingPods {
    lines: BTreeMap<(Arc<PodClass>, Arc<Spec>), PodQueue>,
    /// Pending pod counts by scheduler name and [`queue`].
    pub(super) counts: BTreeMap<(String, usize), usize>,
    /// Counts, by creation time, of the pods that are only waiting for the default scheduler to try them.
    pub(super) untried: BTreeMap<Timestamp, usize>,
}

impl PendingPods {
    pub(super) fn insert(&mut self, pod: &Arc<Pod>) {
        if !waits(pod) {
            return;
        }
        let line =
            self.lines.entry((Arc::clone(&pod.pod_class), Arc::clone(&pod.spec))).or_default();
        line.pods.insert((pod.metadata.created, Arc::clone(&pod.key)), Arc::clone(pod));
        *line.reported.entry(pod.refusal.clone()).or_default() += 1;
        *self.counts.entry(queue(pod)).or_default() += 1;
        if is_untried(pod) {
            *self.untried.entry(pod.metadata.created).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, pod: &Pod) {
        if !waits(pod) {
            return;
        }
        let place = (Arc::clone(&pod.pod_class), Arc::clone(&pod.spec));
        let Some(line) = self.lines.get_mut(&place) else { return };
        line.pods.remove(&(pod.metadata.created, Arc::clone(&pod.key)));
        decrement(&mut line.reported, &pod.refusal);
        decrement(&mut self.counts, &queue(pod));
        if is_untried(pod) {
            decrement(&mut self.untried, &pod.metadata.created);
        }
        if line.is_empty() {
            self.lines.remove(&place);
        }
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = (&Arc<PodClass>, &Arc<Spec>, &PodQueue)> {
        self.lines.iter().map(|((pod_class, spec), line)| (pod_class, spec, line))
    }
}

fn waits(pod: &Pod) -> bool {
    pod.active() && !pod.bound()
}

/// A pod's scheduler name and queue: active (0), gated (1) or unschedulable (2).
fn queue(pod: &Pod) -> (String, usize) {
    let fits_nowhere =
        pod.refusal.as_ref().is_some_and(|refusal| refusal.reason == "Unschedulable");
    (pod.spec.scheduler.clone(), if pod.spec.gated { 1 } else { 2 * usize::from(fits_nowhere) })
}

fn is_untried(pod: &Pod) -> bool {
    pod.refusal.is_none()
        && pod.spec.scheduler.is_empty()
        && pod.spec.claims.is_empty()
        && pod.spec.resource_claims.is_empty()
}
