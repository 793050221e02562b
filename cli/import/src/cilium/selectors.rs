//! Cilium's endpoint selectors, which mix the labels of pods and of their namespaces.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) const NAME_LABEL: &str = "kubernetes.io/metadata.name";

#[derive(Debug, thiserror::Error)]
#[error("a NetworkPolicy cannot select by the label {0}")]
pub(super) struct UnknownLabel(String);

#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Selector {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    match_labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    match_expressions: Vec<Requirement>,
}

#[derive(Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Requirement {
    key: String,
    operator: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    values: Vec<String>,
}

/// The label selectors of Kubernetes that together mean the same.
pub(super) struct Parts {
    pub(super) pods: Value,
    /// `None` if no label of the namespace is used.
    pub(super) namespaces: Option<Value>,
}

enum Label<'a> {
    OfPod(&'a str),
    OfNamespace(&'a str),
}

impl Selector {
    pub(super) fn split(&self) -> Result<Parts, UnknownLabel> {
        let (mut pods, mut namespaces) = (Self::default(), Self::default());
        let equalities = self.match_labels.iter().map(|(key, value)| Requirement {
            key: key.clone(),
            operator: "In".to_owned(),
            values: vec![value.clone()],
        });
        for requirement in equalities.chain(self.match_expressions.iter().cloned()) {
            let (part, key) = match read_label(&requirement.key)? {
                Label::OfPod(key) => (&mut pods, key.to_owned()),
                Label::OfNamespace(key) => (&mut namespaces, key.to_owned()),
            };
            part.add(Requirement { key, ..requirement });
        }
        Ok(Parts {
            pods: json!(pods),
            namespaces: (namespaces != Self::default()).then(|| json!(namespaces)),
        })
    }

    /// Two spellings of one label must both be met.
    fn add(&mut self, requirement: Requirement) {
        match &requirement.values[..] {
            [value]
                if requirement.operator == "In"
                    && !self.match_labels.contains_key(&requirement.key) =>
            {
                self.match_labels.insert(requirement.key.clone(), value.clone());
            }
            _ => self.match_expressions.push(requirement),
        }
    }
}

fn read_label(original: &str) -> Result<Label<'_>, UnknownLabel> {
    let key = original.strip_prefix("k8s:").or(original.strip_prefix("any:")).unwrap_or(original);
    if key == "io.kubernetes.pod.namespace" {
        Ok(Label::OfNamespace(NAME_LABEL))
    } else if let Some(label) = key.strip_prefix("io.cilium.k8s.namespace.labels.") {
        Ok(Label::OfNamespace(label))
    } else if key.contains(':') || key.starts_with("io.cilium.") {
        Err(UnknownLabel(original.to_owned()))
    } else {
        Ok(Label::OfPod(key))
    }
}
