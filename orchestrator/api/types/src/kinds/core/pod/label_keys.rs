//! Resolution of `matchLabelKeys` and `mismatchLabelKeys` when a pod is created (KEP-3633, KEP-3243).

use serde_json::{Map, Value, json};

use super::validation::{PREFERRED, REQUIRED};
use crate::defaults::list_items_mut;
use crate::object::{child_mut, ensure_map};

/// For each key in `matchLabelKeys` and `mismatchLabelKeys`, adds the pod's own label value to the selector of the
/// affinity term or topology spread constraint.
pub(super) fn merge_into_selectors(pod: &mut Value) {
    let labels = pod["metadata"]["labels"].clone();
    let spec = child_mut(ensure_map(pod), "spec");
    list_items_mut(spec, "topologySpreadConstraints").for_each(|term| merge(term, &labels));
    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(Value::Object(terms)) =
            spec.get_mut("affinity").and_then(|affinity| affinity.get_mut(kind))
        else {
            continue;
        };
        list_items_mut(terms, REQUIRED).for_each(|term| merge(term, &labels));
        list_items_mut(terms, PREFERRED)
            .for_each(|weighted| merge(child_mut(weighted, "podAffinityTerm"), &labels));
    }
}

fn merge(term: &mut Map<String, Value>, labels: &Value) {
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        let Some(Value::Array(keys)) = term.get(field).cloned() else { continue };
        let Some(Value::Object(selector)) = term.get_mut("labelSelector") else { return };
        for key in keys.iter().filter_map(Value::as_str).filter(|key| labels[*key].is_string()) {
            if let Value::Array(list) = selector.entry("matchExpressions").or_insert(json!([])) {
                list.push(json!({"key": key, "operator": operator, "values": [labels[key]]}));
            }
        }
    }
}
