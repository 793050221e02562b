//! Running pod counts in the controller cache, by state and by node, for each group of pods with the same namespace,
//! controller and labels.
//!
//! A workload with 30,000 pods needs its counts at every pod change, so they are updated incrementally rather than
//! recomputed. Invariant: removing a pod exactly undoes its insertion.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use podium_types::Now;

use super::nodes::NodeId;
use crate::pod::{DeletionRank, Pod, PodClass, elapsed};
use crate::selector::Labels;

/// The pods with the same namespace, controller and labels, and their counts. Finished pods are not counted, and
/// terminating pods count only as terminating.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PodCounts {
    /// The number of pods that are neither finished nor terminating.
    pub active: usize,
    /// The number of active pods that are Ready.
    pub ready: usize,
    /// The number of pods that are terminating but not finished.
    pub terminating: usize,
    /// A hash that changes whenever a pod is added or removed.
    pub fingerprint: u64,
    /// All pods, including finished ones.
    pods: BTreeMap<DeletionRank, Arc<Pod>>,
    /// The number of active ready pods, by the time they became ready.
    ready_since: BTreeMap<Timestamp, usize>,
    /// The number of active pods on each node.
    nodes: BTreeMap<NodeId, usize>,
}

impl PodCounts {
    /// All pods in any phase, in scale-down order.
    pub fn pods(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods.values()
    }

    /// All pods with their scale-down ranks.
    pub(crate) fn ranked(&self) -> impl Iterator<Item = (&DeletionRank, &Arc<Pod>)> {
        self.pods.iter()
    }

    /// The number of active pods on each node.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, usize)> {
        self.nodes.iter().map(|(node, count)| (*node, *count))
    }

    /// The number of pods ready for at least `min_ready`, and the time until the next one qualifies.
    #[must_use]
    pub fn available(&self, min_ready: Duration, now: Now) -> (usize, Option<Duration>) {
        let cutoff = SignedDuration::try_from(min_ready).ok();
        let cutoff = cutoff.and_then(|span| now.wall.checked_sub(span).ok());
        let cutoff = cutoff.unwrap_or(Timestamp::MIN);
        if min_ready.is_zero() {
            return (self.ready, None);
        }
        let mut recently_ready = self.ready_since.range((Excluded(cutoff), Unbounded)).peekable();
        let next =
            recently_ready.peek().map(|(since, _)| min_ready.saturating_sub(elapsed(**since, now)));
        (self.ready - recently_ready.map(|(_, count)| count).sum::<usize>(), next)
    }

    /// Adds a pod to the counts. `node` is its node, if it is bound.
    pub(crate) fn insert(&mut self, pod: &Arc<Pod>, node: Option<NodeId>) {
        self.fingerprint = self.fingerprint.wrapping_add(hash(&pod.metadata.uid));
        self.pods.insert(DeletionRank::new(pod, node), Arc::clone(pod));
        if pod.active() {
            self.active += 1;
            if let Some(since) = pod.ready_since {
                self.ready += 1;
                *self.ready_since.entry(since).or_default() += 1;
            }
            if let Some(node) = node {
                *self.nodes.entry(node).or_default() += 1;
            }
        } else if !pod.finished() {
            self.terminating += 1;
        }
    }

    /// Undoes [`Self::insert`].
    fn remove(&mut self, pod: &Pod, node: Option<NodeId>) {
        self.fingerprint = self.fingerprint.wrapping_sub(hash(&pod.metadata.uid));
        self.pods.remove(&DeletionRank::new(pod, node));
        if pod.active() {
            self.active -= 1;
            if let Some(since) = pod.ready_since {
                self.ready -= 1;
                decrement(&mut self.ready_since, &since);
            }
            if let Some(node) = node {
                decrement(&mut self.nodes, &node);
            }
        } else if !pod.finished() {
            self.terminating -= 1;
        }
    }
}

/// Hashes with FNV-1a, which is deterministic across machines. An attacker gains nothing from a collision.
fn hash(text: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    text.bytes().fold(0xcbf2_9ce4_8422_2325, step)
}

pub(super) fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

/// A namespace, and a label with its value.
type LabelKey = (Arc<str>, String, String);

/// The counts of all pod groups. A group is the pods with the same namespace, controller and labels.
#[derive(Debug, Clone, Default)]
pub(super) struct PodCountIndex {
    all: BTreeMap<Arc<PodClass>, PodCounts>,
    /// The groups, indexed by label.
    by_label: BTreeMap<LabelKey, BTreeSet<Arc<PodClass>>>,
}

impl PodCountIndex {
    pub(super) fn insert(&mut self, pod: &Arc<Pod>, node: Option<NodeId>) {
        let pod_class = &pod.pod_class;
        let group_counts = self.all.entry(Arc::clone(pod_class)).or_insert_with(|| {
            for label_key in label_keys(&pod_class.namespace, &pod_class.labels) {
                self.by_label.entry(label_key).or_default().insert(Arc::clone(pod_class));
            }
            PodCounts::default()
        });
        group_counts.insert(pod, node);
    }

    /// Removes a pod. An empty group is kept until [`PodCountIndex::remove_if_empty`], because most removals are
    /// updates that reinsert the pod.
    pub(super) fn remove(&mut self, pod: &Pod, node: Option<NodeId>) {
        if let Some(group_counts) = self.all.get_mut(&pod.pod_class) {
            group_counts.remove(pod, node);
        }
    }

    /// Drops a group if it is empty.
    pub(super) fn remove_if_empty(&mut self, pod_class: &PodClass) {
        if self.all.get(pod_class).is_none_or(|group_counts| !group_counts.pods.is_empty()) {
            return;
        }
        self.all.remove(pod_class);
        for label_key in label_keys(&pod_class.namespace, &pod_class.labels) {
            let Entry::Occupied(mut by_label) = self.by_label.entry(label_key) else { continue };
            by_label.get_mut().remove(pod_class);
            if by_label.get().is_empty() {
                by_label.remove();
            }
        }
    }

    /// The namespace's pod groups that have the least common of these labels, a superset of those that have all. `None`
    /// if `labels` is empty.
    pub(super) fn by_label<'a>(
        &'a self,
        namespace: &str,
        labels: &Labels,
    ) -> Option<impl Iterator<Item = (&'a Arc<PodClass>, &'a PodCounts)> + use<'a>> {
        let namespace = namespace.into();
        let sets = label_keys(&namespace, labels).map(|label_key| self.by_label.get(&label_key));
        let rarest = sets.min_by_key(|set| set.map_or(0, BTreeSet::len))?;
        Some(rarest.into_iter().flatten().filter_map(|pod_class| self.all.get_key_value(pod_class)))
    }

    /// The pod groups in the namespace of `first`, in key order from `first` on.
    pub(super) fn from<'a>(
        &'a self,
        first: &PodClass,
    ) -> impl Iterator<Item = (&'a Arc<PodClass>, &'a PodCounts)> + use<'a> {
        let namespace = Arc::clone(&first.namespace);
        let from = self.all.range::<PodClass, _>((Included(first), Unbounded));
        from.take_while(move |(pod_class, _)| pod_class.namespace == namespace)
    }
}

fn label_keys(namespace: &Arc<str>, labels: &Labels) -> impl Iterator<Item = LabelKey> {
    labels.iter().map(|(key, value)| (Arc::clone(namespace), key.clone(), value.clone()))
}
