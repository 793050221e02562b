//! Pod topology spread constraints (the counterpart of kube-scheduler's PodTopologySpread plugin).
//!
//! A [`TopologySpread`] counts the matching pods in each topology domain. A hard constraint excludes domains that would
//! exceed `maxSkew`; a soft one only scores. Workloads without constraints are spread softly over nodes and zones.
//!
//! The result for a node depends only on its [`NodeDomain`], so it is computed once for each distinct value instead of
//! once for each node. Within a cycle, pod counts only grow.

use std::collections::BTreeMap;
use std::sync::Arc;

use podium_types::k8s::api::core::v1::TopologySpreadConstraint;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::{
    LabelSelector, LabelSelectorRequirement,
};
use podium_types::problem::NodeRejection;

use super::candidates::Candidates;
use super::{filter, node_affinity, score};
use crate::cache::{Domain, Domains, HOSTNAME, ZONE};
use crate::pod::{Pod, PodClass, Spec};
use crate::selector::{is_empty, selects};

/// The node count above which a topology domain is tracked by identity instead of by pod count. Otherwise each
/// placement would reclassify all of its nodes.
const LARGE_DOMAIN: usize = 16;
/// The positions of the two labels in [`crate::cache::NodeInfo::domains`].
const HOSTNAME_INDEX: usize = 0;
const ZONE_INDEX: usize = 1;

/// The pods that a constraint counts.
#[derive(Debug, Clone)]
enum SpreadSelector {
    /// Pods with the same controller.
    Owned(Arc<PodClass>),
    /// Pods in a namespace that match a selector.
    Selected { namespace: Arc<str>, selector: LabelSelector },
}

impl SpreadSelector {
    fn includes(&self, pod_class: &PodClass) -> bool {
        match self {
            Self::Owned(selector) => {
                selector.controller == pod_class.controller
                    && selector.namespace == pod_class.namespace
            }
            Self::Selected { namespace, selector } => {
                pod_class.namespace == *namespace
                    && !is_empty(selector)
                    && selects(selector, Some(&pod_class.labels))
            }
        }
    }
}

/// The topology domain of each candidate node.
enum Topology {
    /// The hostname or zone label, for which the cache already has domains. The value is the label's index there.
    Known(usize),
    /// Any other topology key, resolved per node.
    Label(Vec<Option<Domain>>),
}

/// A node's topology domain under one spread constraint, as far as it affects the node's score.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NodeDomain {
    /// The node lacks the topology label.
    Unlabelled,
    /// The node is excluded from the calculation.
    Uncounted,
    /// The node is in this domain, which has many nodes.
    In(Domain),
    /// The node is in a small domain that has this many matching pods.
    With(usize),
}

/// One spread constraint with its matching pod counts per domain.
pub(super) struct TopologySpread {
    selector: SpreadSelector,
    topology: Topology,
    /// Marks the excluded candidates; empty if there are none.
    excluded_nodes: Vec<bool>,
    /// The number of included nodes in each domain; empty if the cache's counts apply.
    nodes: Vec<u32>,
    /// Matching pods per domain.
    pods_by_domain: Vec<u32>,
    /// Histogram: the number of domains with each pod count.
    histogram: BTreeMap<usize, usize>,
    /// `maxSkew`; `None` for a soft constraint.
    max_skew: Option<i64>,
    /// `minDomains`: with fewer domains, the global minimum is zero.
    min_domains: usize,
    counts_itself: bool,
}

/// Builds a pod's explicit spread constraints. If it has none and `use_default_spread` is set, builds the default
/// constraints that spread a workload's pods.
pub(super) fn build(
    candidates: &Candidates<'_>,
    pod_class: &Arc<PodClass>,
    spec: &Spec,
    use_default_spread: bool,
) -> Vec<TopologySpread> {
    if spec.spread.is_empty() {
        if pod_class.controller().is_none() || !use_default_spread {
            return Vec::new();
        }
        let spread_over = |label_index| TopologySpread {
            counts_itself: true,
            ..TopologySpread::new(
                SpreadSelector::Owned(Arc::clone(pod_class)),
                Topology::Known(label_index),
            )
        };
        return [spread_over(HOSTNAME_INDEX), spread_over(ZONE_INDEX)]
            .map(|spread| spread.with_counts(candidates))
            .into();
    }
    let constraints = spec.spread.iter();
    constraints
        .map(|constraint| build_constraint(candidates, pod_class, spec, constraint))
        .collect()
}

