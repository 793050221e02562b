//! The properties of a machine, taken from its Machine and Node objects, that determine whether it should be a Raft
//! voter (a control-plane member).

use std::sync::Arc;

use podium_limits::sizing::size_store;
use podium_types::k8s::api::core::v1::Node;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta as Metadata;
use podium_types::kinds::core::node::{is_behind_nat, is_witness};
use podium_types::{Machine, ObjectKey, Quantity, Step, VoterEligibility};
use serde_json::json;

use super::Members;
use crate::cache::{Cache, NodeInfo};
use crate::machines::cluster_upgrade::find_removal;
use crate::machines::node_health::Liveness;
use crate::machines::node_lifecycle::condition;

/// Node conditions that prevent promotion, because the store needs memory and disk.
const PRESSURES: [&str; 2] = ["MemoryPressure", "DiskPressure"];

/// A current or potential voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterCandidate {
    /// The name of the Machine and its Node.
    pub name: String,
    /// The Machine's public identity key.
    pub key: String,
    /// Whether the machine may be a voter, as set by an administrator or the join token. A machine that is behind NAT or
    /// is being removed is always denied.
    pub voting: Option<VoterEligibility>,
    /// Whether the machine is being removed, and may give up its vote without a replacement.
    pub is_leaving: bool,
    /// The machine's zone; empty if unset.
    pub zone: String,
    /// Whether the node is alive, Ready, uncordoned, and without memory or disk pressure.
    pub is_healthy: bool,
    /// Whether the node is cordoned for maintenance.
    pub cordoned: bool,
    /// Whether the node reports a failing disk.
    pub failing: bool,
    /// Allocatable memory, which matters because the store is held in memory.
    pub memory_bytes: i64,
    /// The size of the store that suits the machine's memory.
    pub store_capacity_bytes: u64,
    /// Whether the machine only votes: it is the third voter of two machines, and does not keep leadership.
    pub is_witness: bool,
}

/// All machines that have an identity key, sorted by name.
#[must_use]
pub fn list_candidates(cache: &Cache) -> Vec<VoterCandidate> {
    let machines = cache.all::<Machine>().filter_map(|(key, machine)| {
        let identity = machine.spec.identity_key.clone().filter(|key| !key.is_empty())?;
        let nodes = cache.nodes();
        let id = nodes.id(&key.name);
        let node_info = id.map(|id| nodes.node_info(id));
        let node = node_info.and_then(|node_info| node_info.node.as_deref());
        let is_alive = cache
            .assessment(&key.name)
            .is_none_or(|assessment| assessment.liveness == Liveness::Alive && !assessment.is_lost);
        let removal = find_removal(machine);
        Some(VoterCandidate {
            name: key.name.clone(),
            key: identity,
            voting: match machine.spec.voting {
                Some(VoterEligibility::Expelled) => Some(VoterEligibility::Expelled),
                // Raft members must be able to connect to each other in both directions.
                _ if node.is_some_and(is_behind_nat) => Some(VoterEligibility::Denied),
                _ if removal.is_some() => Some(VoterEligibility::Denied),
                voting => voting,
            },
            is_leaving: removal.is_some_and(|removal| removal.may_lower_voters),
            zone: id.and_then(|id| nodes.zone(id)).unwrap_or_default().to_owned(),
            is_healthy: is_alive && node.is_some_and(is_fit),
            cordoned: node.is_some_and(is_cordoned),
            failing: node.is_some_and(|node| condition::is(node, "DiskFailing", "True")),
            memory_bytes: node_info.map_or(0, memory_bytes),
            store_capacity_bytes: size_store(node.and_then(read_total_memory).unwrap_or_default()),
            is_witness: node.is_some_and(is_witness),
        })
    });
    machines.collect()
}

/// The steps that correct `status.voter` where a machine may never report its role: it has died, or it has just been
/// promoted and could die. The removal of a machine relies on that field.
#[must_use]
pub fn corrections(cache: &Cache, members: &Members) -> Vec<Step> {
    let correct = |(key, machine): (&Arc<ObjectKey>, &Arc<Machine>)| {
        let status = machine.status.as_ref()?;
        let identity = machine.spec.identity_key.as_deref().unwrap_or_default();
        let votes = members.all.values().any(|member| member.votes && member.key == identity);
        if votes == (status.voter == Some(true)) {
            return None;
        }
        let is_dead = cache.assessment(&key.name).is_some_and(|it| it.liveness == Liveness::Dead);
        let is_promoted = votes && status.learner;
        let Metadata { uid, resource_version, .. } = &machine.metadata;
        let preconditions = json!({"uid": uid, "resourceVersion": resource_version});
        let patch = json!({"metadata": preconditions, "status": {"voter": votes, "learner": null}});
        let step = Step::Patch { key: (**key).clone(), subresource: Some("status"), patch };
        (is_dead || is_promoted).then_some(step)
    };
    cache.all::<Machine>().filter_map(correct).collect()
}

/// Whether a node is healthy enough to vote. Taints are ignored, since dedicated control-plane nodes have them.
fn is_fit(node: &Node) -> bool {
    let presses = |kind: &&str| condition::is(node, kind, "True");
    condition::is(node, "Ready", "True") && !is_cordoned(node) && !PRESSURES.iter().any(presses)
}

fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
}

fn memory_bytes(node_info: &NodeInfo) -> i64 {
    node_info.allocatable.get("memory")
}

fn read_total_memory(node: &Node) -> Option<u64> {
    let memory = node.status.as_ref()?.capacity.as_ref()?.get("memory")?;
    u64::try_from(Quantity::parse(&memory.0).ok()?.value()).ok()
}
