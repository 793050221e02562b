//! Volume replica rebalancer: spreads replicas over new or recovered zones and machines.
//!
//! Only one replica in the cluster moves at a time, and only while no replica is being rebuilt. A move must either spread the volume over
//! more zones, or keep the number of zones and go to a machine with at least two fewer replicas. Every move is thus an improvement, so
//! rebalancing terminates. The replica on the node of the volume's pod is never moved. If a pod has several volumes, their replicas move
//! only to gain a zone, because the pod needs them on the same node.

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
        let shape = |it: &ReplicatedVolume| (it.spec.copies.len(), is_at_rest(cache, it));
        let [before, after] =
            [change.before::<ReplicatedVolume>(), change.after()].map(|it| it.map(|it| shape(it)));
        let matters = before != after
            || (placement_changed(change) && cache.all::<ReplicatedVolume>().next().is_some());
        matters.then(family).into_iter().collect()
    }

    fn plan(&self, cache: &Cache, _: &ObjectKey, now: Now) -> Plan {
        let all = || {
            let objects = cache.of(&ReplicatedVolume::RESOURCE);
            objects.filter_map(|it| Some((it, &**ReplicatedVolume::of(&it.view)?)))
        };
        let mut plan = Plan::nothing();
        if all().any(|(_, it)| list_rebuilds(cache, it).next().is_some() || has_surplus(cache, it))
        {
            return plan;
        }
        let targets = targets(cache, now, &mut plan);
        let mut resting = all().filter(|(_, volume)| is_at_rest(cache, volume));
        resting.find_map(|volume| find_move(cache, volume, &targets, now)).unwrap_or(plan)
    }

    fn scan_size(&self, cache: &Cache, _: &ObjectKey) -> usize {
        cache.nodes().len() + cache.all::<ReplicatedVolume>().count()
    }
}

/// Whether a volume has exactly its desired replicas, all in sync on available machines.
fn is_at_rest(cache: &Cache, volume: &ReplicatedVolume) -> bool {
    let spec = &volume.spec;
    [spec.copies.len(), available_replicas(cache, volume).count()] == [spec.replicas as usize; 2]
        && spec.made_for.is_empty()
}

/// Whether a volume has a surplus replica that is about to be removed but would still be counted.
fn has_surplus(cache: &Cache, volume: &ReplicatedVolume) -> bool {
    available_replicas(cache, volume).count() > volume.spec.replicas as usize
}

/// The candidate machines with their replica counts, least loaded first.
fn targets<'a>(cache: &'a Cache, now: Now, plan: &mut Plan) -> Vec<(usize, &'a NodeInfo)> {
    let mut zones: BTreeMap<Option<&str>, Vec<(usize, &NodeInfo)>> = BTreeMap::new();
    for (_, node_info) in cache.nodes().all().filter(|(_, node_info)| node_info.open) {
        match node_info.node.as_deref().and_then(|node| on_probation(node, now)) {
            Some(rest) => plan.wake(rest),
            None => {
                zones
                    .entry(node_info.label(ZONE))
                    .or_default()
                    .push((count_replicas(cache, &node_info.name), node_info));
            }
        }
    }
    let emptiest = zones.into_values().flat_map(|mut books| {
        books.sort_by_key(|(copies, _)| *copies);
        books.into_iter().take(CANDIDATES_PER_ZONE)
    });
    let mut all: Vec<_> = emptiest.collect();
    all.sort_by_key(|(copies, _)| *copies);
    all
}

fn on_probation(node: &Node, now: Now) -> Option<Duration> {
    remaining_delay(PROBATION, condition::ready(node)?.last_transition_time.as_ref()?.0, now)
}

/// Returns a move that improves the volume's spread, if any.
fn find_move<'a>(
    cache: &'a Cache,
    (object, volume): (&'a Object, &'a ReplicatedVolume),
    targets: &[(usize, &NodeInfo)],
    now: Now,
) -> Option<Plan> {
    let case = VolumeSync::new(cache, object, volume, now);
    // A machine without a zone label counts as its own zone.
    let zones = |from: &CopyOrder, to: &str| {
        let others = volume.spec.members().filter(|it| it.id != from.id);
        let nodes = others.map(|it| it.node_name.as_str()).chain([to]);
        nodes.map(|node| zone(cache, node).ok_or(node)).collect::<BTreeSet<_>>().len()
    };
    let suits = |node: &str| case.wants.score(node, &[]).admits_pod;
    let movable = volume.spec.members().filter(|it| !case.pinned.contains(&it.node_name.as_str()));
    for from in movable {
        let (before, source_load) =
            (zones(from, &from.node_name), count_replicas(cache, &from.node_name));
        for (copies, to) in targets.iter().filter(|(_, to)| volume.spec.copy_on(&to.name).is_none())
        {
            let after = zones(from, &to.name);
            let evens =
                copies + 2 <= source_load && case.wants.siblings.is_empty() && suits(&to.name);
            if (after > before || (after == before && evens))
                && case.wants.allows(to)
                && case.wants.spares_trash(&to.name)
            {
                let why = format!("rebalancing away from {}", from.node_name);
                return case.add(&to.name, Some(from.id), &why);
            }
        }
    }
    None
}
