//! Ranks machines for the replicas of a replicated volume. The same ranking decides where to add a replica and which
//! surplus replica to remove.
//!
//! In order of priority, it prefers a machine that is in a zone without another replica, that can run the volume's
//! pods, that holds those pods' other volumes (a pod needs all its volumes on one node), and that has the fewest
//! replicas.

use std::cmp::Reverse;

use podium_types::kinds::podium::replicated_volume::{CopyOrder, FIRST_COPY, ReplicatedVolume};
use podium_types::{Machine, Quantity};

use super::{
    available_replicas, claim_of, is_node_available, is_shared, name_of, pods_of, volumes_of_pod,
    volumes_on_node,
};
use crate::cache::{Cache, NodeInfo, ZONE};
use crate::pod::Pod;
use crate::scheduler::filter;
use crate::volumes::storage::{Claim, Class};
use crate::volumes::volume_drivers::{bytes, capacity, trash, volumes_of};

/// Maximum concurrent rebuilds to or from one machine. More would starve its pods of disk and network bandwidth.
const MAX_CONCURRENT_REBUILDS: usize = 2;

/// The placement requirements of one volume.
pub(super) struct PlacementConstraints<'a> {
    cache: &'a Cache,
    /// `None` if the StorageClass has been deleted.
    pub(super) class: Option<&'a Class>,
    pub(super) disk: &'a str,
    bytes: u64,
    /// The pods that need a replica on their node.
    pub(super) pods: Vec<&'a Pod>,
    /// The other replicated volumes of the pods that use this volume.
    pub(super) siblings: Vec<&'a ReplicatedVolume>,
}

/// A node's score for a replica. The fields are in order of significance, and a greater score is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PlacementScore {
    is_in_separate_zone: bool,
    pub(super) admits_pod: bool,
    /// The number of the pod's other volumes that have a replica on the node.
    siblings: usize,
    replicas: Reverse<usize>,
}

/// Too few machines are eligible for the replicas of a new volume.
#[derive(Debug, thiserror::Error)]
#[error(
    "{required} copies need as many machines that are Ready, not cordoned and have room for {size}; there are {found}{}",
    if *found == 1 { ". A StorageClass with the parameter copies: \"1\" needs only one" } else { "" }
)]
pub(in crate::volumes::volume_drivers) struct TooFewMachines {
    required: u32,
    found: usize,
    size: Quantity,
}

impl<'a> PlacementConstraints<'a> {
    /// Collects an existing volume's placement requirements from its PV or PVC, its class and its pods.
    pub(super) fn for_volume(cache: &'a Cache, volume: &'a ReplicatedVolume) -> Self {
        let claim = claim_of(cache, volume);
        let pv_shape = volumes_of(cache, name_of(volume)).next().map(|pv| &pv.properties);
        let shape = pv_shape.or(claim.map(|claim| &claim.properties));
        let pods = if is_shared(cache, volume) { Vec::new() } else { pods_of(cache, claim) };
        Self {
            cache,
            class: shape
                .and_then(|shape| cache.named::<Class>("", &shape.class))
                .map(|class| &**class),
            disk: volume.spec.copies.first().map_or("", |copy| copy.disk.as_str()),
            bytes: volume.spec.bytes.max(volume.status.bytes),
            siblings: list_siblings(cache, &pods, name_of(volume)),
            pods,
        }
    }

    /// Whether a machine is eligible for a new replica and has space for it.
    pub(super) fn allows(&self, node_info: &NodeInfo) -> bool {
        let Some(node) = &node_info.node else { return false };
        let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
        is_node_available(self.cache, &node_info.name)
            && !is_cordoned
            && self.class.is_none_or(|class| class.allows(node))
            && free_space(self.cache, &node_info.name, self.disk) >= self.bytes
    }

    /// Whether a new replica fits on a machine without erasing a volume in the trash.
    pub(super) fn fits_beside_trash(&self, node: &str) -> bool {
        free_space(self.cache, node, self.disk)
            >= self.bytes.saturating_add(trash::measure(self.cache, node, self.disk))
    }

    /// Scores a replica on `node`, given replicas on `others`.
    pub(super) fn score(&self, node: &str, others: &[&str]) -> PlacementScore {
        let cache = self.cache;
        let node_info = cache.nodes().named(node);
        let is_in_separate_zone = zone(cache, node).is_none_or(|node_zone| {
            others.iter().all(|other| *other == node || zone(cache, other) != Some(node_zone))
        });
        let admits_pod = node_info.is_some_and(|node_info| match self.pods.first() {
            Some(pod) => filter::admits(&pod.spec, node_info),
            None => node_info.is_schedulable,
        });
        let siblings = self
            .siblings
            .iter()
            .filter(|volume| volume.spec.members().any(|copy| copy.node_name == node));
        PlacementScore {
            is_in_separate_zone,
            admits_pod,
            siblings: siblings.count(),
            replicas: Reverse(count_replicas(cache, node)),
        }
    }

