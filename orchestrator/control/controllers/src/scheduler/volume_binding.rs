//! Volume-aware scheduling (the counterpart of kube-scheduler's VolumeBinding, VolumeRestrictions and NodeVolumeLimits plugins).
//!
//! A bound PVC restricts the pod to nodes that can access the PV and, if single-writer, to the node of the pods already using it. A
//! replicated volume is accessible on nodes with an in-sync replica. For a WaitForFirstConsumer PVC, the node is chosen together with the
//! volume: an available PV, or a new one requested through `selected-node`. The pod is bound once all its PVCs are; until then each cycle
//! picks the same node and reserves its capacity.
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
    given: BTreeSet<&'a ObjectKey>,
    /// The PVCs that got a PV or a node in this cycle.
    served: BTreeSet<&'a ObjectKey>,
    /// The PVCs submitted for provisioning in this cycle, with their nodes.
    asked: Vec<(&'a Claim, &'a Node)>,
}

impl<'a> AssumedBindings<'a> {
    /// Records a pod's placement or reservation.
    pub(super) fn enter(&mut self, cache: &'a Cache, pod: &'a Pod, node: usize) {
        for claim in storage::claims_of(cache, pod) {
            self.used.entry(&claim.head.key).or_default().insert(node);
        }
    }
}

/// The volume requirements of a pod.
pub(super) struct Volumes<'a> {
    /// A reason why the pod is unschedulable on every node.
    pub(super) obstacle: Option<String>,
    needs: Vec<ClaimRequirement<'a>>,
    /// Whether the space of volumes in the trash counts as used.
    pub(super) spares_trash: bool,
}

struct ClaimRequirement<'a> {
    claim: &'a Claim,
    /// The nodes of other pods that use the PVC; empty if it is shareable.
    holders: BTreeSet<&'a str>,
    state: State<'a>,
    /// The ReplicatedVolume behind the PVC, if the volume is replicated.
    copies: Option<&'a ReplicatedVolume>,
}

