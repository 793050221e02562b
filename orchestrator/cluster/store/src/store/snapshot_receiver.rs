//! The receiving side of a snapshot transfer (Raft's InstallSnapshot).
//!
//! ```text
//!   first chunk ──► Receiving ── last chunk ──► Installing ──► the result, as the reply to the leader's next request
//! ```
//!
//! A request may be cancelled at any point, and an interrupted transfer resumes at its offset. The installation is a
//! task of its own, which the leader polls, so no timeout limits its duration. No other transfer starts until it ends,
//! because it renames the received file.

use std::sync::{Arc, Mutex};

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::Shared;
use openraft::AsyncRuntime;
use podium_std_ext::MutexExt as _;

use super::Core;
use super::serve::failed;
use crate::consensus::{SnapshotMeta, StoredMembership, ballot, log_id, raft_membership, vote};
use crate::disk::is_transient;
use crate::encryption::file::OpenedFile;
use crate::error::StoreError;
use crate::format::v1;
use crate::snapshot;

#[derive(Default)]
pub(super) struct SnapshotReceiver {
    transfer: futures::lock::Mutex<Option<Transfer>>,
    percent: Mutex<Option<u64>>,
}

struct Transfer {
    /// The sender's vote, which names it.
    vote: v1::Ballot,
    applied: Option<v1::Position>,
    total: u64,
    state: TransferState,
}

enum TransferState {
    Receiving { file: OpenedFile, offset: u64 },
    Installing(Shared<oneshot::Receiver<v1::Reply>>),
}

impl Transfer {
    fn includes(&self, part: &v1::SnapshotPart) -> bool {
        self.vote == part.vote && self.applied == part.applied && self.total == part.total
    }

    fn is_installing(&self) -> bool {
        matches!(&self.state, TransferState::Installing(result) if result.clone().now_or_never().is_none())
    }
}

impl SnapshotReceiver {
    pub(super) fn percent(&self) -> Option<u64> {
        *self.percent.lock_unpoisoned()
    }

    /// Ends the progress report. A new leader may continue with log entries instead of finishing a transfer.
    pub(super) fn clear_progress(&self) {
        self.report(None, 0);
    }

    /// Records the progress, and logs each tenth of it.
    fn report(&self, percent: Option<u64>, bytes: u64) {
        let mut reported = self.percent.lock_unpoisoned();
        if let Some(percent) = percent
            && reported.is_none_or(|previous| previous / 10 != percent / 10)
        {
            tracing::info!(percent, bytes, "receiving a snapshot from the leader");
        }
        *reported = percent;
    }
}

impl<R: AsyncRuntime> Core<R> {
    /// Stores one chunk of the leader's snapshot, and replies with the next offset to send. After the last chunk it
    /// waits briefly for the installation; `SnapshotNext(total)` makes the leader ask again. Both `Ok` and `Err` are
    /// replies to send; `Err` is a rejection or failure.
    pub(super) async fn receive_snapshot(
        self: &Arc<Self>,
        part: v1::SnapshotPart,
    ) -> Result<v1::Reply, v1::Reply> {
        if part.vote.term < self.ballot().term {
            return Ok(v1::Reply::HigherVote(self.ballot()));
        }
        let mut current = self.receiver.transfer.lock().await;
        let transfer = match &mut *current {
            Some(transfer) if transfer.includes(&part) => transfer,
            Some(transfer) if transfer.is_installing() => {
                return Err(failed("another snapshot is being installed"));
            }
            _ if part.offset != 0 => return Ok(v1::Reply::SnapshotNext(0)),
            _ => {
                // The previous transfer loses its file even if this request is cancelled.
                *current = None;
                let file = self
                    .snapshots
                    .begin_incoming()
                    .await
                    .map_err(|error| disk_error_reply(&error))?;
                let state = TransferState::Receiving { file, offset: 0 };
                current.insert(Transfer {
                    vote: part.vote,
                    applied: part.applied,
                    total: part.total,
                    state,
                })
            }
        };
        if let Err(error) = self.append_part(&mut transfer.state, &part).await {
            // The transfer can resume after a transient error, such as a full disk. After any other, the file's
            // contents are unknown, so it must start again.
            current.take_if(|_| !is_transient(&error));
            return Err(disk_error_reply(&error));
        }
        let installation = match &transfer.state {
            TransferState::Receiving { offset, .. } => return Ok(v1::Reply::SnapshotNext(*offset)),
            TransferState::Installing(installation) => installation.clone(),
        };
        let Ok(reply) = R::timeout(self.config.timings.election_min, installation).await else {
            return Ok(v1::Reply::SnapshotNext(part.total));
        };
        // A success is kept, in case this reply is lost.
        if !matches!(reply, Ok(v1::Reply::SnapshotInstalled(_))) {
            *current = None;
        }
        reply.map_err(failed)
    }

    /// Writes the chunk if it is the next one, and starts the installation after the last.
    async fn append_part(
        self: &Arc<Self>,
        state: &mut TransferState,
        part: &v1::SnapshotPart,
    ) -> std::io::Result<()> {
        let TransferState::Receiving { file, offset } = state else { return Ok(()) };
        if *offset != part.offset {
            return Ok(());
        }
        snapshot::append(&*file.0, part.offset, part.bytes.clone()).await?;
        *offset = offset.saturating_add(part.bytes.len() as u64);
        self.receiver.report(offset.saturating_mul(100).checked_div(part.total), part.total);
        if *offset >= part.total || part.bytes.is_empty() {
            let (sender, result) = oneshot::channel();
            let core = self.clone();
            let file = file.clone();
            let vote = part.vote;
            drop(R::spawn(async move {
                let reply = core.install(vote, file).await.unwrap_or_else(|refusal| refusal);
                tracing::info!(?reply, "finished installing the leader's snapshot");
                core.receiver.clear_progress();
                // The store may have been dropped.
                let _ = sender.send(reply);
            }));
            *state = TransferState::Installing(result.shared());
        }
        Ok(())
    }

    /// Verifies the received file and passes the snapshot to Raft. Both `Ok` and `Err` are replies to send; `Err` is a
    /// rejection or failure.
    async fn install(&self, leader: v1::Ballot, file: OpenedFile) -> Result<v1::Reply, v1::Reply> {
        let snapshot = self.snapshots.finish_incoming(file).await.map_err(|error| match error {
            StoreError::Damaged { .. } => v1::Reply::SnapshotCorrupt,
            error => failed(error),
        })?;
        if snapshot.level > self.config.supports {
            let required = snapshot.level;
            let supported = self.config.supports;
            return Err(failed(StoreError::TooNew { required, supported }));
        }
        let meta = SnapshotMeta {
            last_log_id: snapshot.applied.map(log_id),
            last_membership: StoredMembership::new(
                snapshot.membership_position.map(log_id),
                raft_membership(&snapshot.membership),
            ),
        };
        let snapshot = openraft::Snapshot { meta, snapshot };
        let answer = self.raft.install_full_snapshot(vote(leader), snapshot).await;
        Ok(v1::Reply::SnapshotInstalled(ballot(&answer.map_err(failed)?.vote)))
    }
}

fn disk_error_reply(error: &std::io::Error) -> v1::Reply {
    match is_transient(error) {
        true => v1::Reply::DiskFull { outcome_unknown: false },
        false => failed(error),
    }
}
