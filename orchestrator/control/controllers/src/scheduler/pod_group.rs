//! Node selection for a group of pending pods with identical requirements (an equivalence class).
//!
//! Invariant: node usage only grows within a cycle, so once one pod of a group is unschedulable, the rest are too.
//! Placing other pods may later satisfy the group's spread constraint or affinity. Binding those pods triggers another
//! cycle, which tries the group again.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use podium_pod_lifecycle::resources::PodRequests;
use podium_types::problem::Unscheduled;

use super::candidates::{Candidate, Candidates};
use super::devices::Claims;
use super::filter::{self, Reason};
use super::inter_pod_affinity::InterPodAffinity;
use super::node_ranking::NodeRanking;
use super::profile::Profile;
use super::topology_spread::{self, NodeDomain, TopologySpread};
use super::volume_binding::Volumes;
use super::{node_sampling, score, unschedulable};
use crate::pod::{Pod, PodClass, Spec};

/// The minimum group size for which sorting the candidates pays off.
const MIN_SHORTLIST_PODS: usize = 4;

/// The scheduling state of a group of equivalent pods.
pub(super) struct PodGroup<'a> {
    spec: &'a Arc<Spec>,
    pub(super) profile: Profile<'a>,
    /// The resources and ports that a node must have free.
    pub(super) resources: Cow<'a, PodRequests>,
    spreads: Vec<TopologySpread>,
    pod_affinity: InterPodAffinity<'a>,
    pub(super) volumes: Volumes<'a>,
    pub(super) devices: Claims<'a>,
    /// The indexes of the candidate nodes to consider: a single node or all nodes.
    pub(super) node_range: Range<usize>,
    ranking: Option<NodeRanking>,
    /// Whether the node ranking was built from a sample of the nodes.
    is_sampled: bool,
}

impl<'a> PodGroup<'a> {
    /// Prepares the filters and scores for the pods with this class and spec.
    pub(super) fn new(
        candidates: &Candidates<'a>,
        pod_class: &'a Arc<PodClass>,
        spec: &'a Arc<Spec>,
    ) -> Self {
        let profile = Profile::for_pod(candidates.cache, spec).unwrap_or_default();
        let pinned_node = node_sampling::pinned_node(candidates, spec);
        let use_default_spread = !profile.is_bin_packing && pinned_node.is_none();
        let spreads = topology_spread::build(candidates, pod_class, spec, use_default_spread);
        let pod_affinity = InterPodAffinity::new(candidates, pod_class, spec);
        let volumes = Volumes::new(candidates.cache, &pod_class.namespace, spec);
        Self {
            spec,
            profile,
            resources: profile.required_resources(spec),
            spreads,
            pod_affinity,
            volumes,
            devices: Claims::new(candidates, &pod_class.namespace, spec),
            node_range: pinned_node.map_or(0..candidates.nodes.len(), |node| node..node + 1),
            ranking: None,
            is_sampled: false,
        }
    }

    /// The best node for the next pod, or `None` if it is unschedulable. `pods_left` counts the group's remaining pods,
    /// including this one.
    pub(super) fn choose(
        &mut self,
        candidates: &Candidates<'_>,
        pods_left: usize,
    ) -> Option<usize> {
        let best = self.choose_by_score(candidates, pods_left)?;
        if self.volumes.are_ready() {
            return Some(best);
        }
        // A volume in the trash is erased only if no other node will do.
        self.volumes.preserves_trash = true;
        let needs_trash_space = self.volumes.rejection_reason(candidates, best).is_some();
        let other = if needs_trash_space { self.scan(candidates) } else { None };
        self.volumes.preserves_trash = false;
        Some(other.unwrap_or(best))
    }

