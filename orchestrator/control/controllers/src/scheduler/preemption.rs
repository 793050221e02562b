//! Pod preemption: evicts lower-priority pods, or equal-priority pods of a tenant above its fair share, to fit an
//! unschedulable pod.
//!
//! The scheduler chooses the node whose most important victim has the lowest priority; on a tie, the node with the
//! fewest victims. Terminating pods count as gone, so repeating the search evicts no more pods.
//!
//! PodDisruptionBudgets are never violated (Kubernetes violates them as a last resort). Pods are preempted only for
//! resources and host ports, not for affinity or topology spread.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use podium_types::ObjectKey;

use super::candidates::Candidates;
use super::pod_group::PodGroup;
use crate::planted_bugs::{self, Bug};
use crate::pod::Pod;
use crate::workloads::disruption::EvictionBudget;

/// The most searches for preemption victims per cycle; each scans all pods. The evictions trigger another cycle.
const MAX_SEARCHES: usize = 16;
/// After this many failed searches, lower-priority groups wait for capacity without preempting.
const MAX_FAILED_SEARCHES: usize = 64;

/// The preemption state of one scheduling cycle.
#[derive(Default)]
pub(super) struct Preemption<'a> {
    budget: EvictionBudget<'a>,
    evicted: BTreeSet<&'a ObjectKey>,
    searches: usize,
    failed_searches: usize,
}

/// A node on which the pod fits once the victims and terminating pods are gone.
pub(super) struct PreemptionCandidate<'a> {
    pub(super) node: usize,
    /// The pods to evict, highest priority first.
    pub(super) victims: Vec<&'a Pod>,
}

impl<'a> Preemption<'a> {
    /// Whether the cycle has reached its search limit.
    pub(super) fn has_reached_limit(&self) -> bool {
        self.searches >= MAX_SEARCHES
    }

    /// Selects a node and victims, and records the victims as evicted. Returns `None` if the pod may not preempt, or if
    /// no evictions would make it fit.
    pub(super) fn preempt(
        &mut self,
        candidates: &Candidates<'a>,
        group: &PodGroup<'_>,
        pod: &Pod,
    ) -> Option<PreemptionCandidate<'a>> {
        let outranks_some_pod = outranks(pod, candidates.cache.nodes().lowest_priority()?);
        let is_tenant = candidates.shares.dominant_share(&pod.key.namespace).is_some();
        if !pod.spec.preempts || !(outranks_some_pod || is_tenant) {
            return None;
        }
        let try_node = |node| {
            if group.is_feasible_if_empty(candidates, node) {
                self.victims_on(candidates, node, pod, group)
            } else {
                None
            }
        };
        // An earlier cycle may have evicted enough pods already.
        let nominated = pod
            .scheduling_failure
            .as_ref()
            .and_then(|refusal| candidates.find(refusal.nominated.as_ref()?));
        if let Some(choice) =
            nominated.and_then(try_node).filter(|choice| choice.victims.is_empty())
        {
            return Some(choice);
        }
        let cost = |choice: &PreemptionCandidate<'_>| {
            (
                choice.victims.first().map(|victim| victim_order(candidates, victim)),
                choice.victims.len(),
            )
        };
        let nodes = if self.failed_searches < MAX_FAILED_SEARCHES {
            group.node_range.clone()
        } else {
            0..0
        };
        candidates.add_examined(nodes.len());
        let Some(mut choice) = nodes.filter_map(try_node).min_by_key(cost) else {
            self.failed_searches += 1;
            return None;
        };
        self.searches += 1;
        choice.victims.retain(|victim| self.budget.take(candidates.cache, victim).is_ok());
        self.evicted.extend(choice.victims.iter().map(|victim| &*victim.key));
        Some(choice)
    }

    /// Finds a minimal set of victims whose eviction lets `pod` fit on a node, within the disruption budgets.
    fn victims_on(
        &self,
        candidates: &Candidates<'a>,
        node: usize,
        pod: &Pod,
        group: &PodGroup<'_>,
    ) -> Option<PreemptionCandidate<'a>> {
        let mut candidate = candidates.nodes[node].clone();
        let mut budget = self.budget.clone();
        let preemptible = candidate.node_info.pods().map(|other| &**other).filter(|other| {
            !other.finished()
                && (outranks(pod, other.spec.priority)
                    || is_fair_share_rival(candidates, pod, other))
        });
        let (leaving, mut running): (Vec<&Pod>, Vec<&Pod>) = preemptible
            .partition(|other| other.terminating() || self.evicted.contains(&*other.key));
        running.sort_by_cached_key(|other| {
            (victim_order(candidates, other), other.ready(), Reverse(other.metadata.created))
        });
        let mut victims = Vec::new();
        for other in running {
            let may_preempt = outranks(pod, other.spec.priority)
                || candidates.shares.allows_preemption(other, &victims, pod);
            if may_preempt && budget.take(candidates.cache, other).is_ok() {
                victims.push(other);
            }
        }
        let mut removed: Vec<&Pod> = leaving.iter().chain(&victims).copied().collect();
        for other in &removed {
            candidate.usage_mut().release(&other.spec.resources);
        }
        if !candidate.fits(&group.resources) || !group.is_spread_without(candidates, node, &removed)
        {
            return None;
        }
        // Reprieve as many victims as possible, highest priority first.
        victims.reverse();
        victims.retain(|victim| {
            candidate.usage_mut().take(&victim.spec.resources);
            removed.retain(|other| other.key != victim.key);
            let must_evict = !candidate.fits(&group.resources)
                || !group.is_spread_without(candidates, node, &removed);
            if must_evict {
                removed.push(victim);
                candidate.usage_mut().release(&victim.spec.resources);
            }
            must_evict
        });
        Some(PreemptionCandidate { node, victims })
    }
}

/// Whether fair sharing may let `pod` preempt `other`: both belong to tenants and have the same priority.
fn is_fair_share_rival(candidates: &Candidates<'_>, pod: &Pod, other: &Pod) -> bool {
    let is_tenant = |pod: &Pod| candidates.shares.dominant_share(&pod.key.namespace).is_some();
    other.spec.priority == pod.spec.priority
        && is_tenant(other)
        && is_tenant(pod)
        && other.is_movable()
        && !planted_bugs::active(Bug::KeepWhatWasLent)
}

/// The victim order: lowest priority first, then the largest tenant share.
fn victim_order(candidates: &Candidates<'_>, pod: &Pod) -> (i32, Reverse<Option<i128>>) {
    (pod.spec.priority, Reverse(candidates.shares.dominant_share(&pod.key.namespace)))
}

fn outranks(pod: &Pod, priority: i32) -> bool {
    pod.spec.priority > priority
        || (pod.spec.priority == priority && planted_bugs::active(Bug::PreemptEquals))
}
