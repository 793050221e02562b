//! Copies a volume that is not in use to a new file, on the same machine or another, and compares the two.
//!
//! The target receives the data as in a restore, with checkpoints. The comparison comes last and reads both files, so it
//! also notices a source that has changed between two attempts.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use podium_api::machines::ImageBody;
use podium_backup::wire::{
    Digest, FRAME_BYTES, FileStatus, FileVersion, MachineRequest, MachineResponse, MoveEvent,
    Resume, VolumeChunk, VolumeMove,
};
use podium_peer::frame;
use podium_store::{StoreError, StoreHandle as _};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::Allotment;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::groups::list_capturing_nodes;
use super::restore::SYNC_TIMEOUT;
use super::{
    Backups, FRAME_TIMEOUT, Session, Unavailable, is_transient, read_object, read_response,
};

/// The interval between two events for the client, which is also the one between checkpoints.
const EVENT_INTERVAL: Duration = Duration::from_secs(1);
/// A checkpoint also follows this much data, which is dirty in the target's memory until then.
const CHECKPOINT_BYTES: usize = 64 << 20;

/// Starts the move that `request` describes in JSON, and returns its events. It ends when the client disconnects.
pub(super) fn start(backups: &Arc<Backups>, request: &str) -> anyhow::Result<ImageBody> {
    let (progress, latest) = watch::channel(MoveEvent::Copying(0));
    let transfer = Transfer {
        backups: Arc::clone(backups),
        request: serde_json::from_str(request)?,
        progress,
    };
    let work =
        Box::pin(async move { transfer.run().await.unwrap_or_else(|error| explain(&error)) });
    let events = stream::unfold(Some((work, latest)), |state| async move {
        let (mut work, latest) = state?;
        let result = tokio::select! {
            result = &mut work => Some(result),
            () = sleep(EVENT_INTERVAL) => None,
        };
        Some(match result {
            Some(result) => (result, None),
            None => {
                let event = latest.borrow().clone();
                (event, Some((work, latest)))
            }
        })
    });
    let to_line = |event: MoveEvent| Ok(Bytes::from(format!("{}\n", serde_json::json!(event))));
    Ok(events.map(to_line).boxed())
}

/// Copies a snapshot. It cannot change between two attempts, so no comparison follows.
pub(super) async fn copy_snapshot(
    backups: &Arc<Backups>,
    request: VolumeMove,
) -> anyhow::Result<()> {
    let progress = watch::Sender::new(MoveEvent::Copying(0));
    let transfer = Transfer { backups: Arc::clone(backups), request, progress };
    transfer.copy_remainder(&transfer.find_holder().await?).await
}

fn explain(error: &anyhow::Error) -> MoveEvent {
    let message = format!("{error:#}");
    if is_transient(error) || error.is::<StoreError>() {
        MoveEvent::Interrupted(message)
    } else {
        MoveEvent::Failed(message)
    }
}

/// The machine that has all of the source's data.
#[derive(PartialEq, Eq)]
struct Holder {
    machine: String,
    /// The epoch of a replicated volume. It changes whenever the volume is opened.
    epoch: u64,
}

struct Transfer {
    backups: Arc<Backups>,
    request: VolumeMove,
    progress: watch::Sender<MoveEvent>,
}

impl Transfer {
    async fn run(&self) -> anyhow::Result<MoveEvent> {
        let VolumeMove { source, machine, file, .. } = &self.request;
        let holder = self.find_holder().await?;
        self.copy_remainder(&holder).await?;
        let (original, copy) =
            tokio::try_join!(self.hash(&holder.machine, source), self.hash(machine, &file.name))?;
        if self.find_holder().await? != holder {
            bail!(Unavailable("the volume was opened during the copy".to_owned()));
        }
        Ok(if original == copy { MoveEvent::Verified } else { MoveEvent::Differs })
    }

    /// Sends what the target still lacks.
    async fn copy_remainder(&self, holder: &Holder) -> anyhow::Result<()> {
        let VolumeMove { source, machine, file, .. } = &self.request;
        let version = FileVersion { name: file.name.clone(), version: source.clone() };
        match self.backups.probe(machine, vec![version]).await?.files[..] {
            [FileStatus::Complete] => Ok(()),
            [FileStatus::Partial(cursor)] => self.copy(holder, cursor).await,
            _ => self.copy(holder, 0).await,
        }
    }

