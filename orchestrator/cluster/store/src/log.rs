//! Raft write-ahead log (WAL) and vote storage. Entries are kept until a snapshot covers them.
//!
//! ```text
//!   openraft ── append, truncate, purge ──► memory (all entries since the last purge; readers)
//!        │                        │
//!        │ save_vote              └─ jobs, in order ──► writer task ──► log-<sequence> files
//!        ▼                                               group commit: one write and one sync for
//!     vote file (two slots)                              all jobs that arrived during the last sync
//! ```
//!
//! Reads never touch the disk: entries are in memory and share their values with the state. [`recover`] reads the disk
//! once, at startup.
//!
//! The vote does not queue behind entries, so a member with a full log can still vote. openraft waits for the vote
//! before it appends entries of the new term, so no entry overtakes its vote. However, openraft assumes that a durable
//! vote implies that all entries of older terms are durable, which does not hold here. [`Log::reaches`] is therefore
//! awaited before entries are acknowledged to a leader. Only the very first vote waits for the initial membership
//! entry, because a vote without it would prevent the member from ever being initialised.

mod free_space;
pub(crate) mod recover;
mod storage;
#[cfg(test)]
mod tests;
pub(crate) mod vote;
pub(crate) mod writer;

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use futures::channel::{mpsc, oneshot};
use openraft::AsyncRuntime;
use openraft::storage::IOFlushed;
use podium_std_ext::MutexExt as _;

use crate::consensus::{Entry, TypeConfig, Vote, entry_bytes, position};
use crate::state::Position;
use free_space::SpaceMonitor;
use vote::VoteFile;

/// A job for the log writer. Jobs run in order.
pub(crate) enum Job<R: AsyncRuntime> {
    Append {
        entries: Vec<Entry>,
        done: IOFlushed<TypeConfig<R>>,
    },
    /// Discards all entries after this one.
    Truncate {
        last: Option<Position>,
    },
    /// Discards all entries and continues after a snapshot.
    Reset {
        to: Position,
    },
    /// Deletes the segments that end at or before this index.
    Purge {
        upto: u64,
    },
    /// Starts a new segment, and returns the log index to purge to in order to remove all older segments.
    Cut {
        done: oneshot::Sender<u64>,
    },
    Committed {
        position: Position,
    },
    /// Signals when all earlier jobs are durable. Dropped on failure.
    Sync {
        done: oneshot::Sender<()>,
    },
    Close {
        done: oneshot::Sender<()>,
    },
}

/// The in-memory log and its metadata.
#[derive(Debug, Default)]
pub(crate) struct LogCache {
    pub(crate) entries: VecDeque<Entry>,
    /// The position just before `entries[0]`. That entry has been purged or is in a snapshot.
    pub(crate) previous: Option<Position>,
    pub(crate) committed: Option<Position>,
    /// The last entry that is known to be durable.
    pub(crate) flushed: Option<Position>,
    pub(crate) vote: Option<Vote>,
    pub(crate) bytes: u64,
}

impl LogCache {
    fn first_index(&self) -> u64 {
        self.previous.map_or(0, |previous| previous.index.saturating_add(1))
    }

    pub(crate) fn last(&self) -> Option<Position> {
        self.entries.back().map(|entry| position(&entry.log_id)).or(self.previous)
    }

    pub(crate) fn get(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.first_index())?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        self.bytes = self.bytes.saturating_add(entry_bytes(&entry));
        self.entries.push_back(entry);
    }

    pub(crate) fn truncate(&mut self, from: u64) {
        while self.entries.back().is_some_and(|entry| entry.log_id.index() >= from) {
            self.bytes =
                self.bytes.saturating_sub(self.entries.pop_back().as_ref().map_or(0, entry_bytes));
        }
        if self.flushed.is_some_and(|flushed| flushed.index >= from) {
            self.flushed = self.last();
        }
    }

    /// Whether the log has a different entry at this index.
    pub(crate) fn contradicts(&self, other: Position) -> bool {
        let here = self.get(other.index).map(|entry| position(&entry.log_id));
        here.is_some_and(|here| here != other)
    }

    /// Whether this exact entry is in the log or immediately precedes it.
    pub(crate) fn holds(&self, wanted: Position) -> bool {
        self.previous == Some(wanted)
            || self.get(wanted.index).is_some_and(|entry| position(&entry.log_id) == wanted)
    }

    /// Whether everything up to this index is durable here, or in a snapshot.
    fn is_durable(&self, index: u64) -> bool {
        let reaches = |at: Option<Position>| at.is_some_and(|at| at.index >= index);
        reaches(self.flushed) || reaches(self.previous)
    }

    /// Records the durable position, unless that entry has since been truncated.
    pub(crate) fn set_flushed(&mut self, last: Option<Position>) {
        if last.is_some_and(|last| self.holds(last)) {
            self.flushed = last;
        }
    }

    pub(crate) fn purge(&mut self, upto: Position) {
        while self.entries.front().is_some_and(|entry| entry.log_id.index() <= upto.index) {
            self.bytes =
                self.bytes.saturating_sub(self.entries.pop_front().as_ref().map_or(0, entry_bytes));
        }
        self.previous = self.previous.max(Some(upto));
    }
}

