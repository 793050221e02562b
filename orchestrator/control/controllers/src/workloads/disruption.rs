//! Disruption controller: computes the allowed disruptions of each PodDisruptionBudget (PDB).
//!
//! An eviction decrements that number in the transaction that deletes the pod, and adds the pod to `disruptedPods`. The
//! pod counts as unhealthy until its deletion is observed, so a stale cache cannot grant the same disruption twice.
//!
//! The API server (`podium-api`) enforces the budget. A PDB only blocks evictions; it does not keep pods alive.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use podium_types::int_or_string::{Rounding, resolve};
use podium_types::k8s::api::apps::v1::Deployment;
use podium_types::k8s::api::policy::v1::{
    PodDisruptionBudget, PodDisruptionBudgetSpec, PodDisruptionBudgetStatus,
};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use podium_types::{Now, ObjectKey};

use crate::cache::{Cache, Change, PodCounts};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::{Pod, PodClass, elapsed};
use crate::selector;
use crate::workload::counts::number;
use crate::workload::status;

mod eviction_budget;

pub(crate) use eviction_budget::{
    Budget, EvictionBlocker, EvictionBudget, find_budget, has_unready_pod_elsewhere,
};

/// An evicted pod that is not terminating after this long counts as healthy again.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);
const ALLOWED: &str = "DisruptionAllowed";

#[derive(Debug, Clone, Copy, Default)]
pub struct DisruptionController;

impl Controller for DisruptionController {
    fn name(&self) -> &'static str {
        "disruption-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.key.resource == PodDisruptionBudget::RESOURCE {
            return vec![(*change.key).clone()];
        }
        let namespace = &change.key.namespace;
        // Ignore workload status, which changes with every pod and affects no budget.
        let [before, after] = [&change.before, &change.after].map(|side| {
            let object = side.as_ref()?;
            Some((object.view.replicas()?, object.uid(), &object.metadata.owners))
        });
        let is_scale_changed = before != after;
        let mut keys: Vec<ObjectKey> = if is_scale_changed {
            let budgets = cache.in_namespace::<PodDisruptionBudget>(namespace);
            budgets.map(|object| (*object.key).clone()).collect()
        } else if change.affects_replica_counts() {
            let budgets = change.versions_of::<Pod>().flat_map(|pod| {
                cache.selecting::<PodDisruptionBudget>(namespace, &pod.pod_class.labels)
            });
            budgets.map(|(key, _)| (**key).clone()).collect()
        } else {
            Vec::new()
        };
        keys.sort();
        keys.dedup();
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        match (cache.object(key), cache.get::<PodDisruptionBudget>(key)) {
            (Some(object), Some(budget)) => plan(cache, object, budget, now),
            _ => Plan::nothing(),
        }
    }
}

type PodGroups<'a> = [(&'a Arc<PodClass>, &'a PodCounts)];

/// The requirement of a PDB.
struct BudgetRequirement {
    /// The expected number of pods.
    expected: i64,
    /// The number of pods that must be healthy.
    healthy: i64,
}

/// The expected number of pods is unknown, because a pod's controller is missing or has no replica count.
#[derive(Debug, thiserror::Error)]
#[error("found no scalable controller for pod {pod:?}")]
struct NoScalableController<'a> {
    pod: &'a str,
}

/// Updates a PDB's status: its healthy and required pods, and the disruptions that it allows.
fn plan(cache: &Cache, object: &Object, budget: &PodDisruptionBudget, now: Now) -> Plan {
    let mut plan = Plan::nothing();
    let Some(spec) = &budget.spec else { return plan };
    let is_selected = |pod_class: &PodClass| {
        let selector = spec.selector.as_ref();
        selector.is_some_and(|selector| selector::selects(selector, Some(&pod_class.labels)))
    };
    let labels = spec.selector.as_ref().and_then(|selector| selector.match_labels.as_ref());
    let pod_groups = cache.pod_counts_matching(&object.key.namespace, labels);
    let pod_groups: Vec<_> = pod_groups.filter(|(pod_class, _)| is_selected(pod_class)).collect();

    let before = budget.status.clone().unwrap_or_default();
    let disrupted = prune_disrupted_pods(cache, object, &before, now, &mut plan);
    let mut after = PodDisruptionBudgetStatus {
        observed_generation: budget.metadata.generation,
        conditions: before.conditions.clone(),
        ..PodDisruptionBudgetStatus::default()
    };
    match compute_requirement(cache, spec, &pod_groups) {
        Ok(requirement) => {
            let ready: usize = pod_groups.iter().map(|(_, group_counts)| group_counts.ready).sum();
            let evicted = disrupted.keys().filter(|name| {
                let pod = cache.named::<Pod>(&object.key.namespace, name);
                pod.is_some_and(|pod| pod.active() && pod.ready() && is_selected(&pod.pod_class))
            });
            let healthy = number(ready.saturating_sub(evicted.count()));
            let allowed_disruptions = i64::from(healthy).saturating_sub(requirement.healthy);
            let allowed_disruptions =
                if requirement.expected > 0 { allowed_disruptions.max(0) } else { 0 };
            after.current_healthy = Some(healthy);
            after.desired_healthy = to_status_count(requirement.healthy);
            after.expected_pods = to_status_count(requirement.expected);
            after.disruptions_allowed = to_status_count(allowed_disruptions);
            let reason =
                if allowed_disruptions > 0 { "SufficientPods" } else { "InsufficientPods" };
            set_allowed(&mut after, allowed_disruptions > 0, reason, String::new(), now);
        }
        // If the pods cannot be counted, allow no disruption and keep the last known counts.
        Err(error) => {
            after.current_healthy = before.current_healthy;
            after.desired_healthy = before.desired_healthy;
            after.expected_pods = before.expected_pods;
            set_allowed(&mut after, false, "SyncFailed", error.to_string(), now);
        }
    }
    after.disrupted_pods = Some(disrupted).filter(|pods| !pods.is_empty());
    if let Some(step) = status::write(object, &before, &after) {
        plan.push(step);
    }
    plan
}

