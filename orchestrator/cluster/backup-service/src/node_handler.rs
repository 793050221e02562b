//! Handler on every node for backup requests from a voter (control-plane machine). It sends volume snapshots, receives restored volumes,
//! and stores a copy of the cluster state backup.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use podium_api::streams::Connection;
use podium_backup::bucket::OUTAGE_LIMIT;
use podium_backup::wire::{
    DiskStatus, FRAME_BYTES, File, FileStatus, FileVersion, MachineRequest, MachineResponse,
    Resume, VolumeChunk, is_zero,
};
use podium_disks::{Checkpoint, DiskError, Disks, FileSpec, Part, VolumeImage};
use podium_peer::frame;
use podium_tasks::spawn_blocking;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

use super::{FRAME_TIMEOUT, WorkerCopyStore};

/// Size of the pipe buffer between the handler and the session.
const BUFFER_BYTES: usize = 128 * 1024;
/// Timeout for the voter, which may be retrying bucket requests or serving a slow client.
const VOTER_TIMEOUT: Duration = OUTAGE_LIMIT.saturating_add(Duration::from_secs(300));
/// The interval at which a machine shows the voter that it is still capturing volumes.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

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
        let response = match ask {
            MachineRequest::Give(name) => {
                let messages = self.read_images(move |disks| Ok(vec![disks.open_snapshot(&name)?]));
                return forward(session, messages).await;
            }
            MachineRequest::Capture(names) => return self.capture(session, names).await,
            MachineRequest::Take(file) => self.take(session, file, None).await?,
            MachineRequest::Resume(file, resume) => self.take(session, file, Some(resume)).await?,
            MachineRequest::Keep(copy) => {
                self.spare.keep(session, copy).await.map(|()| MachineResponse::Done)?
            }
            MachineRequest::Probe(files) => {
                let disks = Arc::clone(&self.disks);
                MachineResponse::Status(spawn_blocking(move || probe(&disks, &files)).await??)
            }
        };
        Ok(frame::send(session, &response, FRAME_TIMEOUT).await?)
    }

    async fn capture(&self, session: &mut DuplexStream, names: Vec<String>) -> anyhow::Result<()> {
        let (captured, mut capturing) = tokio::sync::oneshot::channel();
        let messages = self.read_images(move |disks| {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let images = disks.capture(&names)?;
            // The session may have ended.
            let _ = captured.send(());
            Ok(images)
        });
        let result = loop {
            match tokio::time::timeout(HEARTBEAT_INTERVAL, &mut capturing).await {
                Ok(result) => break result,
                Err(_) => frame::send(session, &MachineResponse::Go, FRAME_TIMEOUT).await?,
            }
        };
        // After a failure, the first message has the cause.
        if result.is_ok() {
            frame::send(session, &MachineResponse::Done, FRAME_TIMEOUT).await?;
        }
        forward(session, messages).await
    }

    /// Opens, reads and drops images on a thread, since all of that blocks. The thread ends when the receiver is dropped.
    fn read_images(
        &self,
        open: impl FnOnce(&Disks) -> Result<Vec<VolumeImage>, DiskError> + Send + 'static,
    ) -> mpsc::Receiver<Message> {
        let disks = Arc::clone(&self.disks);
        let (sender, receiver) = mpsc::channel(1);
        drop(spawn_blocking(move || {
            let images = match open(&disks) {
                Ok(images) => images,
                Err(error) => return sender.blocking_send(Message::Refused(error)),
            };
            for image in images {
                sender.blocking_send(Message::Size(image.bytes()))?;
                for chunk in image.into_used_chunks() {
                    match chunk {
                        Ok(chunk) => sender.blocking_send(Message::Chunk(piece(chunk)))?,
                        Err(error) => {
                            let cause = format!("{:#}", anyhow::Error::from(error));
                            return sender
                                .blocking_send(Message::Chunk(VolumeChunk::Failed(cause)));
                        }
                    }
                }
                sender.blocking_send(Message::Chunk(VolumeChunk::End))?;
            }
            Ok(())
        }));
        receiver
    }

    async fn take(
        &self,
        session: &mut DuplexStream,
        file: File,
        resume: Option<Resume>,
    ) -> anyhow::Result<MachineResponse> {
        let is_resumable = resume.is_some();
        let disks = Arc::clone(&self.disks);
        let (want, wanted) = tokio::sync::oneshot::channel();
        let (pieces, mut coming) = mpsc::channel(4);
        let mut want = Some(want);
        let parts = std::iter::from_fn(move || {
            // Request the data only after checking that the file does not exist and that there is enough space.
            let _ = want.take().map(|want| want.send(()));
            match coming.blocking_recv() {
                Some(VolumeChunk::Bytes(at, data)) => Some(Ok(Part::Data(at, data))),
                Some(VolumeChunk::Checkpoint(cursor)) => Some(Ok(Part::Checkpoint(cursor))),
                Some(VolumeChunk::End) => None,
                Some(VolumeChunk::Failed(_)) | None => {
                    Some(Err(io::ErrorKind::UnexpectedEof.into()))
                }
            }
        });
        let filled = spawn_blocking(move || {
            let File { name, bytes, block, snapshot, disk } = &file;
            let (bytes, block, snapshot) = (*bytes, *block, *snapshot);
            let copy = resume.as_ref().is_some_and(|resume| resume.replica);
            let start = resume.map(|Resume { version, cursor, .. }| Checkpoint { version, cursor });
            disks.import(
                &FileSpec { name, bytes, block, snapshot, copy, disk, source: "" },
                start.as_ref(),
                parts,
            )
        });
        if wanted.await.is_ok() {
            frame::send(session, &MachineResponse::Go, FRAME_TIMEOUT).await?;
            loop {
                let piece: VolumeChunk =
                    frame::receive(session, FRAME_BYTES, VOTER_TIMEOUT).await?;
                let is_last = matches!(piece, VolumeChunk::End | VolumeChunk::Failed(_));
                if pieces.send(piece).await.is_err() || is_last {
                    break;
                }
            }
        }
        match filled.await? {
            Err(DiskError::InUse(_)) if is_resumable => Ok(MachineResponse::Busy),
            result => {
                result.map(|_| MachineResponse::Done).context("cannot create the volume file")
            }
        }
    }
}

