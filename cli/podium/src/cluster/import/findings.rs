//! The report of an import: which objects run unchanged, and what happens to the others.

use std::collections::{BTreeMap, BTreeSet};

use podium_restore::{Item, RestoreError, State, format_key};
use podium_types::ObjectKey;
use podium_views::FieldError;
use serde_json::{Value, json};

use crate::output;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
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
pub(super) struct Findings {
    /// The Ingresses, Gateways and routes that the gateway would not serve in full.
    pub(super) refused_routes: BTreeSet<ObjectKey>,
    /// The objects that would take the gateway's ports.
    pub(super) node_port_conflicts: BTreeSet<ObjectKey>,
    /// The policies and Middlewares that AccessPolicies or NetworkPolicies replace.
    pub(super) translated: BTreeSet<ObjectKey>,
    /// The NetworkPolicies that replace those of another network plugin, as manifests.
    pub(super) manifests: Vec<Value>,
    unchanged: usize,
    details: BTreeMap<(Verdict, ObjectKey), BTreeSet<String>>,
}

impl Findings {
    pub(super) fn add(&mut self, verdict: Verdict, key: &ObjectKey, detail: impl Into<String>) {
        self.details.entry((verdict, key.clone())).or_default().insert(detail.into());
    }

    pub(super) fn has(&self, verdict: Verdict) -> bool {
        self.details.keys().any(|(recorded, _)| *recorded == verdict)
    }

    /// Records the objects that the plan has failed because they cannot be decoded.
    pub(super) fn add_undecodable(&mut self, items: &[Item]) {
        for item in items {
            if let State::Failed(error @ RestoreError::Unreadable { .. }) = &item.state {
                self.add(Verdict::NotCopied, &item.key, error.to_string());
            }
        }
    }

    /// Drops the findings about skipped objects, and counts the objects without any.
    pub(super) fn count_unchanged(&mut self, items: &[Item]) {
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

    pub(super) fn list_rows(&self) -> impl Iterator<Item = [String; 4]> {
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

    pub(super) fn to_json(&self) -> Value {
        let rows = self.list_rows().map(|[namespace, object, result, detail]| json!({"namespace": namespace, "object": object, "result": result, "detail": detail}));
        json!({"unchanged": self.unchanged, "others": rows.collect::<Value>(), "manifests": self.manifests})
    }

    pub(super) fn format(&self) -> String {
        let table = if self.details.is_empty() {
            String::new()
        } else {
            output::format_rows(["NAMESPACE", "OBJECT", "RESULT", "DETAIL"], self.list_rows())
        };
        let mut report = format!("{table}{} objects need no change.\n", self.unchanged);
        if !self.manifests.is_empty() {
            report += "In your manifests, put these in place of the policies that they replace:\n";
            for manifest in &self.manifests {
                // JSON is valid YAML.
                let text =
                    serde_saphyr::to_string(manifest).unwrap_or_else(|_| format!("{manifest}\n"));
                report += &format!("---\n{text}");
            }
            report += "---\n";
        }
        report
    }
}

/// Describes an object that cannot be decoded, for a finding.
pub(super) fn describe_undecodable(name: &str, error: &FieldError) -> String {
    format!("{name}, which cannot be decoded ({error})")
}
