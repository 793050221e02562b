//! Creates a backup: first all API objects at one store revision, then the volumes. Those of one workload are
//! captured at one instant. If that fails, those of each pod still are, and get a time of their own, by which a restore
//! knows.
//!
//! If a volume cannot be read, the backup records that for its whole group and continues. An error in writing the
//! backup fails it. A group whose snapshots are lost on the way is captured again as a whole. The writer still knows
//! the chunks that it has sent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use podium_api::machines::MachineCommand;
use podium_backup::format::{
    BackupManifest, MACHINE_CONFIGS, Provenance, Records, Trigger, Volume, VolumeKind,
};
use podium_backup::wire::{
    CaptureCommand, FRAME_BYTES, MachineRequest, MachineResponse, VolumeChunk,
};
use podium_backup::{BackupError, Writer};
use podium_peer::frame;
use podium_store::{StoreHandle as _, View};
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey, ownership};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::capture::{Captured, MachineCapture, list_common_nodes};
use super::progress::Progress;
use super::snapshots::{self, SnapshotFile, Source};
use super::{
    Backups, FRAME_TIMEOUT, Session, Unavailable, groups, hook_lock, hooks, read_identity,
    read_response,
};

/// Time allowed per MiB, on top of [`FRAME_TIMEOUT`] for the whole volume, so that a slow machine cannot delay other
/// volumes without limit. The snapshot shares its disk with a volume that may be saturated.
const TIMEOUT_PER_CHUNK: Duration = Duration::from_secs(10);

/// A machine checks its connectivity before it responds.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(15);
const CONCURRENT_CONFIGS: usize = 64;

/// The most captures of one group. Beyond the first few, each must get further than the one before.
const CAPTURES_MAX: u32 = 10;
const UNCONDITIONAL_CAPTURES: u32 = 3;
/// The time for a machine to restart, or for its volumes to fail over, before they are captured again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct WrittenBackup {
    pub(super) root: BackupManifest,
    /// The machines whose absence made a volume unreadable.
    pub(super) unreachable: BTreeSet<String>,
}

/// The transfer of a group's volumes.
struct Transfer<'a, 'w> {
    writer: &'a mut Writer<'w>,
    progress: &'a Progress,
    /// The number of volumes in later groups.
    waiting: usize,
    /// The number of parts received since the last capture.
    parts: u64,
    /// The Unix time of the workload's last capture.
    last_taken: i64,
}

impl Backups {
    /// Writes the cluster state and the volumes of a backup, but not its root, the top-level object that commits it.
    /// Volumes that share a pod are captured together. A group that cannot be read is recorded in `root.failed`; a
    /// failure of the destination fails the backup.
    pub(super) async fn take(
        &self,
        writer: &mut Writer<'_>,
        view: View,
        trigger: Trigger,
        progress: &Progress,
    ) -> anyhow::Result<WrittenBackup> {
        progress.set_step("cluster state");
        let mut sources = snapshots::list_sources(&view);
        let unfinished = snapshots::list_unfinished_restores(&view, &sources);
        // No data is carried over for those claims, so this backup must displace none that has it.
        let trigger = if unfinished.is_empty() { trigger } else { Trigger::Other };
        let mut root = self.take_state(writer, view.clone(), trigger).await?;
        root.failed.extend(unfinished);
        let mut backup = WrittenBackup { root, unreachable: BTreeSet::new() };
        let owners = read_owners(&view, &sources)?;
        let workloads = ownership::map_claims(&owners);
        while !sources.is_empty() {
            let first = sources.remove(0);
            // A snapshot never changes, so its data in an earlier backup can be reused.
            if first.volume.sort == VolumeKind::Snapshot
                && let Some(volume) = writer.reuse(&first.volume.handle).await?
            {
                backup.root.volumes.push(Volume { node: first.volume.node, ..volume });
                continue;
            }
            // A pod that is being recreated is missing from one of the two views.
            let mut known_pods = list_pods(&view, &first)?;
            known_pods.extend(list_pods(&self.store.local(), &first)?);
            let is_on_one_machine =
                |group: &[Source]| !list_common_nodes(&self.store.local(), group).is_empty();
            let members = groups::take_members(
                first,
                &mut sources,
                &known_pods,
                &workloads,
                is_on_one_machine,
            );
            let waiting = sources.len();
            let mut transfer = Transfer { writer, progress, waiting, parts: 0, last_taken: 0 };
            if let Err(error) = self.take_workload(&mut transfer, members, &mut backup).await {
                self.clean_up().await;
                return Err(error);
            }
        }
        self.clean_up().await;
        Ok(backup)
    }

