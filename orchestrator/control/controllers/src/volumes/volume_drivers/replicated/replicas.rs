//! Replica controller for replicated volumes. Maintains the desired number of healthy replicas, and adds a replica on
//! the node where the volume's pod must run.
//!
//! A replica *counts* unless it is unrecoverable or due for replacement: its machine has been down or drained too long,
//! it is failing on an available machine, or the rebalancer chose it. Each reconcile performs the first action that
//! applies:
//!
//! ```text
//!   forget   drop the entry of an erased replica
//!   discard  erase a replica without data: its file is lost, or it never synced and its machine is down
//!   bring    add a replica on a pod's node, or on a node where an unschedulable pod would fit
//!   replace  too few replicas count: add one on the best machine
//!   trim     enough replicas count and are in sync: erase the lowest-ranked
//! ```
//!
//! A replica that does not count is removed only by `trim`. It can therefore be kept if it recovers before its
//! replacement has synced, and its machine is not chosen again for the replacement.

use std::time::Duration;

use jiff::Timestamp;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::allotment::AllotmentPhase;
use podium_types::kinds::podium::replicated_volume::export::NfsExport;
use podium_types::kinds::podium::replicated_volume::health::ReplicaHealth;
use podium_types::kinds::podium::replicated_volume::{CopyId, CopyOrder, ReplicatedVolume};
use podium_types::{Machine, Now, ObjectKey, Severity, Step};
use serde_json::{Value, json};

use super::placement::{PlacementConstraints, may_rebuild};
use super::snapshots::waiting_allotments;
use super::{
    Policy, available_replicas, claim_of, is_node_available, key_of, name_of, placement_changed,
    volume_of, volumes_of_pod, volumes_on_node,
};
use crate::cache::{Cache, Change, NodeInfo};
use crate::controller::Controller;
use crate::machines::cluster_upgrade::{find_removal, is_being_upgraded};
use crate::machines::node_lifecycle::{condition, taint};
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::{Pod, remaining_delay};
use crate::scheduler::{self, filter};
use crate::volumes::storage::Claim;
use crate::volumes::volume_drivers::has_left;

const COMPONENT: &str = "replica-controller";
/// The annotation that marks a replica being moved: the ID of the replica to remove once its replacement gives the
/// volume a surplus.
const MOVING: &str = "podium.dev/moving-copy";
/// Maximum replicas per volume: three, plus two replacements.
const COPIES_MAX: usize = 5;
/// A stale replica on an available machine starts to resync within seconds. After this long it is considered faulty.
const STUCK: Duration = Duration::from_secs(60);
/// Polling interval while no machine has space, a rebuild slot or capacity for the pod. Any of thousands of machines
/// may become suitable.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, Default)]
pub struct ReplicaController;

impl Controller for ReplicaController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let resource = &change.key.resource;
        if *resource == ReplicatedVolume::RESOURCE {
            return vec![(*change.key).clone()];
        }
        if placement_changed(change) || (*resource == Machine::RESOURCE && change.after.is_none()) {
            return volumes_on_node(cache, &change.key.name).map(key_of).collect();
        }
        let of_pods = change.versions_of::<Pod>().flat_map(|pod| volumes_of_pod(cache, pod));
        let of_claims = change.versions_of::<Claim>().filter_map(|claim| volume_of(cache, claim));
        let copied = super::snapshots::list_snapshot_sources(cache, change);
        of_pods.chain(of_claims).chain(copied).map(key_of).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        match cache.get_with_object::<ReplicatedVolume>(key) {
            Some((object, volume)) if !volume.spec.erase => {
                VolumeSync::new(cache, object, volume, now).plan()
            }
            Some(_) | None => Plan::nothing(),
        }
    }

    /// Serializes plans, so that each placement sees all earlier ones.
    fn family(&self, _: &Cache, _: &ObjectKey) -> ObjectKey {
        family()
    }

    fn is_high_priority(&self) -> bool {
        true
    }
}

/// The serialization key shared by all controllers that add replicas.
pub(in crate::volumes::volume_drivers) fn family() -> ObjectKey {
    ObjectKey::new(ReplicatedVolume::RESOURCE, "", "")
}

/// The state of one volume during a reconcile.
pub(super) struct VolumeSync<'a> {
    cache: &'a Cache,
    object: &'a Object,
    volume: &'a ReplicatedVolume,
    pub(super) constraints: PlacementConstraints<'a>,
    now: Now,
    /// The nodes whose replicas are in use or about to be.
    pub(super) pinned: Vec<&'a str>,
    /// The node on which a pod needs a replica.
    pod_node: Option<&'a str>,
}

