//! Replica controller for replicated volumes. Maintains the desired number of healthy replicas, and adds a replica on the node where the
//! volume's pod must run.
//!
//! A replica *counts* unless it is unrecoverable or due for replacement: its machine has been down or drained too long, it is failing on an
//! available machine, or the rebalancer chose it. Each reconcile performs the first action that applies:
//!
//! ```text
//!   forget   drop the entry of an erased replica
//!   discard  erase a replica without data: its file is lost, or it never synced and its machine is down
//!   bring    add a replica on a pod's node, or on a node where an unschedulable pod would fit
//!   replace  too few replicas count: add one on the best machine
//!   trim     enough replicas count and are in sync: erase the lowest-ranked
//! ```
//!
//! A replica that does not count is removed only by `trim`. It can therefore be kept if it recovers before its replacement has synced, and
//! its machine is not chosen again for the replacement.

use std::time::Duration;

use jiff::Timestamp;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::allotment::AllotmentPhase;
use podium_types::kinds::podium::replicated_volume::health::CopyStanding;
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
use crate::machines::cluster_upgrade::is_being_upgraded;
use crate::machines::node_lifecycle::{condition, taint};
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::{Pod, remaining_delay};
use crate::scheduler::{self, filter};
use crate::volumes::storage::Claim;
use crate::volumes::volume_drivers::has_left;

const COMPONENT: &str = "replica-controller";
/// The annotation that marks a replica being moved: the ID of the replica to remove once its replacement gives the volume a surplus.
const MOVING: &str = "podium.dev/moving-copy";
/// Maximum replicas per volume: three, plus two replacements.
const COPIES_MAX: usize = 5;
/// A stale replica on an available machine starts to resync within seconds. After this long it is considered faulty.
const STUCK: Duration = Duration::from_secs(60);
/// Polling interval while no machine has space, a rebuild slot or capacity for the pod. Any of thousands of machines may become suitable.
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
        let of_pods = change.sides_of::<Pod>().flat_map(|pod| volumes_of_pod(cache, pod));
        let of_claims = change.sides_of::<Claim>().filter_map(|claim| volume_of(cache, claim));
        let copied = super::snapshots::list_snapshot_sources(cache, change);
        of_pods.chain(of_claims).chain(copied).map(key_of).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let found = cache.get_with_object::<ReplicatedVolume>(key).filter(|(_, it)| !it.spec.erase);
        found.map_or_else(Plan::nothing, |(object, it)| {
            VolumeSync::new(cache, object, it, now).plan()
        })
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
    pub(super) wants: PlacementConstraints<'a>,
    now: Now,
    /// The nodes whose replicas are in use or about to be.
    pub(super) pinned: Vec<&'a str>,
    /// The node on which a pod needs a replica.
    needed: Option<&'a str>,
}

impl<'a> VolumeSync<'a> {
    pub(super) fn new(
        cache: &'a Cache,
        object: &'a Object,
        volume: &'a ReplicatedVolume,
        now: Now,
    ) -> Self {
        let wants = PlacementConstraints::for_volume(cache, volume);
        let bound = wants.pods.iter().filter(|pod| pod.bound()).map(|pod| &*pod.node);
        let mut pinned: Vec<&str> = bound.filter(|node| is_node_available(cache, node)).collect();
        let needed = pinned.first().copied().or_else(|| candidate_node(cache, wants.pods.first()?));
        let unbound = claim_of(cache, volume).filter(|claim| claim.phase != "Bound");
        let writer = volume.writer().filter(|_| volume.status.serving);
        pinned.extend(needed);
        pinned.extend(unbound.and_then(|claim| claim.provisioning.node.as_deref()));
        pinned.extend(
            writer.map(|it| it.node_name.as_str()).filter(|it| is_node_available(cache, it)),
        );
        let snapshots = waiting_allotments(cache, name_of(volume));
        pinned.extend(snapshots.map(|(_, it)| it.spec.node_name.as_str()));
        Self { cache, object, volume, wants, now, pinned, needed }
    }

