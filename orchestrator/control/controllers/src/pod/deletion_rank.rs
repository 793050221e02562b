//! Which pods go first when there are too many: those whose loss is felt least.
//!
//! The order is Kubernetes': not on a node before placed; pending before running; not ready before ready; lower
//! `pod-deletion-cost` first; from nodes with more of the same workload first; ready for a shorter time first; more
//! restarts first; younger first. The name decides what is left, so the order is total.
//!
//! A [`DeletionRank`] is all of that but the crowd on the node, which is no matter of the pod alone. Tallies keep their pods in this order, so
//! that those who go first are found without looking at all of them; [`first_to_go`] brings the crowds in.

use std::cmp::Reverse;
use std::sync::Arc;

use jiff::Timestamp;
use podium_types::ObjectKey;

use super::{Phase, Pod};
use crate::cache::{NodeId, PodCounts};

/// Smaller goes first. Pods that are not active come last: there is nothing to decide about them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeletionRank {
    standing: StateRank,
    ready_since: Reverse<Option<Timestamp>>,
    restarts: Reverse<i64>,
    created: Reverse<Timestamp>,
    key: Arc<ObjectKey>,
    node: Option<NodeId>,
}

/// What counts before the crowd on the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StateRank {
    gone: bool,
    placed: bool,
    phase: Phase,
    ready: bool,
    cost: i64,
}

impl DeletionRank {
    /// The rank of a pod on this node.
    #[must_use]
    pub fn of(pod: &Pod, node: Option<NodeId>) -> Self {
        let standing = StateRank {
            gone: !pod.active(),
            placed: pod.bound(),
            phase: pod.phase,
            ready: pod.ready(),
            cost: pod.record.cost,
        };
        Self {
            standing,
            ready_since: Reverse(pod.ready_since),
            restarts: Reverse(pod.record.restarts),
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

/// The `count` pods to delete first. `crowd` says how many pods of the same workload a node has.
///
/// Of each tally those are looked at that stand no better than its last one to go; where all run well, that is all of them.
pub(crate) fn first_to_go<'a>(
    tallies: impl Iterator<Item = &'a PodCounts>,
    count: usize,
    crowd: impl Fn(NodeId) -> usize,
) -> Vec<&'a Arc<Pod>> {
    let mut candidates: Vec<(StateRank, Reverse<usize>, &DeletionRank, &Arc<Pod>)> = Vec::new();
    for tally in tallies {
        let mut last = None;
        for (index, (rank, pod)) in tally.ranked().enumerate() {
            if rank.standing.gone || (index >= count && last != Some(rank.standing)) {
                break;
            }
            last = Some(rank.standing);
            let crowd = rank.node.map_or(0, &crowd);
            candidates.push((rank.standing, Reverse(crowd), rank, pod));
        }
    }
    let order = |(standing, crowd, rank, _): &(
        StateRank,
        Reverse<usize>,
        &'a DeletionRank,
        &'a Arc<Pod>,
    )| { (*standing, *crowd, *rank) };
    if count < candidates.len() {
        candidates.select_nth_unstable_by_key(count, order);
        candidates.truncate(count);
    }
    candidates.sort_unstable_by_key(order);
    candidates.into_iter().map(|(_, _, _, pod)| pod).collect()
}
