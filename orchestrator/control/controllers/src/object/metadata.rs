//! What is kept of any object's metadata: who it is, whose it is, and whether it is going.
//!
//! Annotations are not kept. A controller that needs one finds it in its typed view, and a pod's cost is read with the pod.

use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::cache::Interner;
use crate::selector::Labels;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metadata {
    /// Empty if it has none.
    pub uid: Arc<str>,
    /// Its labels.
    pub labels: Arc<Labels>,
    /// Its `ownerReferences`.
    pub owners: Arc<Vec<OwnerReference>>,
    /// Its finalizers.
    pub finalizers: Vec<String>,
    /// When it was created; the epoch if that is not recorded.
    pub created: Timestamp,
    /// How often its spec was changed.
    pub generation: Option<i64>,
    /// Whether it has been deleted, and only its finalizers or its grace period keep it.
    pub terminating: bool,
    /// `deletionGracePeriodSeconds`.
    pub grace_seconds: Option<i64>,
}

/// One owner of an object, as the API spells it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OwnerReference {
    /// `apps/v1`.
    pub api_version: String,
    /// `ReplicaSet`.
    pub kind: String,
    /// Its name, in the namespace of the object or in none.
    pub name: String,
    /// Its uid.
    pub uid: Arc<str>,
    /// Whether it manages the object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub controller: Option<bool>,
    /// Whether its deletion in the foreground waits for the object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block_owner_deletion: Option<bool>,
}

impl Metadata {
    /// The owner that manages the object, if it has one.
    #[must_use]
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.owners.iter().find(|owner| owner.controller == Some(true))
    }

    /// Whether it has this finalizer.
    #[must_use]
    pub fn has_finalizer(&self, finalizer: &str) -> bool {
        self.finalizers.iter().any(|present| present == finalizer)
    }

    pub(crate) fn new(text: StoredMetadata, shared: &mut Interner) -> Self {
        Self {
            uid: text.uid.unwrap_or_default(),
            labels: shared.labels.share(text.labels.unwrap_or_default().into()),
            owners: shared.owners.share(text.owner_references.unwrap_or_default().into()),
            finalizers: text.finalizers.unwrap_or_default(),
            created: text.creation_timestamp.unwrap_or_default(),
            generation: text.generation,
            terminating: text.deletion_timestamp.is_some(),
            grace_seconds: text.deletion_grace_period_seconds,
        }
    }
}

/// `metadata` as it is stored, as far as it is read.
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
    /// How many pods of a Job's index have failed before this one.
    pub(crate) fn index_failures(&self) -> Option<u32> {
        self.annotations.as_ref()?.index_failures.as_ref()?.parse().ok()
    }

    /// What the user says that deleting the object would cost.
    pub(crate) fn deletion_cost(&self) -> Option<i64> {
        self.annotations.as_ref()?.deletion_cost.as_ref()?.parse().ok()
    }
}
