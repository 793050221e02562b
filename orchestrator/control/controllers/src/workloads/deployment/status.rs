//! The status of a Deployment: the counts and conditions that `kubectl rollout status` reads.

use std::time::Duration;

use jiff::Timestamp;
use podium_types::Now;
use podium_types::k8s::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;

use super::replica_sets::{PlannedReplicaSet, ReplicaSets};
use super::rollout::Limits;
use crate::object::Object;
use crate::plan::Plan;
use crate::pod::elapsed;
use crate::workload;

const AVAILABLE: &str = "Available";
const PROGRESSING: &str = "Progressing";
const COMPLETE: &str = "NewReplicaSetAvailable";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
const PAUSED: &str = "DeploymentPaused";

/// Whether all pods are up to date and available.
pub(super) fn is_complete(deployment: &Deployment, sets: &ReplicaSets) -> bool {
    let desired = deployment.spec.replicas.unwrap_or(1);
    let updated = sets.new.as_ref().map_or(0, |new| new.pods.active);
    let all = sets.sum(|set| set.pods.active);
    let available = sets.sum(|set| set.pods.available);
    updated == desired && all == desired && available == desired
}

/// Whether the rollout of this ReplicaSet has missed its deadline.
pub(super) fn has_timed_out(deployment: &Deployment, set: &str) -> bool {
    find_progress(deployment, set, TIMED_OUT).is_some()
}

/// The time at which the rollout of this ReplicaSet was reported complete.
pub(super) fn completed_at(deployment: &Deployment, set: &str) -> Option<Timestamp> {
    Some(find_progress(deployment, set, COMPLETE)?.last_update_time.as_ref()?.0)
}

/// Returns the `Progressing` condition if it has this reason and is about this ReplicaSet.
fn find_progress<'a>(
    deployment: &'a Deployment,
    set: &str,
    reason: &str,
) -> Option<&'a DeploymentCondition> {
    let progress = find(deployment.status.as_ref()?, PROGRESSING)?;
    let names_set = progress.message.as_ref()?.contains(&format!("\"{set}\""));
    (names_set && progress.reason.as_deref() == Some(reason)).then_some(progress)
}

/// Adds the status update to the plan, and requeues the Deployment for its progress deadline. `collisions` is the new
/// collision count, if it changed.
pub(super) fn report(
    object: &Object,
    deployment: &Deployment,
    sets: &ReplicaSets,
    collisions: Option<i32>,
    now: Now,
    plan: &mut Plan,
) {
    let before = deployment.status.clone().unwrap_or_default();
    let mut status = build_counts(deployment, sets, &before);
    status.collision_count = collisions.or(before.collision_count);
    set_available(deployment, &mut status, now);
    if !object.terminating()
        && let Some(deadline) = deadline(deployment)
    {
        if deployment.spec.paused == Some(true) {
            mark_paused(&mut status, now);
        } else {
            let progress = Progress { deployment, sets, before: &before, deadline, now };
            if let Some(wake) = progress.evaluate(&mut status) {
                plan.wake(wake);
            }
        }
    }
    if let Some(step) = workload::status::write(object, &before, &status) {
        workload::status::add(plan, step, is_significant(deployment, &before, &status));
    }
}

/// Whether `kubectl rollout status` waits for this change: a new generation, completion, or a changed condition.
fn is_significant(
    deployment: &Deployment,
    before: &DeploymentStatus,
    after: &DeploymentStatus,
) -> bool {
    let desired = Some(deployment.spec.replicas.unwrap_or(1)).filter(|desired| *desired > 0);
    let all_available = |status: &DeploymentStatus| {
        [status.replicas, status.updated_replicas, status.available_replicas] == [desired; 3]
    };
    let reasons = |status: &DeploymentStatus| -> Vec<_> {
        let conditions = status.conditions.iter().flatten();
        conditions
            .map(|condition| {
                (condition.type_.clone(), condition.status.clone(), condition.reason.clone())
            })
            .collect()
    };
    before.observed_generation != after.observed_generation
        || reasons(before) != reasons(after)
        || all_available(after) && (!all_available(before) || after.terminating_replicas == Some(0))
}

