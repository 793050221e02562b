//! Which volumes a backup has, and the snapshots that it reads them from: Allotments like those of any snapshot, one at a time.
//!
//! Each has the name of its voter as a label. What is left of a backup that was cut short is found by that, and deleted.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail};
use podium_api::host_traits::{IdSource as _, SystemIds};
use podium_backup::format::{Volume, VolumeKind};
use podium_backup::wire::{ANNOTATION, LABEL};
use podium_store::{StoreHandle as _, View};
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, AllotmentSpec};
use podium_types::kinds::podium::replicated_volume::{ReplicatedVolume, SOURCE_PREFIX};
use podium_types::{Machine, ObjectKey, Propagation, Step};
use podium_uplink::informer::Informer;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Backups, all, object, told};

/// In front of their names.
const PREFIX: &str = "backup-";
/// For a snapshot, and so much more for each GiB of the volume.
const TAKING: Duration = Duration::from_secs(120);
/// The next one may need the room.
const ERASING: Duration = Duration::from_secs(20);
/// A volume is made of whole MiB, and may have grown since the state was read.
const SLACK_BYTES: u64 = 1 << 30;

/// A volume or a snapshot that is to be in a backup.
#[derive(Debug)]
pub(super) struct Source {
    /// Without its bytes.
    pub(super) volume: Volume,
    /// `namespace/name`, for people.
    pub(super) claim: String,
    /// What it cannot be larger than, whatever its machine says.
    pub(super) bytes_max: u64,
}

/// All that somebody may have written to, unless their claims say no. Folders of NFS servers are not the cluster's to keep.
pub(super) fn sources(view: &View) -> Vec<Source> {
    let is_own =
        |it: &Allotment| it.metadata.labels.iter().any(|labels| labels.contains_key(LABEL));
    let singles = all::<Allotment>(view, &resources::ALLOTMENTS).into_iter();
    let singles = singles.filter(|it| {
        it.status.was_made() && it.spec.nfs.is_none() && !it.spec.erase && !is_own(it)
    });
    let singles = singles.map(|Allotment { metadata, spec, status }| {
        let sort = if spec.snapshot { VolumeKind::Snapshot } else { VolumeKind::Local };
        // No size is ordered of a snapshot.
        let bytes = if spec.snapshot { status.bytes } else { spec.bytes };
        let (handle, node) = (metadata.name.unwrap_or_default(), spec.node_name);
        (
            Volume {
                handle,
                node,
                disk: spec.disk,
                block: spec.block,
                sort,
                bytes,
                ..Volume::default()
            },
            spec.claim,
        )
    });
    let replicated = all::<ReplicatedVolume>(view, &resources::REPLICATED_VOLUMES).into_iter();
    // One that was restored has contents before it has a copy. It must fail, so that what the bucket has of it stays.
    let has_contents = |it: &ReplicatedVolume| it.status.bytes > 0 || it.spec.made_for.is_empty();
    let replicated = replicated.filter(has_contents).filter_map(|it| {
        // Volumes of one pod have one writer, and come to one machine by that.
        let home =
            it.writer().or_else(|| it.in_sync().next()).or_else(|| it.spec.members().next())?;
        let (node, disk) = (home.node_name.clone(), home.disk.clone());
        let (block, bytes, sort) = (it.spec.block, it.spec.bytes, VolumeKind::Replicated);
        let volume = Volume {
            handle: it.metadata.name?,
            node,
            disk,
            block,
            sort,
            bytes,
            ..Volume::default()
        };
        (!it.spec.erase).then_some((volume, it.spec.claim))
    });
    let is_wanted = |claim: &str| {
        let (namespace, name) = claim.split_once('/').unwrap_or_default();
        let key = ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, namespace, name);
        object::<Value>(view, &key)
            .is_none_or(|it| it["metadata"]["annotations"][ANNOTATION] != "false")
    };
    let wanted = singles.chain(replicated).filter(|(_, claim)| is_wanted(claim));
    let most = |volume: &Volume| volume.bytes.saturating_mul(2).saturating_add(SLACK_BYTES);
    wanted.map(|(volume, claim)| Source { bytes_max: most(&volume), volume, claim }).collect()
}

