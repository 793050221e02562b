//! Handler on every node for backup requests from a voter (control-plane machine). It sends volume snapshots, receives
//! restored volumes, and stores a copy of the cluster state backup.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use podium_api::streams::Connection;
use podium_backup::bucket::OUTAGE_LIMIT;
use podium_backup::wire::{
    CaptureCommand, Digest, DiskStatus, FRAME_BYTES, File, FileStatus, FileVersion, MachineRequest,
    MachineResponse, Resume, VolumeChunk, VolumeHasher, is_zero,
};
use podium_disks::{CaptureStep, Checkpoint, DiskError, Disks, FileSpec, Part, VolumeImage};
use podium_peer::frame;
use podium_tasks::spawn_blocking;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, oneshot, watch};

use super::{FRAME_TIMEOUT, WorkerCopyStore};

/// Size of the pipe buffer between the handler and the session.
const BUFFER_BYTES: usize = 128 * 1024;
/// Timeout for the voter, which may be retrying bucket requests or serving a slow client.
const VOTER_TIMEOUT: Duration = OUTAGE_LIMIT.saturating_add(Duration::from_secs(300));
/// The interval at which a machine shows the voter that it is still capturing volumes.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which a machine reports how much of a volume it has hashed.
const HASH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a machine holds writes for the captures of other machines, before `timings.factor`.
pub const HOLD_LIMIT: Duration = Duration::from_secs(3);
/// How long a prepared machine waits for the others. It keeps its volumes' locks meanwhile.
const PREPARED_LIMIT: Duration = Duration::from_secs(30);
/// How long a machine keeps its snapshots while the voter reads those of other machines.
const TURN_TIMEOUT: Duration = Duration::from_hours(48);

pub struct BackupAgent {
    pub disks: Arc<Disks>,
    /// [`HOLD_LIMIT`], scaled.
    pub hold_limit: Duration,
    pub worker_copies: Arc<WorkerCopyStore>,
}

impl BackupAgent {
    /// Opens a session that serves one [`MachineRequest`].
    pub fn connect(self: &Arc<Self>) -> Connection {
        let (mut session, voter_end) = tokio::io::duplex(BUFFER_BYTES);
        let agent = Arc::clone(self);
        podium_tasks::spawn(async move {
            if let Err(error) = agent.serve(&mut session).await {
                tracing::warn!("backup request failed: {error:#}");
                let response = MachineResponse::Refused(format!("{error:#}"));
                // The voter may have disconnected.
                let _ = frame::send(&mut session, &response, FRAME_TIMEOUT).await;
            }
        });
        let (reader, writer) = tokio::io::split(voter_end);
        Connection { reader: Box::pin(reader), writer: Box::pin(writer) }
    }

    /// Serves one backup request of a voter on this machine.
    async fn serve(&self, session: &mut DuplexStream) -> anyhow::Result<()> {
        // A voter that only probes reachability sends no request.
        let Ok(request) = frame::receive(session, FRAME_BYTES, FRAME_TIMEOUT).await else {
            return Ok(());
        };
        let response = match request {
            // Send a snapshot file.
            MachineRequest::Give(name) => {
                let messages = self.read_images(move |disks| Ok(vec![disks.open_snapshot(&name)?]));
                return forward(session, messages).await;
            }
            MachineRequest::Capture(names) => return self.capture(session, names).await,
            MachineRequest::CaptureTogether(names) => {
                return self.capture_together(session, names).await;
            }
            MachineRequest::Read(name, offset) => match self.open_unused(name).await? {
                Some(image) => {
                    let (sender, messages) = mpsc::channel(1);
                    drop(spawn_blocking(move || send_image(image, offset, &sender)));
                    return forward(session, messages).await;
                }
                None => MachineResponse::Busy,
            },
            MachineRequest::Hash(name) => match self.open_unused(name).await? {
                Some(image) => MachineResponse::Hash(hash(session, image).await?),
                None => MachineResponse::Busy,
            },
            // Receive a restored volume.
            MachineRequest::Take(file) => self.import(session, file, None).await?,
            MachineRequest::Resume(file, resume) => {
                self.import(session, file, Some(resume)).await?
            }
            // Store a copy of the state backup.
            MachineRequest::Keep(copy) => {
                self.worker_copies.update(session, copy).await?;
                MachineResponse::Done
            }
            MachineRequest::Probe(files) => {
                let disks = Arc::clone(&self.disks);
                MachineResponse::Status(spawn_blocking(move || probe(&disks, &files)).await??)
            }
        };
        Ok(frame::send(session, &response, FRAME_TIMEOUT).await?)
    }