/// Builds the state of one of a pod's `topologySpreadConstraints`, with the current pod counts.
fn build_constraint(
    candidates: &Candidates<'_>,
    pod_class: &Arc<PodClass>,
    spec: &Spec,
    constraint: &TopologySpreadConstraint,
) -> TopologySpread {
    let selector = with_label_keys(constraint, pod_class);
    let selector =
        SpreadSelector::Selected { namespace: Arc::clone(&pod_class.namespace), selector };
    let topology = match constraint.topology_key.as_str() {
        HOSTNAME => Topology::Known(HOSTNAME_INDEX),
        ZONE => Topology::Known(ZONE_INDEX),
        key => {
            let mut domains = Domains::default();
            let labels = candidates.nodes.iter().map(|candidate| candidate.node_info.label(key));
            Topology::Label(labels.map(|label| label.map(|value| domains.enter(value))).collect())
        }
    };
    let min_domains = constraint.min_domains.and_then(|n| usize::try_from(n).ok());
    let is_hard = constraint.when_unsatisfiable == "DoNotSchedule";
    let spread = TopologySpread {
        excluded_nodes: mark_excluded_nodes(candidates, spec, constraint),
        counts_itself: selector.includes(pod_class),
        min_domains: min_domains.unwrap_or_default(),
        max_skew: is_hard.then(|| i64::from(constraint.max_skew)),
        ..TopologySpread::new(selector, topology)
    };
    spread.with_counts(candidates)
}

/// The selector, narrowed to the pod's own values of the labels that the constraint names.
fn with_label_keys(constraint: &TopologySpreadConstraint, pod_class: &PodClass) -> LabelSelector {
    let mut selector = constraint.label_selector.clone().unwrap_or_default();
    for key in constraint.match_label_keys.iter().flatten() {
        if let Some(value) = pod_class.labels.get(key) {
            selector.match_expressions.get_or_insert_default().push(LabelSelectorRequirement {
                key: key.clone(),
                operator: "In".to_owned(),
                values: Some(vec![value.clone()]),
            });
        }
    }
    selector
}

/// Marks the nodes that `nodeAffinityPolicy` and `nodeTaintsPolicy` exclude. The result has one flag per node, or is
/// empty if neither policy applies.
fn mark_excluded_nodes(
    candidates: &Candidates<'_>,
    spec: &Spec,
    constraint: &TopologySpreadConstraint,
) -> Vec<bool> {
    let selects_nodes = !spec.node_selector.is_empty() || spec.affinity.node_affinity.is_some();
    let by_affinity = selects_nodes && constraint.node_affinity_policy.as_deref() != Some("Ignore");
    let by_taints = constraint.node_taints_policy.as_deref() == Some("Honor");
    if !by_affinity && !by_taints {
        return Vec::new();
    }
    let nodes = candidates.nodes.iter().map(|candidate| candidate.node_info);
    let is_excluded = nodes.map(|node_info| {
        let is_selected =
            node_info.node.as_ref().is_some_and(|node| node_affinity::allows_node(spec, node));
        (by_affinity && !is_selected) || (by_taints && filter::by_node(spec, node_info).is_some())
    });
    is_excluded.collect()
}

impl TopologySpread {
    fn new(selector: SpreadSelector, topology: Topology) -> Self {
        Self {
            selector,
            topology,
            excluded_nodes: Vec::new(),
            nodes: Vec::new(),
            pods_by_domain: Vec::new(),
            histogram: BTreeMap::new(),
            max_skew: None,
            min_domains: 0,
            counts_itself: false,
        }
    }

