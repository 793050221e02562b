//! Decides which volumes a backup captures together, and on which machine. Does no I/O.
//!
//! The volumes of a pod form a group, and groups that share a volume are merged. The groups of one
//! [workload](podium_types::ownership) are its members.

use std::collections::BTreeSet;

use podium_backup::format::VolumeKind;
use podium_types::kind::resources::PERSISTENT_VOLUME_CLAIMS;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::ownership::ClaimWorkloads;
use podium_types::{ObjectKey, object, storage};
use serde_json::Value;

use super::snapshots::Source;

/// Whether a pod that has not finished uses the volume.
pub(super) fn uses(pod: &Value, source: &Source) -> bool {
    let Some((namespace, claim)) = source.claim.split_once('/') else { return false };
    source.is_bound
        && source.volume.sort != VolumeKind::Snapshot
        && !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
        && object::str_at(pod, &["metadata", "namespace"]) == Some(namespace)
        && storage::claims_of(pod).iter().any(|name| name == claim)
}

/// Returns the group of `first`, and the other members of its workload, which are removed from `rest`.
pub(super) fn take_members(
    first: Source,
    rest: &mut Vec<Source>,
    pods: &[Value],
    workloads: &ClaimWorkloads<'_>,
    is_on_one_machine: impl Fn(&[Source]) -> bool,
) -> Vec<Vec<Source>> {
    let find_workload = |source: &Source| {
        let (namespace, name) = source.claim.split_once('/')?;
        let workload = workloads.get(&ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, namespace, name))?;
        (source.is_bound && source.volume.sort != VolumeKind::Snapshot).then_some(workload.uid)
    };
    let mut members: Vec<Vec<Source>> = Vec::new();
    let mut uids = BTreeSet::new();
    let mut next = Some(first);
    while let Some(source) = next {
        let mut group = take_group(source, rest, pods, &is_on_one_machine);
        for source in &mut group {
            source.member = members.len();
            uids.extend(find_workload(source));
        }
        members.push(group);
        let is_member =
            |source: &Source| find_workload(source).is_some_and(|uid| uids.contains(uid));
        next = rest.iter().position(is_member).map(|index| rest.remove(index));
    }
    members
}

/// Splits the volumes of a workload into its members.
pub(super) fn split_members(sources: &[Source]) -> impl Iterator<Item = &[Source]> {
    sources.chunk_by(|left, right| left.member == right.member)
}

/// Returns `first` and the other volumes of its group, which are removed from `rest`. A pod that has not started may do
/// so during the backup, so it counts unless the group would then not be on one machine.
fn take_group(
    first: Source,
    rest: &mut Vec<Source>,
    pods: &[Value],
    is_on_one_machine: impl Fn(&[Source]) -> bool,
) -> Vec<Source> {
    let mut group = take_connected(first, rest, pods);
    if is_on_one_machine(&group) {
        return group;
    }
    rest.extend(group.drain(1..));
    let started: Vec<Value> = pods.iter().filter(|pod| has_started(pod)).cloned().collect();
    take_connected(group.remove(0), rest, &started)
}

fn has_started(pod: &Value) -> bool {
    let mut init_containers = object::list_at(pod, &["status", "initContainerStatuses"]).iter();
    pod["status"]["phase"] == "Running"
        || init_containers.any(|container| container["containerID"].is_string())
}

fn take_connected(first: Source, rest: &mut Vec<Source>, pods: &[Value]) -> Vec<Source> {
    let mut group = vec![first];
    let mut next = 0;
    while let Some(member) = group.get(next) {
        let users: Vec<&Value> = pods.iter().filter(|pod| uses(pod, member)).collect();
        group.extend(rest.extract_if(.., |source| users.iter().any(|pod| uses(pod, source))));
        next += 1;
    }
    group
}

/// The machines that can capture a replicated volume without detaching a replica: the primary, or any if there is none.
pub(super) fn list_capturing_nodes(volume: &ReplicatedVolume) -> BTreeSet<&str> {
    let replicas =
        volume.in_sync().filter(|replica| volume.status.writer.is_none_or(|id| id == replica.id));
    replicas.map(|replica| replica.node_name.as_str()).collect()
}

