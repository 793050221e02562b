//! ReplicaSet and ReplicationController controller: maintains the desired number of pods.
//!
//! Finished and terminating pods do not count, so a deleted pod is replaced immediately. Pod names derive from the
//! ReplicaSet's UID, revision and current pods, so the same shortfall yields the same names.
//! [`crate::pod::DeletionRank`] defines the scale-down order.
//!
//! The cache maintains pod counts, so a reconcile's cost depends on the work to do, not on the number of pods.
//!
//! The node restarts containers, and the garbage collector removes a deleted ReplicaSet's pods.

use std::borrow::Cow;
use std::sync::Arc;

use podium_types::k8s::api::apps::v1::{
    Deployment, ReplicaSet, ReplicaSetCondition, ReplicaSetStatus,
};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::{EventRecord, Now, ObjectKey, Step};

use super::deployment::completion::list_finished;
use crate::cache::{Cache, Change, PodCounts};
use crate::controller::Controller;
use crate::object::{Object, ReplicationController, Typed};
use crate::plan::{Plan, Verb};
use crate::pod::{Pod, PodClass, select_for_deletion};
use crate::selector;
use crate::workload::counts::{Counts, number};
use crate::workload::ownership::{OwnedPods, Owner, list_affected};
use crate::workload::pods::{BURST, Workload, max_pods_per_plan};
use crate::workload::status;

/// The condition set when the API server rejects pod creation.
const FAILURE: &str = "ReplicaFailure";
const COMPONENT: &str = "replicaset-controller";

#[derive(Debug, Clone, Copy, Default)]
pub struct ReplicaSetController;

impl Controller for ReplicaSetController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let mut keys = list_affected::<ReplicaSet>(cache, change);
        keys.extend(list_affected::<ReplicationController>(cache, change));
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some(object) = cache.object(key) else { return Plan::nothing() };
        object.view.replica_set().map(|set| plan(cache, object, set, now)).unwrap_or_default()
    }

    /// Serializes a ReplicaSet with its Deployment and the Deployment's other ReplicaSets, because they share
    /// `maxSurge`.
    fn family(&self, cache: &Cache, key: &ObjectKey) -> ObjectKey {
        match cache.object(key).and_then(|object| object.metadata.controller()) {
            Some(owner) if owner.kind == "Deployment" => {
                ObjectKey::new(Deployment::RESOURCE, key.namespace.clone(), owner.name.clone())
            }
            _ => key.clone(),
        }
    }

    fn refused(
        &self,
        cache: &Cache,
        key: &ObjectKey,
        verb: Verb,
        message: &str,
    ) -> Option<EventRecord> {
        workload(cache.object(key)?).refused(verb, message)
    }

    /// Sets the `ReplicaFailure` condition when the API server has rejected a pod creation, unless it is set already.
    fn record_rejection(&self, cache: &Cache, refusal: &EventRecord, now: Now) -> Option<Step> {
        let object = cache.object(&refusal.regarding.key)?;
        let before = object.view.replica_set()?.status.clone().unwrap_or_default();
        let mut after = before.clone();
        let conditions = after.conditions.get_or_insert_default();
        if refusal.reason == "FailedCreate"
            && conditions.iter().all(|condition| condition.type_.as_deref() != Some(FAILURE))
        {
            conditions.push(ReplicaSetCondition {
                type_: Some(FAILURE.to_owned()),
                status: Some("True".to_owned()),
                reason: Some(refusal.reason.clone()),
                message: Some(refusal.message.clone()),
                last_transition_time: Some(Time(now.wall)),
            });
            return status::write(object, &before, &after);
        }
        None
    }
}

fn workload(object: &Object) -> Workload<'_> {
    Workload { object, component: COMPONENT }
}

type PodGroups<'a> = [(&'a Arc<PodClass>, Cow<'a, PodCounts>)];

fn plan(cache: &Cache, object: &Object, set: &ReplicaSet, now: Now) -> Plan {
    if selector::is_empty(&set.spec.selector) {
        return Plan::nothing();
    }
    let owner = Owner { object, selector: &set.spec.selector };
    let OwnedPods { pod_groups, steps } = owner.pods(cache, Pod::active);
    let mut plan = Plan::from_steps(steps);
    if !object.terminating() {
        scale(cache, object, set, &pod_groups, &mut plan);
    }
    update_status(object, set, &pod_groups, now, &mut plan);
    plan
}