impl Backups {
    /// The machine that has the volume as it is now, and the name of that snapshot.
    pub(super) async fn snapshot(&self, source: &Source) -> anyhow::Result<(String, String)> {
        let Volume { handle, node, disk, block, sort, bytes, .. } = source.volume.clone();
        let (node_name, origin) = match sort {
            VolumeKind::Snapshot => return Ok((node, handle)),
            VolumeKind::Local => (self.reach(&node).await.map(|_| node)?, handle),
            VolumeKind::Replicated => {
                (self.copy_to_read(&handle).await?, format!("{SOURCE_PREFIX}{handle}"))
            }
        };
        let (name, claim) = (format!("{PREFIX}{:032x}", SystemIds.random()), source.claim.clone());
        let spec = AllotmentSpec {
            node_name,
            block,
            snapshot: true,
            disk,
            source: origin,
            claim,
            ..AllotmentSpec::default()
        };
        let order = json!({
            "apiVersion": "podium.dev/v1", "kind": "Allotment", "spec": spec,
            "metadata": {"name": name, "labels": {LABEL: self.name}, "finalizers": ["podium.dev/bytes"]},
        });
        self.call(Step::Create { resource: resources::ALLOTMENTS, object: order })
            .await
            .map_err(told)?;
        self.store.read().await?;
        let limit = TAKING
            .saturating_mul(u32::try_from((bytes >> 30).saturating_add(1)).unwrap_or(u32::MAX));
        let is_decided = |it: Option<&Allotment>| {
            it.is_none_or(|it| {
                it.status.phase.is_some() || it.metadata.deletion_timestamp.is_some()
            })
        };
        let node = spec.node_name;
        let decided = timeout(limit, self.until(&name, is_decided)).await;
        let status = decided
            .ok()
            .with_context(|| format!("{node} takes no snapshot"))?
            .unwrap_or_default()
            .status;
        match status.phase {
            Some(AllotmentPhase::Ready) => Ok((node, name)),
            Some(_) => bail!("{node} takes no snapshot: {:.300}", status.message),
            None => bail!("the snapshot on {node} was given up"),
        }
    }

    /// A machine that answers and has a copy in sync. A secondary is preferred if the volume can spare one: pods wait while the
    /// primary's replica is read.
    async fn copy_to_read(&self, handle: &str) -> anyhow::Result<String> {
        let key = ObjectKey::new(resources::REPLICATED_VOLUMES, "", handle);
        let volume: ReplicatedVolume = object(&self.store.local(), &key).context("it is gone")?;
        let mut copies: Vec<_> = volume.in_sync().collect();
        copies.sort_by_key(|copy| {
            (!volume.can_snapshot(copy.id), Some(copy.id) == volume.status.writer)
        });
        for copy in copies {
            if self.reach(&copy.node_name).await.is_ok() {
                return Ok(copy.node_name.clone());
            }
        }
        bail!("no machine answers that has a copy in sync")
    }

    /// Deletes the snapshots of this voter, and of machines that are none any more. The caller holds [`Backups::snapshots`].
    pub(super) async fn drop_snapshots(&self) -> anyhow::Result<()> {
        let view = self.store.read().await?;
        let prefix = ObjectKey::new(resources::ALLOTMENTS, "", PREFIX).storage_key();
        let found: Vec<Allotment> =
            view.range(&prefix).filter_map(|it| serde_json::from_slice(&it.value).ok()).collect();
        let mut deleted = BTreeSet::new();
        for Allotment { metadata, .. } in found {
            let Some(voter) = metadata.labels.as_ref().and_then(|it| it.get(LABEL)) else {
                continue;
            };
            let machine =
                object::<Machine>(&view, &ObjectKey::new(resources::MACHINES, "", voter.clone()));
            let is_of_another = *voter != self.name && machine.is_some_and(|it| it.votes());
            if is_of_another || metadata.deletion_timestamp.is_some() {
                continue;
            }
            let (name, uid) = (metadata.name.unwrap_or_default(), metadata.uid.unwrap_or_default());
            let key = ObjectKey::new(resources::ALLOTMENTS, "", name.clone());
            match self
                .call(Step::Delete {
                    key,
                    uid,
                    grace_seconds: None,
                    propagation: Propagation::Background,
                })
                .await
            {
                Err(status) if status.code != 404 => return Err(told(status)),
                _ => deleted.insert(name),
            };
        }
        for name in deleted {
            // One whose machine has gone meanwhile goes when that is back.
            let _ = timeout(ERASING, self.until(&name, |it| it.is_none())).await;
        }
        Ok(())
    }

    /// The same between backups. One that is under way does it by itself.
    pub(super) async fn tidy(&self) {
        let Ok(_alone) = self.snapshots.try_lock() else { return };
        if let Err(error) = self.drop_snapshots().await {
            tracing::debug!("snapshots of a backup may be left: {error:#}");
        }
    }

    /// An Allotment, as soon as it is so.
    async fn until(&self, name: &str, is_so: fn(Option<&Allotment>) -> bool) -> Option<Allotment> {
        let key = ObjectKey::new(resources::ALLOTMENTS, "", name);
        let mut follower = Informer::new(self.store.clone(), key.storage_key());
        loop {
            follower.next().await;
            let allotment = object(&self.store.local(), &key);
            if is_so(allotment.as_ref()) {
                return allotment;
            }
        }
    }
}