enum State<'a> {
    /// The PVC is bound, or about to be bound, to this PV.
    Has(&'a Volume),
    /// Provisioning has been requested on this node.
    Asked(&'a str),
    /// The PVC is waiting for a node to be chosen.
    Open(Box<AvailableStorage<'a>>),
}

/// The decision for an unbound PVC: an existing PV, or `None` to provision one.
type BindingChoice<'a> = (&'a Claim, Option<&'a Volume>);

/// The volume work required before a pod is bound.
#[derive(Default)]
pub(super) struct PreBind {
    pub(super) steps: Vec<Step>,
    /// Whether a volume has to be provisioned.
    pub(super) needs_provisioning: bool,
    pub(super) rest: Option<Duration>,
}

impl<'a> Volumes<'a> {
    pub(super) fn new(cache: &'a Cache, namespace: &str, spec: &Spec) -> Self {
        match spec.claims.iter().map(|wanted| need(cache, namespace, wanted)).collect() {
            Ok(needs) => Self { obstacle: None, needs, spares_trash: false },
            Err(obstacle) => {
                Self { obstacle: Some(obstacle), needs: Vec::new(), spares_trash: false }
            }
        }
    }

    /// Ignores the replica locations of replicated volumes from now on.
    pub(super) fn ignore_replicas(&mut self) {
        self.needs.iter_mut().for_each(|need| need.copies = None);
    }

    /// Whether all claims are bound.
    pub(super) fn are_ready(&self) -> bool {
        let is_ready = |it: &ClaimRequirement<'_>| {
            matches!(it.state, State::Has(_)) && it.claim.phase == "Bound"
        };
        self.obstacle.is_none() && self.needs.iter().all(is_ready)
    }

    /// The node that a provisioner last rejected.
    pub(super) fn rejected_node(&self) -> Option<&'a str> {
        let mut open = self.needs.iter().filter(|need| matches!(need.state, State::Open(_)));
        open.find_map(|need| need.claim.provisioning.tried.as_ref()).map(|(node, _)| node.as_str())
    }

    /// The reason why the pod's volumes make a node infeasible, if they do.
    pub(super) fn objection(
        &self,
        candidates: &Candidates<'_>,
        node: usize,
    ) -> Option<&'static str> {
        if self.needs.is_empty() {
            return self
                .obstacle
                .as_ref()
                .map(|_| "node(s) could not use the pod's PersistentVolumeClaims");
        }
        self.choose(candidates, node).err()
    }

    fn choose(
        &self,
        candidates: &Candidates<'_>,
        place: usize,
    ) -> Result<Vec<BindingChoice<'a>>, &'static str> {
        let (node_info, promises) = (candidates.nodes[place].node_info, &candidates.promises);
        let node: &Node = node_info.node.as_ref().ok_or(NodeRejection::NotReady.template())?;
        let mut chosen: Vec<BindingChoice<'a>> = Vec::new();
        for ClaimRequirement { claim, holders, state, copies } in &self.needs {
            // A node that has the volume open continues from the other replicas if its own fails.
            if copies.is_some_and(|it| it.in_sync().all(|copy| copy.node_name != *node_info.name))
                && !holders.contains(&*node_info.name)
            {
                return Err("node(s) had no copy of a replicated volume that is in sync");
            }
            let placed = promises.used.get(&*claim.head.key);
            if claim.is_for_one_pod() && (placed.is_some() || !holders.is_empty()) {
                return Err(NodeRejection::ReadWriteOncePod.template());
            }
            let is_elsewhere = placed.is_some_and(|nodes| !nodes.contains(&place))
                || !(holders.is_empty() || holders.contains(&*node_info.name));
            match state {
                State::Has(volume) if !volume.reaches(node) => {
                    return Err(NodeRejection::VolumeAffinity.template());
                }
                State::Has(it)
                    if is_elsewhere && it.unique_name.is_some() && !it.is_shared_by(claim) =>
                {
                    return Err(NodeRejection::ReadWriteOnce.template());
                }
                State::Has(_) => {}
                State::Asked(selected) if *selected == &*node_info.name => {}
                State::Open(_) if promises.served.contains(&*claim.head.key) && !is_elsewhere => {}
                State::Open(offers) if !promises.served.contains(&*claim.head.key) => {
                    let withheld = if self.spares_trash {
                        measure_trash(candidates.cache, &node_info.name, offers.class)
                    } else {
                        Quantity::from_value(0)
                    };
                    let choice = offers.choose(claim, node, promises, &chosen, withheld)?;
                    chosen.push((claim, choice));
                }
                State::Asked(_) | State::Open(_) => {
                    return Err(NodeRejection::ProvisionedElsewhere.template());
                }
            }
        }
        self.by_drivers(candidates, place, node_info)?;
        Ok(chosen)
    }

    /// Checks that the node has the CSI drivers and is within their volume limits.
    fn by_drivers(
        &self,
        candidates: &Candidates<'_>,
        place: usize,
        node_info: &NodeInfo,
    ) -> Result<(), &'static str> {
        let cache = candidates.cache;
        let there = cache
            .named::<NodeDrivers>("", &node_info.name)
            .map(|it| it.0.as_slice())
            .unwrap_or_default();
        for (driver, _) in self.needs.iter().filter_map(|need| driver_and_id(cache, need.claim)) {
            let most = match there.iter().find(|(name, _)| name == driver) {
                None if cache.named::<Driver>("", driver).is_some_and(|it| it.required_on_node) => {
                    return Err(NodeRejection::NoDriver.template());
                }
                None | Some((_, None)) => continue,
                Some((_, Some(most))) => *most,
            };
            let is_its = |(of, volume)| (of == driver).then_some(volume);
            let arrivals = candidates.arrivals.iter().filter(|it| it.1 == place).map(|it| it.0);
            let pods =
                node_info.pods().map(|pod| &**pod).filter(|pod| !pod.finished()).chain(arrivals);
            let claims = pods.flat_map(|pod| storage::claims_of(cache, pod));
            let mut volumes: BTreeSet<&str> =
                claims.filter_map(|it| is_its(driver_and_id(cache, it)?)).collect();
            // Volumes of departed pods count until they are detached.
            let prefix = format!("kubernetes.io/csi/{driver}^");
            let listed = node_info.node.iter().flat_map(|node| storage::listed(node));
            volumes.extend(listed.filter(|name| name.starts_with(&prefix)));
            let before = volumes.len();
            volumes.extend(
                self.needs.iter().filter_map(|need| is_its(driver_and_id(cache, need.claim)?)),
            );
            if volumes.len() > most.max(before) {
                return Err(NodeRejection::VolumeCount.template());
            }
        }
        Ok(())
    }

    /// Binds or provisions the pending PVCs on a candidate that has no [objection](Self::objection).
    pub(super) fn prepare(
        &self,
        candidates: &mut Candidates<'a>,
        place: usize,
        now: Now,
    ) -> PreBind {
        let needs_provisioning =
            self.needs.iter().any(|need| matches!(need.state, State::Asked(_)));
        let mut preparation = PreBind { needs_provisioning, ..PreBind::default() };
        let node_info = candidates.nodes[place].node_info;
        let (Ok(chosen), Some(node)) = (self.choose(candidates, place), &node_info.node) else {
            return preparation;
        };
        preparation.rest = chosen.iter().filter_map(|(claim, _)| claim.pause(now)).max();
        if preparation.rest.is_some() {
            return preparation;
        }
        let promises = &mut candidates.promises;
        for (claim, volume) in chosen {
            promises.served.insert(&claim.head.key);
            if let Some(volume) = volume {
                promises.given.insert(&volume.head.key);
                preparation.steps.push(volume.bind_to(claim));
            } else {
                promises.asked.push((claim, node));
                preparation.needs_provisioning = true;
                preparation.steps.push(claim.select(&node_info.name, now));
            }
        }
        preparation
    }
}

