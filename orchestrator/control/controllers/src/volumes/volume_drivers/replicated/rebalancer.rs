//! Volume replica rebalancer: spreads replicas over new or recovered zones and machines.
//!
//! Only one replica in the cluster moves at a time, and only while no replica is being rebuilt. A move must either
//! spread the volume over more zones, or keep the number of zones and go to a machine with at least two fewer replicas.
//! Every move is thus an improvement, so rebalancing terminates. The replica on the node of the volume's pod is never
//! moved. If a pod has several volumes, their replicas move only to gain a zone, because the pod needs them on the same
//! node. A volume's only replica stays too, because its owner has chosen the machine that the data depends on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::replicated_volume::{CopyOrder, ReplicatedVolume};
use podium_types::{Now, ObjectKey};

use super::placement::{count_replicas, list_rebuilds, zone};
use super::replicas::{VolumeSync, family};
use super::{available_replicas, placement_changed};
use crate::cache::{Cache, Change, NodeInfo, ZONE};
use crate::controller::Controller;
use crate::machines::node_lifecycle::condition;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::remaining_delay;

/// The time a machine must stay Ready before it receives replicas, since it may fail again.
const PROBATION: Duration = Duration::from_secs(300);
/// The number of least-loaded candidates per zone. The least loaded one may already have a replica or lack space.
const CANDIDATES_PER_ZONE: usize = 4;

#[derive(Debug, Clone, Copy, Default)]
pub struct ReplicaRebalancer;

impl Controller for ReplicaRebalancer {
    fn name(&self) -> &'static str {
        "replica-leveller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let [before, after] = [change.before::<ReplicatedVolume>(), change.after()]
            .map(|side| side.map(|volume| (volume.spec.copies.len(), is_at_rest(cache, volume))));
        let is_relevant = before != after
            || (placement_changed(change) && cache.all::<ReplicatedVolume>().next().is_some());
        if is_relevant { vec![family()] } else { Vec::new() }
    }

    fn plan(&self, cache: &Cache, _: &ObjectKey, now: Now) -> Plan {
        let mut plan = Plan::nothing();
        let is_any_changing = list_volumes(cache).any(|(_, volume)| {
            list_rebuilds(cache, volume).next().is_some() || has_surplus(cache, volume)
        });
        if is_any_changing {
            return plan;
        }
        let targets = list_targets(cache, now, &mut plan);
        let mut at_rest = list_volumes(cache)
            .filter(|(_, volume)| volume.spec.replicas > 1 && is_at_rest(cache, volume));
        at_rest.find_map(|volume| find_move(cache, volume, &targets, now)).unwrap_or(plan)
    }

    fn scan_size(&self, cache: &Cache, _: &ObjectKey) -> usize {
        cache.nodes().len() + cache.all::<ReplicatedVolume>().count()
    }
}

fn list_volumes(cache: &Cache) -> impl Iterator<Item = (&Object, &ReplicatedVolume)> {
    let objects = cache.list(&ReplicatedVolume::RESOURCE);
    objects.filter_map(|object| Some((object, &**ReplicatedVolume::from_view(&object.view)?)))
}

/// Whether a volume has exactly its desired replicas, all in sync on available machines.
fn is_at_rest(cache: &Cache, volume: &ReplicatedVolume) -> bool {
    let spec = &volume.spec;
    let desired = spec.replicas as usize;
    spec.copies.len() == desired
        && available_replicas(cache, volume).count() == desired
        && spec.made_for.is_empty()
}

/// Whether a volume has a surplus replica that is about to be removed but would still be counted.
fn has_surplus(cache: &Cache, volume: &ReplicatedVolume) -> bool {
    available_replicas(cache, volume).count() > volume.spec.replicas as usize
}

/// Lists the machines that may receive a replica, as `(replica count, node)`, least loaded first.
///
/// Each zone contributes only its [`CANDIDATES_PER_ZONE`] least loaded machines, which bounds the search for a move. A
/// machine that has been Ready for less than [`PROBATION`] is left out, and `plan` is requeued for the end of that
/// time.
fn list_targets<'a>(cache: &'a Cache, now: Now, plan: &mut Plan) -> Vec<(usize, &'a NodeInfo)> {
    let mut nodes_by_zone: BTreeMap<Option<&str>, Vec<(usize, &NodeInfo)>> = BTreeMap::new();
    for (_, node_info) in cache.nodes().all().filter(|(_, node_info)| node_info.is_schedulable) {
        if let Some(node) = node_info.node.as_deref()
            && let Some(remaining) = remaining_probation(node, now)
        {
            plan.wake(remaining);
            continue;
        }
        let replica_count = count_replicas(cache, &node_info.name);
        nodes_by_zone.entry(node_info.label(ZONE)).or_default().push((replica_count, node_info));
    }
    let mut targets = Vec::new();
    for mut nodes in nodes_by_zone.into_values() {
        nodes.sort_by_key(|(replica_count, _)| *replica_count);
        targets.extend(nodes.into_iter().take(CANDIDATES_PER_ZONE));
    }
    targets.sort_by_key(|(replica_count, _)| *replica_count);
    targets
}

/// Returns the time until a node has been Ready for [`PROBATION`], if that is still ahead.
fn remaining_probation(node: &Node, now: Now) -> Option<Duration> {
    remaining_delay(PROBATION, condition::ready(node)?.last_transition_time.as_ref()?.0, now)
}

/// Returns the plan that moves a replica to one of `targets` (replica count and node), if that spreads the volume over
/// more zones, or evens the load without losing a zone.
fn find_move<'a>(
    cache: &'a Cache,
    (object, volume): (&'a Object, &'a ReplicatedVolume),
    targets: &[(usize, &NodeInfo)],
    now: Now,
) -> Option<Plan> {
    let sync = VolumeSync::new(cache, object, volume, now);
    let constraints = &sync.constraints;
    let movable =
        volume.spec.members().filter(|copy| !sync.pinned.contains(&copy.node_name.as_str()));
    for source in movable {
        let zones_before = count_zones_after_move(cache, volume, source, &source.node_name);
        let source_load = count_replicas(cache, &source.node_name);
        for (target_load, target) in
            targets.iter().filter(|(_, target)| volume.spec.copy_on(&target.name).is_none())
        {
            let zones_after = count_zones_after_move(cache, volume, source, &target.name);
            let evens_load = target_load + 2 <= source_load
                && constraints.siblings.is_empty()
                && constraints.score(&target.name, &[]).admits_pod;
            let is_improvement =
                zones_after > zones_before || (zones_after == zones_before && evens_load);
            if is_improvement
                && constraints.allows(target)
                && constraints.fits_beside_trash(&target.name)
            {
                let cause = format!("rebalancing away from {}", source.node_name);
                return sync.add(&target.name, Some(source.id), &cause);
            }
        }
    }
    None
}

/// Counts a volume's zones if the replica `moved` were on the node `target`. A machine without a zone label counts as
/// its own zone.
fn count_zones_after_move(
    cache: &Cache,
    volume: &ReplicatedVolume,
    moved: &CopyOrder,
    target: &str,
) -> usize {
    let others = volume.spec.members().filter(|copy| copy.id != moved.id);
    let nodes = others.map(|copy| copy.node_name.as_str()).chain([target]);
    nodes.map(|node| zone(cache, node).ok_or(node)).collect::<BTreeSet<_>>().len()
}