    /// The best machine for an additional replica among those that `is_free` accepts, given replicas on `others`.
    pub(super) fn choose_node(
        &self,
        others: &[&str],
        is_free: impl Fn(&str) -> bool,
    ) -> Option<&'a str> {
        let nodes = self.cache.nodes().all().map(|(_, node_info)| node_info);
        let eligible = nodes.filter(|node_info| is_free(&node_info.name) && self.allows(node_info));
        let names = eligible.map(|node_info| &*node_info.name);
        names.max_by_key(|name| {
            (self.fits_beside_trash(name), self.score(name, others), Reverse(*name))
        })
    }
}

/// Places a new volume's replicas, starting with `first_node` if given.
pub(in crate::volumes::volume_drivers) fn place_new_volume(
    cache: &Cache,
    claim: &Claim,
    class: &Class,
    first_node: Option<&str>,
    count: u32,
) -> Result<Vec<CopyOrder>, TooFewMachines> {
    let pods = pods_of(cache, Some(claim));
    let constraints = PlacementConstraints {
        cache,
        class: Some(class),
        disk: capacity::disk_of(class),
        bytes: bytes(claim.properties.size),
        siblings: list_siblings(cache, &pods, ""),
        pods,
    };
    let mut nodes: Vec<&str> = first_node.into_iter().collect();
    while nodes.len() < count as usize {
        let Some(next) = constraints.choose_node(&nodes, |node| !nodes.contains(&node)) else {
            return Err(TooFewMachines {
                required: count,
                found: nodes.len(),
                size: claim.properties.size,
            });
        };
        nodes.push(next);
    }
    let to_replica = |(id, node): (_, &str)| CopyOrder {
        id,
        node_name: node.to_owned(),
        disk: constraints.disk.to_owned(),
        erase: false,
    };
    Ok((FIRST_COPY..).zip(nodes).map(to_replica).collect())
}

/// Returns the replicated volumes of the first pod, except the one named `excluded`.
fn list_siblings<'a>(
    cache: &'a Cache,
    pods: &[&'a Pod],
    excluded: &str,
) -> Vec<&'a ReplicatedVolume> {
    let volumes = pods.first().into_iter().flat_map(|pod| volumes_of_pod(cache, pod));
    volumes.filter(|volume| name_of(volume) != excluded).collect()
}

pub(super) fn zone<'a>(cache: &'a Cache, node: &str) -> Option<&'a str> {
    cache.nodes().named(node)?.label(ZONE)
}

/// The number of replicas on a node.
pub(super) fn count_replicas(cache: &Cache, node: &str) -> usize {
    volumes_on_node(cache, node).count()
}

/// The reported free space of a machine's disk (by default its emptiest) and its trash, minus allocations requested
/// since.
pub(super) fn free_space(cache: &Cache, node: &str, disk: &str) -> u64 {
    let reported = cache
        .named::<Machine>("", node)
        .and_then(|machine| capacity::free_bytes(machine, disk).max());
    let pending = volumes_on_node(cache, node).filter_map(|volume| {
        let copy = volume.spec.members().find(|copy| copy.node_name == node)?;
        let status = volume.status.copy(copy.id);
        let allocated = status.bytes.max(status.reserved.unwrap_or_default());
        Some(volume.spec.bytes.saturating_sub(allocated))
    });
    let available =
        reported.map_or(0, |free| free.saturating_add(trash::measure(cache, node, disk)));
    available.saturating_sub(pending.fold(0, u64::saturating_add))
}

/// The replicas whose initial sync is in progress or about to start.
pub(super) fn list_rebuilds<'a>(
    cache: &'a Cache,
    volume: &'a ReplicatedVolume,
) -> impl Iterator<Item = &'a CopyOrder> {
    let has_source = available_replicas(cache, volume).next().is_some();
    volume.spec.members().filter(move |copy| {
        let status = volume.status.copy(copy.id);
        let is_new = !status.was_in_sync && !volume.is_in_sync(copy.id);
        has_source
            && is_new
            && status.message.is_empty()
            && is_node_available(cache, &copy.node_name)
    })
}

/// The node that a volume's replicas sync from.
fn find_sync_source<'a>(cache: &Cache, volume: &'a ReplicatedVolume) -> Option<&'a str> {
    volume
        .writer()
        .or_else(|| available_replicas(cache, volume).next())
        .map(|copy| copy.node_name.as_str())
}

/// Whether the concurrency limits allow another rebuild of this volume on a node.
pub(super) fn may_rebuild(cache: &Cache, volume: &ReplicatedVolume, node: &str) -> bool {
    let incoming = volumes_on_node(cache, node)
        .flat_map(|other| list_rebuilds(cache, other))
        .filter(|copy| copy.node_name == node);
    let source = find_sync_source(cache, volume).unwrap_or_default();
    let outgoing = volumes_on_node(cache, source)
        .filter(|other| find_sync_source(cache, other) == Some(source))
        .flat_map(|other| list_rebuilds(cache, other));
    incoming.count() < MAX_CONCURRENT_REBUILDS && outgoing.count() < MAX_CONCURRENT_REBUILDS
}
