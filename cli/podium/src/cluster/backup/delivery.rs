//! Sends a backup's volumes to the machines. A transfer continues from its last checkpoint, within one command or in
//! the next.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::StreamExt as _;
use http::header::EXPECT;
use http::{HeaderMap, HeaderValue};
use podium_backup::bucket::OUTAGE_LIMIT;
use podium_backup::format::{BackupManifest, CHUNK_BYTES, Volume, VolumeKind};
use podium_backup::restore::{FirstReplica, FreeSpace, assign_disks, describe_file};
use podium_backup::wire::{
    self, DiskStatus, FileStatus, FileVersion, Resume, VolumeChunk, VolumeDelivery,
};
use podium_backup::{BackupError, Batch, Reader};
use podium_client::exit::ExitReason;
use podium_client::https::Exchange;
use serde::Serialize;
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use super::path;
use crate::cluster::objects::{Machine, list_machines, list_nodes};
use crate::connect::Api;
use crate::connect::api::{self, escaped};
use crate::progress;

/// The time for a machine to write the data between two checkpoints.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// The same for a whole volume, on a machine that has no checkpoints.
const WHOLE_WRITE_TIMEOUT: Duration = Duration::from_secs(1800);
/// A checkpoint follows this much data or time. The data is dirty in the machine's memory until then.
const CHECKPOINT_BYTES: usize = 64 << 20;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
/// A machine reports its storage capacity within seconds of joining.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct VolumeSender<'a> {
    pub(super) api: &'a Api,
    pub(super) reader: Reader<'a>,
    pub(super) runtime: &'a Runtime,
    /// The API path that receives volumes.
    pub(super) endpoint: &'static str,
    pub(super) backup: String,
    /// Whether the cluster has checkpoints.
    pub(super) can_resume: bool,
}

/// Repeats an idempotent request while the cluster or a machine is unavailable.
pub(super) fn retry<T>(mut request: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut outage = Outage::default();
    loop {
        match request() {
            Ok(response) => return Ok(response),
            Err(error) => outage.wait(error)?,
        }
    }
}

#[derive(Default)]
pub(crate) struct Outage {
    started: Option<Instant>,
}

impl Outage {
    /// Waits for the next attempt, or returns the error if there is none.
    pub(crate) fn wait(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        let is_transient = api::is_transient(&error);
        if !is_transient || self.started.is_some_and(|started| started.elapsed() > OUTAGE_LIMIT) {
            return Err(error);
        }
        if self.started.is_none() {
            progress::note(format!(
                "podium: warning: {error:#}; retrying for {} minutes",
                OUTAGE_LIMIT.as_secs() / 60
            ));
            self.started = Some(Instant::now());
        }
        std::thread::sleep(RETRY_DELAY);
        Ok(())
    }
}

/// Sends a postcard-encoded request to a backup endpoint. `subject` names the backup or machine that it concerns.
pub(crate) fn post(
    api: &Api,
    endpoint: &str,
    subject: &str,
    body: &impl Serialize,
) -> anyhow::Result<Value> {
    api::json(&api.request(
        "POST",
        &format_path(endpoint, subject),
        "application/octet-stream",
        &postcard::to_stdvec(body)?,
    )?)
}

pub(crate) fn format_path(endpoint: &str, subject: &str) -> String {
    format!("{}?{}={}", path(endpoint), wire::ABOUT, escaped(subject))
}

