//! Inter-pod affinity and anti-affinity (the counterpart of kube-scheduler's InterPodAffinity plugin).
//!
//! Pods are co-located if their nodes share the topology label's value. Existing pods' required anti-affinity applies
//! too; their preferences do not. A terminating pod still counts unless its node is dead. Preference weights are
//! normalized, so a single preference has full effect whatever its weight.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::{Namespace, PodAffinityTerm, WeightedPodAffinityTerm};
use podium_types::problem::NodeRejection;

use super::candidates::Candidates;
use crate::cache::{Cache, NodeInfo};
use crate::machines::node_lifecycle::taint;
use crate::planted_bugs::{self, Bug};
use crate::pod::{Pod, PodClass, Spec};
use crate::selector::selects;

/// The inter-pod affinity state for one group of pending pods.
pub(super) struct InterPodAffinity<'a> {
    cache: &'a Cache,
    pod_class: &'a PodClass,
    terms: Vec<AffinityTerm<'a>>,
    /// The topology domains that existing pods' anti-affinity forbids, by topology key.
    forbidden_domains: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

/// An affinity term and the locations of the pods that it matches.
struct AffinityTerm<'a> {
    term: &'a PodAffinityTerm,
    kind: AffinityKind,
    /// Matching pod counts by topology domain.
    pods: BTreeMap<&'a str, i64>,
    matches_self: bool,
}

#[derive(Clone, Copy)]
enum AffinityKind {
    Required,
    RequiredAnti,
    /// A preferred term with this weight; negative for anti-affinity.
    Preferred(i64),
}

impl<'a> InterPodAffinity<'a> {
    /// Counts the pods that match the group's terms, and finds the domains that other pods' anti-affinity forbids.
    pub(super) fn new(
        candidates: &Candidates<'a>,
        pod_class: &'a PodClass,
        spec: &'a Spec,
    ) -> Self {
        let cache = candidates.cache;
        let terms = list_terms(spec)
            .map(|(term, kind)| AffinityTerm::new(candidates, pod_class, term, kind));
        let mut state =
            Self { cache, pod_class, terms: terms.collect(), forbidden_domains: BTreeMap::new() };
        for (other_class, spec, pods) in cache.nodes().anti_affine_pods() {
            if spec
                .required_anti_affinity()
                .iter()
                .any(|term| term_matches(cache, other_class, term, pod_class))
            {
                for pod in pods {
                    candidates.add_examined(1);
                    if let Some(node_info) = node_of(cache, pod) {
                        state.apply_anti_affinity(pod, node_info);
                    }
                }
            }
        }
        for (pod, node) in &candidates.placements {
            state.record_placement(pod, candidates.nodes[*node].node_info);
        }
        state
    }

    /// Records a pod placed in this cycle.
    pub(super) fn record_placement(&mut self, pod: &'a Pod, node_info: &'a NodeInfo) {
        if planted_bugs::active(Bug::ForgetFreshNeighbours) {
            return;
        }
        self.apply_anti_affinity(pod, node_info);
        for affinity in &mut self.terms {
            if term_matches(self.cache, self.pod_class, affinity.term, &pod.pod_class) {
                affinity.add_pod_on(node_info);
            }
        }
    }

    fn apply_anti_affinity(&mut self, pod: &'a Pod, node_info: &'a NodeInfo) {
        for term in pod.spec.required_anti_affinity() {
            if term_matches(self.cache, &pod.pod_class, term, self.pod_class) {
                let key = &term.topology_key;
                self.forbidden_domains.entry(key).or_default().extend(node_info.label(key));
            }
        }
    }

    /// Whether the required affinity and anti-affinity terms allow every node.
    pub(super) fn allows_all(&self) -> bool {
        self.terms.iter().all(|affinity| matches!(affinity.kind, AffinityKind::Preferred(_)))
            && self.forbidden_domains.is_empty()
    }

    /// Whether placing a pod can improve a node's feasibility or score.
    pub(super) fn placement_can_raise_score(&self) -> bool {
        self.terms.iter().any(|affinity| {
            matches!(affinity.kind, AffinityKind::Required | AffinityKind::Preferred(1..))
        })
    }

    /// The reason why a node is infeasible, if it is.
    pub(super) fn rejection_reason(&self, node_info: &NodeInfo) -> Option<&'static str> {
        let own_rejection = self.terms.iter().find_map(|affinity| {
            match (affinity.kind, affinity.count_in_domain(node_info)) {
                // The first of a set of mutually affine pods must be allowed anywhere.
                (AffinityKind::Required, Some(0))
                    if affinity.matches_self && affinity.pods.is_empty() =>
                {
                    None
                }
                (AffinityKind::Required, None | Some(0)) => {
                    Some(NodeRejection::PodAffinity.template())
                }
                (AffinityKind::RequiredAnti, Some(1..)) => {
                    Some(NodeRejection::PodAntiAffinity.template())
                }
                (
                    AffinityKind::Required
                    | AffinityKind::RequiredAnti
                    | AffinityKind::Preferred(_),
                    _,
                ) => None,
            }
        });
        let mut forbidden = self.forbidden_domains.iter();
        let is_forbidden = forbidden
            .any(|(key, values)| node_info.label(key).is_some_and(|value| values.contains(value)));
        own_rejection.or(is_forbidden.then_some(NodeRejection::ExistingAntiAffinity.template()))
    }

    /// The preference score in thousandths: 1000 for one matching pod per term, and up to 2000 for more.
    #[allow(
        clippy::arithmetic_side_effects,
        reason = "weights are at most 100, and the pods are in memory"
    )]
    pub(super) fn preference_score(&self, node_info: &NodeInfo) -> i64 {
        let mut sum = 0;
        let mut total_weight = 0;
        for affinity in &self.terms {
            let AffinityKind::Preferred(weight) = affinity.kind else { continue };
            let pods = affinity.count_in_domain(node_info).unwrap_or_default();
            sum += weight * (2000 * pods / (pods + 1));
            total_weight += weight.abs();
        }
        sum.checked_div(total_weight).unwrap_or_default()
    }
}

