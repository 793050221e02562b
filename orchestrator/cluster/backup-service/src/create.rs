//! Creates a backup: first all API objects at one store revision, then a snapshot of each volume, each taken at a different time.
//!
//! If a volume cannot be read, the backup records that and continues. An error in writing the backup fails it.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use podium_api::machines::MachineCommand;
use podium_backup::format::{BackupManifest, MACHINE_CONFIGS, Records, Volume};
use podium_backup::wire::{FRAME_BYTES, MachineRequest, MachineResponse, VolumeChunk};
use podium_backup::{BackupError, Index, Writer};
use podium_peer::frame;
use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use tokio::time::Instant;

use super::snapshots::{self, Source};
use super::{Backups, FRAME_TIMEOUT};

/// Time allowed per MiB, on top of [`FRAME_TIMEOUT`] for the whole volume, so that a slow machine cannot delay other volumes.
const TIMEOUT_PER_CHUNK: Duration = Duration::from_secs(1);

/// A machine checks its connectivity before it responds.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(15);
const CONCURRENT_CONFIGS: usize = 64;

impl Backups {
    /// Writes all objects of a backup except its root, the top-level object that commits the backup.
    pub(super) async fn take(
        &self,
        writer: &mut Writer<'_>,
        view: View,
    ) -> anyhow::Result<BackupManifest> {
        let sources = snapshots::sources(&view);
        let mut root = self.take_state(writer, view).await?;
        let _alone = self.snapshots.lock().await;
        for source in sources {
            self.drop_snapshots().await?;
            match self.take_volume(writer, &source).await {
                Ok(volume) => root.volumes.push(volume),
                Err(error) if is_destination_error(&error) => {
                    self.drop_snapshots().await?;
                    return Err(error);
                }
                Err(error) => {
                    root.failed
                        .push((source.volume.handle, format!("{}: {error:#}", source.claim)));
                }
            }
        }
        self.drop_snapshots().await?;
        Ok(root)
    }

    /// Writes the cluster state part of a backup: neither the volumes nor the top-level (root) object.
    pub(super) async fn take_state(
        &self,
        writer: &mut Writer<'_>,
        view: View,
    ) -> anyhow::Result<BackupManifest> {
        let mut root = BackupManifest {
            taken: self.pipeline.now().wall.as_second(),
            revision: view.revision().0,
            settings: self.settings.clone(),
            ..BackupManifest::default()
        };
        let configs = self.read_machine_configs(&view).await;
        let mut last = String::new();
        let records = std::iter::from_fn(move || {
            let record = view.range_after("", &last).next()?.clone();
            last = record.key.to_string();
            Some((last.clone(), record.value.clone()))
        });
        let records = records.filter(is_backed_up).chain(configs);
        writer.state(&mut root, records).await?;
        Ok(root)
    }

    /// Reads the config of each machine that responds. `podium backup contents` names the others.
    async fn read_machine_configs(&self, view: &View) -> Records {
        let prefix = ObjectKey::prefix(&resources::MACHINES, None);
        let names: Vec<String> = view
            .range(&prefix)
            .filter_map(|record| Some(ObjectKey::parse(&record.key)?.name))
            .collect();
        let read = |name: String| async move {
            let response = tokio::time::timeout(
                CONFIG_TIMEOUT,
                self.machines.order(&name, MachineCommand::ShowConfig),
            )
            .await;
            let text = response
                .ok()
                .and_then(Result::ok)
                .and_then(|config| config["text"].as_str().map(str::to_owned));
            if text.is_none() {
                tracing::warn!(machine = name, "cannot read a machine's config for the backup");
            }
            Some((format!("{MACHINE_CONFIGS}{name}"), Bytes::from(text?)))
        };
        let configs: Vec<_> =
            futures::stream::iter(names).map(read).buffered(CONCURRENT_CONFIGS).collect().await;
        configs.into_iter().flatten().collect()
    }

    async fn take_volume(
        &self,
        writer: &mut Writer<'_>,
        source: &Source,
    ) -> anyhow::Result<Volume> {
        let (node, name) = self.snapshot_with_hooks(source).await?;
        let taken = self.pipeline.now().wall.as_second();
        let (mut session, MachineResponse::Size(bytes)) =
            self.send_request(&node, &MachineRequest::Give(name)).await?
        else {
            bail!("unexpected response from {node} to the snapshot read request");
        };
        ensure!(
            bytes <= source.bytes_max,
            "node {node} reports a snapshot of {bytes} bytes, which exceeds the volume's size"
        );
        let (mut index, mut patience) = (Index::default(), FRAME_TIMEOUT);
        loop {
            let asked = Instant::now();
            let piece = frame::receive(&mut session, FRAME_BYTES, patience).await;
            patience = patience
                .saturating_add(TIMEOUT_PER_CHUNK)
                .saturating_sub(asked.elapsed())
                .min(FRAME_TIMEOUT);
            match piece.with_context(|| node.clone())? {
                VolumeChunk::Bytes(at, data) => {
                    let fits = at < bytes && data.len() as u64 <= bytes.saturating_sub(at);
                    ensure!(fits, "node {node} sent snapshot data beyond the end of the volume");
                    writer.part(&mut index, at, data).await?;
                }
                VolumeChunk::End => break,
                VolumeChunk::Failed(why) => {
                    bail!("node {node} cannot read the volume snapshot: {why:.300}")
                }
            }
        }
        Ok(writer.volume(index, Volume { bytes, taken, ..source.volume.clone() }).await?)
    }
}

/// Whether the backup destination caused the error. A misaligned or out-of-order chunk is the source machine's fault instead.
fn is_destination_error(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|it| !matches!(it, &BackupError::Inconsistent(_)))
}

/// A purged object must not live on in backups that were taken after its deletion.
fn is_backed_up((key, _): &(String, Bytes)) -> bool {
    !key.starts_with("/trash/")
}
