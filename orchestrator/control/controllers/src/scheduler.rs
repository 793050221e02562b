//! Pod scheduler (the counterpart of kube-scheduler).
//!
//! One scheduling cycle places all pending pods, by priority and then age, and accounts for each placement as it goes.
//! Pods with identical requirements share a queue: results for the first apply to the rest, and once one does not fit,
//! the rest are not tried.
//!
//! ```text
//!   pending pod ─► filters, each with its reason ─► scores ─► best node ─► Bind
//!                       │ no feasible node
//!                       ▼
//!        preempt lower-priority pods, if that helps
//!        set PodScheduled=False and emit one Event, if the message is new
//! ```
//!
//! The only state between cycles is the cache's node accounting and each pod's progress with [`extenders`]. A relevant
//! pod or node change ([`Controller::keys_for`]) triggers a new cycle, which sees all bindings of the previous one.
//!
//! `cycle` runs the cycle, and `candidates` holds the nodes and their reservations. `pod_group` picks the best node: by
//! a full scan, with `node_ranking` for many pods, or with `node_sampling` in a large cluster. `filter`,
//! `node_affinity`, `topology_spread`, `inter_pod_affinity`, `volume_binding` and `score` filter and score nodes.
//! `fair_share` orders tenants, `preemption` selects victims, and `unschedulable` reports failures.
//!
//! Each `schedulerName` served here has a `profile`. Other schedulers' pods are ignored.

use podium_types::k8s::api::core::v1::Node;
use podium_types::kind::resources;
use podium_types::{Now, ObjectKey};

use crate::cache::{Cache, Change, NodeInfo};
use crate::controller::Controller;
use crate::plan::Plan;
use crate::pod::Pod;

mod candidates;
mod cycle;
pub mod device_selectors;
mod devices;
pub mod extenders;
mod fair_share;
pub mod filter;
mod inter_pod_affinity;
pub mod node_affinity;
mod node_ranking;
mod node_sampling;
mod pod_group;
mod preemption;
mod profile;
mod score;
#[cfg(test)]
mod tests;
mod topology_spread;
mod unschedulable;
mod volume_binding;

/// The default scheduler's name, which also applies to pods without a `schedulerName`.
pub const NAME: &str = "default-scheduler";

/// The bin-packing scheduler's name: it prefers the fullest nodes and applies only explicit spread constraints.
pub const PACKING: &str = "packing-scheduler";

#[derive(Debug, Clone, Copy, Default)]
pub struct Scheduler;

impl Scheduler {
    /// The scheduler's only work queue key. Reconciling it runs a scheduling cycle.
    #[must_use]
    pub fn key() -> ObjectKey {
        ObjectKey::new(resources::PODS, "", "")
    }
}

impl Controller for Scheduler {
    fn name(&self) -> &'static str {
        NAME
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let is_relevant = if change.key.resource == resources::PODS {
            pod_changed(change)
        } else if change.key.resource == resources::NODES {
            node_changed(change)
        } else {
            [
                resources::POD_DISRUPTION_BUDGETS,
                resources::NAMESPACES,
                resources::SCHEDULER_PROFILES,
            ]
            .contains(&change.key.resource)
                || crate::workloads::resource_claim::is_kind(&change.key.resource)
        };
        let may_place_pods = (is_relevant && cache.pending_queues().next().is_some())
            || volume_binding::may_unblock_pods(cache, change);
        // A pod with extender state may have been deleted.
        let has_extender_state = !cache.extender_pods.0.is_empty()
            && change.versions().any(|object| cache.extender_pods.0.contains_key(object.uid()));
        if may_place_pods || has_extender_state { vec![Self::key()] } else { Vec::new() }
    }

    fn keys_for_answer(&self) -> Vec<ObjectKey> {
        vec![Self::key()]
    }

    fn plan(&self, cache: &Cache, _: &ObjectKey, now: Now) -> Plan {
        cycle::plan(cache, now)
    }
}

/// The node that the scheduler would choose for another copy of this pod. `None` for bin-packing profiles and pods that
/// need extenders.
pub(crate) fn next_node<'a>(cache: &'a Cache, pod: &'a Pod) -> Option<&'a NodeInfo> {
    let profile = profile::Profile::for_pod(cache, &pod.spec)?;
    if profile.is_bin_packing || profile.extender_chain(&pod.spec).is_some() {
        return None;
    }
    let candidates = candidates::Candidates::new(cache);
    let node =
        pod_group::PodGroup::new(&candidates, &pod.pod_class, &pod.spec).scan(&candidates)?;
    Some(candidates.nodes[node].node_info)
}

/// Counts the built-in schedulers' pending pods: active, gated and unschedulable.
pub(crate) fn pending(cache: &Cache) -> [usize; 3] {
    let mut queues = [0; 3];
    for (name, queue, pods) in cache.waiting_counts() {
        if profile::Profile::named(cache, name).is_some() {
            queues[queue] += pods;
        }
    }
    queues
}

/// The nodes, sorted by name, on which a pod would fit if volume replica locations were ignored.
pub(crate) fn feasible_nodes_ignoring_replicas<'a>(
    cache: &'a Cache,
    pod: &'a Pod,
) -> Vec<&'a NodeInfo> {
    let candidates = candidates::Candidates::new(cache);
    let mut group = pod_group::PodGroup::new(&candidates, &pod.pod_class, &pod.spec);
    group.volumes.ignore_replicas();
    let fitting =
        (0..candidates.nodes.len()).filter(|node| group.score(&candidates, *node).is_some());
    fitting.map(|node| candidates.nodes[node].node_info).collect()
}

/// Whether the replacement of a pod that runs on `own_node` could start on another node.
pub(crate) fn fits_other_node<'a>(cache: &'a Cache, pod: &'a Pod, own_node: &str) -> bool {
    let candidates = candidates::Candidates::new(cache);
    let group = pod_group::PodGroup::new(&candidates, &pod.pod_class, &pod.spec);
    let mut others = candidates.nodes.iter().filter(|node| *node.node_info.name != *own_node);
    others.any(|node| group.fits_once_released(node))
}

/// Whether a change involves a pending pod, or alters a bound pod's resource usage or topology spread.
fn pod_changed(change: &Change) -> bool {
    let placement = |pod: &Pod| {
        let state = (pod.finished(), pod.terminating());
        pod.bound().then(|| (pod.node.clone(), state, pod.pod_class.clone(), pod.spec.clone()))
    };
    let before = change.before::<Pod>();
    let after = change.after::<Pod>();
    after.is_some_and(|pod| pod.active() && !pod.bound())
        || before.and_then(|pod| placement(pod)) != after.and_then(|pod| placement(pod))
}

/// Whether a Node change affects any filter. Many status updates do not.
fn node_changed(change: &Change) -> bool {
    let (Some(before), Some(after)) = (change.before::<Node>(), change.after::<Node>()) else {
        return true;
    };
    before.spec != after.spec
        || before.metadata.labels != after.metadata.labels
        || podium_pod_lifecycle::resources::allocatable(before)
            != podium_pod_lifecycle::resources::allocatable(after)
        || filter::ready(before) != filter::ready(after)
}