    /// Picks the best node in the cheapest way that is correct for the group: by a full scan, from a sample of a large
    /// cluster, or from a ranking that the group's later pods reuse.
    fn choose_by_score(&mut self, candidates: &Candidates<'_>, pods_left: usize) -> Option<usize> {
        // After a provisioner has rejected a node, the others are tried in turn.
        if let Some(last) = self.volumes.rejected_node().and_then(|node| candidates.find(node)) {
            let mut in_turn = (last + 1..candidates.nodes.len()).chain(0..=last);
            return in_turn.find(|node| self.score(candidates, *node).is_some());
        }
        // A ranking requires that no node's score can increase.
        if self.pod_affinity.placement_can_raise_score()
            || self.profile.is_bin_packing
            || self.node_range.len() == 1
        {
            return self.scan(candidates);
        }
        if self.ranking.is_none()
            && !self.has_node_preferences()
            && let Some(size) = node_sampling::size(candidates, pods_left)
        {
            let sample = NodeRanking::new(self, candidates, node_sampling::order(candidates), size);
            // An empty sample means that every node was checked.
            if sample.is_empty() {
                return None;
            }
            self.ranking = Some(sample);
            self.is_sampled = true;
        }
        if self.is_sampled {
            if let Some(best) = self.best_ranked(candidates) {
                return Some(best);
            }
            self.ranking = None;
            self.is_sampled = false;
        }
        if self.ranking.is_none() {
            if pods_left < MIN_SHORTLIST_PODS {
                return self.scan(candidates);
            }
            self.ranking =
                Some(NodeRanking::new(self, candidates, self.node_range.clone(), usize::MAX));
        }
        self.best_ranked(candidates)
    }

    fn best_ranked(&mut self, candidates: &Candidates<'_>) -> Option<usize> {
        let mut ranking = self.ranking.take()?;
        let best = ranking.best(self, candidates);
        self.ranking = Some(ranking);
        best
    }

    /// Whether the pods have preferred node affinity. A sample could miss the few preferred nodes.
    fn has_node_preferences(&self) -> bool {
        let affinity = self.spec.affinity.node_affinity.as_ref();
        affinity.is_some_and(|affinity| {
            affinity.preferred_during_scheduling_ignored_during_execution.is_some()
        })
    }

    /// Finds the best node by a full scan.
    pub(super) fn scan(&self, candidates: &Candidates<'_>) -> Option<usize> {
        let mut best_node = None;
        let mut best_score = i64::MIN;
        let mut domains = Vec::new();
        for node in self.node_range.clone() {
            let Some(base_score) = self.base_score(candidates, node) else { continue };
            // The first node wins ties, so skip nodes that cannot win even with the best spread score.

            if base_score.saturating_add(score::max_spread_score(&self.profile)) <= best_score {
                continue;
            }
            self.locate(candidates, node, &mut domains);
            if let Some(spread_score) = self.spread_score(&domains)
                && base_score.saturating_add(spread_score) > best_score
            {
                best_score = base_score.saturating_add(spread_score);
                best_node = Some(node);
            }
        }
        best_node
    }

    /// A node's total score; `None` if it is infeasible.
    pub(super) fn score(&self, candidates: &Candidates<'_>, node: usize) -> Option<i64> {
        let base_score = self.base_score(candidates, node)?;
        let mut domains = Vec::new();
        self.locate(candidates, node, &mut domains);
        Some(base_score.saturating_add(self.spread_score(&domains)?))
    }

    /// A node's score without topology spread; `None` if it is infeasible.
    pub(super) fn base_score(&self, candidates: &Candidates<'_>, node: usize) -> Option<i64> {
        candidates.add_examined(1);
        let candidate = &candidates.nodes[node];
        let fits = candidate.fits(&self.resources)
            && filter::by_node(self.spec, candidate.node_info).is_none()
            && self.pod_affinity.rejection_reason(candidate.node_info).is_none()
            && self.volumes.rejection_reason(candidates, node).is_none()
            && self.devices.rejection_reason(candidates, node).is_none();
        fits.then(|| {
            score::of_node(&self.profile, self.spec, candidate).saturating_add(
                score::of_pod_affinity(
                    &self.profile,
                    self.pod_affinity.preference_score(candidate.node_info),
                ),
            )
        })
    }

    /// Whether a node would be feasible once a running pod of this group has released its volumes and devices.
    pub(super) fn fits_once_released(&self, candidate: &Candidate<'_>) -> bool {
        candidate.fits(&self.resources)
            && filter::by_node(self.spec, candidate.node_info).is_none()
            && self.pod_affinity.rejection_reason(candidate.node_info).is_none()
            && self.volumes.are_accessible_from(candidate.node_info)
    }

    /// Whether a node would be feasible if it had capacity.
    pub(super) fn is_feasible_if_empty(&self, candidates: &Candidates<'_>, node: usize) -> bool {
        filter::by_node(self.spec, candidates.nodes[node].node_info).is_none()
            && self.volumes.rejection_reason(candidates, node).is_none()
            && self.pod_affinity.rejection_reason(candidates.nodes[node].node_info).is_none()
            && self.devices.rejection_reason(candidates, node).is_none()
    }

