//! Node selection by `nodeSelector` and node affinity (the counterpart of kube-scheduler's NodeAffinity plugin).

use podium_types::k8s::api::core::v1::{Node, NodeSelectorTerm};

use crate::pod::Spec;
use crate::selector::{Labels, includes, requirement};

/// Whether a node satisfies a pod's `nodeSelector` and required node affinity.
#[must_use]
pub fn allows_node(spec: &Spec, node: &Node) -> bool {
    let affinity = spec.affinity.node_affinity.as_ref();
    if spec.node_selector.is_empty() && affinity.is_none() {
        // Fast path for most pods: avoids reading the labels of thousands of nodes.
        return true;
    }
    let required = affinity
        .and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    includes(node.metadata.labels.as_ref(), &spec.node_selector)
        && required.is_none_or(|required| {
            required.node_selector_terms.iter().any(|term| matches(term, node))
        })
}

/// The sum of the weights of the preferences that a node meets.
#[must_use]
pub fn preference(spec: &Spec, node: &Node) -> i64 {
    let preferred = spec.affinity.node_affinity.as_ref().and_then(|affinity| {
        affinity.preferred_during_scheduling_ignored_during_execution.as_ref()
    });
    preferred
        .into_iter()
        .flatten()
        .filter(|term| matches(&term.preference, node))
        .map(|term| i64::from(term.weight))
        .sum()
}

/// Whether a term matches a node. As in Kubernetes, an empty term matches nothing.
pub(crate) fn matches(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    let meets =
        |labels: Option<&Labels>, key: &str, operator: &str, values: Option<&Vec<String>>| {
            requirement(labels, key, operator, values.map(Vec::as_slice).unwrap_or_default())
        };
    let labels = node.metadata.labels.as_ref();
    let labels_match = expressions
        .iter()
        .all(|entry| meets(labels, &entry.key, &entry.operator, entry.values.as_ref()));
    labels_match
        && (fields.is_empty() || {
            let name = node.metadata.name.clone().unwrap_or_default();
            let name = Labels::from([("metadata.name".to_owned(), name)]);
            fields
                .iter()
                .all(|entry| meets(Some(&name), &entry.key, &entry.operator, entry.values.as_ref()))
        })
}
