//! Volume-aware scheduling (the counterpart of kube-scheduler's VolumeBinding, VolumeRestrictions and NodeVolumeLimits
//! plugins).
//!
//! A bound PVC restricts the pod to nodes that can access the PV and, if single-writer, to the node of the pods already
//! using it. A replicated volume is accessible on nodes with an in-sync replica. For a WaitForFirstConsumer PVC, the
//! node is chosen together with the volume: an available PV, or a new one requested through `selected-node`. The pod is
//! bound once all its PVCs are; until then each cycle picks the same node and reserves its capacity.
//!
//! A provisioner that fails on a node clears the selection. The feasible nodes are then tried in name order.
//!
//! Pods without PVCs skip all of this work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::problem::NodeRejection;
use podium_types::{Now, ObjectKey, Quantity, Step, restore_hold};

use super::candidates::Candidates;
use crate::cache::{Cache, Change, NodeInfo};
use crate::object::TypedView;
use crate::pod::{ClaimUse, Pod, Spec};
use crate::volumes::storage::{self, Claim, Driver, NodeDrivers, Volume};
use crate::volumes::volume_drivers::{measure_trash, replicated};

mod capacity;

use capacity::AvailableStorage;

/// This cycle's volume decisions, which are not in the cache yet.
#[derive(Default)]
pub(super) struct AssumedBindings<'a> {
    /// The PVCs of placed or reserved pods, with their node indexes.
    used: BTreeMap<&'a ObjectKey, BTreeSet<usize>>,
    /// The available PVs assigned in this cycle.
    assigned_volumes: BTreeSet<&'a ObjectKey>,
    /// The PVCs that got a PV or a node in this cycle.
    decided_claims: BTreeSet<&'a ObjectKey>,
    /// The PVCs submitted for provisioning in this cycle, with their nodes.
    provisioning: Vec<(&'a Claim, &'a Node)>,
}

impl<'a> AssumedBindings<'a> {
    /// Records a pod's placement or reservation.
    pub(super) fn record_placement(&mut self, cache: &'a Cache, pod: &'a Pod, node: usize) {
        for claim in storage::claims_of(cache, pod) {
            self.used.entry(&claim.identity.key).or_default().insert(node);
        }
    }
}

/// The volume requirements of a pod.
pub(super) struct Volumes<'a> {
    /// A reason why the pod is unschedulable on every node.
    pub(super) blocking_error: Option<String>,
    requirements: Vec<ClaimRequirement<'a>>,
    /// Whether the space of volumes in the trash counts as used.
    pub(super) preserves_trash: bool,
}

struct ClaimRequirement<'a> {
    claim: &'a Claim,
    /// The nodes of other pods that use the PVC; empty if it is shareable.
    user_nodes: BTreeSet<&'a str>,
    state: State<'a>,
    /// The ReplicatedVolume behind the PVC, if it needs a replica on the pod's node.
    replicated_volume: Option<&'a ReplicatedVolume>,
}