/// Creates or deletes pods, up to one burst, to reach the desired number. Deletion prefers crowded nodes.
fn scale(
    cache: &Cache,
    object: &Object,
    set: &ReplicaSet,
    pod_groups: &PodGroups<'_>,
    plan: &mut Plan,
) {
    let desired = usize::try_from(set.spec.replicas.unwrap_or(1)).unwrap_or_default();
    let active: usize = pod_groups.iter().map(|(_, group_counts)| group_counts.active).sum();
    let workload = workload(object);
    let finished = if active < desired { list_finished(cache, set).len() } else { 0 };
    let missing = desired.saturating_sub(active + finished);
    if missing > 0 {
        let template = set.spec.template.as_ref();
        let Some(template) = template.and_then(|template| podium_types::to_value(template).ok())
        else {
            return;
        };
        let names = workload.fresh_names(cache, &object.key.name, workload.fingerprint(cache));
        for name in names.take(missing.min(max_pods_per_plan(&template))) {
            workload.create(&template, &name, plan);
        }
    } else if active > desired {
        let pod_counts = pods_per_node(cache, object);
        let pod_groups = pod_groups.iter().map(|(_, group_counts)| &**group_counts);
        let surplus = (active - desired).min(BURST);
        for pod in select_for_deletion(pod_groups, surplus, |node| pod_counts[node.index()]) {
            workload.delete(pod, plan);
        }
    }
}

/// The number of active pods on each node, counted across all ReplicaSets of the owner of `set`, or in `set` alone if
/// it has no owner.
fn pods_per_node(cache: &Cache, set: &Object) -> Vec<usize> {
    let owner = set.metadata.controller().map(|owner| &owner.uid);
    let siblings = owner.into_iter().flat_map(|uid| cache.dependents(uid));
    let siblings = siblings.filter(|object| ReplicaSet::from_view(&object.view).is_some());
    let mut uids: Vec<&str> = siblings.map(Object::uid).chain([set.uid()]).collect();
    uids.sort_unstable();
    uids.dedup();
    let mut pods_per_node = vec![0; cache.nodes().len()];
    for (_, group_counts) in
        uids.into_iter().flat_map(|uid| cache.pod_counts_of(&set.key.namespace, uid))
    {
        group_counts.nodes().for_each(|(node, pods)| pods_per_node[node.index()] += pods);
    }
    pods_per_node
}

/// Updates the status. The write is urgent for a new generation, and when the set becomes complete.
fn update_status(
    object: &Object,
    set: &ReplicaSet,
    pod_groups: &PodGroups<'_>,
    now: Now,
    plan: &mut Plan,
) {
    let all_tallies = pod_groups.iter().map(|(_, group_counts)| &**group_counts);
    let counts = Counts::sum(all_tallies, set.spec.min_ready_seconds, now);
    if let Some(next) = counts.next {
        plan.wake(next);
    }
    let metadata = set.spec.template.as_ref().and_then(|template| template.metadata.as_ref());
    let labels = metadata.and_then(|metadata| metadata.labels.as_ref());
    let labelled = pod_groups.iter().filter(|(pod_class, _)| {
        labels.is_none_or(|desired| selector::includes(Some(&pod_class.labels), desired))
    });
    let nonzero = |count: i32| Some(count).filter(|count| *count != 0);
    let before = set.status.clone().unwrap_or_default();
    let desired = set.spec.replicas.unwrap_or(1);
    let mut conditions = before.conditions.clone().unwrap_or_default();
    conditions
        .retain(|condition| counts.active < desired || condition.type_.as_deref() != Some(FAILURE));
    let after = ReplicaSetStatus {
        replicas: counts.active,
        fully_labeled_replicas: nonzero(number(
            labelled.map(|(_, group_counts)| group_counts.active).sum(),
        )),
        ready_replicas: nonzero(counts.ready),
        available_replicas: nonzero(counts.available),
        terminating_replicas: ReplicaSet::from_view(&object.view).map(|_| counts.terminating),
        observed_generation: set.metadata.generation,
        conditions: Some(conditions).filter(|conditions| !conditions.is_empty()),
    };
    let is_complete = |status: &ReplicaSetStatus| {
        status.replicas == desired && status.available_replicas.unwrap_or_default() == desired
    };
    let is_urgent = before.observed_generation != after.observed_generation
        || is_complete(&after) && (!is_complete(&before) || counts.terminating == 0);
    if let Some(step) = status::write(object, &before, &after) {
        status::add(plan, step, is_urgent);
    }
}
