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
//! revisions, and `status` writes the status. `rollback` is a separate controller for automatic rollback.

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
        if Pod::RESOURCE == change.key.resource && !change.counts() {
            return Vec::new();
        }
        let keys_of = |object: &Object| {
            if ReplicaSet::of(&object.view).is_some() {
                return claimants::<Deployment>(cache, object);
            }
            let owner = object.metadata.controller().filter(|owner| owner.kind == "ReplicaSet");
            let set = owner.and_then(|owner| {
                let namespace = object.key.namespace.as_str();
                cache.object(&ObjectKey::new(ReplicaSet::RESOURCE, namespace, owner.name.as_str()))
            });
            set.map(|set| claimants::<Deployment>(cache, set)).unwrap_or_default()
        };
        let mut keys: Vec<ObjectKey> = change.sides().flat_map(keys_of).collect();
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

fn plan(cache: &Cache, object: &Object, deployment: &Deployment, now: Now) -> Plan {
    if selector::is_empty(&deployment.spec.selector) {
        return Plan::nothing();
    }
    let owned = Owner { object, selector: &deployment.spec.selector }.objects::<ReplicaSet>(cache);
    let mut plan = Plan::of(owned.steps);
    let mut sets = ReplicaSets::new(cache, deployment, &owned.objects, now);
    let mut collisions = None;
    let mut cleanup = Vec::new();
    if !object.terminating() {
        collisions = advance(cache, deployment, &mut sets);
        if deployment.spec.paused == Some(true) || status::complete(deployment, &sets) {
            cleanup = revision::surplus(deployment, &sets);
        }
    }
    emit(object, deployment, &sets, &mut plan);
    for (key, uid) in cleanup {
        let propagation = Propagation::Background;
        plan.push(Step::Delete { key, uid, grace_seconds: None, propagation });
    }
    status::report(object, deployment, &sets, collisions, now, &mut plan);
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
fn advance(cache: &Cache, deployment: &Deployment, sets: &mut ReplicaSets) -> Option<i32> {
    revision::sync(deployment, sets);
    let limits = rollout::Limits::of(deployment);
    if deployment.spec.paused == Some(true) || rollout::scaled(sets, &limits) {
        rollout::scale_in_proportion(sets, &limits);
        return None;
    }
    let mut collisions = None;
    let may_start = !limits.recreate || sets.old_pods() == 0;
    if sets.new.is_none() && may_start {
        collisions = revision::create(cache, deployment, sets);
    }
    if limits.recreate {
        rollout::recreate(sets, &limits);
    } else {
        rollout::roll(sets, &limits);
    }
    collisions
}

/// Adds a step for each changed ReplicaSet, with an Event if its replica count changes.
fn emit(object: &Object, deployment: &Deployment, sets: &ReplicaSets, plan: &mut Plan) {
    let limits = rollout::Limits::of(deployment);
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
            let notice = object.notice(COMPONENT, Severity::Normal, "ScalingReplicaSet", message);
            plan.push_with_event(step, notice);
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
    let notes = deployment.metadata.annotations.as_ref();
    if notes.and_then(|notes| notes.get(revision::REVISION)) == Some(revision) {
        return None;
    }
    let patch = json!({"metadata": {
        "uid": object.uid(), "annotations": {revision::REVISION: revision},
    }});
    Some(Step::Patch { key: (*object.key).clone(), subresource: Some("status"), patch })
}
