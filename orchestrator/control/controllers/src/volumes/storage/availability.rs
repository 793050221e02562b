//! Read-only queries about volumes for the what-if simulations of `podium plan`: which PVCs stay usable if given nodes
//! are lost, and which PVCs a pod is waiting for.

use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Node;

use super::{Claim, claims_of, listed};
use crate::cache::Cache;
use crate::pod::Pod;
use crate::volumes::volume_drivers::{is_built_in, replicated};

/// The effect of a node outage on a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeImpact {
    /// The volume loses an in-sync replica and still accepts writes.
    Degraded,
    /// No remaining node can write to the volume.
    Unavailable,
}

/// Returns the bound PVCs that are affected when the nodes in `failed` go down. `is_up` tells which nodes remain.
pub fn affected_claims<'a>(
    cache: &'a Cache,
    failed: &[String],
    is_up: &dyn Fn(&str) -> bool,
) -> Vec<(&'a ObjectKey, VolumeImpact)> {
    let impact = |claim: &Claim| {
        let volume = claim.bound(cache)?;
        if let Some(record) = replicated::record_of(cache, volume) {
            record.in_sync().find(|replica| failed.contains(&replica.node_name))?;
            let remaining = record.in_sync().filter(|replica| is_up(&replica.node_name)).count();
            let is_writable = remaining >= record.min_in_sync();
            return Some(if is_writable {
                VolumeImpact::Degraded
            } else {
                VolumeImpact::Unavailable
            });
        }
        failed
            .iter()
            .filter_map(|name| cache.node(name))
            .find(|node| volume.is_accessible_from(node))?;
        let is_reachable = cache
            .all::<Node>()
            .any(|(key, node)| is_up(&key.name) && volume.is_accessible_from(node));
        (!is_reachable).then_some(VolumeImpact::Unavailable)
    };
    cache.all::<Claim>().filter_map(|(key, claim)| Some((&**key, impact(claim)?))).collect()
}

/// Returns the name of a PVC of a scheduled pod whose volume is not attached to the pod's node.
#[must_use]
pub fn unattached_claim<'a>(cache: &'a Cache, pod: &'a Pod) -> Option<&'a str> {
    let node = cache.node(&pod.node)?;
    let claim = claims_of(cache, pod).find(|claim| {
        let name = claim.bound(cache).and_then(|volume| volume.unique_name.as_deref());
        name.is_some_and(|name| !listed(node).any(|attached| attached == name))
    });
    claim.map(|claim| claim.identity.key.name.as_str())
}

/// Returns the external provisioner that one of the pod's unbound PVCs waits for.
#[must_use]
pub fn awaited_provisioner<'a>(cache: &'a Cache, pod: &'a Pod) -> Option<&'a str> {
    let unbound = claims_of(cache, pod).filter(|claim| claim.bound(cache).is_none());
    unbound
        .filter_map(|claim| claim.provisioning.provisioner.as_deref())
        .find(|name| !is_built_in(name))
}