    fn plan(&self) -> Plan {
        let (cache, volume, mut plan) = (self.cache, self.volume, Plan::nothing());
        if let Some(step) = self.forget() {
            return Plan::of(vec![step]);
        }
        // Nothing can be rebuilt without a source, and an administrator may recover from any of the replicas.
        if available_replicas(cache, volume).next().is_none() {
            return plan;
        }
        // Clear `acceptedLoss`, or it would apply again the next time the in-sync replica is lost, despite newer writes.
        if volume.spec.accepted_loss.is_some_and(|it| it.epoch == volume.status.epoch) {
            return Plan::of(vec![
                self.object.patch(None, json!({"spec": {"acceptedLoss": null}})),
            ]);
        }
        if let Some(copy) = volume.spec.members().find(|copy| self.has_no_data(copy)) {
            return self.erase(copy, "it holds no data");
        }
        if self.wants.pods.iter().any(|pod| is_unschedulable(pod)) {
            plan.wake(RETRY_INTERVAL);
        }
        let counting: Vec<&CopyOrder> =
            volume.spec.members().filter(|copy| self.counts(copy, &mut plan)).collect();
        let needed = self.needed.filter(|node| volume.spec.copy_on(node).is_none());
        let next = match needed
            .filter(|it| cache.nodes().named(it).is_some_and(|it| self.wants.allows(it)))
        {
            Some(node) => self.add(node, None, "a pod has to run there"),
            None if counting.len() < volume.spec.replicas as usize => self.replace(&counting),
            None => {
                if needed.is_some() {
                    plan.wake(RETRY_INTERVAL);
                }
                return self.trim(&counting).unwrap_or(plan);
            }
        };
        next.unwrap_or_else(|| {
            plan.wake(RETRY_INTERVAL);
            plan
        })
    }

    /// Removes erased replicas from the volume's spec. The primary's entry is kept, because removing it would terminate the volume's pods.
    fn forget(&self) -> Option<Step> {
        let ReplicatedVolume { spec, status, .. } = self.volume;
        let is_over = |copy: &CopyOrder| {
            let is_erased = status.copy(copy.id).phase == Some(AllotmentPhase::Erased);
            copy.erase
                && (has_left(self.cache, &copy.node_name)
                    || (is_erased && status.writer != Some(copy.id)))
        };
        let kept: Vec<&CopyOrder> = spec.copies.iter().filter(|it| !is_over(it)).collect();
        (kept.len() < spec.copies.len())
            .then(|| self.object.patch(None, json!({"spec": {"copies": kept}})))
    }

    fn has_no_data(&self, copy: &CopyOrder) -> bool {
        let (cache, node) = (self.cache, &copy.node_name);
        let was_filled =
            self.volume.status.copy(copy.id).was_in_sync || self.volume.is_in_sync(copy.id);
        CopyStanding::of(self.volume, copy) == CopyStanding::Lost
            || has_left(cache, node)
            || (!was_filled && !is_node_available(cache, node))
    }

    /// Whether a replica counts towards the desired number. Requeues `plan` for when it will stop counting.
    fn counts(&self, copy: &CopyOrder, plan: &mut Plan) -> bool {
        let Some(node) = self.cache.node(&copy.node_name) else { return false };
        let status = self.volume.status.copy(copy.id);
        let policy = self.wants.class.and_then(|it| Policy::parse(it).ok()).unwrap_or_default();
        let mut lasts = |limit: Duration, since: Option<Timestamp>| {
            let rest = since.and_then(|since| remaining_delay(limit, since, self.now));
            rest.into_iter().for_each(|rest| plan.wake(rest));
            rest.is_some()
        };
        let changed =
            condition::ready(node).and_then(|it| Some(it.last_transition_time.as_ref()?.0));
        let stale = status.lag.since.as_ref().map(|it| it.0);
        if !is_node_available(self.cache, &copy.node_name) {
            // A dead node is tainted before it becomes NotReady. A flapping node counts as down since its replica went stale.
            let away =
                if filter::ready(node) { tainted(node, taint::UNREACHABLE) } else { changed };
            let limit =
                policy.rebuild_after.max(crate::machines::node_health::eviction_delay(self.cache));
            return lasts(limit, stale.into_iter().chain(away).min());
        }
        let is_healthy = match CopyStanding::of(self.volume, copy) {
            CopyStanding::InSync | CopyStanding::Syncing => true,
            CopyStanding::New => status.message.is_empty(),
            CopyStanding::Stale => status.snapshot.is_some() || lasts(STUCK, stale.max(changed)),
            CopyStanding::Refused | CopyStanding::Lost | CopyStanding::Erasing => false,
        };
        if !is_healthy || self.pinned.contains(&copy.node_name.as_str()) {
            return is_healthy;
        }
        let drained = tainted(node, taint::UNSCHEDULABLE).filter(|_| !is_being_upgraded(node));
        self.moving() != Some(copy.id)
            && drained.is_none_or(|since| lasts(policy.rebuild_after, Some(since)))
    }

    fn moving(&self) -> Option<CopyId> {
        self.volume.metadata.annotations.as_ref()?.get(MOVING)?.parse().ok()
    }

    fn replace(&self, counting: &[&CopyOrder]) -> Option<Plan> {
        let others: Vec<&str> = counting.iter().map(|it| it.node_name.as_str()).collect();
        let node =
            self.wants.choose_node(&others, |node| self.volume.spec.copy_on(node).is_none())?;
        self.add(node, None, "the volume has too few healthy copies")
    }