/// State shared by the log handle, its readers and its writer.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    memory: Mutex<LogCache>,
    pub(crate) space: SpaceMonitor,
    /// The error that stopped log or vote writes.
    pub(crate) failure: OnceLock<String>,
}

impl Shared {
    pub(crate) fn memory(&self) -> MutexGuard<'_, LogCache> {
        self.memory.lock_unpoisoned()
    }
}

/// A handle to the Raft log, used by openraft and by the log's readers.
pub(crate) struct Log<R: AsyncRuntime> {
    pub(crate) shared: Arc<Shared>,
    jobs: mpsc::UnboundedSender<Job<R>>,
    vote: Arc<futures::lock::Mutex<VoteFile>>,
}

impl<R: AsyncRuntime> Clone for Log<R> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), jobs: self.jobs.clone(), vote: self.vote.clone() }
    }
}

impl<R: AsyncRuntime> fmt::Debug for Log<R> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Log").finish_non_exhaustive()
    }
}

impl<R: AsyncRuntime> Log<R> {
    pub(crate) fn new(memory: LogCache, vote: VoteFile) -> (Self, mpsc::UnboundedReceiver<Job<R>>) {
        let (jobs, queue) = mpsc::unbounded();
        let shared = Arc::new(Shared { memory: Mutex::new(memory), ..Shared::default() });
        (Self { shared, jobs, vote: Arc::new(futures::lock::Mutex::new(vote)) }, queue)
    }

    fn send(&self, job: Job<R>) -> std::io::Result<()> {
        self.jobs
            .unbounded_send(job)
            .map_err(|_| std::io::Error::other("the log writer has stopped"))
    }

    /// Returns the highest term in the vote or the log.
    pub(crate) fn last_term(&self) -> Option<u64> {
        let memory = self.shared.memory();
        let voted = memory.vote.map(|vote| vote.leader_id.term);
        voted.max(memory.last().map(|last| last.term))
    }

    /// Bytes of the entries in memory.
    pub(crate) fn bytes(&self) -> u64 {
        self.shared.memory().bytes
    }

    /// The last log index that has been purged or exists only in a snapshot.
    pub(crate) fn purged(&self) -> Option<u64> {
        self.shared.memory().previous.map(|position| position.index)
    }

    /// Returns the log index up to which to purge so that at most this many bytes of entries remain.
    pub(crate) fn index_leaving(&self, bytes: u64) -> Option<u64> {
        let memory = self.shared.memory();
        let mut left = memory.bytes;
        let mut last = None;
        for entry in &memory.entries {
            if left <= bytes {
                break;
            }
            left = left.saturating_sub(entry_bytes(entry));
            last = Some(entry.log_id.index());
        }
        last
    }

    /// Whether exactly this entry is here, or covered by a snapshot, and durable.
    pub(crate) fn holds(&self, wanted: Position) -> bool {
        let memory = self.shared.memory();
        let covered = memory.previous.is_some_and(|previous| previous.index >= wanted.index);
        let here = memory.get(wanted.index).is_some_and(|entry| position(&entry.log_id) == wanted);
        let durable = memory.flushed.is_some_and(|flushed| flushed.index >= wanted.index);
        covered || here && durable
    }

    /// Waits until all entries appended so far are durable.
    pub(crate) async fn sync(&self) -> std::io::Result<()> {
        let (done, synced) = oneshot::channel();
        self.send(Job::Sync { done })?;
        synced.await.map_err(|_| std::io::Error::other("the Raft log can no longer be written"))
    }

    /// Starts a new segment. The receiver gets the index to pass to [`Log::remove_files`] to remove all older segments,
    /// unless the writer has stopped.
    pub(crate) fn cut(&self) -> oneshot::Receiver<u64> {
        let (done, cut) = oneshot::channel();
        let _ = self.send(Job::Cut { done });
        cut
    }

    /// Durably removes the segments that end at or before an index covered by a snapshot. Their entries stay in memory.
    pub(crate) async fn remove_files(&self, upto: u64) -> std::io::Result<()> {
        self.send(Job::Purge { upto })?;
        self.sync().await
    }

    /// Waits until the log is durable up to this index.
    pub(crate) async fn reaches(&self, index: u64) -> std::io::Result<()> {
        if self.shared.memory().is_durable(index) {
            return Ok(());
        }
        self.sync().await
    }

    /// Flushes all appended entries and stops the writer.
    pub(crate) async fn close(&self) {
        let (done, closed) = oneshot::channel();
        if self.send(Job::Close { done }).is_ok() {
            // An error means that the writer has already stopped.
            let _ = closed.await;
        }
    }
}