    /// Returns whether all topology spread constraints would allow `node` once the `removed` pods have left it.
    pub(super) fn is_spread_without(
        &self,
        candidates: &Candidates<'_>,
        node: usize,
        removed: &[&Pod],
    ) -> bool {
        self.spreads.iter().all(|spread| spread.allows_without(candidates, node, removed))
    }

    /// The topology spread or inter-pod affinity failure for a node, if any.
    fn check_other_pods(&self, candidates: &Candidates<'_>, node: usize) -> Option<&'static str> {
        let rejection_reason =
            |spread: &TopologySpread| spread.rejection_reason(spread.locate(candidates, node));
        self.spreads
            .iter()
            .find_map(rejection_reason)
            .or_else(|| self.pod_affinity.rejection_reason(candidates.nodes[node].node_info))
    }

    /// Whether the filter results hold for all pods with this spec, whatever their labels and namespace.
    pub(super) fn depends_only_on_spec(&self) -> bool {
        self.pod_affinity.allows_all()
            && self.spec.claims.is_empty()
            && self.spec.resource_claims.is_empty()
            && self.spec.spread.iter().all(|spread| spread.when_unsatisfiable != "DoNotSchedule")
    }

    /// Finds a node's topology domain under each spread constraint.
    pub(super) fn locate(
        &self,
        candidates: &Candidates<'_>,
        node: usize,
        domains: &mut Vec<NodeDomain>,
    ) {
        domains.clear();
        domains.extend(self.spreads.iter().map(|spread| spread.locate(candidates, node)));
    }

    /// The topology spread score; `None` if a hard constraint is violated.
    pub(super) fn spread_score(&self, domains: &[NodeDomain]) -> Option<i64> {
        let spreads = || self.spreads.iter().zip(domains);
        if spreads().any(|(spread, domain)| spread.rejection_reason(*domain).is_some()) {
            return None;
        }
        Some(score::of_spread(
            &self.profile,
            spreads().map(|(spread, domain)| spread.score(*domain)),
        ))
    }

    /// Records the placement of a pod of any group.
    pub(super) fn record_placement(
        &mut self,
        candidates: &Candidates<'a>,
        pod: &'a Pod,
        node: usize,
    ) {
        self.pod_affinity.record_placement(pod, candidates.nodes[node].node_info);
        self.spreads
            .iter_mut()
            .for_each(|spread| spread.record_placement(candidates, &pod.pod_class, node));
    }

    /// The FailedScheduling message, with node counts per reason.
    pub(super) fn failure_message(&self, candidates: &Candidates<'_>) -> String {
        match self.volumes.blocking_error.as_ref().or(self.devices.blocking_error.as_ref()) {
            Some(blocking_error) => {
                format!(
                    "{}.",
                    Unscheduled::Rejected {
                        nodes: &candidates.nodes.len().to_string(),
                        rejections: blocking_error
                    }
                )
            }
            None => unschedulable::message(candidates.nodes.len(), &self.reasons(candidates)),
        }
    }

    /// Counts the infeasible nodes by reason.
    pub(super) fn reasons(&self, candidates: &Candidates<'_>) -> BTreeMap<Reason, usize> {
        let mut reasons: BTreeMap<Reason, usize> = BTreeMap::new();
        candidates.add_examined(self.node_range.len());
        let out_of_range = candidates.nodes.len() - self.node_range.len();
        if out_of_range > 0 {
            reasons.insert(filter::UNWANTED.into(), out_of_range);
        }
        let mut count = |reason: &str| match reasons.get_mut(reason) {
            Some(nodes) => *nodes += 1,
            None => drop(reasons.insert(reason.to_owned().into(), 1)),
        };
        let requirements = filter::PodRequirements::new(&self.resources);
        for node in self.node_range.clone() {
            let candidate = &candidates.nodes[node];
            let by_node = filter::by_node(self.spec, candidate.node_info);
            let by_volumes = || self.volumes.rejection_reason(candidates, node).map(Reason::from);
            if let Some(reason) = by_node.or_else(by_volumes) {
                count(&reason);
                continue;
            }
            let mut by_resources = requirements.unmet(candidate).peekable();
            if by_resources.peek().is_some() {
                by_resources.for_each(&mut count);
            } else if let Some(reason) = self.check_other_pods(candidates, node) {
                count(reason);
            } else if let Some(reason) = self.devices.rejection_reason(candidates, node) {
                count(&reason);
            }
        }
        reasons
    }
}
