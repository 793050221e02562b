//! Controllers specific to `replicated.podium.dev`: replica placement and pod failover.
//!
//! - [`ReplicaController`], keyed by volume: maintains the number of healthy replicas, and adds a replica on the node
//!   where the pod must run.
//! - [`ReplicaRebalancer`], with a single key: moves a replica to a zone that has none, or to a less loaded machine.
//! - [`SnapshotRequests`], keyed by volume: has the nodes take the requested snapshots, one at a time.
//! - [`FailoverController`], keyed by node: removes pods from a lost node if their volumes can be opened elsewhere.
//! - [`ExportController`], keyed by volume: names the NFS server and the clients of a shared volume.
//!
//! Data safety does not depend on these controllers. The nodes agree on the primary and the in-sync set in the volume's
//! status, and the API server rejects removal of the last in-sync replica. A bug here costs only time or space.
//!
//! # Invariants
//!
//! - **Add before remove.** A replica that was ever in sync and still has its file is removed only when the desired
//!   number of others are in sync on available machines.
//! - **The replica on a pod's node is kept.**
//! - **A machine rebuilds at most two replicas at a time**, and is the source for at most two.

mod condition;
mod exports;
mod failover;
mod placement;
mod rebalancer;
mod replicas;
mod snapshots;

use std::num::ParseIntError;
use std::time::Duration;

use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::replicated_volume::health::ReplicaHealth;
use podium_types::kinds::podium::replicated_volume::{
    CopyOrder, REPLICATED_DRIVER, ReplicatedVolume,
};

use crate::cache::{Cache, Change, HOSTNAME, ZONE};
use crate::machines::node_lifecycle::taint;
use crate::object::Typed;
use crate::pod::Pod;
use crate::scheduler::filter;
use crate::volumes::storage::{Claim, Class, IndexKey, Volume, claim_key, claims_of};

pub(super) use condition::{CLOSED, DEGRADED, closed, degraded, space_shortage};
pub use exports::ExportController;
pub use failover::FailoverController;
pub(crate) use failover::{has_hung_disk, is_failover_due, list_hung_nodes};
pub(super) use placement::{TooFewMachines, place_new_volume};
pub use rebalancer::ReplicaRebalancer;
pub use replicas::ReplicaController;
pub(super) use replicas::family;
pub use snapshots::SnapshotRequests;
pub(super) use snapshots::{NoReplicaAvailable, build_snapshot_spec};

/// The replication settings of a StorageClass.
#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    pub(super) copies: u32,
    /// The number of replicas that a write must reach.
    pub(super) min_in_sync: u32,
    /// The time a machine may be down or drained before its replicas are rebuilt elsewhere.
    rebuild_after: Duration,
}

impl Default for Policy {
    /// Five minutes covers a server reboot, after which only changed data is resynced.
    fn default() -> Self {
        Self { copies: 2, min_in_sync: 1, rebuild_after: Duration::from_secs(300) }
    }
}

/// An invalid StorageClass parameter.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParameterError<'a> {
    #[error("parameters.copies must be 1, 2 or 3, not {value:?}")]
    Copies { value: &'a str },
    #[error(
        "parameters.minInSyncCopies must be between 1 and parameters.copies ({copies}), not {value:?}"
    )]
    MinInSyncCopies { value: &'a str, copies: u32 },
    #[error("parameters.rebuildAfterSeconds must be a number, not {value:?}")]
    RebuildAfterSeconds { value: &'a str, source: ParseIntError },
}

impl Policy {
    /// Parses the StorageClass parameters.
    pub(super) fn parse(class: &Class) -> Result<Self, ParameterError<'_>> {
        let parameter = |name: &str| class.settings.parameters.get(name).map(String::as_str);
        let mut policy = Self::default();
        match parameter("copies") {
            None => {}
            Some("1") => policy.copies = 1,
            Some("2") => policy.copies = 2,
            Some("3") => policy.copies = 3,
            Some(value) => return Err(ParameterError::Copies { value }),
        }
        if let Some(value) = parameter("minInSyncCopies") {
            match value.parse::<u32>() {
                Ok(minimum) if (1..=policy.copies).contains(&minimum) => {
                    policy.min_in_sync = minimum;
                }
                Ok(_) | Err(_) => {
                    return Err(ParameterError::MinInSyncCopies { value, copies: policy.copies });
                }
            }
        }
        if let Some(value) = parameter("rebuildAfterSeconds") {
            let seconds: u32 = value
                .parse()
                .map_err(|source| ParameterError::RebuildAfterSeconds { value, source })?;
            policy.rebuild_after = Duration::from_secs(seconds.into());
        }
        Ok(policy)
    }
}

pub(crate) fn is_replicated(volume: &Volume) -> bool {
    volume.csi.as_ref().is_some_and(|(driver, _)| driver == REPLICATED_DRIVER)
}

/// The ReplicatedVolume that backs a PersistentVolume.
pub(crate) fn record_of<'a>(cache: &'a Cache, volume: &Volume) -> Option<&'a ReplicatedVolume> {
    if !is_replicated(volume) {
        return None;
    }
    let (_, handle) = volume.csi.as_ref()?;
    cache.named::<ReplicatedVolume>("", handle).map(|record| &**record)
}

/// Whether a change alters which replicas of a volume are in sync, which may let a pod run on another node.
pub(crate) fn sync_changed(change: &Change) -> bool {
    let in_sync_ids =
        |volume: &ReplicatedVolume| volume.in_sync().map(|copy| copy.id).collect::<Vec<_>>();
    change.before::<ReplicatedVolume>().map(|volume| in_sync_ids(volume))
        != change.after::<ReplicatedVolume>().map(|volume| in_sync_ids(volume))
}

