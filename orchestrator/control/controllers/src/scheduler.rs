//! The scheduler: which node each pending pod runs on.
//!
//! All pending pods are placed in one pass, the most important and then the oldest first, on the nodes' books that each placement is
//! entered in. Pods that ask for the same stand in one line: what is found out for the first of it holds for the others, and when
//! one does not fit, the rest are not tried.
//!
//! ```text
//!   pending pod ─► filters, each with its reason ─► scores ─► best node ─► Bind
//!                       │ no node is left
//!                       ▼
//!        less important pods are evicted, if that makes room
//!        condition PodScheduled=False and one event, when the message is new
//! ```
//!
//! Nothing is remembered between passes but the world's books, and how far pods are with [`extenders`]. A pass is made again when a pod or
//! a node changes in a way that matters ([`Controller::keys_for`]), on a world that has all bindings of the pass before.
//!
//! `pass` goes through the lines, `candidates` has the nodes and what the pass has taken of them, `group` finds the best node for the next
//! of a line by asking all of them or, where many are to come, by a `shortlist`, in a large cluster of a `sample`; `filter`, `selector`, `spread`, `company`, `volumes` and
//! `score` say what is allowed and what is good, `shares` which tenant is next, `preemption` who makes room, and `verdict` what users are told.
//!
//! Each `schedulerName` that is ours has a `profile`. Pods of others are left alone.

use podium_types::k8s::api::core::v1::Node;
use podium_types::kind::resources;
use podium_types::{Now, ObjectKey};

use crate::cache::{Cache, Change, NodeInfo};
use crate::controller::Controller;
use crate::plan::Plan;
use crate::pod::Pod;

mod candidates;
mod cycle;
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

/// Its name; pods that ask for none are its business too.
pub const NAME: &str = "default-scheduler";

/// Its other name: pods that ask for it fill the fullest nodes first, and are spread only if they say so.
pub const PACKING: &str = "packing-scheduler";

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct Scheduler;

impl Scheduler {
    /// The one key of this controller.
    #[must_use]
    pub fn key() -> ObjectKey {
        ObjectKey::new(resources::PODS, "", "")
    }
}

impl Controller for Scheduler {
    fn name(&self) -> &'static str {
        NAME
    }

    fn keys_for(&self, world: &Cache, change: &Change) -> Vec<ObjectKey> {
        let matters = if change.key.resource == resources::PODS {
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
        };
        let pending =
            (matters && world.waiting().next().is_some()) || volume_binding::matters(world, change);
        // The pod of a case may be gone.
        let is_case = !world.cases.0.is_empty()
            && change.sides().any(|it| world.cases.0.contains_key(it.uid()));
        if pending || is_case { vec![Self::key()] } else { Vec::new() }
    }

    fn keys_for_answer(&self) -> Vec<ObjectKey> {
        vec![Self::key()]
    }

    fn plan(&self, world: &Cache, _: &ObjectKey, now: Now) -> Plan {
        cycle::plan(world, now)
    }
}

/// The node that one more pod like this would get, if it would be spread and that can be told without asking anybody.
pub(crate) fn next_node<'a>(world: &'a Cache, pod: &'a Pod) -> Option<&'a NodeInfo> {
    profile::Profile::of(world, &pod.spec)
        .filter(|it| !it.packs && it.lane(&pod.spec).is_none())?;
    let candidates = candidates::Candidates::new(world);
    let node = pod_group::PodGroup::new(&candidates, &pod.likeness, &pod.spec).scan(&candidates)?;
    Some(candidates.nodes[node].book)
}

/// How many pods of our schedulers are on no node: those that may be tried, that have gates, and that fit nowhere.
pub(crate) fn pending(world: &Cache) -> [usize; 3] {
    let mut queues = [0; 3];
    for (name, queue, pods) in world.waiting_counts() {
        if profile::Profile::named(world, name).is_some() {
            queues[queue] += pods;
        }
    }
    queues
}

/// The nodes, by name, on which a pod would fit if each had a copy in sync of all its replicated volumes.
pub(crate) fn nodes_but_for_copies<'a>(world: &'a Cache, pod: &'a Pod) -> Vec<&'a NodeInfo> {
    let candidates = candidates::Candidates::new(world);
    let mut group = pod_group::PodGroup::new(&candidates, &pod.likeness, &pod.spec);
    group.volumes.overlook_copies();
    let fitting = (0..candidates.nodes.len()).filter(|it| group.score(&candidates, *it).is_some());
    fitting.map(|node| candidates.nodes[node].book).collect()
}

/// Whether there is a pod to place, or another takes room or a place in a spread otherwise than before.
fn pod_changed(change: &Change) -> bool {
    let taken = |pod: &Pod| {
        let state = (pod.finished(), pod.terminating());
        pod.bound().then(|| (pod.node.clone(), state, pod.likeness.clone(), pod.spec.clone()))
    };
    let (before, after) = (change.before::<Pod>(), change.after::<Pod>());
    after.is_some_and(|pod| pod.active() && !pod.bound())
        || before.and_then(|pod| taken(pod)) != after.and_then(|pod| taken(pod))
}

/// Whether a node changed in a way that a filter looks at. (Statuses are written for other reasons too.)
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
