//! The report of an import: which objects run unchanged, and what happens to the others.

use std::collections::{BTreeMap, BTreeSet};

use podium_restore::{Item, RestoreError, State, format_key};
use podium_types::ObjectKey;
use podium_views::FieldError;
use serde_json::{Value, json};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// A built-in feature does its job.
    Replaced,
    Changed,
    NotCopied,
    /// The destination has the object, and the source does not.
    OnlyHere,
    NotChecked,
    CannotWork,
    /// More clients could reach an application than before.
    Unprotected,
}

impl Verdict {
    fn as_str(self) -> &'static str {
        match self {
            Self::Replaced => "replaced",
            Self::Changed => "changed",
            Self::NotCopied => "not copied",
            Self::OnlyHere => "only here",
            Self::NotChecked => "not checked",
            Self::CannotWork => "cannot work",
            Self::Unprotected => "unprotected",
        }
    }
}

#[derive(Default)]
pub struct Findings {
    /// The Ingresses, Gateways and routes that the gateway would not serve in full.
    pub(crate) refused_routes: BTreeSet<ObjectKey>,
    /// The objects that would take the gateway's ports.
    pub(crate) node_port_conflicts: BTreeSet<ObjectKey>,
    /// The policies and Middlewares that AccessPolicies or NetworkPolicies replace.
    pub(crate) translated: BTreeSet<ObjectKey>,
    /// The NetworkPolicies that replace those of another network plugin, as manifests.
    pub manifests: Vec<Value>,
    /// The number of objects without a finding.
    pub unchanged: usize,
    details: BTreeMap<(Verdict, ObjectKey), BTreeSet<String>>,
}

impl Findings {
    pub(crate) fn add(&mut self, verdict: Verdict, key: &ObjectKey, detail: impl Into<String>) {
        self.details.entry((verdict, key.clone())).or_default().insert(detail.into());
    }

    pub fn has(&self, verdict: Verdict) -> bool {
        self.details.keys().any(|(recorded, _)| *recorded == verdict)
    }

    /// Records the objects that the plan has failed because they cannot be decoded.
    pub(crate) fn add_undecodable<'a>(
        &mut self,
        states: impl IntoIterator<Item = (&'a ObjectKey, &'a State)>,
    ) {
        for (key, state) in states {
            if let State::Failed(error @ RestoreError::Unreadable { .. }) = state {
                self.add(Verdict::NotCopied, key, error.to_string());
            }
        }
    }

    /// Drops the findings about skipped objects, and counts the objects without any.
    pub(crate) fn count_unchanged(&mut self, items: &[Item]) {
        let skipped: BTreeSet<&ObjectKey> = items
            .iter()
            .filter(|item| item.state == State::Excluded)
            .map(|item| &item.key)
            .collect();
        self.details
            .retain(|(verdict, key), _| *verdict == Verdict::Unprotected || !skipped.contains(key));
        let mentioned: BTreeSet<&ObjectKey> =
            self.details.keys().map(|(_, key)| key).chain(skipped).collect();
        self.unchanged = items.iter().filter(|item| !mentioned.contains(&item.key)).count();
    }

    /// Lists the namespace, the object, the verdict and the detail of each finding.
    pub fn list_rows(&self) -> impl Iterator<Item = [String; 4]> {
        self.details.iter().flat_map(|((verdict, key), details)| {
            details.iter().map(|detail| {
                [
                    key.namespace.clone(),
                    format_key(key),
                    verdict.as_str().to_owned(),
                    detail.clone(),
                ]
            })
        })
    }

    pub fn to_json(&self) -> Value {
        let rows = self.list_rows().map(|[namespace, object, result, detail]| json!({"namespace": namespace, "object": object, "result": result, "detail": detail}));
        json!({"unchanged": self.unchanged, "others": rows.collect::<Value>(), "manifests": self.manifests})
    }
}

/// Describes an object that cannot be decoded, for a finding.
pub(crate) fn describe_undecodable(name: &str, error: &FieldError) -> String {
    format!("{name}, which cannot be decoded ({error})")
}