enum State<'a> {
    /// The PVC is bound, or about to be bound, to this PV.
    Bound(&'a Volume),
    /// Provisioning has been requested on this node.
    Provisioning(&'a str),
    /// The PVC is waiting for a node to be chosen.
    Unbound(Box<AvailableStorage<'a>>),
}

/// The decision for an unbound PVC.
struct BindingChoice<'a> {
    claim: &'a Claim,
    /// An existing PV, or `None` to provision one.
    volume: Option<&'a Volume>,
}

/// A problem with one of a pod's PVCs that rules out every node.
#[derive(Debug, thiserror::Error)]
enum ClaimError<'a> {
    #[error("persistentvolumeclaim {0:?} not found")]
    NotFound(&'a str),
    #[error("persistentvolumeclaim {0:?} was not created for this pod")]
    NotOwned(&'a str),
    #[error("persistentvolumeclaim {0:?} is being deleted")]
    Terminating(&'a str),
    #[error("persistentvolumeclaim {0:?} {hold}", hold = restore_hold::EXPLANATION)]
    OnHold(&'a str),
    #[error("persistentvolumeclaim {0:?} has lost its volume")]
    VolumeLost(&'a str),
    #[error("pod has unbound immediate PersistentVolumeClaims")]
    UnboundImmediate,
}

/// The reason why a pod's volumes rule out one node.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("{}", self.as_str())]
enum VolumeConflict {
    /// A reason that `podium why` recognizes. It has no fields.
    Standard(NodeRejection<'static>),
    NoReplicaInSync,
    RejectedByDriver,
}

impl VolumeConflict {
    /// Returns the message without allocating, because a cycle checks thousands of nodes.
    fn as_str(self) -> &'static str {
        match self {
            Self::Standard(rejection) => rejection.template(),
            Self::NoReplicaInSync => "node(s) had no copy of a replicated volume that is in sync",
            Self::RejectedByDriver => {
                "node(s) could not provision a claim that its StorageClass's driver rejects"
            }
        }
    }
}

impl From<NodeRejection<'static>> for VolumeConflict {
    fn from(rejection: NodeRejection<'static>) -> Self {
        Self::Standard(rejection)
    }
}

/// The volume work required before a pod is bound.
#[derive(Default)]
pub(super) struct PreBind {
    pub(super) steps: Vec<Step>,
    /// Whether a volume has to be provisioned.
    pub(super) needs_provisioning: bool,
    /// The time until a node may be selected again after a provisioner failed.
    pub(super) backoff: Option<Duration>,
}

impl<'a> Volumes<'a> {
    pub(super) fn new(cache: &'a Cache, namespace: &str, spec: &Spec) -> Self {
        match spec
            .claims
            .iter()
            .map(|claim_use| resolve_claim(cache, namespace, claim_use))
            .collect()
        {
            Ok(requirements) => Self { blocking_error: None, requirements, preserves_trash: false },
            Err(error) => Self {
                blocking_error: Some(error.to_string()),
                requirements: Vec::new(),
                preserves_trash: false,
            },
        }
    }

    /// Ignores the replica locations of replicated volumes from now on.
    pub(super) fn ignore_replicas(&mut self) {
        for requirement in &mut self.requirements {
            requirement.replicated_volume = None;
        }
    }

    /// Whether all claims are bound.
    pub(super) fn are_ready(&self) -> bool {
        let is_ready = |requirement: &ClaimRequirement<'_>| {
            matches!(requirement.state, State::Bound(_)) && requirement.claim.phase == "Bound"
        };
        self.blocking_error.is_none() && self.requirements.iter().all(is_ready)
    }

    /// Whether the bound volumes allow a node, whichever pod uses them now. A replica can follow its pod.
    pub(super) fn are_accessible_from(&self, node_info: &NodeInfo) -> bool {
        let Some(node) = &node_info.node else { return false };
        self.requirements.iter().all(|requirement| match requirement.state {
            State::Bound(volume) => volume.is_accessible_from(node),
            State::Provisioning(_) | State::Unbound(_) => true,
        })
    }

    /// The node that a provisioner last rejected.
    pub(super) fn rejected_node(&self) -> Option<&'a str> {
        let mut unbound = self
            .requirements
            .iter()
            .filter(|requirement| matches!(requirement.state, State::Unbound(_)));
        let (node, _) =
            unbound.find_map(|requirement| requirement.claim.provisioning.tried.as_ref())?;
        Some(node)
    }

    /// The reason why the pod's volumes make a node infeasible, if they do.
    pub(super) fn rejection_reason(
        &self,
        candidates: &Candidates<'_>,
        node: usize,
    ) -> Option<&'static str> {
        if self.requirements.is_empty() {
            return self
                .blocking_error
                .is_some()
                .then_some("node(s) could not use the pod's PersistentVolumeClaims");
        }
        self.choose_bindings(candidates, node).err().map(VolumeConflict::as_str)
    }

    /// Checks all PVCs against a node, and decides how to bind those that are unbound.
    fn choose_bindings(
        &self,
        candidates: &Candidates<'_>,
        node_index: usize,
    ) -> Result<Vec<BindingChoice<'a>>, VolumeConflict> {
        let node_info = candidates.nodes[node_index].node_info;
        let assumed = &candidates.bindings;
        let node: &Node = node_info.node.as_ref().ok_or(NodeRejection::NotReady)?;
        let mut chosen: Vec<BindingChoice<'a>> = Vec::new();
        for ClaimRequirement { claim, user_nodes, state, replicated_volume } in &self.requirements {
            let is_used_here = user_nodes.contains(&*node_info.name);
            let lacks_replica = replicated_volume.is_some_and(|volume| {
                volume.in_sync().all(|copy| copy.node_name != *node_info.name)
            });
            // A node that has the volume open continues from the other replicas if its own fails.
            if lacks_replica && !is_used_here {
                return Err(VolumeConflict::NoReplicaInSync);
            }
            let assumed_nodes = assumed.used.get(&*claim.identity.key);
            if claim.is_for_one_pod() && (assumed_nodes.is_some() || !user_nodes.is_empty()) {
                return Err(NodeRejection::ReadWriteOncePod.into());
            }
            let is_used_elsewhere = assumed_nodes.is_some_and(|nodes| !nodes.contains(&node_index))
                || (!user_nodes.is_empty() && !is_used_here);
            let is_decided_in_cycle = || assumed.decided_claims.contains(&*claim.identity.key);
            match state {
                State::Bound(volume) if !volume.is_accessible_from(node) => {
                    return Err(NodeRejection::VolumeAffinity.into());
                }
                State::Bound(volume)
                    if is_used_elsewhere
                        && volume.unique_name.is_some()
                        && !volume.is_shared_by(claim) =>
                {
                    return Err(NodeRejection::ReadWriteOnce.into());
                }
                State::Bound(_) => {}
                State::Provisioning(selected) if *selected == &*node_info.name => {}
                State::Unbound(_) if is_decided_in_cycle() && !is_used_elsewhere => {}
                State::Unbound(storage) if !is_decided_in_cycle() => {
                    let trash_size = if self.preserves_trash {
                        measure_trash(candidates.cache, &node_info.name, storage.class)
                    } else {
                        Quantity::from_value(0)
                    };
                    let volume = storage.choose(claim, node, assumed, &chosen, trash_size)?;
                    chosen.push(BindingChoice { claim, volume });
                }
                State::Provisioning(_) | State::Unbound(_) => {
                    return Err(NodeRejection::ProvisionedElsewhere.into());
                }
            }
        }
        self.check_drivers(candidates, node_index, node_info)?;
        Ok(chosen)
    }

    /// Checks that the node has the CSI drivers and is within their volume limits.
    fn check_drivers(
        &self,
        candidates: &Candidates<'_>,
        node_index: usize,
        node_info: &NodeInfo,
    ) -> Result<(), VolumeConflict> {
        let cache = candidates.cache;
        let installed = cache
            .named::<NodeDrivers>("", &node_info.name)
            .map(|drivers| drivers.0.as_slice())
            .unwrap_or_default();
        let pod_claims = self.requirements.iter().map(|requirement| requirement.claim);
        for (driver, _) in pod_claims.clone().filter_map(|claim| driver_and_id(cache, claim)) {
            let Some((_, volume_limit)) = installed.iter().find(|(name, _)| name == driver) else {
                if cache.named::<Driver>("", driver).is_some_and(|driver| driver.required_on_node) {
                    return Err(NodeRejection::NoDriver.into());
                }
                continue;
            };
            let Some(limit) = *volume_limit else { continue };
            let find_volume_id = |claim| {
                let (claim_driver, id) = driver_and_id(cache, claim)?;
                (claim_driver == driver).then_some(id)
            };
            let placements = candidates
                .placements
                .iter()
                .filter(|(_, index)| *index == node_index)
                .map(|(pod, _)| *pod);
            let pods =
                node_info.pods().map(|pod| &**pod).filter(|pod| !pod.finished()).chain(placements);
            let node_claims = pods.flat_map(|pod| storage::claims_of(cache, pod));
            let mut volumes: BTreeSet<&str> = node_claims.filter_map(find_volume_id).collect();
            // Volumes of departed pods count until they are detached.
            let prefix = format!("kubernetes.io/csi/{driver}^");
            let listed = node_info.node.iter().flat_map(|node| storage::listed(node));
            volumes.extend(listed.filter(|name| name.starts_with(&prefix)));
            let count_without_pod = volumes.len();
            volumes.extend(pod_claims.clone().filter_map(find_volume_id));
            if volumes.len() > limit.max(count_without_pod) {
                return Err(NodeRejection::VolumeCount.into());
            }
        }
        Ok(())
    }

    /// Binds or provisions the pending PVCs on a candidate that has no [rejection reason](Self::rejection_reason).
    pub(super) fn prepare(
        &self,
        candidates: &mut Candidates<'a>,
        node_index: usize,
        now: Now,
    ) -> PreBind {
        let needs_provisioning = self
            .requirements
            .iter()
            .any(|requirement| matches!(requirement.state, State::Provisioning(_)));
        let mut preparation = PreBind { needs_provisioning, ..PreBind::default() };
        let node_info = candidates.nodes[node_index].node_info;
        let Ok(chosen) = self.choose_bindings(candidates, node_index) else { return preparation };
        let Some(node) = &node_info.node else { return preparation };
        preparation.backoff =
            chosen.iter().filter_map(|choice| choice.claim.selection_backoff(now)).max();
        if preparation.backoff.is_some() {
            return preparation;
        }
        let assumed = &mut candidates.bindings;
        for BindingChoice { claim, volume } in chosen {
            assumed.decided_claims.insert(&claim.identity.key);
            if let Some(volume) = volume {
                assumed.assigned_volumes.insert(&volume.identity.key);
                preparation.steps.push(volume.bind_to(claim));
            } else {
                assumed.provisioning.push((claim, node));
                preparation.needs_provisioning = true;
                preparation.steps.push(claim.select(&node_info.name, now));
            }
        }
        preparation
    }
}