impl<'a> VolumeSync<'a> {
    /// Finds the nodes on which the volume's replicas must stay, and the node on which its pod needs one.
    pub(super) fn new(
        cache: &'a Cache,
        object: &'a Object,
        volume: &'a ReplicatedVolume,
        now: Now,
    ) -> Self {
        let constraints = PlacementConstraints::for_volume(cache, volume);
        let pod_nodes = constraints.pods.iter().filter(|pod| pod.bound()).map(|pod| &*pod.node);
        let mut pinned: Vec<&str> =
            pod_nodes.filter(|node| is_node_available(cache, node)).collect();
        let pod_node =
            pinned.first().copied().or_else(|| candidate_node(cache, constraints.pods.first()?));
        pinned.extend(pod_node);
        if let Some(claim) = claim_of(cache, volume)
            && claim.phase != "Bound"
        {
            pinned.extend(claim.provisioning.node.as_deref());
        }
        if let Some(primary) = volume.writer()
            && volume.status.serving
            && is_node_available(cache, &primary.node_name)
        {
            pinned.push(&primary.node_name);
        }
        let server = volume.spec.export.as_ref().and_then(NfsExport::server_name);
        pinned.extend(server.filter(|node| is_node_available(cache, node)));
        let snapshots = waiting_allotments(cache, name_of(volume));
        pinned.extend(snapshots.map(|(_, snapshot)| snapshot.spec.node_name.as_str()));
        Self { cache, object, volume, constraints, now, pinned, pod_node }
    }

    /// Plans the first action that applies: forget erased replicas, erase one without data, add one on the pod's node,
    /// replace one that no longer counts as healthy, or erase a surplus one.
    fn plan(&self) -> Plan {
        let Self { cache, volume, .. } = *self;
        if let Some(step) = self.forget_erased() {
            return Plan::from_steps(vec![step]);
        }
        // Nothing can be rebuilt without a source, and an administrator may recover from any of the replicas.
        if available_replicas(cache, volume).next().is_none() {
            return Plan::nothing();
        }
        // Clear `acceptedLoss`, or it would apply again the next time the in-sync replica is lost, despite newer
        // writes.
        if volume.spec.accepted_loss.is_some_and(|loss| loss.epoch == volume.status.epoch) {
            return Plan::from_steps(vec![
                self.object.patch(None, json!({"spec": {"acceptedLoss": null}})),
            ]);
        }
        if let Some(copy) = volume.spec.members().find(|copy| self.has_no_data(copy)) {
            return self.erase(copy, "it holds no data");
        }
        // The plan if no replica is added or erased.
        let mut wait_plan = Plan::nothing();
        if self.constraints.pods.iter().any(|pod| is_unschedulable(pod)) {
            wait_plan.wake(RETRY_INTERVAL);
        }
        let counted: Vec<&CopyOrder> =
            volume.spec.members().filter(|copy| self.is_counted(copy, &mut wait_plan)).collect();
        let node_without_replica = self.pod_node.filter(|node| volume.spec.copy_on(node).is_none());
        let addition = if let Some(node) = node_without_replica
            && cache.nodes().named(node).is_some_and(|node_info| self.constraints.allows(node_info))
        {
            self.add(node, None, "a pod has to run there")
        } else if counted.len() < volume.spec.replicas as usize {
            self.replace(&counted)
        } else {
            if node_without_replica.is_some() {
                wait_plan.wake(RETRY_INTERVAL);
            }
            return self.trim(&counted).unwrap_or(wait_plan);
        };
        addition.unwrap_or_else(|| {
            wait_plan.wake(RETRY_INTERVAL);
            wait_plan
        })
    }

    /// Removes erased replicas from the volume's spec. The primary's entry is kept, because removing it would terminate
    /// the volume's pods.
    fn forget_erased(&self) -> Option<Step> {
        let ReplicatedVolume { spec, status, .. } = self.volume;
        let is_gone = |copy: &CopyOrder| {
            let is_erased = status.copy(copy.id).phase == Some(AllotmentPhase::Erased);
            copy.erase
                && (has_left(self.cache, &copy.node_name)
                    || (is_erased && status.writer != Some(copy.id)))
        };
        let kept: Vec<&CopyOrder> = spec.copies.iter().filter(|copy| !is_gone(copy)).collect();
        (kept.len() < spec.copies.len())
            .then(|| self.object.patch(None, json!({"spec": {"copies": kept}})))
    }

    fn has_no_data(&self, copy: &CopyOrder) -> bool {
        let node = &copy.node_name;
        let was_filled =
            self.volume.status.copy(copy.id).was_in_sync || self.volume.is_in_sync(copy.id);
        ReplicaHealth::from_status(self.volume, copy) == ReplicaHealth::Lost
            || has_left(self.cache, node)
            || (!was_filled && !is_node_available(self.cache, node))
    }

