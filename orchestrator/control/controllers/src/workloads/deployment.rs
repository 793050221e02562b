//! Deployment controller: rolling updates, Recreate rollouts and scaling.
//!
//! A Deployment owns one ReplicaSet per template revision. The one that matches the current template is *new*; the
//! others are *old*. Each reconcile computes a list of API writes (a *plan*) that moves replicas from the old ones to
//! the new one:
//!
//! ```text
//!   paused, or spec.replicas changed ──► scale every ReplicaSet in proportion, start nothing
//!   Recreate ──────────────────────────► old ones to 0; when no old pod is left, the new one up
//!   RollingUpdate ─────────────────────► new one up within the surge; old ones down within availability
//! ```
//!
//! # Invariants
//!
//! - The active pods of all ReplicaSets never exceed `spec.replicas + maxSurge`. Each ReplicaSet counts with the larger
//!   of its actual and desired replicas, so a pod awaiting deletion still counts.
//! - A plan never lets the available pods fall below `spec.replicas − maxUnavailable`.
//! - Both hold because the plans of a Deployment and its ReplicaSets never run concurrently.
//!
//! Pods are counted in the controller cache, because ReplicaSet statuses lag.
//!
//! `replica_sets` holds the ReplicaSets of one plan, `rollout` computes replica counts, `revision` assigns names and
//! revisions, and `status` writes the status. `completion` handles pods that may finish. `rollback` is a separate controller for automatic rollback.

use podium_types::k8s::api::apps::v1::{Deployment, ReplicaSet};
use podium_types::{Now, ObjectKey, Propagation, Severity, Step};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::Pod;
use crate::selector;
use crate::workload::ownership::{Owner, claimants};

pub(super) mod completion;
mod replica_sets;
mod revision;
mod rollback;
mod rollout;
mod status;

use replica_sets::ReplicaSets;
pub use rollback::RollbackController;

pub(crate) const COMPONENT: &str = "deployment-controller";

#[derive(Debug, Clone, Copy, Default)]
pub struct DeploymentController;

impl Controller for DeploymentController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if Deployment::RESOURCE == change.key.resource {
            return vec![(*change.key).clone()];
        }
        if Pod::RESOURCE == change.key.resource && !change.affects_replica_counts() {
            return Vec::new();
        }
        // The Deployments that own or may adopt a ReplicaSet, or a pod's ReplicaSet.
        let find_deployments = |object: &Object| {
            if ReplicaSet::from_view(&object.view).is_some() {
                return claimants::<Deployment>(cache, object);
            }
            let owner = object.metadata.controller().filter(|owner| owner.kind == "ReplicaSet");
            let set = owner.and_then(|owner| {
                let namespace = object.key.namespace.as_str();
                cache.object(&ObjectKey::new(ReplicaSet::RESOURCE, namespace, owner.name.as_str()))
            });
            set.map(|set| claimants::<Deployment>(cache, set)).unwrap_or_default()
        };
        let mut keys: Vec<ObjectKey> = change.versions().flat_map(find_deployments).collect();
        keys.dedup();
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        match (cache.object(key), cache.get::<Deployment>(key)) {
            (Some(object), Some(deployment)) => plan(cache, object, deployment, now),
            _ => Plan::nothing(),
        }
    }
}

/// Reconciles a Deployment: advances its rollout, deletes ReplicaSets beyond the history limit, and updates its status.
fn plan(cache: &Cache, object: &Object, deployment: &Deployment, now: Now) -> Plan {
    if selector::is_empty(&deployment.spec.selector) {
        return Plan::nothing();
    }
    let owned = Owner { object, selector: &deployment.spec.selector }.objects::<ReplicaSet>(cache);
    let mut plan = Plan::from_steps(owned.steps);
    let mut sets = ReplicaSets::new(cache, deployment, &owned.objects, now);
    let completion_steps = completion::plan(cache, object, deployment, &sets);
    if !completion_steps.is_empty() {
        for step in completion_steps {
            plan.push(step);
        }
        return plan;
    }
    let mut new_collision_count = None;
    let mut expired_sets = Vec::new();
    if !object.terminating() {
        new_collision_count = advance_rollout(cache, deployment, &mut sets);
        if deployment.spec.paused == Some(true) || status::is_complete(deployment, &sets) {
            expired_sets = revision::list_expired(deployment, &sets);
        }
    }
    push_replica_set_steps(object, deployment, &sets, &mut plan);
    for (key, uid) in expired_sets {
        let propagation = Propagation::Background;
        plan.push(Step::Delete { key, uid, grace_seconds: None, propagation });
    }
    status::report(object, deployment, &sets, new_collision_count, now, &mut plan);
    if let Some(step) = build_revision_patch(object, deployment, &sets)
        && !object.terminating()
    {
        plan.push(step);
    }
    if let Some(next) = sets.next_available() {
        plan.wake(next);
    }
    plan
}

/// Computes each ReplicaSet's desired replicas. Returns the new collision count if it changed.
fn advance_rollout(cache: &Cache, deployment: &Deployment, sets: &mut ReplicaSets) -> Option<i32> {
    revision::sync(deployment, sets);
    let limits = rollout::Limits::from_deployment(deployment);
    if deployment.spec.paused == Some(true) || rollout::was_resized(sets, &limits) {
        rollout::scale_in_proportion(sets, &limits);
        return None;
    }
    let mut new_collision_count = None;
    let may_start = !limits.recreate || sets.old_pods() == 0;
    if sets.new.is_none() && may_start {
        new_collision_count = revision::create(cache, deployment, sets);
    }
    if limits.recreate {
        rollout::recreate(sets, &limits);
    } else {
        rollout::step_rolling_update(sets, &limits);
    }
    new_collision_count
}

/// Adds a step for each changed ReplicaSet, with an Event if its replica count changes.
fn push_replica_set_steps(
    object: &Object,
    deployment: &Deployment,
    sets: &ReplicaSets,
    plan: &mut Plan,
) {
    let limits = rollout::Limits::from_deployment(deployment);
    for set in sets.all() {
        let from = set.before.as_ref().map_or(0, |before| before.spec.replicas.unwrap_or(1));
        let Some(step) = set.step(object, deployment, &limits) else { continue };
        if from == set.replicas {
            plan.push(step);
        } else {
            let direction = if from < set.replicas { "up" } else { "down" };
            let message = format!(
                "Scaled {direction} replica set {} from {from} to {}",
                set.key.name, set.replicas
            );
            let event =
                object.build_event(COMPONENT, Severity::Normal, "ScalingReplicaSet", message);
            plan.push_with_event(step, event);
        }
    }
}

/// Returns the step that copies the new ReplicaSet's revision annotation to the Deployment. The step follows the status
/// update and has no resourceVersion, so that both fit in one plan. It uses the status subresource, which leaves the
/// generation unchanged.
fn build_revision_patch(
    object: &Object,
    deployment: &Deployment,
    sets: &ReplicaSets,
) -> Option<Step> {
    let revision = sets.new.as_ref()?.annotations.get(revision::REVISION)?;
    let annotations = deployment.metadata.annotations.as_ref();
    if annotations.and_then(|annotations| annotations.get(revision::REVISION)) == Some(revision) {
        return None;
    }
    let patch = json!({"metadata": {
        "uid": object.uid(), "annotations": {revision::REVISION: revision},
    }});
    Some(Step::Patch { key: (*object.key).clone(), subresource: Some("status"), patch })
}
