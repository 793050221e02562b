//! Self-assigned node labels and taints, from hardware and the machine config.

use std::collections::BTreeMap;

use podium_init::config::{Machine, Taint};
use podium_init::hardware;
use podium_types::kinds::core::node::{EXCLUDED_FROM_LOAD_BALANCERS, WITNESS};
use podium_types::object;
use serde_json::{Value, json};

/// Annotation that lists the labels that the node has set on itself, so that obsolete ones can be removed without
/// touching other labels.
const OWN: &str = "podium.dev/own-labels";

#[derive(Debug)]
pub(crate) struct LabelsAndTaints {
    labels: BTreeMap<String, String>,
    taints: Vec<Taint>,
}

impl LabelsAndTaints {
    /// The labels and taints for this machine.
    pub(crate) fn of(machine: &Machine) -> Self {
        let hardware = hardware::labels().into_iter().map(|name| (name, "true".to_owned()));
        let mut labels: BTreeMap<_, _> = hardware.chain(machine.labels.clone()).collect();
        let mut taints = machine.taints.clone();
        if machine.witness {
            labels.insert(EXCLUDED_FROM_LOAD_BALANCERS.to_owned(), "true".to_owned());
            let effect = "NoSchedule".to_owned();
            taints.push(Taint { key: WITNESS.to_owned(), value: "true".to_owned(), effect });
        }
        Self { labels, taints }
    }

    /// Applies the labels and taints. Returns whether the Node changed. The [`OWN`] annotation lists the labels that
    /// were set last time, so that those dropped from the config are removed.
    pub(super) fn apply(&self, node: &mut Value) -> bool {
        let original = node.clone();
        let previous_names =
            object::str_at(&original, &["metadata", "annotations", OWN]).unwrap_or_default();
        let labels = object::ensure_map(&mut node["metadata"]["labels"]);
        labels.retain(|name, _| !previous_names.split(',').any(|previous| previous == name));
        labels.extend(self.labels.iter().map(|(name, value)| (name.clone(), json!(value))));
        let names: Vec<&str> = self.labels.keys().map(String::as_str).collect();
        node["metadata"]["annotations"][OWN] = json!(names.join(","));
        for Taint { key, value, effect } in &self.taints {
            let mut taints = object::list_at(node, &["spec", "taints"]).to_vec();
            if !taints.iter().any(|taint| taint["key"] == *key && taint["effect"] == *effect) {
                taints.push(json!({"key": key, "value": value, "effect": effect}));
                node["spec"]["taints"] = json!(taints);
            }
        }
        *node != original
    }
}

/// Reconciles the OS and architecture labels, as the kubelet does. Returns whether the Node changed.
pub(super) fn set_platform(node: &mut Value, architecture: &str) -> bool {
    let labels = object::ensure_map(&mut node["metadata"]["labels"]);
    let mut changed = false;
    for (name, value) in [("kubernetes.io/os", "linux"), ("kubernetes.io/arch", architecture)] {
        changed |= labels.insert(name.to_owned(), json!(value)).is_none_or(|old| old != value);
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_and_missing_platform_labels_are_corrected() {
        let mut node = json!({"metadata": {"labels": {"kubernetes.io/arch": "amd64", "a": "b"}}});
        assert!(set_platform(&mut node, "arm64") && !set_platform(&mut node, "arm64"));
        let labels = json!({"kubernetes.io/arch": "arm64", "kubernetes.io/os": "linux", "a": "b"});
        assert_eq!(node["metadata"]["labels"], labels);
    }

    #[test]
    fn own_labels_are_synced_and_foreign_ones_are_kept() {
        let theirs = json!({"key": "theirs", "effect": "NoExecute"});
        let mut node =
            json!({"metadata": {"labels": {"theirs": "x"}}, "spec": {"taints": [theirs]}});
        let labels = |name: &str| [(name.to_owned(), "1".to_owned())].into();
        let taint = Taint { key: "db".into(), value: "1".into(), effect: "NoSchedule".into() };
        let first = LabelsAndTaints { labels: labels("rack"), taints: vec![taint] };
        assert!(first.apply(&mut node) && !first.apply(&mut node));
        assert!(LabelsAndTaints { labels: labels("room"), taints: Vec::new() }.apply(&mut node));
        assert_eq!(node["metadata"]["labels"], json!({"theirs": "x", "room": "1"}));
        let own = json!({"key": "db", "value": "1", "effect": "NoSchedule"});
        assert_eq!(node["spec"]["taints"], json!([theirs, own]));
    }
}