fn need<'a>(
    cache: &'a Cache,
    namespace: &str,
    wanted: &ClaimUse,
) -> Result<ClaimRequirement<'a>, String> {
    let describe = |what: &str| format!("persistentvolumeclaim {:?} {what}", wanted.name);
    let claim: &Claim =
        cache.named::<Claim>(namespace, &wanted.name).ok_or_else(|| describe("not found"))?;
    if !claim.serves(wanted) {
        return Err(describe("was not created for this pod"));
    }
    if claim.head.terminating {
        return Err(describe("is being deleted"));
    }
    let volume = if claim.volume.is_some() { claim.bound(cache) } else { claim.reserved(cache) };
    if volume.is_some_and(|it| it.is_on_hold) {
        return Err(describe(restore_hold::EXPLANATION));
    }
    let waiting = claim.class(cache).filter(|class| class.waits && claim.volume.is_none());
    let state = match (volume, waiting, &claim.provisioning.node) {
        (Some(volume), ..) => State::Has(volume),
        (None, Some(_), Some(node)) => State::Asked(node),
        (None, Some(class), None) => {
            State::Open(Box::new(AvailableStorage::new(cache, claim, class)))
        }
        (None, None, _) if claim.completed => return Err(describe("has lost its volume")),
        (None, None, _) => {
            return Err("pod has unbound immediate PersistentVolumeClaims".to_owned());
        }
    };
    let copies = volume.filter(|it| replicated::is_replicated(it));
    let copies = copies
        .map(|it| replicated::record_of(cache, it).ok_or_else(|| describe("has lost its volume")));
    let copies = copies.transpose()?;
    if volume.is_some_and(|it| it.is_shared_by(claim)) {
        return Ok(ClaimRequirement { claim, holders: BTreeSet::new(), state, copies });
    }
    let is_on = |pod: &&Pod| {
        !pod.finished() && !storage::is_out_of_service(cache.node(&pod.node).map(|it| &**it))
    };
    let holders = storage::users(cache, claim).filter(is_on).map(|pod| &*pod.node).collect();
    Ok(ClaimRequirement { claim, holders, state, copies })
}

/// The driver and unique ID of a PVC's volume, even before it is provisioned.
fn driver_and_id<'a>(cache: &'a Cache, claim: &'a Claim) -> Option<(&'a str, &'a str)> {
    match claim.bound(cache) {
        Some(volume) => Some((&volume.csi.as_ref()?.0, volume.unique_name.as_ref()?)),
        None => Some((claim.class(cache)?.provisioner.as_ref()?, &claim.head.uid)),
    }
}

/// Whether a change may make a pending pod with PVCs schedulable.
pub(super) fn matters(cache: &Cache, change: &Change) -> bool {
    let is_of_storage = change.sides().next().is_some_and(|object| match &object.view {
        TypedView::Claim(_) | TypedView::Volume(_) | TypedView::Class(_) => true,
        TypedView::Driver(_) | TypedView::NodeDrivers(_) | TypedView::Capacity(_) => true,
        TypedView::ReplicatedVolume(_) => replicated::sync_changed(change),
        TypedView::Node(node) => storage::listed(node).next().is_some(),
        TypedView::Pod(pod) => !pod.spec.claims.is_empty() && pod.terminating(),
        _ => false,
    });
    is_of_storage && cache.waiting().any(|(_, spec, _)| !spec.claims.is_empty())
}