/// Looks up a pod's PVC and determines how it restricts the pod's node.
fn resolve_claim<'a, 'u>(
    cache: &'a Cache,
    namespace: &str,
    claim_use: &'u ClaimUse,
) -> Result<ClaimRequirement<'a>, ClaimError<'u>> {
    let name = claim_use.name.as_str();
    let claim: &Claim = cache.named::<Claim>(namespace, name).ok_or(ClaimError::NotFound(name))?;
    if !claim.satisfies(claim_use) {
        return Err(ClaimError::NotOwned(name));
    }
    if claim.identity.terminating {
        return Err(ClaimError::Terminating(name));
    }
    let volume = if claim.volume.is_some() { claim.bound(cache) } else { claim.reserved(cache) };
    if volume.is_some_and(|volume| volume.is_on_hold) {
        return Err(ClaimError::OnHold(name));
    }
    let delayed_class =
        claim.class(cache).filter(|class| class.waits_for_consumer && claim.volume.is_none());
    let state = match (volume, delayed_class, &claim.provisioning.node) {
        (Some(volume), ..) => State::Bound(volume),
        (None, Some(_), Some(node)) => State::Provisioning(node),
        (None, Some(class), None) => {
            State::Unbound(Box::new(AvailableStorage::new(cache, claim, class)))
        }
        (None, None, _) if claim.completed => return Err(ClaimError::VolumeLost(name)),
        (None, None, _) => return Err(ClaimError::UnboundImmediate),
    };
    let replicated_volume = match volume {
        Some(volume) if replicated::is_replicated(volume) => {
            Some(replicated::record_of(cache, volume).ok_or(ClaimError::VolumeLost(name))?)
        }
        Some(_) | None => None,
    };
    let is_shared = volume.is_some_and(|volume| volume.is_shared_by(claim));
    let user_nodes = if is_shared { BTreeSet::new() } else { find_user_nodes(cache, claim) };
    let replicated_volume = replicated_volume.filter(|_| !is_shared);
    Ok(ClaimRequirement { claim, user_nodes, state, replicated_volume })
}