    /// Finds the machine of a local volume, or a reachable one with an in-sync replica of a closed replicated volume.
    async fn find_holder(&self) -> anyhow::Result<Holder> {
        let view = self.backups.store.read().await?;
        let key = |resource| ObjectKey::new(resource, "", self.request.source.as_str());
        if let Some(allotment) = read_object::<Allotment>(&view, &key(resources::ALLOTMENTS)) {
            return Ok(Holder { machine: allotment.spec.node_name, epoch: 0 });
        }
        let volume: ReplicatedVolume = read_object(&view, &key(resources::REPLICATED_VOLUMES))
            .context("the volume no longer exists")?;
        if let Some(explanation) = volume.describe_suspension() {
            bail!(explanation);
        }
        if volume.status.open {
            bail!(Unavailable("the volume is still open".to_owned()));
        }
        for machine in list_capturing_nodes(&volume) {
            if self.backups.connect(machine).await.is_ok() {
                return Ok(Holder { machine: machine.to_owned(), epoch: volume.status.epoch });
            }
        }
        bail!(Unavailable("no machine with an in-sync replica is reachable".to_owned()))
    }

    /// Passes the source's data from `cursor` on to the target, and returns once the target has the complete file.
    async fn copy(&self, holder: &Holder, cursor: u64) -> anyhow::Result<()> {
        let VolumeMove { source, machine, file, replica } = self.request.clone();
        let read = MachineRequest::Read(source.clone(), cursor);
        let (mut reader, size) = self.backups.send_request(&holder.machine, &read).await?;
        ensure!(
            size == MachineResponse::Size(file.bytes),
            "the size of the volume has changed; wait until its expansion is complete"
        );
        let write = MachineRequest::Resume(file, Resume { version: source, cursor, replica });
        let (mut writer, response) = self.backups.send_request(&machine, &write).await?;
        if response != MachineResponse::Go {
            return Ok(());
        }
        match self.relay(&mut reader, &mut writer).await? {
            // If the target has stopped reading, its response gives the reason.
            Relayed::All => read_response(&mut writer, SYNC_TIMEOUT).await.map(drop),
            Relayed::Refused => read_response(&mut writer, FRAME_TIMEOUT).await.map(drop),
        }
        .with_context(|| format!("cannot write the copy on {machine}"))
    }

    async fn relay(&self, reader: &mut Session, writer: &mut Session) -> anyhow::Result<Relayed> {
        let mut unsynced_bytes = 0_usize;
        let mut synced_at = Instant::now();
        loop {
            let chunk: VolumeChunk = frame::receive(reader, FRAME_BYTES, FRAME_TIMEOUT).await?;
            let mut messages = Vec::new();
            match &chunk {
                VolumeChunk::Bytes(offset, data) => {
                    self.progress.send_replace(MoveEvent::Copying(*offset));
                    let is_due = unsynced_bytes >= CHECKPOINT_BYTES
                        || (unsynced_bytes > 0 && synced_at.elapsed() >= EVENT_INTERVAL);
                    if is_due {
                        messages.push(VolumeChunk::Checkpoint(*offset));
                        (unsynced_bytes, synced_at) = (0, Instant::now());
                    }
                    unsynced_bytes = unsynced_bytes.saturating_add(data.len());
                }
                VolumeChunk::End => {}
                VolumeChunk::Failed(cause) => bail!("cannot read the volume: {cause:.300}"),
                VolumeChunk::Checkpoint(_) => bail!("the source has sent a checkpoint"),
            }
            let is_last = chunk == VolumeChunk::End;
            messages.push(chunk);
            for message in &messages {
                if frame::send(writer, message, FRAME_TIMEOUT).await.is_err() {
                    return Ok(Relayed::Refused);
                }
            }
            if is_last {
                return Ok(Relayed::All);
            }
        }
    }

    async fn hash(&self, machine: &str, name: &str) -> anyhow::Result<Digest> {
        self.progress.send_replace(MoveEvent::Verifying(0));
        let request = MachineRequest::Hash(name.to_owned());
        let (mut session, mut response) = self.backups.send_request(machine, &request).await?;
        loop {
            match response {
                MachineResponse::Hash(digest) => return Ok(digest),
                MachineResponse::Size(offset) if name == self.request.source => {
                    self.progress.send_replace(MoveEvent::Verifying(offset));
                }
                MachineResponse::Size(_) => {}
                _ => bail!("unexpected response from {machine}"),
            }
            response = read_response(&mut session, FRAME_TIMEOUT).await?;
        }
    }
}

enum Relayed {
    All,
    /// The target has stopped reading.
    Refused,
}