    /// Counts the matching pods in each topology domain, including this cycle's placements, and builds the histogram of
    /// these counts.
    fn with_counts(mut self, candidates: &Candidates<'_>) -> Self {
        let domain_index_limit = match &self.topology {
            Topology::Known(label_index) => {
                candidates.cache.nodes().domains()[*label_index].index_limit()
            }
            Topology::Label(domains) => domains.len(),
        };
        self.pods_by_domain = vec![0; domain_index_limit];
        let domain_count = self.count_nodes(candidates);
        let mut occupied_domains = Vec::new();
        for (node, pods_on_node) in self.count_matching_pods(candidates) {
            let Some(domain) = self.domain(candidates, node) else { continue };
            let pods_in_domain = &mut self.pods_by_domain[domain.index()];
            if *pods_in_domain == 0 {
                occupied_domains.push(domain);
            }
            *pods_in_domain = pods_in_domain.saturating_add(pods_on_node as u32);
        }
        // The histogram maps a pod count to the number of domains that have it.
        let empty_domains = domain_count - occupied_domains.len();
        if empty_domains > 0 {
            self.histogram.insert(0, empty_domains);
        }
        for domain in occupied_domains {
            *self.histogram.entry(self.pods_by_domain[domain.index()] as usize).or_default() += 1;
        }
        self
    }

    /// Returns `(node index, pod count)` for the pods that the selector matches, whether cached or placed in this
    /// cycle. A node may appear several times.
    fn count_matching_pods(&self, candidates: &Candidates<'_>) -> Vec<(usize, usize)> {
        let is_counted = |pod_class: &PodClass| self.selector.includes(pod_class);
        let cache = candidates.cache;
        let mut pods_by_node: Vec<(usize, usize)> = candidates.placed_pods(is_counted).collect();
        match &self.selector {
            SpreadSelector::Owned(pod_class) => {
                let groups = cache.pod_counts_of(&pod_class.namespace, &pod_class.controller);
                pods_by_node.extend(candidates.pod_locations(groups.map(|(_, counts)| counts)));
            }
            SpreadSelector::Selected { namespace, selector } => {
                let groups = cache.pod_counts_matching(namespace, selector.match_labels.as_ref());
                let groups = groups.filter(|(pod_class, _)| is_counted(pod_class));
                pods_by_node.extend(candidates.pod_locations(groups.map(|(_, counts)| counts)));
            }
        }
        // Account for this work in the cycle's number of examined nodes and pods.
        candidates.add_examined(pods_by_node.len());
        pods_by_node
    }

    /// Counts the nodes per domain, unless the cache has the counts. Returns the number of non-empty domains.
    fn count_nodes(&mut self, candidates: &Candidates<'_>) -> usize {
        if let Topology::Known(label_index) = self.topology
            && self.excluded_nodes.is_empty()
        {
            return candidates.cache.nodes().domains()[label_index].count();
        }
        candidates.add_examined(candidates.nodes.len());
        let mut nodes = vec![0_u32; self.pods_by_domain.len()];
        for domain in (0..candidates.nodes.len()).filter_map(|node| self.domain(candidates, node)) {
            nodes[domain.index()] = nodes[domain.index()].saturating_add(1);
        }
        self.nodes = nodes;
        self.nodes.iter().filter(|nodes| **nodes > 0).count()
    }

    fn nodes_in(&self, candidates: &Candidates<'_>, domain: Domain) -> usize {
        match self.topology {
            Topology::Known(label_index) if self.nodes.is_empty() => {
                candidates.cache.nodes().domains()[label_index].nodes(domain)
            }
            Topology::Known(_) | Topology::Label(_) => self.nodes[domain.index()] as usize,
        }
    }

    fn label(&self, candidates: &Candidates<'_>, node: usize) -> Option<Domain> {
        match &self.topology {
            Topology::Known(label_index) => candidates.nodes[node].node_info.domains[*label_index],
            Topology::Label(domains) => domains[node],
        }
    }

    fn domain(&self, candidates: &Candidates<'_>, node: usize) -> Option<Domain> {
        let is_excluded = self.excluded_nodes.get(node) == Some(&true);
        if is_excluded { None } else { self.label(candidates, node) }
    }

