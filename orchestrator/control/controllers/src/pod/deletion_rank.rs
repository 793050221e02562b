//! Pod ranking for scale-down: the least valuable pods are deleted first.
//!
//! The order is Kubernetes': unscheduled before scheduled; pending before running; not ready before ready; lower
//! `pod-deletion-cost`; more pods of the same workload on the node; ready for less time; more restarts; newer. The name
//! breaks ties, so the order is total.
//!
//! A [`DeletionRank`] covers everything except the per-node pod count, which depends on other pods. The cache keeps
//! each pod group in this order to avoid full scans; [`select_for_deletion`] adds the per-node counts.

use std::cmp::Reverse;
use std::sync::Arc;

use jiff::Timestamp;
use podium_types::ObjectKey;

use super::{Phase, Pod};
use crate::cache::{NodeId, PodCounts};

/// A pod's deletion order, lowest first. Inactive pods sort last, since they are not candidates.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeletionRank {
    state: StateRank,
    ready_since: Reverse<Option<Timestamp>>,
    restarts: Reverse<i64>,
    created: Reverse<Timestamp>,
    key: Arc<ObjectKey>,
    node: Option<NodeId>,
}

/// The criteria that take precedence over the per-node pod count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StateRank {
    is_inactive: bool,
    is_bound: bool,
    phase: Phase,
    ready: bool,
    cost: i64,
}

impl DeletionRank {
    /// The rank of a pod on this node.
    #[must_use]
    pub fn new(pod: &Pod, node: Option<NodeId>) -> Self {
        let state = StateRank {
            is_inactive: !pod.active(),
            is_bound: pod.bound(),
            phase: pod.phase,
            ready: pod.ready(),
            cost: pod.history.cost,
        };
        Self {
            state,
            ready_since: Reverse(pod.ready_since),
            restarts: Reverse(pod.history.restarts),
            created: Reverse(pod.metadata.created),
            key: Arc::clone(&pod.key),
            node,
        }
    }

    /// The node of the pod.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.node
    }
}

/// A pod that a scale-down may delete.
struct DeletionCandidate<'a> {
    pod: &'a Arc<Pod>,
    rank: &'a DeletionRank,
    pods_on_node: usize,
}

/// The `count` pods to delete first. `count_on` returns the workload's pod count on a node.
///
/// In each group, examines the first `count` pods and all that tie with the last of them. If all pods are healthy, that
/// is the whole group.
pub(crate) fn select_for_deletion<'a>(
    pod_groups: impl Iterator<Item = &'a PodCounts>,
    count: usize,
    count_on: impl Fn(NodeId) -> usize,
) -> Vec<&'a Arc<Pod>> {
    let mut candidates: Vec<DeletionCandidate<'a>> = Vec::new();
    for group_counts in pod_groups {
        let mut last_state = None;
        for (index, (rank, pod)) in group_counts.ranked().enumerate() {
            if rank.state.is_inactive || (index >= count && last_state != Some(rank.state)) {
                break;
            }
            last_state = Some(rank.state);
            let pods_on_node = rank.node.map_or(0, &count_on);
            candidates.push(DeletionCandidate { pod, rank, pods_on_node });
        }
    }
    let order = |candidate: &DeletionCandidate<'a>| {
        (candidate.rank.state, Reverse(candidate.pods_on_node), candidate.rank)
    };
    if count < candidates.len() {
        candidates.select_nth_unstable_by_key(count, order);
        candidates.truncate(count);
    }
    candidates.sort_unstable_by_key(order);
    candidates.into_iter().map(|candidate| candidate.pod).collect()
}