    /// Writes the volumes of a workload: those of its reachable members together, and the others one member at a time.
    /// Fails only with the destination.
    async fn take_workload(
        &self,
        transfer: &mut Transfer<'_, '_>,
        members: Vec<Vec<Source>>,
        backup: &mut WrittenBackup,
    ) -> anyhow::Result<()> {
        let has_several = members.len() > 1;
        let (mut together, mut separate) = (Vec::new(), Vec::new());
        for member in members {
            if has_several && self.choose_node(&self.store.local(), &member).await.is_some() {
                together.extend(member);
            } else {
                separate.extend(member);
            }
        }
        if groups::split_members(&together).count() > 1 {
            match self.take_group(transfer, &together).await {
                Ok(volumes) => {
                    backup.root.volumes.extend(volumes);
                    together.clear();
                }
                Err(error) if is_destination_error(&error) => return Err(error),
                Err(error) => tracing::warn!(
                    claim = together[0].claim,
                    "cannot capture a workload's volumes at one instant, so each pod's are captured alone: {error:#}"
                ),
            }
        }
        together.append(&mut separate);
        let remaining: Vec<&[Source]> = groups::split_members(&together).collect();
        for member in remaining {
            match self.take_group(transfer, member).await {
                Ok(volumes) => backup.root.volumes.extend(volumes),
                Err(error) if is_destination_error(&error) => return Err(error),
                Err(error) => self.record_failure(backup, member, &error).await,
            }
        }
        Ok(())
    }

    async fn record_failure(
        &self,
        backup: &mut WrittenBackup,
        group: &[Source],
        error: &anyhow::Error,
    ) {
        let node = &group[0].volume.node;
        if !backup.unreachable.contains(node)
            && (error.is::<Unavailable>() || self.connect(node).await.is_err())
        {
            backup.unreachable.insert(node.clone());
        }
        for Source { volume, claim, .. } in group {
            backup.root.failed.push((volume.handle.clone(), format!("{claim}: {error:#}")));
        }
    }

    /// Writes the cluster state part of a backup: neither the volumes nor the top-level (root) object.
    pub(super) async fn take_state(
        &self,
        writer: &mut Writer<'_>,
        view: View,
        trigger: Trigger,
    ) -> anyhow::Result<BackupManifest> {
        let mut root = BackupManifest {
            taken: self.pipeline.now().wall.as_second(),
            revision: view.revision().0,
            settings: self.settings.clone(),
            provenance: read_identity(&view).map(|cluster| Provenance { cluster, trigger }),
            ..BackupManifest::default()
        };
        let configs = self.read_machine_configs(&view).await;
        let mut last_key = String::new();
        let records = std::iter::from_fn(move || {
            let record = view.range_after("", &last_key).next()?.clone();
            last_key = record.key.to_string();
            Some((last_key.clone(), record.value.clone()))
        });
        let records = records.filter(is_backed_up).chain(configs);
        writer.state(&mut root, records).await?;
        Ok(root)
    }

    /// Reads the config of each machine that responds. The rehearsal finds the others.
    async fn read_machine_configs(&self, view: &View) -> Records {
        let prefix = ObjectKey::prefix(&resources::MACHINES, None);
        let names: Vec<String> = view
            .range(&prefix)
            .filter_map(|record| Some(ObjectKey::parse(&record.key)?.name))
            .collect();
        let reads = futures::stream::iter(names).map(|name| self.read_machine_config(name));
        let configs: Vec<_> = reads.buffered(CONCURRENT_CONFIGS).collect().await;
        configs.into_iter().flatten().collect()
    }

