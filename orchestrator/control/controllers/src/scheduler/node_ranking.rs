//! Priority queue of candidate nodes for scheduling many identical pods. It finds the best node for each pod without
//! scoring all nodes again.
//!
//! A node's score has two parts. The base score falls when a pod is placed on that node. The topology spread score
//! changes for thousands of nodes when their zone gets a pod, but it depends only on a node's [`NodeDomain`]s. Nodes
//! with the same domains therefore share a bucket that is ordered by base score, and only the first node of each bucket
//! must be compared.
//!
//! Entries are updated lazily. Within a cycle scores only fall, so stored values are upper bounds: the top entry is
//! re-evaluated, and reinserted if it changed. The result equals that of a full scan of the same candidates.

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
    /// Ranks the first `limit` feasible nodes among `nodes`.
    pub(super) fn new(
        group: &PodGroup<'_>,
        candidates: &Candidates<'_>,
        nodes: impl Iterator<Item = usize>,
        limit: usize,
    ) -> Self {
        let mut ranking = Self(BTreeMap::new());
        let mut domains = Vec::new();
        let fitting = nodes.filter_map(|node| Some((node, group.base_score(candidates, node)?)));
        for (node, score) in fitting.take(limit) {
            group.locate(candidates, node, &mut domains);
            ranking.insert(&domains, (score, Reverse(node)));
        }
        ranking
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn insert(&mut self, domains: &[NodeDomain], entry: Entry) {
        match self.0.get_mut(domains) {
            Some(bucket) => bucket.push(entry),
            None => drop(self.0.insert(domains.to_vec(), BinaryHeap::from([entry]))),
        }
    }

    /// Returns the best node for one more pod. Stored scores are upper bounds, so the top entry is rescored, and
    /// reinserted if it has changed, until one is current.
    pub(super) fn best(
        &mut self,
        group: &PodGroup<'_>,
        candidates: &Candidates<'_>,
    ) -> Option<usize> {
        let mut current_domains = Vec::new();
        loop {
            let bucket_leaders = self.0.iter().filter_map(|(domains, bucket)| {
                let (score, node) = *bucket.peek()?;
                Some((score.saturating_add(group.spread_score(domains)?), node, domains))
            });
            let (_, Reverse(node), domains) = bucket_leaders.max()?;
            group.locate(candidates, node, &mut current_domains);
            let score = group.base_score(candidates, node);
            let domains = domains.clone();
            let bucket = self.0.get_mut(&domains)?;
            if current_domains == domains && score == bucket.peek().map(|(score, _)| *score) {
                return Some(node);
            }
            bucket.pop();
            if bucket.is_empty() {
                self.0.remove(&domains);
            }
            if let Some(score) = score {
                self.insert(&current_domains, (score, Reverse(node)));
            }
        }
    }
}