    /// Whether a replica counts towards the desired number: it is healthy and not being moved, or its machine has been
    /// down or cordoned for less than the grace period. Requeues `plan` for when it will stop counting.
    fn is_counted(&self, copy: &CopyOrder, plan: &mut Plan) -> bool {
        let Some(node) = self.cache.node(&copy.node_name) else { return false };
        let status = self.volume.status.copy(copy.id);
        // Provisioning rejects invalid parameters, so only a deleted or recreated class leads to the default policy.
        let policy =
            self.constraints.class.and_then(|class| Policy::parse(class).ok()).unwrap_or_default();
        let readiness_changed_at =
            condition::ready(node).and_then(|ready| Some(ready.last_transition_time.as_ref()?.0));
        let stale_since = status.lag.since.as_ref().map(|time| time.0);
        if !is_node_available(self.cache, &copy.node_name) {
            // A dead node is tainted before it becomes NotReady. A flapping node counts as down since its replica went
            // stale.
            let unavailable_since = if filter::ready(node) {
                find_taint_time(node, taint::UNREACHABLE)
            } else {
                readiness_changed_at
            };
            let down_since = stale_since.into_iter().chain(unavailable_since).min();
            let period =
                policy.rebuild_after.max(crate::machines::node_health::eviction_delay(self.cache));
            return self.await_grace_period(period, down_since, plan);
        }
        let is_healthy = match ReplicaHealth::from_status(self.volume, copy) {
            ReplicaHealth::InSync | ReplicaHealth::Syncing => true,
            ReplicaHealth::New => status.message.is_empty(),
            ReplicaHealth::Stale => {
                status.snapshot.is_some()
                    || self.await_grace_period(STUCK, stale_since.max(readiness_changed_at), plan)
            }
            ReplicaHealth::Refused | ReplicaHealth::Lost | ReplicaHealth::Erasing => false,
        };
        // A server leaves its machine only once another replica can take over. While it stops, the export names no server,
        // and counting its replica again would erase that successor.
        let is_server = self.volume.spec.export.as_ref().is_some_and(|export| {
            export.server_name() == Some(&copy.node_name)
                || self.volume.status.writer == Some(copy.id)
        });
        if !is_healthy || (self.pinned.contains(&copy.node_name.as_str()) && !is_server) {
            return is_healthy;
        }
        let machine = self.cache.named::<Machine>("", &copy.node_name);
        let is_being_removed = machine.is_some_and(|machine| find_removal(machine).is_some());
        if is_being_removed || self.moving_replica() == Some(copy.id) {
            return false;
        }
        let cordoned_at = find_taint_time(node, taint::UNSCHEDULABLE);
        cordoned_at.is_none()
            || is_being_upgraded(node)
            || self.await_grace_period(policy.rebuild_after, cordoned_at, plan)
    }

    /// Returns whether a `period` that began at `since` is still running, and if so requeues `plan` for its end.
    fn await_grace_period(
        &self,
        period: Duration,
        since: Option<Timestamp>,
        plan: &mut Plan,
    ) -> bool {
        let Some(remaining) = since.and_then(|since| remaining_delay(period, since, self.now))
        else {
            return false;
        };
        plan.wake(remaining);
        true
    }

    fn moving_replica(&self) -> Option<CopyId> {
        self.volume.metadata.annotations.as_ref()?.get(MOVING)?.parse().ok()
    }

    fn replace(&self, counted: &[&CopyOrder]) -> Option<Plan> {
        let others: Vec<&str> = counted.iter().map(|copy| copy.node_name.as_str()).collect();
        let node = self
            .constraints
            .choose_node(&others, |node| self.volume.spec.copy_on(node).is_none())?;
        self.add(node, None, "the volume has too few healthy copies")
    }

    /// Adds a replica on `node` if the limits allow. The replica `instead` is removed once the new one is in sync.
    pub(super) fn add(&self, node: &str, instead: Option<CopyId>, cause: &str) -> Option<Plan> {
        let spec = &self.volume.spec;
        if spec.members().count() >= COPIES_MAX || !may_rebuild(self.cache, self.volume, node) {
            return None;
        }
        let id = spec.last_copy.checked_add(1)?;
        let disk = self.constraints.disk.to_owned();
        let mut copies = spec.copies.clone();
        copies.push(CopyOrder { id, node_name: node.to_owned(), disk, erase: false });
        let mut patch = json!({"spec": {"copies": copies, "lastCopy": id}});
        if let Some(instead) = instead {
            patch["metadata"] = json!({"annotations": {MOVING: instead.to_string()}});
        }
        Some(self.patch_with_event(
            patch,
            "CopyAdded",
            format!("Creating a copy on {node}: {cause}"),
        ))
    }