/// Builds a status with the current replica counts, and the conditions of the stored status `before`.
fn build_counts(
    deployment: &Deployment,
    sets: &ReplicaSets,
    before: &DeploymentStatus,
) -> DeploymentStatus {
    let nonzero = |count: i32| Some(count).filter(|count| *count > 0);
    let available = sets.sum(|set| set.pods.available);
    DeploymentStatus {
        replicas: nonzero(sets.sum(|set| set.pods.active)),
        updated_replicas: nonzero(sets.new.as_ref().map_or(0, |new| new.pods.active)),
        ready_replicas: nonzero(sets.sum(|set| set.pods.ready)),
        available_replicas: nonzero(available),
        unavailable_replicas: nonzero(sets.sum(|set| set.replicas).saturating_sub(available)),
        terminating_replicas: Some(sets.sum(|set| set.pods.terminating)),
        observed_generation: deployment.metadata.generation,
        collision_count: None,
        conditions: before.conditions.clone(),
    }
}

/// Sets the `Available` condition by comparing the available replicas with the minimum that the strategy allows.
fn set_available(deployment: &Deployment, status: &mut DeploymentStatus, now: Now) {
    let min_available = Limits::from_deployment(deployment).min_available();
    let condition = if status.available_replicas.unwrap_or_default() >= min_available {
        condition(
            AVAILABLE,
            "True",
            "MinimumReplicasAvailable",
            "Deployment has minimum availability.".to_owned(),
            now,
        )
    } else {
        condition(
            AVAILABLE,
            "False",
            "MinimumReplicasUnavailable",
            "Deployment does not have minimum availability.".to_owned(),
            now,
        )
    };
    set_if_changed(status, condition);
}

fn mark_paused(status: &mut DeploymentStatus, now: Now) {
    let reason = find(status, PROGRESSING).and_then(|condition| condition.reason.as_deref());
    if reason != Some(TIMED_OUT) && reason != Some(PAUSED) {
        let message = "Deployment is paused".to_owned();
        set_if_changed(status, condition(PROGRESSING, "Unknown", PAUSED, message, now));
    }
}

/// The progress deadline, or `None` if it is disabled.
pub(super) fn deadline(deployment: &Deployment) -> Option<Duration> {
    let seconds = deployment.spec.progress_deadline_seconds.unwrap_or(600);
    (seconds != i32::MAX).then(|| Duration::from_secs(u64::try_from(seconds).unwrap_or_default()))
}

struct Progress<'a> {
    deployment: &'a Deployment,
    sets: &'a ReplicaSets,
    before: &'a DeploymentStatus,
    deadline: Duration,
    now: Now,
}

