//! Pod garbage collector (Kubernetes' PodGC): removes pods that no node will remove.
//!
//! A node confirms a pod's termination by deleting it. That never happens for an unbound pod, or one whose node has
//! left the cluster. Deleting a Node asserts that its pods are not running, as does the `out-of-service` taint on an
//! unreachable node. Finished pods are kept for their logs and exit codes, up to a limit.

use std::time::Duration;

use podium_types::k8s::api::core::v1::Node;
use podium_types::kind::resources;
use podium_types::{Now, ObjectKey};

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Typed;
use crate::plan::Plan;
use crate::pod::{Pod, elapsed};
use crate::volumes::storage::is_out_of_service;

/// Grace period for a pod bound to a node that has yet to register. Matches Kubernetes.
const NODE_REGISTRATION_GRACE: Duration = Duration::from_secs(40);

#[derive(Debug, Clone, Copy)]
pub struct PodCollector {
    /// The maximum number of finished pods to keep.
    pub finished: usize,
}

impl PodCollector {
    /// The work queue key whose reconcile enforces the limit on finished pods.
    fn all() -> ObjectKey {
        ObjectKey::new(resources::PODS, "", "")
    }
}

impl Controller for PodCollector {
    fn name(&self) -> &'static str {
        "pod-garbage-collector"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.key.resource == Node::RESOURCE
            && is_out_of_service(change.after::<Node>().map(|node| &**node))
        {
            return cache.pods_on(&change.key.name).map(|pod| (*pod.key).clone()).collect();
        }
        let Some(pod) = change.after::<Pod>() else { return Vec::new() };
        let mut keys = Vec::new();
        if lost(cache, pod) {
            keys.push((*change.key).clone());
        }
        if pod.finished() && cache.finished_pods().len() > self.finished {
            keys.push(Self::all());
        }
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        if *key == Self::all() {
            return self.prune_finished(cache);
        }
        match cache.get::<Pod>(key) {
            Some(pod) if lost(cache, pod) => remove_lost(pod, now),
            _ => Plan::nothing(),
        }
    }
}

/// Whether a pod is orphaned (no node will remove it) and has not been force-deleted yet.
fn lost(cache: &Cache, pod: &Pod) -> bool {
    if pod.is_shut_down() {
        return false;
    }
    match cache.node(&pod.node) {
        Some(node) => pod.terminating() && is_out_of_service(Some(node)),
        None => pod.bound() || pod.terminating(),
    }
}

fn remove_lost(pod: &Pod, now: Now) -> Plan {
    let left = NODE_REGISTRATION_GRACE.checked_sub(elapsed(pod.metadata.created, now));
    match left.filter(|left| pod.bound() && !left.is_zero()) {
        Some(left) => Plan::wait(left),
        None => {
            let excuse = pod.mark_disrupted("DeletionByPodGC", "PodGC: node no longer exists", now);
            Plan::from_steps(excuse.into_iter().chain([pod.remove()]).collect())
        }
    }
}

impl PodCollector {
    fn prune_finished(&self, cache: &Cache) -> Plan {
        let surplus = cache.finished_pods().len().saturating_sub(self.finished);
        let oldest = cache.finished_pods().take(surplus);
        let pods = oldest.filter_map(|key| cache.get::<Pod>(key));
        let staying = pods.filter(|pod| pod.metadata.grace_seconds != Some(0));
        Plan::from_steps(staying.map(|pod| pod.remove()).collect())
    }
}