    /// Erases the least valuable replica that is not pinned, if enough of the `counted` ones are in sync without it.
    fn trim(&self, counted: &[&CopyOrder]) -> Option<Plan> {
        let spec = &self.volume.spec;
        let healthy_nodes: Vec<&str> = available_replicas(self.cache, self.volume)
            .filter(|copy| counted.iter().any(|other| other.id == copy.id))
            .map(|copy| copy.node_name.as_str())
            .collect();
        let surplus = spec.members().filter(|copy| {
            let healthy_others =
                healthy_nodes.iter().filter(|node| **node != copy.node_name).count();
            !self.pinned.contains(&copy.node_name.as_str())
                && healthy_others >= spec.replicas as usize
        });
        let worst = surplus.min_by_key(|copy| {
            let node = copy.node_name.as_str();
            (healthy_nodes.contains(&node), self.constraints.score(node, &healthy_nodes), copy.id)
        })?;
        Some(self.erase(worst, "enough other copies are in sync"))
    }

    /// Marks a replica for erasure. If that removes the last surplus replica, it also ends a move.
    fn erase(&self, copy: &CopyOrder, cause: &str) -> Plan {
        let spec = &self.volume.spec;
        let mark = |other: &CopyOrder| CopyOrder {
            erase: other.erase || other.id == copy.id,
            ..other.clone()
        };
        let mut patch =
            json!({"spec": {"copies": spec.copies.iter().map(mark).collect::<Vec<_>>()}});
        if self.moving_replica().is_some() && spec.members().count() <= spec.replicas as usize + 1 {
            patch["metadata"] = json!({"annotations": {MOVING: null}});
        }
        self.patch_with_event(
            patch,
            "CopyErased",
            format!("Erasing the copy on {}: {cause}", copy.node_name),
        )
    }

    /// Patches the volume and emits the Event on its PVC, where users look.
    fn patch_with_event(&self, patch: Value, reason: &str, message: String) -> Plan {
        let claim = claim_of(self.cache, self.volume)
            .and_then(|claim| self.cache.object(&claim.identity.key));
        let event =
            claim.unwrap_or(self.object).build_event(COMPONENT, Severity::Normal, reason, message);
        let mut plan = Plan::nothing();
        plan.push_with_event(self.object.patch(None, patch), event);
        plan
    }
}

/// The time at which a taint was added to a node.
fn find_taint_time(node: &Node, key: &str) -> Option<Timestamp> {
    let taints = taint::all(node).filter(|taint| taint.key == key);
    taints.filter_map(|taint| Some(taint.time_added.as_ref()?.0)).min()
}

/// Whether a pod is unschedulable and has no nominated node.
fn is_unschedulable(pod: &Pod) -> bool {
    !pod.bound()
        && pod
            .scheduling_failure
            .as_ref()
            .is_some_and(|refusal| refusal.reason == "Unschedulable" && refusal.nominated.is_none())
}

/// The node where an unschedulable pod would fit if its volumes had replicas there, preferring the one that has most of
/// them. All of the pod's volumes get the same result.
fn candidate_node<'a>(cache: &'a Cache, pod: &'a Pod) -> Option<&'a str> {
    if !is_unschedulable(pod) {
        return None;
    }
    let volumes: Vec<_> = volumes_of_pod(cache, pod)
        .map(|volume| (volume, PlacementConstraints::for_volume(cache, volume)))
        .collect();
    let feasible = scheduler::feasible_nodes_ignoring_replicas(cache, pod).into_iter();
    let scored = feasible.filter_map(|node_info| {
        let scores = volumes
            .iter()
            .map(|(volume, constraints)| score_replica_on(node_info, volume, constraints));
        Some((scores.sum::<Option<usize>>()?, &*node_info.name))
    });
    // Reversed, so that the first node wins ties.
    scored.rev().max_by_key(|(score, _)| *score).map(|(_, name)| name)
}

/// Scores a node for one volume: 2 with an in-sync replica, 1 with another usable one, and 0 if it may get one. `None`
/// if it cannot have a usable replica.
fn score_replica_on(
    node_info: &NodeInfo,
    volume: &ReplicatedVolume,
    constraints: &PlacementConstraints<'_>,
) -> Option<usize> {
    match volume.spec.copy_on(&node_info.name) {
        None => constraints.allows(node_info).then_some(0),
        Some(copy) if copy.erase || !volume.status.copy(copy.id).message.is_empty() => None,
        Some(copy) if volume.is_in_sync(copy.id) => Some(2),
        Some(_) => Some(1),
    }
}