    /// A candidate node's topology domain, with the current pod counts.
    pub(super) fn locate(&self, candidates: &Candidates<'_>, node: usize) -> NodeDomain {
        match self.domain(candidates, node) {
            Some(domain) if self.nodes_in(candidates, domain) > LARGE_DOMAIN => {
                NodeDomain::In(domain)
            }
            Some(domain) => NodeDomain::With(self.pods_by_domain[domain.index()] as usize),
            None if self.label(candidates, node).is_none() => NodeDomain::Unlabelled,
            None => NodeDomain::Uncounted,
        }
    }

    /// Records a placement. Its domain moves up by one in the histogram.
    pub(super) fn record_placement(
        &mut self,
        candidates: &Candidates<'_>,
        pod_class: &PodClass,
        node: usize,
    ) {
        if !self.selector.includes(pod_class) {
            return;
        }
        let Some(domain) = self.domain(candidates, node) else { return };
        let pods = self.pods_by_domain[domain.index()] as usize;
        if let Some(domains) = self.histogram.get_mut(&pods) {
            *domains -= 1;
            if *domains == 0 {
                self.histogram.remove(&pods);
            }
        }
        self.pods_by_domain[domain.index()] = self.pods_by_domain[domain.index()].saturating_add(1);
        *self.histogram.entry(pods + 1).or_default() += 1;
    }

    fn matching_pods(&self, location: NodeDomain) -> usize {
        match location {
            NodeDomain::Unlabelled | NodeDomain::Uncounted => 0,
            NodeDomain::In(domain) => self.pods_by_domain[domain.index()] as usize,
            NodeDomain::With(pods) => pods,
        }
    }

    /// The reason why the constraint rejects a node in this topology domain, if it does.
    pub(super) fn rejection_reason(&self, location: NodeDomain) -> Option<&'static str> {
        let max_skew = self.max_skew?;
        if location == NodeDomain::Unlabelled {
            return Some(NodeRejection::SpreadLabel.template());
        }
        let domains: usize = self.histogram.values().sum();
        let global_minimum =
            if domains < self.min_domains { None } else { self.histogram.keys().next() };
        let number = |pods: usize| i64::try_from(pods).unwrap_or(i64::MAX);
        let pods_with_new =
            number(self.matching_pods(location)).saturating_add(i64::from(self.counts_itself));
        (pods_with_new.saturating_sub(global_minimum.map_or(0, |pods| number(*pods))) > max_skew)
            .then_some(NodeRejection::Spread.template())
    }

    /// Returns whether the constraint would allow `node` once the `removed` pods have left it.
    pub(super) fn allows_without(
        &self,
        candidates: &Candidates<'_>,
        node: usize,
        removed: &[&Pod],
    ) -> bool {
        let location = self.locate(candidates, node);
        if self.rejection_reason(location).is_none() {
            return true;
        }
        let leaving = removed
            .iter()
            .filter(|pod| !pod.terminating() && self.selector.includes(&pod.pod_class))
            .count();
        let remaining = self.matching_pods(location).saturating_sub(leaving);
        location != NodeDomain::Unlabelled
            && self.rejection_reason(NodeDomain::With(remaining)).is_none()
    }

    /// The score: highest for the emptiest domain, and zero for the fullest or for a node without a domain.
    #[allow(clippy::arithmetic_side_effects, reason = "counts of pods, and `fullest` is not 0")]
    pub(super) fn score(&self, location: NodeDomain) -> i64 {
        let fullest = self.histogram.keys().next_back().copied().unwrap_or_default();
        let number = |pods: usize| i64::try_from(pods).unwrap_or(i64::MAX);
        match location {
            NodeDomain::Unlabelled | NodeDomain::Uncounted => 0,
            NodeDomain::In(_) | NodeDomain::With(_) if fullest == 0 => score::FULL,
            NodeDomain::In(_) | NodeDomain::With(_) => {
                let fewer = fullest.saturating_sub(self.matching_pods(location));
                score::FULL * number(fewer) / number(fullest)
            }
        }
    }
}
