//! Spreads copies again over zones and machines that have come, or come back.
//!
//! One copy of the cluster is moved at a time, and only while no other is being filled. It is moved if its volume is then in more zones;
//! or in as many, and its machine has at least two copies more than the other. Both only go one way, so it ends. The copy under a pod
//! stays, and those of a pod with several volumes are moved for zones alone: apart from each other they are of no use to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::replicated_volume::{CopyOrder, ReplicatedVolume};
use podium_types::{Now, ObjectKey};

use super::placement::{filling, load, zone};
use super::replicas::{VolumeSync, family};
use super::{living, place_changed};
use crate::cache::{Cache, Change, NodeInfo, ZONE};
use crate::controller::Controller;
use crate::node_lifecycle::condition;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::rest_of;

/// A machine that has failed once may again: it has to stay ready for so long first.
const PROBATION: Duration = Duration::from_secs(300);
/// Of each zone, so many of the machines with the fewest copies are thought of. The very first may have a copy already, or no room.
const EMPTIEST: usize = 4;

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReplicaRebalancer;

impl Controller for ReplicaRebalancer {
    fn name(&self) -> &'static str {
        "replica-leveller"
    }

    fn keys_for(&self, world: &Cache, change: &Change) -> Vec<ObjectKey> {
        let shape = |it: &ReplicatedVolume| (it.spec.copies.len(), is_at_rest(world, it));
        let [before, after] =
            [change.before::<ReplicatedVolume>(), change.after()].map(|it| it.map(|it| shape(it)));
        let matters = before != after
            || (place_changed(change) && world.all::<ReplicatedVolume>().next().is_some());
        matters.then(family).into_iter().collect()
    }

    fn plan(&self, world: &Cache, _: &ObjectKey, now: Now) -> Plan {
        let all = || {
            let objects = world.of(&ReplicatedVolume::RESOURCE);
            objects.filter_map(|it| Some((it, &**ReplicatedVolume::of(&it.view)?)))
        };
        let mut plan = Plan::nothing();
        if all().any(|(_, it)| filling(world, it).next().is_some() || has_surplus(world, it)) {
            return plan;
        }
        let targets = targets(world, now, &mut plan);
        let mut resting = all().filter(|(_, volume)| is_at_rest(world, volume));
        resting.find_map(|volume| better(world, volume, &targets, now)).unwrap_or(plan)
    }

    fn breadth(&self, world: &Cache, _: &ObjectKey) -> usize {
        world.nodes().len() + world.all::<ReplicatedVolume>().count()
    }
}

/// Whether it has as many copies as it should, all in sync on machines that are there, and no others.
fn is_at_rest(world: &Cache, volume: &ReplicatedVolume) -> bool {
    let spec = &volume.spec;
    [spec.copies.len(), living(world, volume).count()] == [spec.replicas as usize; 2]
        && spec.made_for.is_empty()
}

/// Whether one of its copies is about to go, and would be counted though.
fn has_surplus(world: &Cache, volume: &ReplicatedVolume) -> bool {
    living(world, volume).count() > volume.spec.replicas as usize
}

/// The machines that copies may be moved to, the emptiest first, each with how many it has.
fn targets<'a>(world: &'a Cache, now: Now, plan: &mut Plan) -> Vec<(usize, &'a NodeInfo)> {
    let mut zones: BTreeMap<Option<&str>, Vec<(usize, &NodeInfo)>> = BTreeMap::new();
    for (_, book) in world.nodes().all().filter(|(_, book)| book.open) {
        match book.node.as_deref().and_then(|node| on_probation(node, now)) {
            Some(rest) => plan.wake(rest),
            None => {
                zones.entry(book.label(ZONE)).or_default().push((load(world, &book.name), book));
            }
        }
    }
    let emptiest = zones.into_values().flat_map(|mut books| {
        books.sort_by_key(|(copies, _)| *copies);
        books.into_iter().take(EMPTIEST)
    });
    let mut all: Vec<_> = emptiest.collect();
    all.sort_by_key(|(copies, _)| *copies);
    all
}

fn on_probation(node: &Node, now: Now) -> Option<Duration> {
    rest_of(PROBATION, condition::ready(node)?.last_transition_time.as_ref()?.0, now)
}

/// The move that would do a volume good, if one would.
fn better<'a>(
    world: &'a Cache,
    (object, volume): (&'a Object, &'a ReplicatedVolume),
    targets: &[(usize, &NodeInfo)],
    now: Now,
) -> Option<Plan> {
    let case = VolumeSync::new(world, object, volume, now);
    // A machine that names no zone is one by itself.
    let zones = |from: &CopyOrder, to: &str| {
        let others = volume.spec.members().filter(|it| it.id != from.id);
        let nodes = others.map(|it| it.node_name.as_str()).chain([to]);
        nodes.map(|node| zone(world, node).ok_or(node)).collect::<BTreeSet<_>>().len()
    };
    let suits = |node: &str| case.wants.merit(node, &[]).1;
    let movable = volume.spec.members().filter(|it| !case.pinned.contains(&it.node_name.as_str()));
    for from in movable {
        let (before, crowd) = (zones(from, &from.node_name), load(world, &from.node_name));
        for (copies, to) in targets.iter().filter(|(_, to)| volume.spec.copy_on(&to.name).is_none())
        {
            let after = zones(from, &to.name);
            let evens = copies + 2 <= crowd && case.wants.siblings.is_empty() && suits(&to.name);
            if (after > before || (after == before && evens)) && case.wants.allows(to) {
                let why = format!("it spreads copies better than the one on {}", from.node_name);
                return case.add(&to.name, Some(from.id), &why);
            }
        }
    }
    None
}
