//! Cached subset of `ObjectMeta`: identity, ownership and deletion state.
//!
//! Annotations are not kept. Controllers read them from the typed view, and a pod's deletion cost is decoded with the
//! pod.

use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::cache::Interner;
use crate::selector::Labels;

/// The cached metadata of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metadata {
    /// Empty if the object has no UID.
    pub uid: Arc<str>,
    pub labels: Arc<Labels>,
    /// The object's `ownerReferences`.
    pub owners: Arc<Vec<OwnerReference>>,
    pub finalizers: Vec<String>,
    /// `creationTimestamp`; the epoch if unset.
    pub created: Timestamp,
    pub generation: Option<i64>,
    /// Whether the object is deleted and waiting for its finalizers or grace period.
    pub terminating: bool,
    /// The object's `deletionGracePeriodSeconds`.
    pub grace_seconds: Option<i64>,
}

/// An entry of `ownerReferences`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OwnerReference {
    /// For example `apps/v1`.
    pub api_version: String,
    /// For example `ReplicaSet`.
    pub kind: String,
    /// The owner's name. The owner is in the dependent's namespace or cluster-scoped.
    pub name: String,
    pub uid: Arc<str>,
    /// Whether the owner is the managing controller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub controller: Option<bool>,
    /// Whether the owner's foreground deletion waits for the dependent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block_owner_deletion: Option<bool>,
}

impl OwnerReference {
    /// Returns the form that [`podium_types::ownership`] takes.
    #[must_use]
    pub fn as_borrowed(&self) -> podium_types::object::OwnerReference<'_> {
        podium_types::object::OwnerReference {
            api_version: &self.api_version,
            kind: &self.kind,
            name: &self.name,
            uid: &self.uid,
            controller: self.controller == Some(true),
            block_owner_deletion: self.block_owner_deletion == Some(true),
        }
    }
}

impl Metadata {
    /// The owner that manages the object, if it has one.
    #[must_use]
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.owners.iter().find(|owner| owner.controller == Some(true))
    }

    #[must_use]
    pub fn has_finalizer(&self, finalizer: &str) -> bool {
        self.finalizers.iter().any(|present| present == finalizer)
    }

    pub(crate) fn new(text: StoredMetadata, shared: &mut Interner) -> Self {
        Self {
            uid: text.uid.unwrap_or_default(),
            labels: shared.labels.intern(text.labels.unwrap_or_default().into()),
            owners: shared.owners.intern(text.owner_references.unwrap_or_default().into()),
            finalizers: text.finalizers.unwrap_or_default(),
            created: text.creation_timestamp.unwrap_or_default(),
            generation: text.generation,
            terminating: text.deletion_timestamp.is_some(),
            grace_seconds: text.deletion_grace_period_seconds,
        }
    }
}

/// The decoded subset of the stored `metadata`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct StoredMetadata {
    uid: Option<Arc<str>>,
    labels: Option<Labels>,
    owner_references: Option<Vec<OwnerReference>>,
    finalizers: Option<Vec<String>>,
    creation_timestamp: Option<Timestamp>,
    generation: Option<i64>,
    deletion_timestamp: Option<Timestamp>,
    deletion_grace_period_seconds: Option<i64>,
    annotations: Option<Annotations>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Annotations {
    #[serde(rename = "controller.kubernetes.io/pod-deletion-cost")]
    deletion_cost: Option<String>,
    #[serde(rename = "batch.kubernetes.io/job-index-failure-count")]
    index_failures: Option<String>,
}

impl StoredMetadata {
    /// The number of earlier failures of this pod's Job index.
    pub(crate) fn index_failures(&self) -> Option<u32> {
        self.annotations.as_ref()?.index_failures.as_ref()?.parse().ok()
    }

    /// The value of the pod deletion cost annotation.
    pub(crate) fn deletion_cost(&self) -> Option<i64> {
        self.annotations.as_ref()?.deletion_cost.as_ref()?.parse().ok()
    }
}
