//! ClusterUpgrade controller: rolling OS upgrade that sets each Machine's desired version in turn.
//!
//! ```text
//!   ClusterUpgrade ─┐                                  ┌─► Machine.spec.os: get this, boot it
//!   Machines, Nodes ┼─► fleet ─► next ─► Decision ─────┼─► Node: cordoned, uncordoned
//!   pods, budgets ──┘   leaving ──┘                    ├─► pods: evicted
//!                                                      └─► ClusterUpgrade.status
//! ```
//!
//! Each machine performs its own upgrade and reports progress in its Machine status. Image verification, writing the
//! slot and boot assessment are deliberately left to `podium-node` and `podium-init`.
//!
//! The rules are in [`planner`]. The same pass plans all other [disruptive work](operations), so that they share one
//! budget.

use podium_types::k8s::api::core::v1::Node;
use podium_types::k8s::api::policy::v1::PodDisruptionBudget;
use podium_types::kinds::podium::cluster_upgrade::{CLUSTER, ClusterUpgradeStatus};
use podium_types::kinds::podium::machine_operation::{Disruption, MachineAction, MachineOperation};
use podium_types::{
    ClusterUpgrade, EventRecord, GroupResource, Machine, Now, ObjectKey, OsOrder, Severity, Step,
};
use serde_json::{Value, json};

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::Pod;
use crate::workload::status;

mod blocked_drains;
mod budget;
mod drain;
mod drain_records;
mod fleet;
mod maintenance_window;
mod operations;
mod pacing;
mod planner;
mod progress;
mod quorum;
mod removal;
mod targets;
#[cfg(test)]
mod tests;

pub(crate) use fleet::is_shutting_down;
pub use quorum::check_quorum_without;

use fleet::{CORDONED_BY, Cordon, cordon, is_healthy, observe};
use planner::Decision;

/// Whether a node is cordoned for an upgrade: it is about to reboot or to return.
#[must_use]
pub(crate) fn is_being_upgraded(node: &Node) -> bool {
    cordon(node) == Cordon::ByUpgrade
}

/// Returns the disruption of a machine that a MachineOperation is removing.
#[must_use]
pub(crate) fn find_removal(machine: &Machine) -> Option<Disruption> {
    fleet::read_disruption(machine).filter(|disruption| disruption.action == MachineAction::Remove)
}

const COMPONENT: &str = "upgrade-controller";

/// The upgrade controller. Its only key is the ClusterUpgrade.
#[derive(Debug, Clone, Default)]
pub struct UpgradeController {
    /// The name of the leader node.
    pub leader: String,
}

impl Controller for UpgradeController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if affects_plan(cache, change) { vec![key()] } else { Vec::new() }
    }

    fn keys_for_assessment(&self, _: &str) -> Vec<ObjectKey> {
        vec![key()]
    }

    fn scan_size(&self, cache: &Cache, _: &ObjectKey) -> usize {
        cache.nodes().count()
    }

    /// Plans the upgrade, then the reboots, shutdowns and config patches, which wait while a machine is upgrading.
    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let members = observe(cache, &self.leader);
        let operations = operations::Planner::new(cache, &members, now);
        let (mut plan, disrupted) = plan_upgrade(cache, key, &members, operations.holder(), now);
        let is_upgrading = |member: &&fleet::Member<'_>| {
            member.is_booting()
                || (member.cordon == Cordon::ByUpgrade && member.is_healthy)
                || disrupted.iter().any(|name| name == member.name)
        };
        if operations.has_work() {
            plan.wake_after = Some(operations::RECHECK_INTERVAL);
        }
        for step in operations.plan(members.iter().find(is_upgrading).map(|member| member.name)) {
            plan.push(step);
        }
        plan
    }
}

/// Whether a change may affect the upgrade or the other disruptive work.
fn affects_plan(cache: &Cache, change: &Change) -> bool {
    let ObjectKey { resource, name, .. } = &*change.key;
    if [MachineOperation::RESOURCE, ClusterUpgrade::RESOURCE].contains(resource) {
        return true;
    }
    if [Machine::RESOURCE, Node::RESOURCE].contains(resource) {
        let machine = cache.named::<Machine>("", name);
        if machine.is_some_and(|machine| fleet::read_disruption(machine).is_some()) {
            return true;
        }
        // Without a ClusterUpgrade, only cordons left by an earlier one matter.
        if cache.object(&key()).is_none()
            && !cache.node(name).is_some_and(|node| is_being_upgraded(node))
        {
            return false;
        }
        return if *resource == Machine::RESOURCE {
            is_relevant(change, is_same_machine)
        } else {
            is_relevant(change, is_same_node)
        };
    }
    let mut pod_nodes = change.versions_of::<Pod>().filter_map(|pod| cache.node(&pod.node));
    let may_affect_drain = *resource == PodDisruptionBudget::RESOURCE
        || pod_nodes.any(|node| cordon(node) != Cordon::No);
    may_affect_drain && is_in_progress(cache)
}