    /// Returns `None` while the volume is in use.
    async fn open_unused(&self, name: String) -> anyhow::Result<Option<VolumeImage>> {
        let disks = Arc::clone(&self.disks);
        match spawn_blocking(move || disks.open_unused(&name)).await? {
            Err(DiskError::InUse(_)) => Ok(None),
            image => Ok(Some(image?)),
        }
    }

    /// Captures the named volumes at one instant, and streams their data to the voter. Sends `Go` as a heartbeat during
    /// the capture, and `Done` when it has succeeded.
    async fn capture(&self, session: &mut DuplexStream, names: Vec<String>) -> anyhow::Result<()> {
        let (captured, capturing) = oneshot::channel();
        let messages = self.read_images(move |disks| {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let images = disks.capture(&names)?;
            // The session may have ended.
            let _ = captured.send(());
            Ok(images)
        });
        let result = await_with_heartbeats(session, capturing).await?;
        // After a failure, the first message has the cause.
        if result.is_ok() {
            frame::send(session, &MachineResponse::Done, FRAME_TIMEOUT).await?;
        }
        forward(session, messages).await
    }

    /// Like [`Self::capture`], with the voter's command before each step. The capturing thread limits its own waits, so
    /// writes continue whatever happens to the session.
    async fn capture_together(
        &self,
        session: &mut DuplexStream,
        names: Vec<String>,
    ) -> anyhow::Result<()> {
        let (responses, mut reached) = mpsc::unbounded_channel();
        let (proceed, commands) = std::sync::mpsc::channel::<()>();
        let hold_limit = self.hold_limit;
        let messages = self.read_images(move |disks| {
            let held_since = Cell::new(Instant::now());
            let barrier = |step| {
                let (response, limit) = match step {
                    CaptureStep::Prepared => (MachineResponse::Prepared, PREPARED_LIMIT),
                    CaptureStep::Held => (
                        MachineResponse::Held,
                        hold_limit.saturating_sub(held_since.get().elapsed()),
                    ),
                };
                let is_passed =
                    responses.send(response).is_ok() && commands.recv_timeout(limit).is_ok();
                if step == CaptureStep::Prepared {
                    held_since.set(Instant::now());
                }
                is_passed
            };
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let images = disks.capture_together(&names, &barrier)?;
            let pause_ms = held_since.get().elapsed().as_millis();
            tracing::info!(pause_ms, "captured volumes together with other machines");
            // The session may have ended.
            let _ = responses.send(MachineResponse::Done);
            Ok(images)
        });
        for (expected, timeout) in [
            (CaptureCommand::Hold, FRAME_TIMEOUT),
            (CaptureCommand::Release, FRAME_TIMEOUT),
            (CaptureCommand::Send, TURN_TIMEOUT),
        ] {
            // After a failure, the first message has the cause.
            let Some(response) = await_with_heartbeats(session, reached.recv()).await? else {
                break;
            };
            frame::send(session, &response, FRAME_TIMEOUT).await?;
            let command: CaptureCommand = frame::receive(session, FRAME_BYTES, timeout).await?;
            anyhow::ensure!(command == expected, "got {command:?} in place of {expected:?}");
            // The thread may have given up.
            let _ = proceed.send(());
        }
        forward(session, messages).await
    }

    /// Opens, reads and drops images on a thread, since all of that blocks. The thread ends when the receiver is
    /// dropped.
    fn read_images(
        &self,
        open: impl FnOnce(&Disks) -> Result<Vec<VolumeImage>, DiskError> + Send + 'static,
    ) -> mpsc::Receiver<Message> {
        let disks = Arc::clone(&self.disks);
        let (sender, receiver) = mpsc::channel(1);
        drop(spawn_blocking(move || match open(&disks) {
            Ok(images) => send_images(images, &sender),
            Err(error) => sender.blocking_send(Message::Refused(error)),
        }));
        receiver
    }

