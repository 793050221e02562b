//! Replicated volume failover: force-deletes pods on a lost node if all their PVCs are replicated and can be opened
//! elsewhere.
//!
//! Normally a pod with a PVC stays until its node or an administrator confirms its termination, because it may still be
//! writing. A pod with only replicated volumes cannot corrupt them, because the next node to open a volume first blocks
//! (fences) writes from the old node. If the old node is only cut off from the network, it kills these pods itself
//! before the leader [declares it lost](crate::machines::node_health::Timings::failover_delay), so the pods' names can
//! be reused.
//!
//! The same applies to the pods of a volume whose primary reports a hung disk. They are killed, but cannot exit.

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::{Now, ObjectKey, Severity};

use super::{
    available_replicas, placement_changed, record_of, sync_changed, volumes_of_pod, volumes_on_node,
};
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Typed;
use crate::plan::Plan;
use crate::pod::Pod;
use crate::volumes::storage::claims_of;

const COMPONENT: &str = "replica-rescuer";

#[derive(Debug, Clone, Copy, Default)]
pub struct FailoverController;

impl Controller for FailoverController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    /// Enqueues the lost nodes whose pods a change may allow to fail over, and the nodes that report a hung disk.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let mut volumes: Vec<&ReplicatedVolume> = Vec::new();
        if placement_changed(change) {
            volumes.extend(volumes_on_node(cache, &change.key.name));
        } else if sync_changed(change) {
            volumes.extend(change.after::<ReplicatedVolume>().map(|volume| &**volume));
        }
        let replica_nodes =
            volumes.into_iter().flat_map(|volume| &volume.spec.copies).map(|copy| &*copy.node_name);
        let pod =
            change.after::<Pod>().filter(|pod| pod.terminating() && !pod.spec.claims.is_empty());
        let nodes = replica_nodes.chain(pod.map(|pod| &*pod.node));
        let hung = change
            .after::<ReplicatedVolume>()
            .into_iter()
            .flat_map(|volume| list_hung_nodes(volume));
        nodes.filter(|node| is_failover_due(cache, node)).chain(hung).map(key_of).collect()
    }

    fn keys_for_assessment(&self, node: &str) -> Vec<ObjectKey> {
        vec![key_of(node)]
    }

    fn is_high_priority(&self) -> bool {
        true
    }

    /// Force-deletes the pods of a lost node, or those blocked by its hung disk, whose volumes can be opened elsewhere.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let mut plan = Plan::nothing();
        let node = key.name.as_str();
        let is_lost = is_failover_due(cache, node);
        if !is_lost && !has_hung_disk(cache, node) {
            return plan;
        }
        for pod in
            cache.pods_on(node).filter(|pod| !pod.is_shut_down() && can_fail_over(cache, pod))
        {
            let Some(object) = cache.object(&pod.key) else { continue };
            let is_blocked = !pod.finished()
                && volumes_of_pod(cache, pod).flat_map(list_hung_nodes).any(|hung| hung == node);
            // A pod that is not terminating tolerates the node's loss.
            let cause = if is_lost && pod.terminating() {
                "is lost"
            } else if is_blocked {
                "has a hung disk"
            } else {
                continue;
            };
            let message =
                format!("Node {node} {cause}, and all volumes of the pod are in sync elsewhere");
            plan.push_with_event(
                pod.remove(),
                object.build_event(COMPONENT, Severity::Normal, "FailedOver", message),
            );
        }
        plan
    }
}

/// Whether a node has been dead long enough for its replicated volumes to fail over.
pub(crate) fn is_failover_due(cache: &Cache, node: &str) -> bool {
    cache.assessment(node).is_some_and(|assessment| assessment.is_failover_due)
}

/// Whether a node cannot close a replicated volume, nor therefore the other volumes of its pods.
pub(crate) fn has_hung_disk(cache: &Cache, node: &str) -> bool {
    volumes_on_node(cache, node).flat_map(list_hung_nodes).any(|hung| hung == node)
}

pub(crate) fn list_hung_nodes(volume: &ReplicatedVolume) -> impl Iterator<Item = &str> {
    let hung = volume.spec.copies.iter().filter(|replica| volume.status.copy(replica.id).hung);
    // A node that was rolled back to 0.3.0 does not clear the flag.
    let hung = hung.filter(|replica| !volume.is_in_sync(replica.id));
    hung.map(|replica| replica.node_name.as_str())
}

fn key_of(node: &str) -> ObjectKey {
    ObjectKey::new(Node::RESOURCE, "", node)
}

/// Whether a pod has PVCs, and each is a replicated volume with an available replica on another node.
fn can_fail_over(cache: &Cache, pod: &Pod) -> bool {
    let volumes = claims_of(cache, pod).filter_map(|claim| record_of(cache, claim.bound(cache)?));
    let movable = volumes
        .filter(|volume| available_replicas(cache, volume).any(|copy| copy.node_name != *pod.node));
    !pod.spec.claims.is_empty() && movable.count() == pod.spec.claims.len()
}