/// The PVCs whose volumes need this node's replica to accept writes, until another replica has caught up.
pub(crate) fn waiting_for<'a>(cache: &'a Cache, node: &'a str) -> impl Iterator<Item = &'a str> {
    let volumes =
        volumes_on_node(cache, node).filter(move |volume| is_waiting_on_node(cache, volume, node));
    volumes.map(|volume| volume.spec.claim.as_str())
}

/// Whether a volume depends on this node's replica while a replica elsewhere catches up.
fn is_waiting_on_node(cache: &Cache, volume: &ReplicatedVolume, node: &str) -> bool {
    // A node that opens the volume for a resync has the only in-sync replica for a moment.
    let may_open = volume.writer().is_none_or(|primary| primary.node_name == node);
    let available_elsewhere =
        available_replicas(cache, volume).filter(|copy| copy.node_name != node).count();
    let mut others = volume.spec.members().filter(|copy| copy.node_name != node);
    volume.in_sync().any(|copy| copy.node_name == node)
        && (may_open || available_elsewhere < volume.min_in_sync())
        && others.any(|copy| is_catching_up(cache, volume, copy))
}

/// Whether a replica is out of sync and nothing keeps it from syncing.
fn is_catching_up(cache: &Cache, volume: &ReplicatedVolume, copy: &CopyOrder) -> bool {
    use ReplicaHealth::{New, Stale, Syncing};
    matches!(ReplicaHealth::from_status(volume, copy), New | Stale | Syncing)
        && volume.status.copy(copy.id).message.is_empty()
        && cache.node(&copy.node_name).is_some_and(|node| filter::ready(node))
}

fn name_of(volume: &ReplicatedVolume) -> &str {
    volume.metadata.name.as_deref().unwrap_or_default()
}

fn key_of(volume: &ReplicatedVolume) -> ObjectKey {
    ObjectKey::new(ReplicatedVolume::RESOURCE, "", name_of(volume))
}

/// The volumes with a replica on a node, including replicas pending erasure.
pub(crate) fn volumes_on_node<'a>(
    cache: &'a Cache,
    node: &str,
) -> impl Iterator<Item = &'a ReplicatedVolume> + use<'a> {
    cache.by_storage_key::<ReplicatedVolume>(&IndexKey::ReplicaOn(node.to_owned()))
}

/// Whether a node is Ready and not still tainted after a failure.
fn is_node_available(cache: &Cache, node: &str) -> bool {
    cache.node(node).is_some_and(|node| filter::ready(node) && !taint::is_dead(node))
}

/// The in-sync replicas on available nodes, from which the volume can be opened.
fn available_replicas<'a>(
    cache: &Cache,
    volume: &'a ReplicatedVolume,
) -> impl Iterator<Item = &'a CopyOrder> {
    volume.in_sync().filter(|copy| is_node_available(cache, &copy.node_name))
}

/// Whether a Node change affects replica placement.
pub(super) fn placement_changed(change: &Change) -> bool {
    fn placement_inputs(node: &Node) -> impl PartialEq {
        let label = |key| node.metadata.labels.as_ref().and_then(|labels| labels.get(key));
        let spec = node.spec.as_ref().map(|spec| (spec.unschedulable, &spec.taints));
        (filter::ready(node), spec, label(ZONE), label(HOSTNAME))
    }
    change.before::<Node>().map(|node| placement_inputs(node))
        != change.after::<Node>().map(|node| placement_inputs(node))
}

/// The PVC that a volume is bound to or being provisioned for.
fn claim_of<'a>(cache: &'a Cache, volume: &'a ReplicatedVolume) -> Option<&'a Claim> {
    let bound = super::volumes_of(cache, name_of(volume)).find_map(|pv| pv.claim(cache));
    bound.or_else(|| {
        let (namespace, name) = volume.spec.claim.split_once('/')?;
        let claim: &Claim = cache.get::<Claim>(&claim_key(namespace, name))?;
        (claim.identity.uid == volume.spec.made_for).then_some(claim)
    })
}

/// The volume that is bound to or being provisioned for a PVC.
fn volume_of<'a>(cache: &'a Cache, claim: &Claim) -> Option<&'a ReplicatedVolume> {
    match claim.bound(cache) {
        Some(volume) => record_of(cache, volume),
        None => {
            cache.named::<ReplicatedVolume>("", &super::handle_for(claim)).map(|volume| &**volume)
        }
    }
}

/// Whether pods reach a volume over NFS, and so need no replica on their nodes.
fn is_shared(cache: &Cache, volume: &ReplicatedVolume) -> bool {
    volume.spec.export.is_some() || exports::find_shared_pv(cache, volume).is_some()
}

/// The replicated volumes that need a replica on the pod's node.
fn volumes_of_pod<'a>(
    cache: &'a Cache,
    pod: &'a Pod,
) -> impl Iterator<Item = &'a ReplicatedVolume> {
    let volumes = claims_of(cache, pod).filter_map(|claim| volume_of(cache, claim));
    volumes.filter(|volume| !is_shared(cache, volume))
}

/// The active pods that use or wait for a PVC.
fn pods_of<'a>(cache: &'a Cache, claim: Option<&Claim>) -> Vec<&'a Pod> {
    let users = claim
        .map(|claim| cache.by_storage_key::<Pod>(&IndexKey::Uses((*claim.identity.key).clone())));
    users.into_iter().flatten().filter(|pod| pod.active()).collect()
}
