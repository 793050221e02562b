//! Making room for a pod that fits nowhere, by evicting less important ones, or equals of a tenant that holds more than its share.
//!
//! Of the nodes where that helps, the one is taken whose most important victim is the least important, and then the one with the fewest.
//! Pods that are ending anyway are waited for, so asking again evicts nobody more.
//!
//! Disruption budgets are never broken (Kubernetes breaks them when it finds no other way). Nobody is evicted for an affinity or a
//! spread, only for resources and ports.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use podium_pod_lifecycle::resources::PodRequests;
use podium_types::ObjectKey;

use super::candidates::Candidates;
use super::pod_group::PodGroup;
use crate::disruption::EvictionBudget;
use crate::planted_bugs::{self, Bug};
use crate::pod::Pod;

/// Each looks at all pods of the cluster. What they evict brings on another pass.
const MOST_SEARCHES: usize = 16;
/// Behind so many kinds of pods for which there is no room, less important ones wait for room that comes by itself.
const MOST_IN_VAIN: usize = 64;

/// What one pass has decided.
#[derive(Default)]
pub(super) struct Preemption<'a> {
    allowance: EvictionBudget<'a>,
    evicted: BTreeSet<&'a ObjectKey>,
    searches: usize,
    in_vain: usize,
}

/// A candidate that has room when these pods, and those that are ending, are gone.
pub(super) struct PreemptionCandidate<'a> {
    pub(super) node: usize,
    /// The most important first.
    pub(super) victims: Vec<&'a Pod>,
}

impl<'a> Preemption<'a> {
    /// Whether the pass has done enough of this.
    pub(super) fn is_spent(&self) -> bool {
        self.searches >= MOST_SEARCHES
    }

    /// Finds room, and takes its victims for evicted.
    pub(super) fn make_room(
        &mut self,
        candidates: &Candidates<'a>,
        group: &PodGroup<'_>,
        pod: &Pod,
    ) -> Option<PreemptionCandidate<'a>> {
        let has_lesser = outranks(pod, candidates.world.nodes().lowest_priority()?);
        let is_tenant = candidates.shares.of(&pod.key.namespace).is_some();
        if !pod.spec.preempts || !(has_lesser || is_tenant) {
            return None;
        }
        let on = |node| {
            group
                .suits(candidates, node)
                .then(|| self.room_on(candidates, node, pod, &group.needs))?
        };
        let nominated = pod.refusal.as_ref().and_then(|it| candidates.find(it.nominated.as_ref()?));
        if let Some(room) = nominated.and_then(on).filter(|room| room.victims.is_empty()) {
            return Some(room);
        }
        let harm = |room: &PreemptionCandidate<'_>| {
            (room.victims.first().map(|it| standing(candidates, it)), room.victims.len())
        };
        let nodes = if self.in_vain < MOST_IN_VAIN { group.among.clone() } else { 0..0 };
        candidates.count(nodes.len());
        let Some(mut room) = nodes.filter_map(on).min_by_key(harm) else {
            self.in_vain += 1;
            return None;
        };
        self.searches += 1;
        room.victims.retain(|victim| self.allowance.take(candidates.world, victim).is_ok());
        self.evicted.extend(room.victims.iter().map(|victim| &*victim.key));
        Some(room)
    }

    fn room_on(
        &self,
        candidates: &Candidates<'a>,
        node: usize,
        pod: &Pod,
        needs: &PodRequests,
    ) -> Option<PreemptionCandidate<'a>> {
        let (mut candidate, mut allowance) =
            (candidates.nodes[node].clone(), self.allowance.clone());
        let shares = &candidates.shares;
        let is_tenant = |it: &Pod| shares.of(&it.key.namespace).is_some();
        let is_rival = |it: &Pod| {
            let are_equals =
                it.spec.priority == pod.spec.priority && is_tenant(it) && is_tenant(pod);
            are_equals && it.is_movable() && !planted_bugs::active(Bug::KeepWhatWasLent)
        };
        let there = candidate.book.pods().filter(|it| !it.finished());
        let lesser = there.filter(|it| outranks(pod, it.spec.priority) || is_rival(it));
        let (ending, mut holders): (Vec<&Pod>, Vec<&Pod>) = lesser
            .map(|it| &**it)
            .partition(|it| it.terminating() || self.evicted.contains(&*it.key));
        holders.sort_by_cached_key(|it| {
            (standing(candidates, it), it.ready(), Reverse(it.metadata.created))
        });
        let mut victims = Vec::new();
        for holder in holders {
            let yields =
                outranks(pod, holder.spec.priority) || shares.yields(holder, &victims, pod);
            if yields && allowance.take(candidates.world, holder).is_ok() {
                victims.push(holder);
            }
        }
        ending.iter().chain(&victims).for_each(|it| candidate.usage_mut().release(&it.spec.needs));
        if !candidate.fits(needs) {
            return None;
        }
        // As many as can stay do, the most important first.
        victims.reverse();
        victims.retain(|victim| {
            candidate.usage_mut().take(&victim.spec.needs);
            let goes = !candidate.fits(needs);
            if goes {
                candidate.usage_mut().release(&victim.spec.needs);
            }
            goes
        });
        Some(PreemptionCandidate { node, victims })
    }
}

/// The least goes first: the lowest priority, then the largest share.
fn standing(candidates: &Candidates<'_>, pod: &Pod) -> (i32, Reverse<Option<i128>>) {
    (pod.spec.priority, Reverse(candidates.shares.of(&pod.key.namespace)))
}

fn outranks(pod: &Pod, priority: i32) -> bool {
    pod.spec.priority > priority
        || (pod.spec.priority == priority && planted_bugs::active(Bug::PreemptEquals))
}
