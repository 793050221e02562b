//! Whether the cluster can spare a machine for a reboot, a shutdown or a config patch.

use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::kinds::podium::allotment::Allotment;
use podium_types::kinds::podium::machine_operation::MachineAction;
use podium_types::trash;

use super::fleet::Member;
use crate::cache::Cache;
use crate::volumes::volume_drivers::replicated;

/// Checks the quorum without the machines in `leaving`. No restart can keep the quorum of fewer than three voters.
pub(super) fn find_quorum_obstacle(
    members: &[Member<'_>],
    leaving: &[&str],
    action: MachineAction,
) -> Option<String> {
    let voters = members.iter().filter(|member| member.is_voter);
    let others = voters.clone().filter(|voter| !leaving.contains(&voter.name));
    let (total, remaining) = (voters.count(), others.clone().count());
    let available = others.filter(|voter| voter.is_steady()).count();
    let is_unavoidable = total < 3 && action != MachineAction::Shutdown && available == remaining;
    (remaining < total && available <= total / 2 && !is_unavoidable)
        .then(|| format!("the cluster has no quorum without {}", leaving.join(", ")))
}

/// Describes a volume that has no in-sync replica without the machine `name` and those in `leaving`. A volume with a
/// single replica is left to [`find_only_copy`].
pub(super) fn find_last_replica(
    cache: &Cache,
    members: &[Member<'_>],
    name: &str,
    leaving: &[String],
) -> Option<String> {
    let remains = |node: &String| {
        node != name
            && !leaving.contains(node)
            && members.iter().any(|member| member.name == node && member.is_steady())
    };
    let volume = replicated::volumes_on_node(cache, name).find(|volume| {
        is_live(&volume.metadata)
            && volume.spec.members().count() > 1
            && volume.in_sync().any(|replica| replica.node_name == name)
            && !volume.in_sync().any(|replica| remains(&replica.node_name))
    })?;
    Some(format!("{name} has the last in-sync replica of {}", volume.spec.claim))
}

/// Describes a volume that keeps the machine `name` from going down, because it needs the machine's replica.
pub(super) fn find_volume_obstacle(
    cache: &Cache,
    members: &[Member<'_>],
    name: &str,
) -> Option<String> {
    if let Some(obstacle) = find_last_replica(cache, members, name, &[]) {
        return Some(obstacle);
    }
    let claim = replicated::waiting_for(cache, name).next()?;
    Some(format!("the other replicas of PVC {claim} are catching up"))
}

/// Describes a volume that is stored only on the machine `name`. No pod uses a snapshot, so those do not count.
pub(super) fn find_only_copy(cache: &Cache, name: &str) -> Option<String> {
    let single_replica = replicated::volumes_on_node(cache, name).find(|volume| {
        is_live(&volume.metadata)
            && volume.spec.members().count() == 1
            && volume.in_sync().any(|replica| replica.node_name == name)
    });
    if let Some(volume) = single_replica {
        return Some(format!("{name} has the only copy of {}", volume.spec.claim));
    }
    let mut allotments = cache
        .all::<Allotment>()
        .map(|(_, allotment)| allotment)
        .filter(|allotment| is_live(&allotment.metadata));
    let local_volume = allotments.find(|allotment| {
        allotment.spec.node_name == name
            && allotment.spec.is_on_node()
            && !allotment.spec.snapshot
            && allotment.status.was_created()
    })?;
    Some(format!("{name} has the only copy of {}", local_volume.spec.claim))
}

pub(super) fn is_live(metadata: &ObjectMeta) -> bool {
    metadata.deletion_timestamp.is_none()
        && metadata.labels.as_ref().is_none_or(|labels| !labels.contains_key(trash::VOLUME_LABEL))
}