impl VolumeSender<'_> {
    pub(super) fn first_replica(&self) -> FirstReplica {
        if self.can_resume { FirstReplica::Written } else { FirstReplica::Cloned }
    }

    /// Measures the free space of the machines that respond, unless the manifest has no volumes.
    pub(super) fn measure_space(&self, manifest: &BackupManifest) -> anyhow::Result<FreeSpace> {
        if manifest.volumes.is_empty() {
            return Ok(FreeSpace::new());
        }
        let mut space = self.read_reported_space()?;
        // Machines report less space than they have.
        space.retain(|machine, disks| {
            let measured = if self.can_resume { self.probe(machine, &[]) } else { return true };
            match measured {
                Ok(status) => *disks = status.free_bytes,
                Err(error) => {
                    progress::note(format!(
                        "podium: warning: {machine} gets no volumes: {error:#}"
                    ));
                    return false;
                }
            }
            true
        });
        Ok(space)
    }

    /// Finds the machine that has all or a part of a volume from an earlier run.
    pub(super) fn find_earlier_transfer(
        &self,
        volume: &Volume,
        handle: &str,
    ) -> anyhow::Result<Option<String>> {
        if !self.can_resume {
            return Ok(None);
        }
        // Without an answer, the volume is sent again.
        let has_file = |machine: &String| {
            self.probe(machine, &[(volume, handle)])
                .is_ok_and(|status| status.files != [FileStatus::Absent])
        };
        Ok(self.read_reported_space()?.into_keys().find(has_file))
    }

    /// Reads the free space of the machines that can receive volumes, waiting a while for those that have not reported
    /// it.
    fn read_reported_space(&self) -> anyhow::Result<FreeSpace> {
        let mut space = FreeSpace::new();
        progress::until(CAPACITY_TIMEOUT, RETRY_DELAY, || {
            let mut machines = list_machines(self.api)?;
            machines.retain(|machine| machine.spec.identity_key.is_some());
            let nodes = list_nodes(self.api)?;
            machines.retain(|machine| {
                !nodes.iter().any(|node| node.name() == machine.name() && node.is_witness())
            });
            if self.endpoint == wire::PARTIAL_VOLUME {
                machines.retain(|machine| {
                    nodes.iter().any(|node| node.name() == machine.name() && node.is_ready())
                });
            }
            space.clear();
            for Machine { metadata, status, .. } in machines {
                let disks = status.room.into_iter().map(|capacity| (capacity.disk, capacity.bytes));
                space.insert(metadata.name, disks.collect());
            }
            Ok(space.values().all(|disks| !disks.is_empty()).then_some(()))
        })?;
        Ok(space)
    }

    fn probe(&self, machine: &str, volumes: &[(&Volume, &str)]) -> anyhow::Result<DiskStatus> {
        let files: Vec<FileVersion> = volumes
            .iter()
            .map(|(volume, handle)| FileVersion {
                name: (*handle).to_owned(),
                version: volume.version(),
            })
            .collect();
        Ok(serde_json::from_value(post(self.api, wire::PROBE, machine, &files)?)?)
    }

    /// Sends volumes to a machine, each under the given handle.
    pub(super) fn send_all(
        &self,
        machine: &str,
        volumes: &[(&Volume, &str)],
    ) -> anyhow::Result<()> {
        let mut disks = BTreeMap::new();
        if self.can_resume {
            let mut status = retry(|| self.probe(machine, volumes))?;
            let unsent: Vec<&Volume> = volumes
                .iter()
                .zip(status.files)
                .filter(|(_, file)| *file != FileStatus::Complete)
                .map(|((volume, _), _)| *volume)
                .collect();
            // If they no longer fit, the machine says what is lacking.
            disks = assign_disks(&mut status.free_bytes, &unsent, self.first_replica())
                .unwrap_or_default();
        }
        for &(volume, handle) in volumes {
            let mut file = describe_file(volume, handle, self.first_replica());
            file.disk = disks.remove(&volume.handle).unwrap_or(file.disk);
            let delivery = VolumeDelivery {
                backup: self.backup.clone(),
                machine: machine.to_owned(),
                file,
                resume: None,
            };
            self.send(volume, delivery)
                .with_context(|| format!("restore the volume {} to {machine}", volume.handle))?;
        }
        Ok(())
    }

    /// Sends one volume. If the cluster has checkpoints, an interrupted transfer continues from the last one.
    fn send(&self, volume: &Volume, mut delivery: VolumeDelivery) -> anyhow::Result<()> {
        if !self.can_resume {
            return self.send_once(volume, &delivery);
        }
        let mut outage = Outage::default();
        loop {
            let status = retry(|| self.probe(&delivery.machine, &[(volume, &delivery.file.name)]))?;
            let cursor = match status.files[..] {
                [FileStatus::Partial(cursor)] => cursor,
                _ => 0,
            };
            let resume = Resume {
                version: volume.version(),
                cursor,
                replica: volume.sort == VolumeKind::Replicated,
            };
            let previous = delivery.resume.replace(resume);
            let has_advanced = previous.is_some_and(|previous| previous.cursor < cursor);
            if has_advanced {
                outage = Outage::default();
            }
            match self.send_once(volume, &delivery) {
                Ok(()) => return Ok(()),
                Err(error) => outage.wait(error)?,
            }
        }
    }

    /// Makes one attempt to stream a volume, while another thread downloads it from the backup.
    fn send_once(&self, volume: &Volume, delivery: &VolumeDelivery) -> anyhow::Result<()> {
        let path = format_path(self.endpoint, &serde_json::to_string(delivery)?);
        // The machine declines the body if it already has the volume.
        let headers = HeaderMap::from_iter([(EXPECT, HeaderValue::from_static("100-continue"))]);
        let timeout = if self.can_resume { WRITE_TIMEOUT } else { WHOLE_WRITE_TIMEOUT };
        let request = self.api.begin("POST", &path, headers, Some(timeout))?;
        let mut upload = match request.wait_for_continue().map_err(describe_disconnect)? {
            Ok(upload) => upload,
            Err(response) => return api::json(&response).map(drop),
        };
        let cursor = delivery.resume.as_ref().map_or(0, |resume| resume.cursor);
        let (sender, receiver) = mpsc::channel(2);
        let mut batches = self.reader.batches(volume, cursor);
        let download = async move {
            let forward = async {
                while let Some(batch) = batches.next().await
                    && sender.send(batch).await.is_ok()
                {}
            };
            tokio::select! {
                () = forward => {}
                () = sender.closed() => {}
            }
        };
        let runtime = self.runtime;
        // The scope passes on a panic of the download, so that it never counts as the end of the data.
        let sent = std::thread::scope(|scope| {
            scope.spawn(move || runtime.block_on(download));
            self.send_batches(&mut upload, volume, cursor, receiver)
        });
        let ended = sent.and_then(|()| send_message(&mut upload, &VolumeChunk::End));
        let response = match ended {
            Ok(()) => upload.finish().map_err(describe_disconnect)?,
            Err(error) => upload.take_rejection().ok_or(error)?,
        };
        api::json(&response).map(drop)
    }

    /// Sends the downloaded batches from `cursor` on, with checkpoints at intervals, and reports the progress.
    fn send_batches(
        &self,
        upload: &mut Exchange,
        volume: &Volume,
        cursor: u64,
        mut batches: mpsc::Receiver<Result<Batch, BackupError>>,
    ) -> anyhow::Result<()> {
        let progress_wording = if cursor == 0 { "of" } else { "since resuming, of" };
        let mut sent_bytes = 0;
        let mut synced_bytes = 0;
        let mut synced_at = Instant::now();
        while let Some(batch) = batches.blocking_recv() {
            let Batch { chunks, cursor } = batch?;
            sent_bytes += send_chunks(upload, chunks)?;
            if self.can_resume
                && (sent_bytes - synced_bytes >= CHECKPOINT_BYTES
                    || synced_at.elapsed() >= CHECKPOINT_INTERVAL)
            {
                send_message(upload, &VolumeChunk::Checkpoint(cursor))?;
                synced_bytes = sent_bytes;
                synced_at = Instant::now();
            }
            progress::set_detail(
                "restore",
                &format!(
                    "{} MiB {progress_wording} {} MiB of {}",
                    sent_bytes >> 20,
                    volume.data_bytes() >> 20,
                    volume.handle
                ),
            );
        }
        Ok(())
    }
}

