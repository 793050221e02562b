//! A machine's part: it gives snapshots, takes volumes, and keeps a spare. Who asks is a voter.

use std::io;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use podium_api::streams::Connection;
use podium_backup::format::CHUNK_BYTES;
use podium_backup::wire::{Answer, Ask, FRAME_BYTES, File, Piece};
use podium_disks::{Disks, Order};
use podium_peer::frame;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::{PATIENCE, Spare};

/// Between this part and the session.
const BUFFER_BYTES: usize = 128 * 1024;
/// The voter may wait for a bucket that is asked again and again, or for a slow client.
const VOTER_PATIENCE: std::time::Duration = std::time::Duration::from_secs(600);

/// See the module.
pub struct Holder {
    pub disks: Arc<Disks>,
    pub spare: Arc<Spare>,
}

impl Holder {
    /// One session, for one [`Ask`].
    pub fn connect(self: &Arc<Self>) -> Connection {
        let ((mut own, other), holder) = (tokio::io::duplex(BUFFER_BYTES), Arc::clone(self));
        tokio::spawn(async move {
            if let Err(error) = holder.serve(&mut own).await {
                tracing::warn!("what a backup has asked for is not done: {error:#}");
                // Who is gone needs no reason.
                let _ =
                    frame::say(&mut own, &Answer::Refused(format!("{error:#}")), PATIENCE).await;
            }
        });
        let (reader, writer) = tokio::io::split(other);
        Connection { reader: Box::pin(reader), writer: Box::pin(writer) }
    }

    async fn serve(&self, session: &mut DuplexStream) -> anyhow::Result<()> {
        // A voter that only wants to know whether this machine is there says nothing.
        let Ok(ask) = frame::hear(session, FRAME_BYTES, PATIENCE).await else { return Ok(()) };
        match ask {
            Ask::Give(name) => return self.give(session, name).await,
            Ask::Take(file) => self.take(session, file).await?,
            Ask::Keep(copy) => self.spare.keep(session, copy).await?,
        }
        Ok(frame::say(session, &Answer::Done, PATIENCE).await?)
    }

    async fn give(&self, session: &mut DuplexStream, name: String) -> anyhow::Result<()> {
        let disks = Arc::clone(&self.disks);
        let opened = spawn_blocking(move || disks.read_snapshot(&name, CHUNK_BYTES as u64));
        let (bytes, mut parts) = opened.await??;
        frame::say(session, &Answer::Size(bytes), PATIENCE).await?;
        loop {
            let read = spawn_blocking(move || (parts.next().map(|it| it.map(piece)), parts));
            let next;
            (next, parts) = read.await?;
            let next = next
                .unwrap_or_else(|| Ok(Piece::End))
                .unwrap_or_else(|it| Piece::Failed(it.to_string()));
            frame::say(session, &next, VOTER_PATIENCE).await?;
            if !matches!(next, Piece::Bytes(..)) {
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
            // They are asked for once it is known that the file is not there, and that there is room for it.
            let _ = want.take().map(|want| want.send(()));
            match coming.blocking_recv() {
                Some(Piece::Bytes(at, data)) => Some(Ok((at, data))),
                Some(Piece::End) => None,
                Some(Piece::Failed(_)) | None => Some(Err(io::ErrorKind::UnexpectedEof.into())),
            }
        });
        let filled = spawn_blocking(move || {
            let File { name, bytes, block, snapshot, disk } = &file;
            let (bytes, block, snapshot) = (*bytes, *block, *snapshot);
            disks.fill(&Order { name, bytes, block, snapshot, disk, ..Order::default() }, parts)
        });
        if wanted.await.is_ok() {
            frame::say(session, &Answer::Go, PATIENCE).await?;
            loop {
                let piece: Piece = frame::hear(session, FRAME_BYTES, VOTER_PATIENCE).await?;
                let is_last = !matches!(piece, Piece::Bytes(..));
                if pieces.send(piece).await.is_err() || is_last {
                    break;
                }
            }
        }
        filled.await?.map(drop).context("make the file")
    }
}

/// Zeroes are said too, so that the voter hears that this machine is at work.
fn piece((at, data): (u64, Vec<u8>)) -> Piece {
    Piece::Bytes(at, if data.iter().all(|byte| *byte == 0) { Bytes::new() } else { data.into() })
}
