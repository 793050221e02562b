//! Volume selection for backups, and the snapshot files that [`capture`](super::capture) falls back to. Each is
//! requested with an ordinary Allotment, the Podium object that asks a built-in volume driver for storage.
//!
//! Each Allotment is labelled with the name of the machine that runs the backup, so that leftovers of an interrupted
//! backup can be found and deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail};
use podium_api::host_traits::{IdSource as _, SystemIds};
use podium_backup::format::{Volume, VolumeKind};
use podium_backup::wire::LABEL;
use podium_store::{StoreHandle as _, View};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, AllotmentSpec};
use podium_types::kinds::podium::backup_plan::BACKUP_ANNOTATION;
use podium_types::kinds::podium::replicated_volume::{ReplicatedVolume, SOURCE_PREFIX};
use podium_types::object::{creation_timestamp, deletion_timestamp};
use podium_types::trash::{VOLUME_LABEL, find_storage};
use podium_types::{Machine, ObjectKey, Propagation, Step, reservation};
use podium_uplink::informer::Informer;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Backups, list_objects, read_object, status_error};

/// Name prefix of backup snapshots.
const PREFIX: &str = "backup-";
/// Timeout for taking a volume snapshot. It is allowed once, plus once more per GiB of the volume.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);
/// Time to wait for a snapshot's deletion, because the next snapshot may need the space.
const DELETE_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval for checking that a machine which writes a snapshot file is still reachable.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// Tolerance for a volume's reported size, which is rounded up to whole MiB and may have grown since the cluster state
/// was read.
const SLACK_BYTES: u64 = 1 << 30;

/// A volume or snapshot to back up.
#[derive(Debug)]
pub(super) struct Source {
    /// The volume's metadata, without its chunks.
    pub(super) volume: Volume,
    /// The `namespace/name` of the PVC that is bound to the volume, or else of the one for which it was created.
    pub(super) claim: String,
    pub(super) is_bound: bool,
    /// Upper bound on the size that the machine may report.
    pub(super) bytes_max: u64,
    /// Within a workload, the volumes of one pod have the same number.
    pub(super) member: usize,
}

/// A snapshot file on a machine.
pub(super) struct SnapshotFile {
    pub(super) node: String,
    pub(super) name: String,
}

/// A volume that may hold data.
struct Candidate {
    volume: Volume,
    /// The `namespace/name` of the PVC for which the volume was created.
    first_claim: String,
}

/// Returns all volumes that may hold data, except NFS volumes, those in the trash and those whose PVC opts out.
pub(super) fn list_sources(view: &View) -> Vec<Source> {
    let allotments = list_objects(view, &resources::ALLOTMENTS).into_iter();
    let local = allotments.filter_map(|allotment| select_allotment(view, allotment));
    let volumes = list_objects(view, &resources::REPLICATED_VOLUMES).into_iter();
    let replicated = volumes.filter_map(|volume| select_replicated(view, volume));
    let mut bound = list_bound_claims(view);
    let mut sources = Vec::new();
    for Candidate { volume, first_claim } in local.chain(replicated) {
        let is_bound = bound.contains_key(&volume.handle);
        let claim = bound.remove(&volume.handle).unwrap_or(first_claim);
        // A new claim may have the name of a released volume's claim.
        let is_released = !is_bound && volume.sort != VolumeKind::Snapshot;
        if is_released || !opts_out(view, &claim, &volume) {
            let bytes_max = volume.bytes.saturating_mul(2).saturating_add(SLACK_BYTES);
            sources.push(Source { volume, claim, is_bound, bytes_max, member: 0 });
        }
    }
    sources
}

/// Returns the handle and the cause for each claim whose volume an unfinished restore has yet to create.
pub(super) fn list_unfinished_restores(view: &View, sources: &[Source]) -> Vec<(String, String)> {
    let namespaces: Vec<Value> = list_objects(view, &resources::NAMESPACES);
    let reserved = namespaces.iter().flat_map(reservation::read).map(|(key, _)| key);
    let describe = |key: ObjectKey| {
        let name = format!("{}/{}", key.namespace, key.name);
        let claim: Value = read_object(view, &key).unwrap_or_default();
        let has_volume = (claim["status"]["phase"] == "Bound"
            && deletion_timestamp(&claim).is_none())
            || sources.iter().any(|source| source.claim == name);
        let handle = format!("{}.{}", key.namespace, key.name);
        (!has_volume).then(|| (handle, format!("{name}: its restore has not finished")))
    };
    reserved
        .filter(|key| key.resource == resources::PERSISTENT_VOLUME_CLAIMS)
        .filter_map(describe)
        .collect()
}