/// Sends the chunks, given by offset, and joins adjacent ones into messages of about [`CHUNK_BYTES`]. Returns their
/// size.
fn send_chunks(
    upload: &mut Exchange,
    mut chunks: Vec<(u64, impl Deref<Target = [u8]>)>,
) -> anyhow::Result<usize> {
    let mut sent_bytes = 0;
    chunks.sort_by_key(|(offset, _)| *offset);
    for adjacent in chunks.chunk_by(|(offset, data), (next, _)| offset + data.len() as u64 == *next)
    {
        let (_, first_data) = &adjacent[0];
        let chunks_per_message = CHUNK_BYTES.div_ceil(first_data.len().max(1));
        for group in adjacent.chunks(chunks_per_message) {
            let (offset, _) = group[0];
            let data = group.iter().map(|(_, data)| &data[..]).collect::<Vec<_>>().concat();
            sent_bytes += data.len();
            send_message(upload, &VolumeChunk::Bytes(offset, data.into()))?;
        }
    }
    Ok(sent_bytes)
}

/// Sends one frame as an HTTP chunk.
fn send_message(upload: &mut Exchange, message: &VolumeChunk) -> anyhow::Result<()> {
    let payload = postcard::to_stdvec(message)?;
    let length = u32::try_from(payload.len())?.to_le_bytes();
    upload.write([&length[..], &payload].concat()).map_err(describe_disconnect)
}

pub(crate) fn describe_disconnect(error: anyhow::Error) -> anyhow::Error {
    ExitReason::Unreachable
        .because(format!("the transfer to the cluster was interrupted: {error:#}"))
}