impl<'a> AffinityTerm<'a> {
    /// Counts the existing pods that a term of the pod group `owner` matches, by topology domain.
    fn new(
        candidates: &Candidates<'a>,
        owner: &PodClass,
        term: &'a PodAffinityTerm,
        kind: AffinityKind,
    ) -> Self {
        let cache = candidates.cache;
        let matches_self = term_matches(cache, owner, term, owner);
        let mut affinity = Self { term, kind, pods: BTreeMap::new(), matches_self };
        let namespaces = cache.all::<Namespace>().map(|(key, _)| &key.name);
        let namespaces = namespaces.filter(|name| covers_namespace(cache, owner, term, name));
        let labels =
            term.label_selector.as_ref().and_then(|selector| selector.match_labels.as_ref());
        let pod_groups = namespaces.flat_map(|name| cache.pod_counts_matching(name, labels));
        for (_, group_counts) in
            pod_groups.filter(|(other, _)| term_matches(cache, owner, term, other))
        {
            candidates.add_examined(group_counts.active);
            group_counts
                .pods()
                .filter_map(|pod| node_of(cache, pod))
                .for_each(|node_info| affinity.add_pod_on(node_info));
        }
        affinity
    }

    fn add_pod_on(&mut self, node_info: &'a NodeInfo) {
        if let Some(value) = node_info.label(&self.term.topology_key) {
            let pods = self.pods.entry(value).or_default();
            *pods = pods.saturating_add(1);
        }
    }

    /// The number of matching pods in a node's topology domain; `None` if the node lacks the topology label.
    fn count_in_domain(&self, node_info: &NodeInfo) -> Option<i64> {
        Some(self.pods.get(node_info.label(&self.term.topology_key)?).copied().unwrap_or_default())
    }
}

/// Lists a pod's required and then its preferred terms, each for affinity and then anti-affinity.
fn list_terms(spec: &Spec) -> impl Iterator<Item = (&PodAffinityTerm, AffinityKind)> {
    let affinity = spec.affinity.pod_affinity.iter();
    let anti_affinity = spec.affinity.pod_anti_affinity.iter();
    let required = affinity
        .clone()
        .flat_map(|terms| &terms.required_during_scheduling_ignored_during_execution);
    let preferred =
        affinity.flat_map(|terms| &terms.preferred_during_scheduling_ignored_during_execution);
    let avoided =
        anti_affinity.flat_map(|terms| &terms.preferred_during_scheduling_ignored_during_execution);
    required
        .flatten()
        .map(|term| (term, AffinityKind::Required))
        .chain(spec.required_anti_affinity().iter().map(|term| (term, AffinityKind::RequiredAnti)))
        .chain(preferred.flatten().map(|term| to_preferred(term, 1)))
        .chain(avoided.flatten().map(|term| to_preferred(term, -1)))
}

fn to_preferred(term: &WeightedPodAffinityTerm, sign: i64) -> (&PodAffinityTerm, AffinityKind) {
    (&term.pod_affinity_term, AffinityKind::Preferred(sign.saturating_mul(i64::from(term.weight))))
}

/// The node on which a pod is, or may still be, running.
fn node_of<'a>(cache: &'a Cache, pod: &Pod) -> Option<&'a NodeInfo> {
    let node_info = cache.nodes().named(&pod.node)?;
    let is_lost = pod.terminating() && taint::is_dead(node_info.node.as_ref()?);
    (!pod.finished() && !is_lost).then_some(node_info)
}

/// Whether a term of the pod group `owner` matches the pod group `other`.
fn term_matches(cache: &Cache, owner: &PodClass, term: &PodAffinityTerm, other: &PodClass) -> bool {
    // `matchLabelKeys` and `mismatchLabelKeys` ignore the labels that the owner lacks.
    let is_set = |key: &&String| owner.labels.contains_key(*key);
    let has_same_value = |key: &String| other.labels.get(key) == owner.labels.get(key);
    covers_namespace(cache, owner, term, &other.namespace)
        && term
            .label_selector
            .as_ref()
            .is_some_and(|selector| selects(selector, Some(&other.labels)))
        && term.match_label_keys.iter().flatten().filter(is_set).all(has_same_value)
        && !term.mismatch_label_keys.iter().flatten().filter(is_set).any(has_same_value)
}

fn covers_namespace(
    cache: &Cache,
    owner: &PodClass,
    term: &PodAffinityTerm,
    namespace: &str,
) -> bool {
    let named = term.namespaces.as_deref().unwrap_or_default();
    let is_selected = match &term.namespace_selector {
        None => named.is_empty() && *owner.namespace == *namespace,
        Some(selector) => cache
            .object(&ObjectKey::of_namespace(namespace))
            .is_some_and(|object| selects(selector, Some(&object.metadata.labels))),
    };
    is_selected || named.iter().any(|name| name == namespace)
}