/// Returns a local volume or snapshot as a candidate for the backup, or `None` if it has no data to back up.
fn select_allotment(
    view: &View,
    Allotment { metadata, spec, status }: Allotment,
) -> Option<Candidate> {
    let is_backup_snapshot = metadata.labels.iter().any(|labels| labels.contains_key(LABEL));
    if !status.was_created()
        || !spec.is_on_node()
        || spec.erase
        || is_backup_snapshot
        || is_in_trash(view, &metadata)
    {
        return None;
    }
    let volume = Volume {
        handle: metadata.name.unwrap_or_default(),
        node: spec.node_name,
        disk: spec.disk,
        block: spec.block,
        sort: if spec.snapshot { VolumeKind::Snapshot } else { VolumeKind::Local },
        // A snapshot's spec has no size.
        bytes: if spec.snapshot { status.bytes } else { spec.bytes },
        ..Volume::default()
    };
    Some(Candidate { volume, first_claim: spec.claim })
}

/// Returns a replicated volume as a candidate for the backup, placed on its primary if it has one, or `None` if it has
/// no data to back up.
fn select_replicated(view: &View, replicated: ReplicatedVolume) -> Option<Candidate> {
    // A restored volume has data before it has a replica. Its backup must fail, so that its data in the bucket is
    // retained.
    let has_contents = replicated.status.bytes > 0 || replicated.spec.made_for.is_empty();
    if !has_contents || replicated.spec.erase || is_in_trash(view, &replicated.metadata) {
        return None;
    }
    // A pod's volumes share a primary, so using the primary restores them to the same machine.
    let primary = replicated.writer().filter(|primary| replicated.spec.is_member(primary.id));
    let replica = primary
        .or_else(|| replicated.in_sync().next())
        .or_else(|| replicated.spec.members().next())?;
    let volume = Volume {
        node: replica.node_name.clone(),
        disk: replica.disk.clone(),
        handle: replicated.metadata.name?,
        block: replicated.spec.block,
        sort: VolumeKind::Replicated,
        bytes: replicated.spec.bytes,
        ..Volume::default()
    };
    Some(Candidate { volume, first_claim: replicated.spec.claim })
}

fn opts_out(view: &View, claim: &str, volume: &Volume) -> bool {
    let read = |key: ObjectKey| read_object::<Value>(view, &key).unwrap_or_default();
    let (namespace, name) = claim.split_once('/').unwrap_or_default();
    let claim = read(ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, namespace, name));
    // A claim that is younger than a snapshot only has the name of its source.
    let is_younger = || {
        let snapshot = read(ObjectKey::new(resources::ALLOTMENTS, "", volume.handle.as_str()));
        creation_timestamp(&claim) > creation_timestamp(&snapshot)
    };
    claim["metadata"]["annotations"][BACKUP_ANNOTATION] == "false"
        && !(volume.sort == VolumeKind::Snapshot && is_younger())
}

/// The `namespace/name` of each built-in volume's PVC, by volume handle.
fn list_bound_claims(view: &View) -> BTreeMap<String, String> {
    let mut volumes = list_objects::<Value>(view, &resources::PERSISTENT_VOLUMES);
    volumes.retain(|volume| volume["status"]["phase"] != "Released");
    let read_claim = |volume: &Value| {
        let claim = &volume["spec"]["claimRef"];
        Some((
            find_storage(volume)?.name,
            format!("{}/{}", claim["namespace"].as_str()?, claim["name"].as_str()?),
        ))
    };
    volumes.iter().filter_map(read_claim).collect()
}

/// The time allowed for copying this many bytes on one machine.
pub(super) fn scale_timeout(bytes: u64) -> Duration {
    SNAPSHOT_TIMEOUT
        .saturating_mul(u32::try_from((bytes >> 30).saturating_add(1)).unwrap_or(u32::MAX))
}

fn is_in_trash(view: &View, storage: &ObjectMeta) -> bool {
    let volume =
        ObjectKey::new(resources::PERSISTENT_VOLUMES, "", storage.name.clone().unwrap_or_default());
    storage.labels.iter().any(|labels| labels.contains_key(VOLUME_LABEL))
        && view.get(&volume.storage_key()).is_none()
}

impl Backups {
    /// Has a node write a snapshot file of the volume, by creating an Allotment (a storage allocation) for it and
    /// waiting until that is ready. A volume that is a snapshot is returned as it is.
    pub(super) async fn snapshot(&self, source: &Source) -> anyhow::Result<SnapshotFile> {
        let Volume { handle, node, disk, block, sort, bytes, .. } = source.volume.clone();
        let (node_name, origin) = match sort {
            VolumeKind::Snapshot => return Ok(SnapshotFile { node, name: handle }),
            VolumeKind::Local => {
                self.connect(&node).await?;
                (node, handle)
            }
            VolumeKind::Replicated => {
                (self.replica_to_read(&handle).await?, format!("{SOURCE_PREFIX}{handle}"))
            }
        };
        let name = format!("{PREFIX}{:032x}", SystemIds.random());
        let spec = AllotmentSpec {
            node_name,
            block,
            snapshot: true,
            disk,
            source: origin,
            claim: source.claim.clone(),
            ..AllotmentSpec::default()
        };
        let allotment = json!({
            "apiVersion": "podium.dev/v1", "kind": "Allotment", "spec": spec,
            "metadata": {"name": name, "labels": {LABEL: self.name}, "finalizers": ["podium.dev/bytes"]},
        });
        self.call(Step::Create { resource: resources::ALLOTMENTS, object: allotment })
            .await
            .map_err(status_error)?;
        self.store.read().await?;
        let is_decided = |allotment: Option<&Allotment>| {
            allotment.is_none_or(|allotment| {
                allotment.status.phase.is_some() || allotment.metadata.deletion_timestamp.is_some()
            })
        };
        let node = spec.node_name;
        let decided = tokio::select! {
            decided = timeout(scale_timeout(bytes), self.wait_for_allotment(&name, is_decided)) => decided,
            error = self.wait_until_unreachable(&node) => return Err(error),
        };
        let decided =
            decided.ok().with_context(|| format!("timed out waiting for a snapshot on {node}"))?;
        let status = decided.unwrap_or_default().status;
        match status.phase {
            Some(AllotmentPhase::Ready) => Ok(SnapshotFile { node, name }),
            Some(_) => bail!("cannot take a snapshot on {node}: {:.300}", status.message),
            None => bail!("the snapshot on {node} was deleted before it became ready"),
        }
    }