fn probe(disks: &Disks, files: &[FileVersion]) -> Result<DiskStatus, DiskError> {
    let mut status = DiskStatus { free_bytes: disks.measure_import_space(), files: Vec::new() };
    for FileVersion { name, version } in files {
        status.files.push(match disks.size(name)? {
            Some(_) => FileStatus::Complete,
            None => disks
                .find_import_cursor(name, version)
                .map_or(FileStatus::Absent, FileStatus::Partial),
        });
    }
    Ok(status)
}

/// The output of the thread that reads images.
enum Message {
    Refused(DiskError),
    Size(u64),
    Chunk(VolumeChunk),
}

async fn forward(
    session: &mut DuplexStream,
    mut messages: mpsc::Receiver<Message>,
) -> anyhow::Result<()> {
    while let Some(message) = messages.recv().await {
        let sent = match message {
            Message::Refused(error) => return Err(error.into()),
            Message::Size(bytes) => {
                frame::send(session, &MachineResponse::Size(bytes), VOTER_TIMEOUT).await
            }
            Message::Chunk(chunk) => frame::send(session, &chunk, VOTER_TIMEOUT).await,
        };
        // No response may follow, because the voter would take it for data.
        if let Err(error) = sent {
            tracing::warn!(%error, "cannot send a volume to the voter that backs it up");
            break;
        }
    }
    Ok(())
}

/// Converts a chunk and its offset to a stream message. An all-zero chunk is sent without data, so that the voter still sees progress.
fn piece((at, data): (u64, Vec<u8>)) -> VolumeChunk {
    VolumeChunk::Bytes(at, if is_zero(&data) { Bytes::new() } else { data.into() })
}