    /// Returns a machine's config as a record of the backup.
    async fn read_machine_config(&self, name: String) -> Option<(String, Bytes)> {
        let response =
            timeout(CONFIG_TIMEOUT, self.machines.order(&name, MachineCommand::ShowConfig)).await;
        if let Ok(Ok(config)) = response
            && let Some(text) = config["text"].as_str()
        {
            return Some((format!("{MACHINE_CONFIGS}{name}"), Bytes::from(text.to_owned())));
        }
        tracing::warn!(machine = name, "cannot read a machine's config for the backup");
        None
    }

    /// Captures a group of volumes and writes their data to the backup. If the transfer breaks after some data has
    /// arrived, waits for the machine and captures again: a few times in any case, and then only while each attempt
    /// gets further than the one before.
    async fn take_group(
        &self,
        transfer: &mut Transfer<'_, '_>,
        group: &[Source],
    ) -> anyhow::Result<Vec<Volume>> {
        let mut captures = 0_u32;
        transfer.parts = 0;
        loop {
            transfer.progress.set_step(&format!("taking a snapshot of {}", group[0].claim));
            self.clean_up().await;
            let _using_snapshots = self.snapshots.read().await;
            let pods = list_pods(&self.store.local(), &group[0])?;
            let captured = self.capture_with_hooks(group, pods).await?;
            captures = captures.saturating_add(1);
            let earlier_parts = std::mem::take(&mut transfer.parts);
            let error = match self.receive_group(transfer, group, captured).await {
                Err(error) if !is_destination_error(&error) => error,
                result => return result,
            };
            // End the partly written volume, and discard its entry.
            transfer.writer.volume(Volume::default()).await?;
            let may_succeed = captures < UNCONDITIONAL_CAPTURES
                || (captures < CAPTURES_MAX && transfer.parts > earlier_parts);
            if transfer.parts == 0 || !may_succeed {
                return Err(error);
            }
            tracing::warn!(
                claim = group[0].claim,
                "a backup has lost its snapshot, and will take another: {error:#}"
            );
            transfer.progress.set_step(&format!("waiting for the machine of {}", group[0].claim));
            timeout(RECOVERY_TIMEOUT, self.wait_for_node(group)).await.map_err(|_| error)?;
        }
    }

    async fn wait_for_node(&self, group: &[Source]) {
        while self.choose_nodes(&self.store.local(), group).await.is_none() {
            sleep(RECOVERY_POLL_INTERVAL).await;
        }
    }

    /// Reads the captured volumes from their nodes in order, and writes them to the backup.
    async fn receive_group(
        &self,
        transfer: &mut Transfer<'_, '_>,
        group: &[Source],
        captured: Captured,
    ) -> anyhow::Result<Vec<Volume>> {
        // Equal times mean one instant, so two captures within a second must differ.
        let taken = self.pipeline.now().wall.as_second().max(transfer.last_taken.saturating_add(1));
        transfer.last_taken = taken;
        let mut volumes = Vec::new();
        match captured {
            Captured::Sessions(captures) => {
                let is_joint = captures.len() > 1;
                for MachineCapture { node, positions, mut session } in captures {
                    if is_joint {
                        frame::send(&mut session, &CaptureCommand::Send, FRAME_TIMEOUT).await?;
                    }
                    for position in positions {
                        let source = &group[position];
                        volumes.push(
                            receive_volume(transfer, source, taken, &node, &mut session).await?,
                        );
                    }
                }
            }
            Captured::Files(files) => {
                for (source, SnapshotFile { node, name }) in group.iter().zip(files) {
                    let mut session = self.connect(&node).await?;
                    frame::send(&mut session, &MachineRequest::Give(name), FRAME_TIMEOUT).await?;
                    volumes
                        .push(receive_volume(transfer, source, taken, &node, &mut session).await?);
                }
            }
        }
        Ok(volumes)
    }
}