impl Progress<'_> {
    /// Sets the `Progressing` condition. Returns the time until the deadline if the rollout is in progress.
    fn evaluate(&self, status: &mut DeploymentStatus) -> Option<Duration> {
        self.start_deadline(status);
        let current = find(status, PROGRESSING).cloned();
        let reason = current.as_ref().and_then(|condition| condition.reason.as_deref());
        if status.replicas == status.updated_replicas && reason == Some(COMPLETE) {
            return None;
        }
        if is_complete(self.deployment, self.sets) {
            let message = format!("{} has successfully progressed.", self.subject());
            set_if_changed(status, condition(PROGRESSING, "True", COMPLETE, message, self.now));
            return None;
        }
        if self.has_progressed(status) {
            let message = format!("{} is progressing.", self.subject());
            let mut progressing =
                condition(PROGRESSING, "True", "ReplicaSetUpdated", message, self.now);
            if let Some(current) = current.filter(|current| current.status == progressing.status) {
                progressing.last_transition_time = current.last_transition_time;
            }
            replace_condition(status, progressing);
            return Some(self.deadline);
        }
        self.check_deadline(status)
    }

    /// Starts the deadline timer when a rollout is created, discovered or resumed.
    fn start_deadline(&self, status: &mut DeploymentStatus) {
        let Some(new) = &self.sets.new else { return };
        let name = &new.key.name;
        let current = find(status, PROGRESSING).and_then(|condition| condition.reason.as_deref());
        if new.before.is_none() {
            let message = format!("Created new replica set \"{name}\"");
            replace_condition(
                status,
                condition(PROGRESSING, "True", "NewReplicaSetCreated", message, self.now),
            );
        } else if current.is_none() {
            let message = format!("Found new replica set \"{name}\"");
            replace_condition(
                status,
                condition(PROGRESSING, "True", "FoundNewReplicaSet", message, self.now),
            );
        } else if current == Some(PAUSED) {
            let message = "Deployment is resumed".to_owned();
            replace_condition(
                status,
                condition(PROGRESSING, "Unknown", "DeploymentResumed", message, self.now),
            );
        }
    }

    fn has_progressed(&self, status: &DeploymentStatus) -> bool {
        let number = |count: Option<i32>| count.unwrap_or_default();
        let old = |status: &DeploymentStatus| {
            number(status.replicas).saturating_sub(number(status.updated_replicas))
        };
        let before = self.before;
        number(status.updated_replicas) > number(before.updated_replicas)
            || old(status) < old(before)
            || number(status.ready_replicas) > number(before.ready_replicas)
            || number(status.available_replicas) > number(before.available_replicas)
    }

    /// Marks the rollout as timed out if its deadline has passed. Returns the time until the deadline if it is still
    /// running.
    fn check_deadline(&self, status: &mut DeploymentStatus) -> Option<Duration> {
        let current = find(status, PROGRESSING)?;
        if matches!(current.reason.as_deref(), Some(TIMED_OUT | COMPLETE)) {
            return None;
        }
        let since = current.last_update_time.as_ref()?.0;
        let left = self.deadline.checked_sub(elapsed(since, self.now));
        if let Some(left) = left.filter(|left| !left.is_zero()) {
            return Some(left);
        }
        let message = format!("{} has timed out progressing.", self.subject());
        set_if_changed(status, condition(PROGRESSING, "False", TIMED_OUT, message, self.now));
        None
    }

    fn subject(&self) -> String {
        let set: Option<&PlannedReplicaSet> = self.sets.new.as_ref();
        let deployment = self.deployment.metadata.name.as_deref().unwrap_or_default();
        set.map_or_else(
            || format!("Deployment \"{deployment}\""),
            |set| format!("ReplicaSet \"{}\"", set.key.name),
        )
    }
}

/// Builds a condition whose update and transition times are now.
fn condition(
    kind: &str,
    status: &str,
    reason: &str,
    message: String,
    now: Now,
) -> DeploymentCondition {
    let time = Some(Time(now.wall));
    DeploymentCondition {
        type_: Some(kind.to_owned()),
        status: Some(status.to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: time.clone(),
        last_update_time: time,
    }
}

fn find<'a>(status: &'a DeploymentStatus, kind: &str) -> Option<&'a DeploymentCondition> {
    status.conditions.iter().flatten().find(|condition| condition.type_.as_deref() == Some(kind))
}

/// Sets a condition, unless its status and reason are unchanged. The transition time changes only when the status does.
fn set_if_changed(status: &mut DeploymentStatus, mut condition: DeploymentCondition) {
    let kind = condition.type_.as_deref().unwrap_or_default();
    if let Some(current) = find(status, kind) {
        if current.status == condition.status && current.reason == condition.reason {
            return;
        }
        if current.status == condition.status {
            condition.last_transition_time = current.last_transition_time.clone();
        }
    }
    replace_condition(status, condition);
}

fn replace_condition(status: &mut DeploymentStatus, condition: DeploymentCondition) {
    let conditions = status.conditions.get_or_insert_default();
    match conditions.iter_mut().find(|present| present.type_ == condition.type_) {
        Some(present) => *present = condition,
        None => conditions.push(condition),
    }
}
