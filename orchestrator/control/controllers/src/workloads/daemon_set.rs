//! DaemonSet controller: runs one pod on every node that the template allows.
//!
//! Each pod is pinned to its node, and the scheduler binds it when it fits. A rolling update works in one of two ways:
//!
//! ```text
//!   maxUnavailable   delete the old pod, then create the new one once it is gone
//!   maxSurge         create the new pod, then delete the old one once the new one is available
//! ```
//!
//! An unavailable old pod is replaced regardless of these limits. Each reconcile scans every node, so it is
//! rate-limited in large clusters.
//!
//! `placement` selects the nodes; `startup` removes a new node's startup taint.

mod placement;
mod startup;

use std::collections::BTreeMap;

use podium_types::k8s::api::apps::v1::{DaemonSet, DaemonSetStatus};
use podium_types::k8s::api::core::v1::Node;
use podium_types::{EventRecord, Now, ObjectKey};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Object;
use crate::plan::{Plan, Verb};
use crate::pod::Pod;
use crate::workload::counts::{available, nonzero, number, resolve_count};
use crate::workload::history::{History, REVISION, Revision};
use crate::workload::ownership::{Owner, list_affected};
use crate::workload::pods::{BURST, Workload, max_pods_per_plan};
use crate::workload::status;
use placement::{NodeEligibility, Placement};

pub use startup::NodeStartup;

const COMPONENT: &str = "daemonset-controller";

#[derive(Debug, Clone, Copy, Default)]
pub struct DaemonSetController;

impl Controller for DaemonSetController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let [before, after] = [change.before::<Node>(), change.after::<Node>()]
            .map(|node| node.map(|node| (&node.metadata.labels, &node.spec)));
        if before == after {
            return list_affected::<DaemonSet>(cache, change);
        }
        cache.all::<DaemonSet>().map(|(key, _)| (**key).clone()).collect()
    }

    fn scan_size(&self, cache: &Cache, _: &ObjectKey) -> usize {
        cache.nodes().count()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let live_set =
            cache.get_with_object::<DaemonSet>(key).filter(|(object, _)| !object.terminating());
        let Some((object, set)) = live_set else { return Plan::nothing() };
        plan(cache, object, set, now).unwrap_or_else(|prerequisite| prerequisite)
    }

    fn refused(
        &self,
        cache: &Cache,
        key: &ObjectKey,
        verb: Verb,
        message: &str,
    ) -> Option<EventRecord> {
        Workload { object: cache.object(key)?, component: COMPONENT }.refused(verb, message)
    }
}

/// A DaemonSet's pods on one node.
#[derive(Default)]
struct NodeDaemons<'a> {
    eligibility: NodeEligibility,
    /// The pod of the latest template.
    new: Option<DaemonPod<'a>>,
    /// The pod of an older template.
    old: Option<DaemonPod<'a>>,
    /// Whether one of the pods is terminating. A replacement would conflict with that pod over host ports and files.
    has_terminating_pod: bool,
}

#[derive(Clone, Copy)]
struct DaemonPod<'a> {
    pod: &'a Pod,
    available: bool,
}

/// A DaemonSet's pods, by node name.
type DaemonsByNode<'a> = BTreeMap<&'a str, NodeDaemons<'a>>;

/// The pods to create and delete.
#[derive(Default)]
struct PodChanges<'a> {
    /// The nodes that get a pod.
    create: Vec<&'a str>,
    delete: Vec<&'a Pod>,
}

impl NodeDaemons<'_> {
    fn has_pod(&self, predicate: impl Fn(&DaemonPod<'_>) -> bool) -> bool {
        self.new.iter().chain(&self.old).any(predicate)
    }
}