/// Whether a capture on `node` between these two states has every write that was acknowledged before it. In one epoch
/// no other node can have written to the replica, and the node itself checks the replica while it has the volume open.
pub(super) fn is_capture_valid(
    before: &ReplicatedVolume,
    after: &ReplicatedVolume,
    node: &str,
) -> bool {
    before.status.epoch == after.status.epoch
        && [before, after].into_iter().all(|volume| list_capturing_nodes(volume).contains(node))
}

#[cfg(test)]
mod tests {
    use podium_backup::format::Volume;
    use serde_json::json;

    use super::*;

    fn source(claim: &str) -> Source {
        let volume = Volume { sort: VolumeKind::Local, ..Volume::default() };
        Source { volume, claim: claim.to_owned(), is_bound: true, bytes_max: 0, member: 0 }
    }

    fn pod(phase: &str, claims: [&str; 2]) -> Value {
        let volumes =
            claims.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        json!({"metadata": {"namespace": "shop"}, "spec": {"volumes": volumes}, "status": {"phase": phase}})
    }

    #[test]
    fn group_has_the_volumes_of_all_pods_that_share_one() {
        let pods = [
            pod("Pending", ["wal", "archive"]),
            pod("Running", ["data", "wal"]),
            pod("Succeeded", ["data", "dump"]),
        ];
        let mut rest =
            Vec::from(["shop/archive", "shop/dump", "other/wal", "shop/wal"].map(source));
        rest.push(Source { is_bound: false, ..source("shop/wal") });
        let group = take_group(source("shop/data"), &mut rest, &pods, |_| true);
        let claims: Vec<_> = group.iter().map(|source| &source.claim).collect();
        assert_eq!(claims, ["shop/data", "shop/wal", "shop/archive"]);
        assert_eq!(rest.len(), 3);
    }

    #[test]
    fn members_of_a_workload_keep_their_own_groups() {
        let owner = json!([{"apiVersion": "example.org/v1", "kind": "Database", "uid": "db"}]);
        let claim = json!({"metadata": {"ownerReferences": owner}});
        let owned = ["data-1", "data-2"]
            .map(|name| (ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, "shop", name), claim.clone()));
        let objects = owned.into();
        let workloads = podium_types::ownership::map_claims(&objects);
        let pods = [pod("Running", ["data-1", "wal-1"]), pod("Running", ["data-2", "wal-2"])];
        let mut rest =
            Vec::from(["shop/other", "shop/wal-2", "shop/data-2", "shop/data-1"].map(source));
        let members = take_members(source("shop/wal-1"), &mut rest, &pods, &workloads, |_| true);
        let claims: Vec<_> =
            members.iter().flatten().map(|it| (it.member, &it.claim[5..])).collect();
        assert_eq!(claims, [(0, "wal-1"), (0, "data-1"), (1, "data-2"), (1, "wal-2")]);
        assert_eq!(rest.len(), 1);
    }

    #[test]
    fn pod_that_cannot_start_does_not_join_volumes_of_different_machines() {
        let pods = [pod("Pending", ["data", "remote"]), pod("Running", ["data", "wal"])];
        let mut rest = Vec::from(["shop/remote", "shop/wal"].map(source));
        let group = take_group(source("shop/data"), &mut rest, &pods, |_| false);
        assert_eq!((group.len(), rest[0].claim.as_str()), (2, "shop/remote"));
    }

    #[test]
    fn capture_is_invalid_after_a_takeover_or_on_a_stale_replica() {
        let volume = |epoch: u64, writer: Option<u32>, in_sync: &[u32]| -> ReplicatedVolume {
            let copies = json!([{"id": 1, "nodeName": "n1", "phase": "Ready"}, {"id": 2, "nodeName": "n2", "phase": "Ready"}]);
            let status =
                json!({"epoch": epoch, "writer": writer, "inSync": in_sync, "copies": copies});
            serde_json::from_value(json!({"spec": {"copies": copies}, "status": status})).unwrap()
        };
        let before = volume(3, Some(1), &[1, 2]);
        assert!(is_capture_valid(&before, &volume(3, None, &[1]), "n1"));
        assert!(!is_capture_valid(&before, &before, "n2"));
        assert!(!is_capture_valid(&before, &volume(4, None, &[1, 2]), "n1"));
        assert!(!is_capture_valid(&before, &volume(3, Some(1), &[2]), "n1"));
    }
}