    /// Receives a restored volume into a file, from the checkpoint in `resume` if there is one. Asks for the data with
    /// `Go` only if the import needs it. Returns the final response.
    async fn import(
        &self,
        session: &mut DuplexStream,
        file: File,
        resume: Option<Resume>,
    ) -> anyhow::Result<MachineResponse> {
        let is_resumable = resume.is_some();
        let disks = Arc::clone(&self.disks);
        let (data_wanted, is_data_wanted) = oneshot::channel();
        let (chunk_sender, chunks) = mpsc::channel(4);
        let parts = receive_parts(data_wanted, chunks);
        let import = spawn_blocking(move || {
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
        if is_data_wanted.await.is_ok() {
            frame::send(session, &MachineResponse::Go, FRAME_TIMEOUT).await?;
            loop {
                let chunk: VolumeChunk =
                    frame::receive(session, FRAME_BYTES, VOTER_TIMEOUT).await?;
                let is_last = matches!(chunk, VolumeChunk::End | VolumeChunk::Failed(_));
                if chunk_sender.send(chunk).await.is_err() || is_last {
                    break;
                }
            }
        }
        match import.await? {
            Err(DiskError::InUse(_)) if is_resumable => Ok(MachineResponse::Busy),
            result => {
                result.map(|_| MachineResponse::Done).context("cannot create the volume file")
            }
        }
    }
}

/// Shows the voter with `Go` that the work goes on.
async fn await_with_heartbeats<T>(
    session: &mut DuplexStream,
    work: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(HEARTBEAT_INTERVAL, &mut work).await {
            Ok(result) => return Ok(result),
            Err(_) => frame::send(session, &MachineResponse::Go, FRAME_TIMEOUT).await?,
        }
    }
}

/// Hashes an image on a thread, and reports the offset to the voter at intervals. The thread ends with the session.
async fn hash(session: &mut DuplexStream, image: VolumeImage) -> anyhow::Result<Digest> {
    let (progress, offset) = watch::channel(0);
    let hashing = spawn_blocking(move || {
        let (mut hasher, bytes) = (VolumeHasher::default(), image.bytes());
        for chunk in image.into_used_chunks() {
            let (offset, data) = chunk?;
            hasher.add(offset, &data);
            progress.send(offset)?;
        }
        anyhow::Ok(hasher.finish(bytes))
    });
    let mut hashing = std::pin::pin!(hashing);
    loop {
        if let Ok(result) = tokio::time::timeout(HASH_INTERVAL, &mut hashing).await {
            return result?;
        }
        let response = MachineResponse::Size(*offset.borrow());
        frame::send(session, &response, FRAME_TIMEOUT).await?;
    }
}

/// Blocks until the image is sent from `start` on, or the receiver is dropped. Returns whether all of it was read.
fn send_image(
    image: VolumeImage,
    start: u64,
    sender: &mpsc::Sender<Message>,
) -> Result<bool, mpsc::error::SendError<Message>> {
    sender.blocking_send(Message::Size(image.bytes()))?;
    for chunk in image.into_used_chunks_from(start) {
        match chunk {
            Ok((offset, data)) => {
                sender.blocking_send(Message::Chunk(encode_chunk(offset, data)))?;
            }
            Err(error) => {
                let cause = format!("{:#}", anyhow::Error::from(error));
                sender.blocking_send(Message::Chunk(VolumeChunk::Failed(cause)))?;
                return Ok(false);
            }
        }
    }
    sender.blocking_send(Message::Chunk(VolumeChunk::End))?;
    Ok(true)
}

/// Blocks until all images are sent, one cannot be read, or the receiver is dropped.
fn send_images(
    images: Vec<VolumeImage>,
    sender: &mpsc::Sender<Message>,
) -> Result<(), mpsc::error::SendError<Message>> {
    for image in images {
        if !send_image(image, 0, sender)? {
            break;
        }
    }
    Ok(())
}

/// Returns a blocking iterator over the received chunks. It signals `data_wanted` on its first use, which follows the
/// checks that the file does not exist and that there is enough space.
fn receive_parts(
    data_wanted: oneshot::Sender<()>,
    mut chunks: mpsc::Receiver<VolumeChunk>,
) -> impl Iterator<Item = io::Result<Part<Bytes>>> {
    let mut data_wanted = Some(data_wanted);
    std::iter::from_fn(move || {
        if let Some(signal) = data_wanted.take() {
            // The session may have ended.
            let _ = signal.send(());
        }
        match chunks.blocking_recv() {
            Some(VolumeChunk::Bytes(offset, data)) => Some(Ok(Part::Data(offset, data))),
            Some(VolumeChunk::Checkpoint(cursor)) => Some(Ok(Part::Checkpoint(cursor))),
            Some(VolumeChunk::End) => None,
            Some(VolumeChunk::Failed(_)) | None => Some(Err(io::ErrorKind::UnexpectedEof.into())),
        }
    })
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

/// Sends the sizes and chunks of volumes to the voter, until they end or the session breaks.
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

/// Converts a chunk and its offset to a stream message. An all-zero chunk is sent without data, so that the voter still
/// sees progress.
fn encode_chunk(offset: u64, data: Vec<u8>) -> VolumeChunk {
    VolumeChunk::Bytes(offset, if is_zero(&data) { Bytes::new() } else { data.into() })
}
