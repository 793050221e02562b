//! Creates a backup: first all API objects at one store revision, then a snapshot of each volume, each taken at a different time.
//!
//! If a volume cannot be read, the backup records that and continues. An error in writing the backup fails it.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use podium_backup::format::{BackupManifest, Volume};
use podium_backup::wire::{FRAME_BYTES, MachineRequest, MachineResponse, VolumeChunk};
use podium_backup::{BackupError, Index, Writer};
use podium_peer::frame;
use podium_store::View;
use tokio::time::Instant;

use super::snapshots::{self, Source};
use super::{Backups, FRAME_TIMEOUT};

/// Time allowed per MiB, on top of [`FRAME_TIMEOUT`] for the whole volume, so that a slow machine cannot delay other volumes.
const TIMEOUT_PER_CHUNK: Duration = Duration::from_secs(1);

impl Backups {
    /// Writes all objects of a backup except its root.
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

    /// Writes the cluster state, without volumes or the root.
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
        let mut last = String::new();
        let records = std::iter::from_fn(move || {
            let record = view.range_after("", &last).next()?.clone();
            last = record.key.to_string();
            Some((last.clone(), record.value.clone()))
        });
        writer.state(&mut root, records).await?;
        Ok(root)
    }

    async fn take_volume(
        &self,
        writer: &mut Writer<'_>,
        source: &Source,
    ) -> anyhow::Result<Volume> {
        let (node, name) = self.snapshot(source).await?;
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

/// Whether the backup destination caused the error. Misplaced chunks are the source machine's fault.
fn is_destination_error(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|it| !matches!(it, &BackupError::Inconsistent(_)))
}
