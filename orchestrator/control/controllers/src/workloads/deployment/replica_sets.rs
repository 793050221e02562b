//! Current and desired state of a Deployment's ReplicaSets during one reconcile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use podium_types::k8s::api::apps::v1::{Deployment, ReplicaSet};
use podium_types::{Now, ObjectKey, Step};
use serde_json::{Map, Value, json};

use super::{revision, rollout};
use crate::cache::Cache;
use crate::object::{Object, Typed};
use crate::selector::Labels;
use crate::workload::counts::Counts;

/// The current and desired state of one ReplicaSet.
#[derive(Debug, Clone)]
pub(super) struct PlannedReplicaSet {
    pub(super) key: ObjectKey,
    /// The current object; `None` if this plan creates it.
    pub(super) before: Option<Arc<ReplicaSet>>,
    /// The desired `spec.replicas`.
    pub(super) replicas: i32,
    /// The complete desired annotations.
    pub(super) annotations: Labels,
    /// The current pod counts.
    pub(super) pods: Counts,
}

/// The ReplicaSets of a Deployment.
#[derive(Debug, Clone)]
pub(super) struct ReplicaSets {
    /// The ReplicaSet that matches the template.
    pub(super) new: Option<PlannedReplicaSet>,
    /// The other ReplicaSets, oldest first.
    pub(super) old: Vec<PlannedReplicaSet>,
}

impl PlannedReplicaSet {
    /// The pods that count against the surge limit: the larger of actual and desired.
    pub(super) fn surge_usage(&self) -> i32 {
        self.replicas.max(self.pods.active)
    }

    /// The available pods that remain after scaling to the desired replicas (unavailable pods are deleted first).
    pub(super) fn available(&self) -> i32 {
        self.pods.available.min(self.replicas)
    }

    /// The step that creates or updates the ReplicaSet, if one is needed.
    pub(super) fn step(
        &self,
        owner: &Object,
        deployment: &Deployment,
        limits: &rollout::Limits,
    ) -> Option<Step> {
        let mut annotations = self.annotations.clone();
        let Some(before) = &self.before else {
            limits.annotate(&mut annotations);
            let object = revision::object(owner, deployment, self, &annotations)?;
            return Some(Step::Create { resource: ReplicaSet::RESOURCE, object });
        };
        let rescaled = before.spec.replicas != Some(self.replicas);
        if rescaled || self.replicas > 0 {
            limits.annotate(&mut annotations);
        }
        let mut spec = Map::new();
        if rescaled {
            spec.insert("replicas".to_owned(), json!(self.replicas));
        }
        let is_new = revision::matches(before, deployment);
        // Unset is equivalent to zero, but the API server preserves the difference.
        let min_ready = deployment.spec.min_ready_seconds.unwrap_or_default();
        if is_new && before.spec.min_ready_seconds.unwrap_or_default() != min_ready {
            spec.insert("minReadySeconds".to_owned(), json!(min_ready));
        }
        let annotation_patch = diff_labels(before.metadata.annotations.as_ref(), &annotations);
        if spec.is_empty() && annotation_patch.is_empty() {
            return None;
        }
        let mut patch = json!({"metadata": {
            "uid": before.metadata.uid, "resourceVersion": before.metadata.resource_version,
        }});
        if !annotation_patch.is_empty() {
            patch["metadata"]["annotations"] = Value::Object(annotation_patch);
        }
        if !spec.is_empty() {
            patch["spec"] = Value::Object(spec);
        }
        Some(Step::Patch { key: self.key.clone(), subresource: None, patch })
    }
}

/// The merge patch from one map of strings to another.
fn diff_labels(before: Option<&Labels>, after: &Labels) -> Map<String, Value> {
    let empty = BTreeMap::new();
    let before = before.unwrap_or(&empty);
    let gone = before.keys().filter(|key| !after.contains_key(*key));
    let gone = gone.map(|key| (key.clone(), Value::Null));
    let set = after.iter().filter(|(key, value)| before.get(*key) != Some(value));
    gone.chain(set.map(|(key, value)| (key.clone(), json!(value)))).collect()
}

impl ReplicaSets {
    /// Splits the owned ReplicaSets into the new one (the oldest that matches the template) and the old ones, and
    /// counts their pods.
    pub(super) fn new(
        cache: &Cache,
        deployment: &Deployment,
        owned: &[(&Arc<ObjectKey>, &Arc<ReplicaSet>)],
        now: Now,
    ) -> Self {
        let mut owned = owned.to_vec();
        owned.sort_by_key(|(key, set)| (set.metadata.creation_timestamp.clone(), *key));
        let mut sets = Self { new: None, old: Vec::new() };
        for (key, before) in owned {
            let uid = before.metadata.uid.as_deref().unwrap_or_default();
            let is_new = sets.new.is_none() && revision::matches(before, deployment);
            // An old ReplicaSet keeps its own value, so that a higher one does not make its pods unavailable.
            let min_ready = if is_new {
                deployment.spec.min_ready_seconds
            } else {
                before.spec.min_ready_seconds
            };
            let set = PlannedReplicaSet {
                key: (**key).clone(),
                before: Some(Arc::clone(before)),
                replicas: before.spec.replicas.unwrap_or(1),
                annotations: before.metadata.annotations.clone().unwrap_or_default(),
                pods: Counts::of_controller(cache, (&key.namespace, uid), min_ready, now),
            };
            if is_new {
                sets.new = Some(set);
            } else {
                sets.old.push(set);
            }
        }
        sets
    }

    /// The new ReplicaSet, then the old ones, oldest first.
    pub(super) fn all(&self) -> impl Iterator<Item = &PlannedReplicaSet> {
        self.new.iter().chain(&self.old)
    }

    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = &mut PlannedReplicaSet> {
        self.new.iter_mut().chain(&mut self.old)
    }

    pub(super) fn sum(&self, count: impl Fn(&PlannedReplicaSet) -> i32) -> i32 {
        self.all().map(count).fold(0, i32::saturating_add)
    }

    /// Pods of old templates that have not finished, terminating ones included.
    pub(super) fn old_pods(&self) -> i32 {
        let counts = self.old.iter().flat_map(|set| [set.pods.active, set.pods.terminating]);
        counts.fold(0, i32::saturating_add)
    }

    pub(super) fn next_available(&self) -> Option<Duration> {
        self.all().filter_map(|set| set.pods.next).min()
    }
}
