//! The candidates of a group in order, so that the best for one more pod is found without asking all of them again.
//!
//! A candidate's score has two parts. What it is worth by itself falls when somebody takes room there. What its place is worth
//! changes for thousands at once when a zone gets a pod; but it depends on their [`NodeDomain`]s alone. So candidates that stand alike are
//! in one bucket, ordered by their own worth, and the best of all is the best of a few buckets' firsts.
//!
//! Nobody is told when a candidate changes. Within one pass worth and standing only fall, so what is written here is never too low: the
//! best is looked at once more when its turn comes, and goes where it belongs if it has changed. What is found is therefore
//! exactly what a scan of the same candidates finds.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::candidates::Candidates;
use super::pod_group::PodGroup;
use super::topology_spread::NodeDomain;

/// Worth and place; of those of equal worth the first by name is the best.
type Entry = (i64, Reverse<usize>);

/// See the module.
pub(super) struct NodeRanking(BTreeMap<Vec<NodeDomain>, BinaryHeap<Entry>>);

impl NodeRanking {
    /// Of the first so many of these nodes that can take a pod.
    pub(super) fn new(
        group: &PodGroup<'_>,
        candidates: &Candidates<'_>,
        nodes: impl Iterator<Item = usize>,
        most: usize,
    ) -> Self {
        let mut shortlist = Self(BTreeMap::new());
        let mut standings = Vec::new();
        let fitting = nodes.filter_map(|node| Some((node, group.worth(candidates, node)?)));
        for (node, worth) in fitting.take(most) {
            group.look(candidates, node, &mut standings);
            shortlist.insert(&standings, (worth, Reverse(node)));
        }
        shortlist
    }

    /// Whether no candidate is on it.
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
            group.look(candidates, node, &mut now);
            let worth = group.worth(candidates, node);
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