/// Returns the entries of `status.disruptedPods` whose pods are not yet terminating, and requeues the plan for their
/// timeout.
fn prune_disrupted_pods(
    cache: &Cache,
    object: &Object,
    status: &PodDisruptionBudgetStatus,
    now: Now,
    plan: &mut Plan,
) -> BTreeMap<String, Time> {
    let mut disrupted = status.disrupted_pods.clone().unwrap_or_default();
    disrupted.retain(|name, since| {
        let pod = cache.named::<Pod>(&object.key.namespace, name);
        let remaining = DELETION_TIMEOUT.saturating_sub(elapsed(since.0, now));
        let is_pending = pod.is_some_and(|pod| !pod.terminating()) && !remaining.is_zero();
        if is_pending {
            plan.wake(remaining);
        }
        is_pending
    });
    disrupted
}

/// Computes the expected and the required healthy pods. Only an integer `minAvailable` works without the replica counts
/// of the pods' controllers.
fn compute_requirement<'a>(
    cache: &Cache,
    spec: &PodDisruptionBudgetSpec,
    pod_groups: &PodGroups<'a>,
) -> Result<BudgetRequirement, NoScalableController<'a>> {
    Ok(match (&spec.max_unavailable, &spec.min_available) {
        (Some(max_unavailable), _) => {
            let expected = sum_desired_replicas(cache, pod_groups)?;
            let unavailable = resolve_pod_count(max_unavailable, expected);
            BudgetRequirement { expected, healthy: expected.saturating_sub(unavailable).max(0) }
        }
        (None, Some(min_available @ IntOrString::Int(_))) => {
            let existing = pod_groups
                .iter()
                .map(|(_, group_counts)| group_counts.active + group_counts.terminating)
                .sum();
            BudgetRequirement {
                expected: i64::from(number(existing)),
                healthy: resolve_pod_count(min_available, 0),
            }
        }
        (None, Some(min_available)) => {
            let expected = sum_desired_replicas(cache, pod_groups)?;
            BudgetRequirement { expected, healthy: resolve_pod_count(min_available, expected) }
        }
        (None, None) => BudgetRequirement { expected: 0, healthy: 0 },
    })
}

/// Resolves a number of pods, or a percentage of `total` rounded up. Validation rejects any other string, so the
/// default is not used.
fn resolve_pod_count(amount: &IntOrString, total: i64) -> i64 {
    let amount = podium_types::to_value(amount).ok();
    amount.and_then(|amount| resolve(&amount, total, Rounding::Up)).unwrap_or_default()
}

/// The total desired replicas of the pods' controllers. Unmanaged pods are not recreated and do not count.
fn sum_desired_replicas<'a>(
    cache: &Cache,
    pod_groups: &PodGroups<'a>,
) -> Result<i64, NoScalableController<'a>> {
    let mut replicas_by_workload = BTreeMap::new();
    for &(pod_class, group_counts) in pod_groups {
        let Some(uid) = pod_class.controller() else { continue };
        let Some((owner, replicas)) =
            cache.by_uid(uid).and_then(|controller| find_workload_scale(cache, controller))
        else {
            let pod = group_counts.pods().next().map_or("", |pod| &pod.key.name);
            return Err(NoScalableController { pod });
        };
        replicas_by_workload.insert(owner, i64::from(replicas));
    }
    Ok(replicas_by_workload.values().sum())
}

/// The UID and desired replicas of the workload that an object belongs to.
fn find_workload_scale<'a>(cache: &'a Cache, object: &'a Object) -> Option<(&'a str, i32)> {
    let owner = object.metadata.controller().and_then(|owner| cache.by_uid(&owner.uid));
    let workload =
        owner.filter(|owner| Deployment::from_view(&owner.view).is_some()).unwrap_or(object);
    Some((workload.uid(), workload.view.replicas()?))
}

/// Sets the `DisruptionAllowed` condition. Its transition time changes only when its status does.
fn set_allowed(
    status: &mut PodDisruptionBudgetStatus,
    allowed: bool,
    reason: &str,
    message: String,
    now: Now,
) {
    let value = if allowed { "True" } else { "False" };
    let conditions = status.conditions.get_or_insert_default();
    let index = conditions.iter().position(|condition| condition.type_ == ALLOWED);
    let previous = index.map(|index| conditions.remove(index));
    let since = match previous {
        Some(previous) if previous.status == value => previous.last_transition_time.0,
        Some(_) | None => now.wall,
    };
    conditions.push(Condition {
        type_: ALLOWED.to_owned(),
        status: value.to_owned(),
        reason: reason.to_owned(),
        message,
        last_transition_time: Time(since),
        observed_generation: status.observed_generation,
    });
}

fn to_status_count(count: i64) -> Option<i32> {
    Some(i32::try_from(count).unwrap_or(i32::MAX))
}
