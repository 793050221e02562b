//! Handler on every node for backup requests from a voter (control-plane machine). It sends volume snapshots, receives restored volumes,
//! and stores a copy of the cluster state backup.

use std::io;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use podium_api::streams::Connection;
use podium_backup::format::CHUNK_BYTES;
use podium_backup::wire::{FRAME_BYTES, File, MachineRequest, MachineResponse, VolumeChunk};
use podium_disks::{Disks, FileSpec};
use podium_peer::frame;
use podium_tasks::spawn_blocking;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

use super::{FRAME_TIMEOUT, WorkerCopyStore};

/// Size of the pipe buffer between the handler and the session.
const BUFFER_BYTES: usize = 128 * 1024;
/// Timeout for the voter, which may be retrying bucket requests or serving a slow client.
const VOTER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(600);

pub struct BackupAgent {
    pub disks: Arc<Disks>,
    pub spare: Arc<WorkerCopyStore>,
}

impl BackupAgent {
    /// Opens a session that serves one [`MachineRequest`].
    pub fn connect(self: &Arc<Self>) -> Connection {
        let ((mut own, other), holder) = (tokio::io::duplex(BUFFER_BYTES), Arc::clone(self));
        podium_tasks::spawn(async move {
            if let Err(error) = holder.serve(&mut own).await {
                tracing::warn!("backup request failed: {error:#}");
                // The voter may have disconnected.
                let _ = frame::send(
                    &mut own,
                    &MachineResponse::Refused(format!("{error:#}")),
                    FRAME_TIMEOUT,
                )
                .await;
            }
        });
        let (reader, writer) = tokio::io::split(other);
        Connection { reader: Box::pin(reader), writer: Box::pin(writer) }
    }

    async fn serve(&self, session: &mut DuplexStream) -> anyhow::Result<()> {
        // A voter that only probes reachability sends no request.
        let Ok(ask) = frame::receive(session, FRAME_BYTES, FRAME_TIMEOUT).await else {
            return Ok(());
        };
        match ask {
            MachineRequest::Give(name) => return self.send_snapshot(session, name).await,
            MachineRequest::Take(file) => self.take(session, file).await?,
            MachineRequest::Keep(copy) => self.spare.keep(session, copy).await?,
        }
        Ok(frame::send(session, &MachineResponse::Done, FRAME_TIMEOUT).await?)
    }

    async fn send_snapshot(&self, session: &mut DuplexStream, name: String) -> anyhow::Result<()> {
        let disks = Arc::clone(&self.disks);
        let opened = spawn_blocking(move || disks.read_snapshot(&name, CHUNK_BYTES as u64));
        let (bytes, mut parts) = opened.await??;
        frame::send(session, &MachineResponse::Size(bytes), FRAME_TIMEOUT).await?;
        loop {
            let read = spawn_blocking(move || (parts.next().map(|it| it.map(piece)), parts));
            let next;
            (next, parts) = read.await?;
            let next = next
                .unwrap_or_else(|| Ok(VolumeChunk::End))
                .unwrap_or_else(|it| VolumeChunk::Failed(it.to_string()));
            frame::send(session, &next, VOTER_TIMEOUT).await?;
            if !matches!(next, VolumeChunk::Bytes(..)) {
                return Ok(());
            }
        }
    }

    async fn take(&self, session: &mut DuplexStream, file: File) -> anyhow::Result<()> {
        let disks = Arc::clone(&self.disks);
        let (want, wanted) = tokio::sync::oneshot::channel();
        let (pieces, mut coming) = mpsc::channel(1);
        let mut want = Some(want);
        let parts = std::iter::from_fn(move || {
            // Request the data only after checking that the file does not exist and that there is enough space.
            let _ = want.take().map(|want| want.send(()));
            match coming.blocking_recv() {
                Some(VolumeChunk::Bytes(at, data)) => Some(Ok((at, data))),
                Some(VolumeChunk::End) => None,
                Some(VolumeChunk::Failed(_)) | None => {
                    Some(Err(io::ErrorKind::UnexpectedEof.into()))
                }
            }
        });
        let filled = spawn_blocking(move || {
            let File { name, bytes, block, snapshot, disk } = &file;
            let (bytes, block, snapshot) = (*bytes, *block, *snapshot);
            disks.fill(
                &FileSpec { name, bytes, block, snapshot, disk, ..FileSpec::default() },
                parts,
            )
        });
        if wanted.await.is_ok() {
            frame::send(session, &MachineResponse::Go, FRAME_TIMEOUT).await?;
            loop {
                let piece: VolumeChunk =
                    frame::receive(session, FRAME_BYTES, VOTER_TIMEOUT).await?;
                let is_last = !matches!(piece, VolumeChunk::Bytes(..));
                if pieces.send(piece).await.is_err() || is_last {
                    break;
                }
            }
        }
        filled.await?.map(drop).context("cannot create the volume file")
    }
}

/// Converts a chunk and its offset to a stream message. An all-zero chunk is sent without data, so that the voter still sees progress.
fn piece((at, data): (u64, Vec<u8>)) -> VolumeChunk {
    VolumeChunk::Bytes(
        at,
        if data.iter().all(|byte| *byte == 0) { Bytes::new() } else { data.into() },
    )
}