/// Reconciles a DaemonSet. `Err` holds a prerequisite plan that must run first.
fn plan(cache: &Cache, object: &Object, set: &DaemonSet, now: Now) -> Result<Plan, Plan> {
    let owner = Owner { object, selector: &set.spec.selector };
    let workload = Workload { object, component: COMPONENT };
    let history = History::load(cache, &owner, &set.metadata, &set.spec.template)?;
    let placement = Placement::from_daemon_set(set).ok_or_else(Plan::nothing)?;
    let mut pods =
        owner.each_pod(cache, |pod| pod.active() && placement::node_of(pod).is_some())?;
    // Of two pods with the same revision on a node, the first is kept.
    pods.sort_by_key(|pod| (!pod.ready(), !pod.bound(), pod.metadata.created));
    let mut plan = Plan::nothing();
    let mut changes = PodChanges::default();
    let without_pods = |node: &Node| NodeDaemons {
        eligibility: placement.eligibility(node),
        ..NodeDaemons::default()
    };
    let mut nodes: DaemonsByNode<'_> =
        cache.all::<Node>().map(|(key, node)| (&*key.name, without_pods(node))).collect();
    for pod in &pods {
        let Some(node) = placement::node_of(pod) else { continue };
        let daemons = nodes.entry(node).or_default();
        let is_new = pod.label(REVISION) == Some(history.latest.hash());
        let slot = if is_new { &mut daemons.new } else { &mut daemons.old };
        if !pod.active() {
            daemons.has_terminating_pod = true;
            workload.delete_finished(pod, now, &mut plan);
        } else if slot.is_some() || daemons.eligibility == NodeEligibility::None {
            changes.delete.push(pod);
        } else {
            let available = available(pod, set.spec.min_ready_seconds, now, &mut plan);
            *slot = Some(DaemonPod { pod, available });
        }
    }
    plan_rollout(set, &nodes, &mut changes);
    let names = workload.fresh_names(cache, &object.key.name, workload.fingerprint(cache));
    for (node, name) in
        changes.create.into_iter().zip(names).take(max_pods_per_plan(&placement.template))
    {
        let mut template = placement.template_for(node);
        template["metadata"]["labels"][REVISION] = json!(history.latest.hash());
        workload.create(&template, &name, &mut plan);
    }
    for pod in changes.delete.into_iter().take(BURST) {
        workload.delete(pod, &mut plan);
    }
    let is_in_use = |revision: Revision<'_>| {
        pods.iter().any(|pod| pod.label(REVISION) == Some(revision.hash()))
    };
    history.prune(set.spec.revision_history_limit, is_in_use, &mut plan);
    update_status(object, set, &nodes, &mut plan);
    Ok(plan)
}

/// Adds to `changes` the step that moves each node towards running exactly one up-to-date pod. The `budget` of a
/// rolling update is the number of available old pods that `maxSurge`, or else `maxUnavailable`, lets it replace now.
fn plan_rollout<'a>(set: &DaemonSet, nodes: &DaemonsByNode<'a>, changes: &mut PodChanges<'a>) {
    let eligible =
        || nodes.iter().filter(|(_, daemons)| daemons.eligibility == NodeEligibility::Wanted);
    let strategy = set.spec.update_strategy.as_ref();
    let strategy = strategy.filter(|strategy| strategy.type_.as_deref() != Some("OnDelete"));
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let resolve = |amount| resolve_count(amount, eligible().count()).unwrap_or_default();
    let surge = resolve(rolling.and_then(|rolling| rolling.max_surge.as_ref()));
    let mut budget = if surge > 0 {
        let is_surging = |daemons: &NodeDaemons<'_>| daemons.new.is_some() && daemons.old.is_some();
        surge.saturating_sub(eligible().filter(|(_, daemons)| is_surging(daemons)).count())
    } else {
        let unavailable =
            eligible().filter(|(_, daemons)| !daemons.has_pod(|daemon| daemon.available)).count();
        resolve(rolling.and_then(|rolling| rolling.max_unavailable.as_ref()))
            .saturating_sub(unavailable)
    };
    for (node, daemons) in eligible() {
        match (daemons.new, daemons.old) {
            (Some(new), Some(old)) if new.available || !old.pod.ready() || surge == 0 => {
                changes.delete.push(old.pod);
            }
            _ if daemons.has_terminating_pod => {}
            (None, None) => changes.create.push(node),
            (None, Some(old)) if rolling.is_some() && (budget > 0 || !old.available) => {
                budget -= usize::from(old.available);
                if surge > 0 { changes.create.push(node) } else { changes.delete.push(old.pod) }
            }
            (Some(_) | None, _) => {}
        }
    }
}

/// Updates the status. The write is urgent for a new generation, and when the rollout is complete.
fn update_status(object: &Object, set: &DaemonSet, nodes: &DaemonsByNode<'_>, plan: &mut Plan) {
    let (eligible, others): (Vec<&NodeDaemons<'_>>, Vec<_>) =
        nodes.values().partition(|daemons| daemons.eligibility == NodeEligibility::Wanted);
    let count_nodes_with = |predicate: fn(&DaemonPod<'_>) -> bool| {
        eligible.iter().filter(|daemons| daemons.has_pod(predicate)).count()
    };
    let available = count_nodes_with(|daemon| daemon.available);
    let updated =
        eligible.iter().filter(|daemons| daemons.new.is_some() && daemons.old.is_none()).count();
    let before = set.status.clone().unwrap_or_default();
    let after = DaemonSetStatus {
        observed_generation: object.metadata.generation,
        desired_number_scheduled: number(eligible.len()),
        current_number_scheduled: number(count_nodes_with(|_| true)),
        number_misscheduled: number(
            others.iter().filter(|daemons| daemons.has_pod(|_| true)).count(),
        ),
        number_ready: number(count_nodes_with(|daemon| daemon.pod.ready())),
        number_available: nonzero(available),
        number_unavailable: nonzero(eligible.len() - available),
        updated_number_scheduled: nonzero(updated),
        ..before.clone()
    };
    if let Some(step) = status::write(object, &before, &after) {
        let is_complete = available == eligible.len() && updated == eligible.len();
        status::add(
            plan,
            step,
            is_complete || before.observed_generation != after.observed_generation,
        );
    }
}