    async fn wait_until_unreachable(&self, node: &str) -> anyhow::Error {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            if let Err(error) = self.connect(node).await {
                return error.context(format!("{node} became unreachable during the snapshot"));
            }
        }
    }

    /// Returns a reachable machine with an in-sync replica. A secondary is preferred if the volume can run without it
    /// meanwhile, because a primary of an older release blocks writes while its replica is copied.
    async fn replica_to_read(&self, handle: &str) -> anyhow::Result<String> {
        let key = ObjectKey::new(resources::REPLICATED_VOLUMES, "", handle);
        let volume: ReplicatedVolume = read_object(&self.store.local(), &key)
            .context("the ReplicatedVolume no longer exists")?;
        let mut replicas: Vec<_> = volume.in_sync().collect();
        replicas.sort_by_key(|replica| {
            (!volume.can_snapshot(replica.id), Some(replica.id) == volume.status.writer)
        });
        for replica in replicas {
            if self.connect(&replica.node_name).await.is_ok() {
                return Ok(replica.node_name.clone());
            }
        }
        bail!("no machine with an in-sync replica of the volume is reachable")
    }

    /// Deletes the snapshots taken by this voter and by former voters. The caller holds [`Backups::snapshots`].
    async fn drop_snapshots(&self) -> anyhow::Result<()> {
        let view = self.store.read().await?;
        let prefix = ObjectKey::new(resources::ALLOTMENTS, "", PREFIX).storage_key();
        let found: Vec<Allotment> = view
            .range(&prefix)
            .filter_map(|record| serde_json::from_slice(&record.value).ok())
            .collect();
        let mut deleted = BTreeSet::new();
        for Allotment { metadata, .. } in found {
            let Some(voter) = metadata.labels.as_ref().and_then(|labels| labels.get(LABEL)) else {
                continue;
            };
            let machine = read_object::<Machine>(
                &view,
                &ObjectKey::new(resources::MACHINES, "", voter.clone()),
            );
            let serves_api = |machine: Machine| {
                machine.is_voter() || machine.status.is_some_and(|status| status.learner)
            };
            let is_of_other_voter = *voter != self.name && machine.is_some_and(serves_api);
            if is_of_other_voter || metadata.deletion_timestamp.is_some() {
                continue;
            }
            let name = metadata.name.unwrap_or_default();
            let step = Step::Delete {
                key: ObjectKey::new(resources::ALLOTMENTS, "", name.clone()),
                uid: metadata.uid.unwrap_or_default(),
                grace_seconds: None,
                propagation: Propagation::Background,
            };
            match self.call(step).await {
                Err(status) if status.code != 404 => return Err(status_error(status)),
                _ => deleted.insert(name),
            };
        }
        for name in deleted {
            // If the machine is down, the snapshot is deleted when it returns.
            let _ = timeout(
                DELETE_TIMEOUT,
                self.wait_for_allotment(&name, |allotment| allotment.is_none()),
            )
            .await;
        }
        Ok(())
    }

    /// Deletes orphaned snapshots, unless a backup is running. A running backup does its own cleanup.
    pub(super) async fn clean_up(&self) {
        let Ok(_exclusive) = self.snapshots.try_write() else { return };
        if let Err(error) = self.drop_snapshots().await {
            tracing::debug!("cannot clean up backup snapshots: {error:#}");
        }
    }

    /// Waits until the Allotment satisfies the predicate, and returns it.
    async fn wait_for_allotment(
        &self,
        name: &str,
        predicate: fn(Option<&Allotment>) -> bool,
    ) -> Option<Allotment> {
        let key = ObjectKey::new(resources::ALLOTMENTS, "", name);
        let mut changes = Informer::new(self.store.clone(), key.storage_key());
        loop {
            changes.next().await;
            let allotment = read_object(&self.store.local(), &key);
            if predicate(allotment.as_ref()) {
                return allotment;
            }
        }
    }
}