/// Plans the upgrade's next steps. Also returns the names of the machines that it cordons or reboots in this pass. It
/// disrupts none while `busy_machine` has other disruptive work, nor one that has a volume's last in-sync replica.
fn plan_upgrade(
    cache: &Cache,
    key: &ObjectKey,
    members: &[fleet::Member<'_>],
    busy_machine: Option<&str>,
    now: Now,
) -> (Plan, Vec<String>) {
    let Some((object, upgrade)) = cache.get_with_object::<ClusterUpgrade>(key) else {
        return (plan_cancellation(cache, members), Vec::new());
    };
    if object.terminating() {
        return (Plan::nothing(), Vec::new());
    }
    let find_last_replica =
        |node: &str, others: &[String]| budget::find_last_replica(cache, members, node, others);
    // The pods of a volume need one of its machines to stay schedulable.
    let cordoned: Vec<String> = members
        .iter()
        .filter(|member| member.cordon == Cordon::ByUpgrade)
        .map(|member| member.name.to_owned())
        .collect();
    let drains = drain_records::DrainRecords::read(cache, members, upgrade, now);
    let read_drain_state = |node: &str| {
        if let Some(name) = busy_machine {
            let obstacles = vec![format!("waiting for other work on {name}")];
            return drain::DrainState { remaining_count: 1, obstacles, ..Default::default() };
        }
        let mut state = drain::compute_state(cache, node);
        let others = if cordoned.iter().any(|name| name == node) { &[] } else { &cordoned[..] };
        if let Some(obstacle) = find_last_replica(node, others) {
            state.remaining_count += 1;
            state.obstacles.push(obstacle);
        }
        drains.restrict(node, &mut state);
        state
    };
    let mut decision = planner::next(members, upgrade, now, &read_drain_state);
    // Machines that are taken in the same pass cannot count on each other's replicas.
    let mut disrupted = Vec::new();
    decision.orders.retain(|(name, order)| {
        if !order.boot {
            return true;
        }
        let may_boot = find_last_replica(name, &disrupted).is_none();
        if may_boot {
            disrupted.push(name.clone());
        }
        may_boot
    });
    decision.cordon.retain(|name| {
        let may_drain = find_last_replica(name, &[&cordoned[..], &disrupted].concat()).is_none();
        if may_drain {
            disrupted.push(name.clone());
        }
        may_drain
    });
    drains.update(&mut decision);
    (apply(cache, object, upgrade, decision), disrupted)
}

/// Deleting the ClusterUpgrade cancels the upgrade, and must leave no machine cordoned. Failed requests are withdrawn,
/// because the next ClusterUpgrade reuses their generation and would take their result for its own.
fn plan_cancellation(cache: &Cache, members: &[fleet::Member<'_>]) -> Plan {
    let cordoned = planner::list_left_cordoned(members);
    let uncordon = cordoned.iter().filter_map(|name| set_cordon(cache, name, false));
    let failed = members.iter().filter(|member| member.has_failed_order());
    let withdraw = failed.filter_map(|member| withdraw_order(cache, member.name));
    Plan::from_steps(uncordon.chain(withdraw).collect())
}

fn key() -> ObjectKey {
    ObjectKey::new(ClusterUpgrade::RESOURCE, "", CLUSTER)
}

/// Whether an upgrade is in progress or about to start.
fn is_in_progress(cache: &Cache) -> bool {
    let upgrade = cache.get::<ClusterUpgrade>(&key());
    upgrade.is_some_and(|upgrade| {
        let status = upgrade.status.as_ref();
        let is_observed =
            status.map(|status| status.observed_generation) == upgrade.metadata.generation;
        !is_observed
            || status.is_some_and(|status| progress::is_true(status, progress::PROGRESSING))
    })
}

/// Whether a change affects the fields that `is_same` compares.
fn is_relevant<T: Typed + 'static>(change: &Change, is_same: impl Fn(&T, &T) -> bool) -> bool {
    match (change.before::<T>(), change.after::<T>()) {
        (Some(before), Some(after)) => !is_same(before, after),
        _ => true,
    }
}

fn is_same_machine(before: &Machine, after: &Machine) -> bool {
    let old = before.status.as_ref();
    let new = after.status.as_ref();
    before.spec.os == after.spec.os
        && before.spec.voting == after.spec.voting
        && fleet::is_shutting_down(before) == fleet::is_shutting_down(after)
        && old.map(|status| (&status.os, status.voter, &status.architecture))
            == new.map(|status| (&status.os, status.voter, &status.architecture))
}

fn is_same_node(before: &Node, after: &Node) -> bool {
    is_healthy(before) == is_healthy(after) && cordon(before) == cordon(after)
}

/// Converts the planner's decision into API calls: desired OS versions, cordons, evictions and the status.
fn apply(cache: &Cache, object: &Object, upgrade: &ClusterUpgrade, decision: Decision) -> Plan {
    let Decision { orders, cordon, uncordon, evict, status: after, wake } = decision;
    let orders = orders.iter().filter_map(|(machine, order)| set_order(cache, machine, order));
    let cordon = cordon.iter().filter_map(|node| set_cordon(cache, node, true));
    let uncordon = uncordon.iter().filter_map(|node| set_cordon(cache, node, false));
    let evict = evict.into_iter().map(|(pod, uid)| Step::Evict { pod, uid });
    let mut plan = Plan::from_steps(orders.chain(cordon).chain(uncordon).chain(evict).collect());
    plan.wake_after = wake;
    let before = upgrade.status.clone().unwrap_or_default();
    if let Some(step) = status::write(object, &before, &after) {
        match transition_event(object, &before, &after) {
            Some(event) => plan.push_with_event(step, event),
            None => {
                plan.push(step);
            }
        }
    }
    plan
}

/// Returns the Event to emit if the upgrade has just failed or completed.
fn transition_event(
    object: &Object,
    before: &ClusterUpgradeStatus,
    after: &ClusterUpgradeStatus,
) -> Option<EventRecord> {
    if before.failed.is_none()
        && let Some(failed) = &after.failed
    {
        let message = format!("upgrade failed on machine {}: {}", failed.machine, failed.reason);
        return Some(object.build_event(COMPONENT, Severity::Warning, "FellBack", message));
    }
    let is_new = |kind| progress::is_true(after, kind) && !progress::is_true(before, kind);
    is_new(progress::DONE).then(|| {
        let message = "all Ready machines have the target version".to_owned();
        object.build_event(COMPONENT, Severity::Normal, "Upgraded", message)
    })
}

/// Sets a Machine's desired OS version, conditional on its resourceVersion.
fn set_order(cache: &Cache, name: &str, order: &OsOrder) -> Option<Step> {
    let machine = cache.named::<Machine>("", name)?;
    let preconditions = (&machine.metadata.uid, &machine.metadata.resource_version);
    let mut os = json!(order);
    if order.accepted_losses.is_empty() {
        // A merge patch would keep those of the previous order.
        os["acceptedLosses"] = Value::Null;
    }
    Some(patch(Machine::RESOURCE, name, preconditions, json!({"spec": {"os": os}})))
}

fn withdraw_order(cache: &Cache, name: &str) -> Option<Step> {
    let machine = cache.named::<Machine>("", name)?;
    let preconditions = (&machine.metadata.uid, &machine.metadata.resource_version);
    Some(patch(Machine::RESOURCE, name, preconditions, json!({"spec": {"os": null}})))
}

/// Cordons a node for its upgrade, or uncordons it.
fn set_cordon(cache: &Cache, name: &str, on: bool) -> Option<Step> {
    let node = cache.node(name)?;
    let (annotation, value) = CORDONED_BY;
    let preconditions = (&node.metadata.uid, &node.metadata.resource_version);
    let change = json!({
        "metadata": {"annotations": {annotation: on.then_some(value)}},
        "spec": {"unschedulable": on.then_some(true)},
    });
    Some(patch(Node::RESOURCE, name, preconditions, change))
}

fn patch(
    resource: GroupResource,
    name: &str,
    (uid, version): (&Option<String>, &Option<String>),
    mut patch: Value,
) -> Step {
    patch["metadata"]["uid"] = json!(uid);
    patch["metadata"]["resourceVersion"] = json!(version);
    Step::Patch { key: ObjectKey::new(resource, "", name), subresource: None, patch }
}