/// Returns the nodes on which a pod may still be using the PVC.
fn find_user_nodes<'a>(cache: &'a Cache, claim: &'a Claim) -> BTreeSet<&'a str> {
    storage::users(cache, claim)
        .filter(|pod| !pod.finished())
        .filter(|pod| !storage::is_out_of_service(cache.node(&pod.node).map(|node| &**node)))
        .map(|pod| &*pod.node)
        .collect()
}

/// The driver and unique ID of a PVC's volume, even before it is provisioned.
fn driver_and_id<'a>(cache: &'a Cache, claim: &'a Claim) -> Option<(&'a str, &'a str)> {
    match claim.bound(cache) {
        Some(volume) => Some((&volume.csi.as_ref()?.0, volume.unique_name.as_ref()?)),
        None => Some((claim.class(cache)?.provisioner.as_ref()?, &claim.identity.uid)),
    }
}

/// Whether a change may make a pending pod with PVCs schedulable.
pub(super) fn may_unblock_pods(cache: &Cache, change: &Change) -> bool {
    let affects_storage = change.versions().next().is_some_and(|object| match &object.view {
        TypedView::Claim(_) | TypedView::Volume(_) | TypedView::Class(_) => true,
        TypedView::Driver(_) | TypedView::NodeDrivers(_) | TypedView::Capacity(_) => true,
        TypedView::ReplicatedVolume(_) => replicated::sync_changed(change),
        TypedView::Node(node) => storage::listed(node).next().is_some(),
        TypedView::Pod(pod) => !pod.spec.claims.is_empty() && pod.terminating(),
        _ => false,
    });
    affects_storage && cache.pending_queues().any(|(_, spec, _)| !spec.claims.is_empty())
}
