//! Priority queue of candidate nodes for scheduling many identical pods. It finds the best node for each pod without scoring all nodes
//! again.
//!
//! A node's score has two parts. The base score falls when a pod is placed on that node. The topology spread score changes for thousands of
//! nodes when their zone gets a pod, but it depends only on a node's [`NodeDomain`]s. Nodes with the same domains therefore share a bucket
//! that is ordered by base score, and only the first node of each bucket must be compared.
//!
//! Entries are updated lazily. Within a cycle scores only fall, so stored values are upper bounds: the top entry is re-evaluated, and
//! reinserted if it changed. The result equals that of a full scan of the same candidates.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::candidates::Candidates;
use super::pod_group::PodGroup;
use super::topology_spread::NodeDomain;

/// A base score and node index. The first node by name wins ties.
type Entry = (i64, Reverse<usize>);

/// Candidate nodes, bucketed by topology position and ordered by base score.
pub(super) struct NodeRanking(BTreeMap<Vec<NodeDomain>, BinaryHeap<Entry>>);

impl NodeRanking {
    /// Builds a shortlist of the first `most` feasible nodes.
    pub(super) fn new(
        group: &PodGroup<'_>,
        candidates: &Candidates<'_>,
        nodes: impl Iterator<Item = usize>,
        most: usize,
    ) -> Self {
        let mut shortlist = Self(BTreeMap::new());
        let mut standings = Vec::new();
        let fitting = nodes.filter_map(|node| Some((node, group.base_score(candidates, node)?)));
        for (node, worth) in fitting.take(most) {
            group.locate(candidates, node, &mut standings);
            shortlist.insert(&standings, (worth, Reverse(node)));
        }
        shortlist
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn insert(&mut self, standings: &[NodeDomain], entry: Entry) {
        match self.0.get_mut(standings) {
            Some(bucket) => bucket.push(entry),
            None => drop(self.0.insert(standings.to_vec(), BinaryHeap::from([entry]))),
        }
    }

    /// The best candidate for one more pod.
    pub(super) fn best(
        &mut self,
        group: &PodGroup<'_>,
        candidates: &Candidates<'_>,
    ) -> Option<usize> {
        let mut now = Vec::new();
        loop {
            let firsts = self.0.iter().filter_map(|(standings, bucket)| {
                let (worth, place) = *bucket.peek()?;
                Some((worth.saturating_add(group.marks(standings)?), place, standings))
            });
            let (_, Reverse(node), standings) = firsts.max()?;
            group.locate(candidates, node, &mut now);
            let worth = group.base_score(candidates, node);
            let standings = standings.clone();
            let bucket = self.0.get_mut(&standings)?;
            if now == standings && worth == bucket.peek().map(|(worth, _)| *worth) {
                return Some(node);
            }
            bucket.pop();
            if bucket.is_empty() {
                self.0.remove(&standings);
            }
            if let Some(worth) = worth {
                self.insert(&now, (worth, Reverse(node)));
            }
        }
    }
}