    /// Adds a replica on `node` if the limits allow. The replica `instead` is removed once the new one is in sync.
    pub(super) fn add(&self, node: &str, instead: Option<CopyId>, why: &str) -> Option<Plan> {
        let spec = &self.volume.spec;
        if spec.members().count() >= COPIES_MAX || !may_rebuild(self.cache, self.volume, node) {
            return None;
        }
        let id = spec.last_copy.checked_add(1)?;
        let (node_name, disk) = (node.to_owned(), self.wants.disk.to_owned());
        let mut copies = spec.copies.clone();
        copies.push(CopyOrder { id, node_name, disk, erase: false });
        let mut patch = json!({"spec": {"copies": copies, "lastCopy": id}});
        if let Some(instead) = instead {
            patch["metadata"] = json!({"annotations": {MOVING: instead.to_string()}});
        }
        Some(self.patch_with_event(patch, "CopyAdded", format!("Creating a copy on {node}: {why}")))
    }

    fn trim(&self, counting: &[&CopyOrder]) -> Option<Plan> {
        let (volume, wanted) = (self.volume, self.volume.spec.replicas as usize);
        let counts = |copy: &&CopyOrder| counting.iter().any(|it| it.id == copy.id);
        let good: Vec<&str> = available_replicas(self.cache, volume)
            .filter(counts)
            .map(|it| it.node_name.as_str())
            .collect();
        let is_spare = |copy: &&CopyOrder| {
            let node = copy.node_name.as_str();
            !self.pinned.contains(&node) && good.iter().filter(|it| **it != node).count() >= wanted
        };
        let merit = |copy: &&CopyOrder| {
            let node = copy.node_name.as_str();
            (good.contains(&node), self.wants.score(node, &good), copy.id)
        };
        let worst = volume.spec.members().filter(is_spare).min_by_key(merit)?;
        Some(self.erase(worst, "enough other copies are in sync"))
    }

    fn erase(&self, copy: &CopyOrder, why: &str) -> Plan {
        let spec = &self.volume.spec;
        let mark = |it: &CopyOrder| CopyOrder { erase: it.erase || it.id == copy.id, ..it.clone() };
        let mut patch =
            json!({"spec": {"copies": spec.copies.iter().map(mark).collect::<Vec<_>>()}});
        if self.moving().is_some() && spec.members().count() <= spec.replicas as usize + 1 {
            patch["metadata"] = json!({"annotations": {MOVING: null}});
        }
        self.patch_with_event(
            patch,
            "CopyErased",
            format!("Erasing the copy on {}: {why}", copy.node_name),
        )
    }

    /// Patches the volume and emits the Event on its PVC, where users look.
    fn patch_with_event(&self, patch: Value, reason: &str, message: String) -> Plan {
        let claim =
            claim_of(self.cache, self.volume).and_then(|it| self.cache.object(&it.head.key));
        let notice =
            claim.unwrap_or(self.object).notice(COMPONENT, Severity::Normal, reason, message);
        let mut plan = Plan::nothing();
        plan.push_with_event(self.object.patch(None, patch), notice);
        plan
    }
}

/// The time at which a taint was added to a node.
fn tainted(node: &Node, key: &str) -> Option<Timestamp> {
    let its = taint::all(node).filter(|taint| taint.key == key);
    its.filter_map(|taint| Some(taint.time_added.as_ref()?.0)).min()
}

/// Whether a pod is unschedulable and has no nominated node.
fn is_unschedulable(pod: &Pod) -> bool {
    let refusal = pod.refusal.as_ref().filter(|_| !pod.bound());
    refusal.is_some_and(|it| it.reason == "Unschedulable" && it.nominated.is_none())
}

/// The node where an unschedulable pod would fit if its volumes had replicas there, preferring the one that has most of them. All of the
/// pod's volumes get the same result.
fn candidate_node<'a>(cache: &'a Cache, pod: &'a Pod) -> Option<&'a str> {
    if !is_unschedulable(pod) {
        return None;
    }
    let volumes: Vec<_> = volumes_of_pod(cache, pod)
        .map(|it| (it, PlacementConstraints::for_volume(cache, it)))
        .collect();
    let worth = |node_info: &NodeInfo| {
        let each =
            volumes.iter().map(|(volume, wants)| match volume.spec.copy_on(&node_info.name) {
                None => wants.allows(node_info).then_some(0),
                Some(copy) if copy.erase || !volume.status.copy(copy.id).message.is_empty() => None,
                Some(copy) => Some(1 + usize::from(volume.is_in_sync(copy.id))),
            });
        each.sum::<Option<usize>>()
    };
    let fitting = scheduler::feasible_nodes_ignoring_replicas(cache, pod).into_iter();
    let best = fitting
        .filter_map(|node_info| Some((worth(node_info)?, &*node_info.name)))
        .rev()
        .max_by_key(|it| it.0);
    best.map(|(_, name)| name)
}