/// Reads the objects that tell the workloads of the volumes' claims.
fn read_owners(view: &View, sources: &[Source]) -> serde_json::Result<BTreeMap<ObjectKey, Value>> {
    let namespaces: BTreeSet<&str> =
        sources.iter().filter_map(|source| Some(source.claim.split_once('/')?.0)).collect();
    let prefix = ObjectKey::prefix(&resources::CUSTOM_RESOURCE_DEFINITIONS, None);
    let custom = view.range(&prefix).filter_map(|record| {
        let name = ObjectKey::parse(&record.key)?.name;
        name.split_once('.').map(|(plural, group)| GroupResource::named(group, plural))
    });
    let mut objects = BTreeMap::new();
    for resource in custom.chain(ownership::BUILT_IN) {
        for namespace in &namespaces {
            for record in view.range(&ObjectKey::prefix(&resource, Some(namespace))) {
                let object = ownership::reduce(&resource, serde_json::from_slice(&record.value)?);
                objects.extend(ObjectKey::parse(&record.key).map(|key| (key, object)));
            }
        }
    }
    Ok(objects)
}

/// Lists the pods that use a claim in the volume's namespace.
fn list_pods(view: &View, source: &Source) -> serde_json::Result<Vec<Value>> {
    let mut pods = Vec::new();
    let Some((namespace, _)) = source.claim.split_once('/') else { return Ok(pods) };
    for record in view.range(&ObjectKey::prefix(&resources::PODS, Some(namespace))) {
        let pod = serde_json::from_slice(&record.value)?;
        if !podium_types::storage::claims_of(&pod).is_empty() {
            pods.push(pod);
        }
    }
    Ok(pods)
}

/// Reads one volume's size and data from a node's session, and writes it to the backup. `taken` is the Unix time of the
/// capture. Returns the volume's manifest entry.
async fn receive_volume(
    transfer: &mut Transfer<'_, '_>,
    source: &Source,
    taken: i64,
    node: &str,
    session: &mut Session,
) -> anyhow::Result<Volume> {
    let MachineResponse::Size(bytes) = read_response(session, FRAME_TIMEOUT).await? else {
        bail!("unexpected response from {node} to the snapshot read request");
    };
    ensure!(
        bytes <= source.bytes_max,
        "node {node} reports a snapshot of {bytes} bytes, which exceeds the volume's size"
    );
    let mut time_left = FRAME_TIMEOUT;
    loop {
        let waiting_since = Instant::now();
        let chunk = frame::receive(session, FRAME_BYTES, time_left).await;
        // Each chunk earns time and waiting spends it, which enforces a minimum transfer rate.
        time_left = time_left
            .saturating_add(TIMEOUT_PER_CHUNK)
            .saturating_sub(waiting_since.elapsed())
            .min(FRAME_TIMEOUT);
        match chunk.with_context(|| {
            format!("{node} stopped sending the volume, or sent less than 100 KiB/s")
        })? {
            VolumeChunk::Bytes(offset, data) => {
                let fits = offset < bytes && data.len() as u64 <= bytes.saturating_sub(offset);
                ensure!(fits, "node {node} sent snapshot data beyond the end of the volume");
                let position =
                    format!("{} at {} of {} MiB", source.claim, offset >> 20, bytes >> 20);
                transfer
                    .progress
                    .set_step(&format!("{position}, {} volumes waiting", transfer.waiting));
                transfer.parts = transfer.parts.saturating_add(1);
                transfer.writer.part(offset, data).await?;
            }
            VolumeChunk::End => break,
            VolumeChunk::Checkpoint(_) => bail!("unexpected message from {node}"),
            VolumeChunk::Failed(cause) => {
                bail!("node {node} cannot read the volume snapshot: {cause:.300}")
            }
        }
    }
    Ok(transfer.writer.volume(Volume { bytes, taken, ..source.volume.clone() }).await?)
}

/// Whether the backup destination caused the error. A misaligned or out-of-order chunk is the source machine's fault
/// instead.
fn is_destination_error(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|cause| !matches!(cause, &BackupError::Inconsistent(_)))
}

/// A purged object must not live on in backups that were taken after its deletion.
fn is_backed_up((key, _): &(String, Bytes)) -> bool {
    !key.starts_with("/trash/") && key != hook_lock::KEY && !key.starts_with(hooks::PENDING)
}
