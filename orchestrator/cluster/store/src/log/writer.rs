//! WAL writer with group commit: all jobs that arrive during one sync go out in order, in one write and one sync.
//!
//! A transient error ([`is_transient`]: a full disk, too many open files) blocks the writer but not the member. The
//! writer signals [`SpaceMonitor`](super::SpaceMonitor), so that callers get an error, and retries until it succeeds.
//! Nothing is acknowledged meanwhile, and unsynced data is rewritten. Any other disk error is fatal: contents are
//! unknown after a failed sync, so nothing is acknowledged again.
//!
//! Invariants: a segment is preallocated and its header is durable before it takes entries. A segment is closed only
//! when fully durable. Segments are deleted oldest first, each durably before the next.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::{mpsc, oneshot};
use futures::{FutureExt, StreamExt};
use openraft::AsyncRuntime;
use openraft::storage::IOFlushed;

use super::recover::{RecoveredLog, Segment, Tail, segment_name};
use super::{Job, Shared};
use crate::consensus::{Entry, TypeConfig, entry_bytes, payload_to_v2, position};
use crate::disk::{Disk, is_transient};
use crate::encryption::Keys;
use crate::format::{self, v1, v2, v3};
use crate::member::MemberId;
use crate::planted_bugs::{self, Bug};
use crate::state::Position;

/// Approximate batch size, which bounds the write buffer.
const BATCH_BYTES: u64 = 1024 * 1024;
/// Retry interval while the disk is full.
const DISK_FULL_RETRY: Duration = Duration::from_millis(500);

pub(crate) struct Writer<R: AsyncRuntime> {
    disk: Arc<dyn Disk>,
    keys: Arc<Keys>,
    member: MemberId,
    segment_bytes: u64,
    shared: Arc<Shared>,
    queue: mpsc::UnboundedReceiver<Job<R>>,
    /// Jobs dequeued while the disk was full.
    backlog: VecDeque<Job<R>>,
    tail: Option<Tail>,
    /// The number of bytes of the active segment that have been synced.
    synced: u64,
    segments: VecDeque<Segment>,
    next_sequence: u64,
    last: Option<Position>,
    /// Encoded records for the next write.
    buffer: Vec<u8>,
    committed: Option<Position>,
}

impl<R: AsyncRuntime> Writer<R> {
    pub(crate) fn new(
        (disk, keys): (Arc<dyn Disk>, Arc<Keys>),
        member: MemberId,
        segment_bytes: u64,
        (shared, queue): (Arc<Shared>, mpsc::UnboundedReceiver<Job<R>>),
        recovered: RecoveredLog,
    ) -> Self {
        let last = shared.memory().last();
        let mut segments = VecDeque::from(recovered.segments);
        if recovered.tail.is_some() {
            segments.pop_back();
        }
        Self {
            disk,
            keys,
            member,
            segment_bytes,
            shared,
            queue,
            backlog: VecDeque::new(),
            synced: recovered.tail.as_ref().map_or(0, |tail| tail.offset),
            tail: recovered.tail,
            segments,
            next_sequence: recovered.next_sequence,
            last,
            buffer: Vec::new(),
            committed: None,
        }
    }

    /// Writes batches of jobs and notifies their callers. Runs until it is closed, a write fails, or all job senders
    /// are dropped.
    pub(crate) async fn run(mut self) {
        loop {
            let (jobs, close) = self.next_batch().await;
            if jobs.is_empty() && close.is_none() {
                return;
            }
            let mut append_callbacks = Vec::new();
            let mut sync_waiters = Vec::new();
            let result = self.write_batch(jobs, &mut append_callbacks, &mut sync_waiters).await;
            let failure = result.as_ref().err().map(|error| (error.kind(), error.to_string()));
            // Record the failure before waking callers, which may query it.
            if let Some(error) = result.as_ref().err().filter(|error| !is_transient(error)) {
                self.shared.failure.get_or_init(|| error.to_string());
            }
            for done in append_callbacks {
                let error = failure.clone().map(|(kind, text)| io::Error::new(kind, text));
                done.io_completed(error.map_or(Ok(()), Err));
            }
            if let Err(error) = result {
                tracing::error!(%error, "the log can no longer be written");
                drop(sync_waiters);
                return self.fail_all(&error).await;
            }
            for done in sync_waiters {
                // The caller may have stopped waiting.
                let _ = done.send(());
            }
            self.write_commit_marker().await;
            if let Some(done) = close {
                self.sync_commit_marker().await;
                // The caller may have stopped waiting.
                let _ = done.send(());
                return;
            }
        }
    }

    /// Waits for jobs and returns a batch, ending at the size limit or a close request.
    async fn next_batch(&mut self) -> (Vec<Job<R>>, Option<oneshot::Sender<()>>) {
        let mut jobs = Vec::new();
        let mut bytes = 0_u64;
        while bytes < BATCH_BYTES {
            let next = match self.backlog.pop_front() {
                Some(job) => Some(job),
                None if jobs.is_empty() => self.queue.next().await,
                None => self.queue.next().now_or_never().flatten(),
            };
            match next {
                None => break,
                Some(Job::Close { done }) => return (jobs, Some(done)),
                Some(job) => {
                    bytes = bytes.saturating_add(job.bytes());
                    jobs.push(job);
                }
            }
        }
        (jobs, None)
    }

    /// Fails all further jobs with this error.
    async fn fail_all(mut self, error: &io::Error) {
        while let (jobs, None) = self.next_batch().await {
            if jobs.is_empty() {
                return;
            }
            for job in jobs {
                if let Job::Append { done, .. } = job {
                    done.io_completed(Err(io::Error::new(error.kind(), error.to_string())));
                }
            }
        }
    }

    /// Writes and syncs a batch of jobs, then purges. After an error nothing more is written, but the callbacks of all
    /// jobs are still collected, so that the caller can notify them.
    async fn write_batch(
        &mut self,
        jobs: Vec<Job<R>>,
        append_callbacks: &mut Vec<IOFlushed<TypeConfig<R>>>,
        sync_waiters: &mut Vec<oneshot::Sender<()>>,
    ) -> io::Result<()> {
        let mut purge_upto = None;
        let mut result = Ok(());
        for job in jobs {
            match job {
                Job::Append { entries, done } => {
                    append_callbacks.push(done);
                    for entry in &entries {
                        if result.is_ok() {
                            result = self.append(entry).await;
                        }
                    }
                }
                Job::Truncate { last } if result.is_ok() => result = self.truncate(last).await,
                Job::Reset { to } if result.is_ok() => {
                    result = self.reset(to).await;
                    purge_upto = purge_upto.max(Some(to.index));
                }
                Job::Purge { upto } => purge_upto = purge_upto.max(Some(upto)),
                Job::Cut { done } if result.is_ok() => result = self.cut(done).await,
                Job::Committed { position } => self.committed = self.committed.max(Some(position)),
                Job::Sync { done } => sync_waiters.push(done),
                Job::Truncate { .. } | Job::Reset { .. } | Job::Cut { .. } | Job::Close { .. } => {}
            }
        }
        result?;
        // Add the commit marker only to a write that happens anyway.
        if let Some(position) = self.committed.take_if(|_| !self.buffer.is_empty()) {
            self.put(|durable| v1::Committed { durable, position: position.into() }).await?;
        }
        self.flush().await?;
        if let Some(upto) = purge_upto {
            self.purge(upto).await?;
        }
        Ok(())
    }

    /// Buffers an entry in the oldest record format that can hold it: v3 if encrypted, v2 if it has a byte limit,
    /// otherwise v1. `durable` is the number of synced bytes of the segment.
    async fn append(&mut self, entry: &Entry) -> io::Result<()> {
        let position = position(&entry.log_id);
        let at = v1::Position::from(position);
        match (self.keys.current(), payload_to_v2(&entry.payload)) {
            (Some(key), payload) => {
                let content = key.encrypt_entry(&(at, payload));
                let key = key.number();
                self.put(|durable| v3::Entry { durable, key, content: content.clone() }).await?;
            }
            (None, v2::Payload::First(payload)) => {
                let payload = || payload.clone();
                self.put(|durable| v1::Entry { durable, position: at, payload: payload() }).await?;
            }
            (None, v2::Payload::Limited(limited)) => {
                let limited = || limited.clone();
                self.put(|durable| v2::Entry { durable, position: at, limited: limited() }).await?;
            }
        }
        self.last = Some(position);
        Ok(())
    }

    async fn truncate(&mut self, last: Option<Position>) -> io::Result<()> {
        let from = last.map_or(0, |last| last.index.saturating_add(1));
        self.put(|durable| v1::Truncate { durable, from }).await?;
        self.last = last;
        Ok(())
    }

    async fn reset(&mut self, to: Position) -> io::Result<()> {
        self.put(|durable| v1::Reset { durable, to: to.into() }).await?;
        self.last = Some(to);
        Ok(())
    }

    async fn cut(&mut self, done: oneshot::Sender<u64>) -> io::Result<()> {
        self.flush().await?;
        self.begin_segment(0).await?;
        let ends = self.segments.iter().filter_map(|segment| segment.last);
        // The caller may have stopped waiting.
        let _ = done.send(ends.map(|last| last.index).max().unwrap_or(0));
        Ok(())
    }

    /// Buffers a record, starting a new segment if it does not fit. The closure builds the record from the number of
    /// bytes of its segment that have been synced.
    async fn put<T: format::StableFormat>(&mut self, record: impl Fn(u64) -> T) -> io::Result<()> {
        let start = self.buffer.len();
        format::write(&record(self.synced), &mut self.buffer);
        let free_bytes =
            self.tail.as_ref().map_or(u64::MAX, |tail| tail.reserved.saturating_sub(tail.offset));
        if self.tail.is_some() && self.buffer.len() as u64 <= free_bytes {
            return Ok(());
        }
        let bytes = self.buffer.len() - start;
        self.buffer.truncate(start);
        self.flush().await?;
        self.begin_segment(bytes as u64).await?;
        format::write(&record(self.synced), &mut self.buffer);
        Ok(())
    }

    /// Closes the current segment durably and starts one that fits at least one record.
    async fn begin_segment(&mut self, record_bytes: u64) -> io::Result<()> {
        if let Some(tail) = self.tail.take() {
            if tail.offset > self.synced {
                // Only an unsynced commit marker can remain.
                tail.file.sync().await?;
            }
            self.segments.push_back(Segment { sequence: tail.sequence, last: self.last });
        }
        let sequence = self.next_sequence;
        self.next_sequence = self.next_sequence.saturating_add(1);
        loop {
            match self.make_segment(sequence, record_bytes).await {
                Ok(tail) => {
                    self.synced = tail.offset;
                    self.tail = Some(tail);
                    self.shared.space.set_full(false);
                    return Ok(());
                }
                Err(error) if is_transient(&error) => self.wait_for_space(&error).await?,
                Err(error) => return Err(error),
            }
        }
    }

    async fn make_segment(&mut self, sequence: u64, record_bytes: u64) -> io::Result<Tail> {
        let (member, previous) = (self.member.0, self.last.map(v1::Position::from));
        let head = format::to_vec(&v1::Segment { durable: 0, member, sequence, previous });
        let offset = head.len() as u64;
        // Re-encoding for the new segment may grow the record by the size of an offset.
        let reserved =
            self.segment_bytes.max(offset.saturating_add(record_bytes).saturating_add(16));
        let file = self.disk.create(&segment_name(sequence)).await?;
        file.reserve(reserved).await?;
        file.write_synced(0, Bytes::from(head)).await?;
        self.disk.sync_directory().await?;
        Ok(Tail { file, sequence, offset, reserved })
    }

    /// Writes and syncs the buffer.
    async fn flush(&mut self) -> io::Result<()> {
        let Some(tail) = self.tail.as_mut().filter(|_| !self.buffer.is_empty()) else {
            return Ok(());
        };
        let bytes = Bytes::from(std::mem::take(&mut self.buffer));
        let file = tail.file.clone();
        let offset = tail.offset;
        let length = bytes.len() as u64;
        let is_sync_skipped = planted_bugs::active(Bug::AcknowledgeBeforeSync);
        loop {
            let written = match is_sync_skipped {
                false => file.write_synced(offset, bytes.clone()).await,
                true => file.write(offset, bytes.clone()).await,
            };
            match written {
                Ok(()) => break,
                Err(error) if is_transient(&error) => self.wait_for_space(&error).await?,
                Err(error) => return Err(error),
            }
        }
        self.shared.space.set_full(false);
        if let Some(tail) = &mut self.tail {
            tail.offset = offset.saturating_add(length);
        }
        if !is_sync_skipped {
            self.synced = offset.saturating_add(length);
        }
        self.shared.memory().set_flushed(self.last);
        Ok(())
    }

    /// Appends a commit marker without syncing. Losing the marker is harmless. If present, it lets a restart apply the
    /// log immediately, and proves that earlier records were durable.
    async fn write_commit_marker(&mut self) {
        if let Some(job) = self.queue.next().now_or_never().flatten() {
            // The next write will include the marker.
            self.backlog.push_back(job);
            return;
        }
        let Some(position) = self.committed.take() else { return };
        let Some(tail) = &mut self.tail else { return };
        let note = v1::Committed { durable: self.synced, position: position.into() };
        let bytes = format::to_vec(&note);
        let end = tail.offset.saturating_add(bytes.len() as u64);
        if end > tail.reserved {
            return;
        }
        match tail.file.write(tail.offset, Bytes::from(bytes)).await {
            Ok(()) => tail.offset = end,
            // If the error persists, the next real write reports it.
            Err(error) => tracing::warn!(%error, "cannot write the commit marker to the log"),
        }
    }

    /// Syncs the commit marker, so that it survives a clean shutdown.
    async fn sync_commit_marker(&mut self) {
        let Some(tail) = self.tail.as_ref().filter(|tail| tail.offset > self.synced) else {
            return;
        };
        if let Err(error) = tail.file.sync().await {
            tracing::warn!(%error, "cannot sync the log's commit marker");
        }
    }

    /// Removes the segments that end at or before an index.
    async fn purge(&mut self, upto: u64) -> io::Result<()> {
        while self
            .segments
            .front()
            .is_some_and(|segment| segment.last.is_none_or(|last| last.index <= upto))
        {
            let Some(segment) = self.segments.pop_front() else { break };
            self.disk.remove(&segment_name(segment.sequence)).await?;
            self.disk.sync_directory().await?;
        }
        Ok(())
    }

    /// Reports the disk as full and sleeps. Purges run meanwhile, because they may free space; other jobs keep their
    /// order.
    async fn wait_for_space(&mut self, error: &io::Error) -> io::Result<()> {
        if !self.shared.space.is_full() {
            tracing::warn!(%error, "cannot extend the Raft log on disk; retrying");
        }
        self.shared.space.set_full(true);
        R::sleep(DISK_FULL_RETRY).await;
        while let Some(next) = self.queue.next().now_or_never() {
            match next {
                Some(Job::Purge { upto }) => self.purge(upto).await?,
                Some(Job::Close { done }) => {
                    self.backlog.push_back(Job::Close { done });
                    return Err(io::ErrorKind::StorageFull.into());
                }
                Some(job) => self.backlog.push_back(job),
                None => return Err(io::ErrorKind::StorageFull.into()),
            }
        }
        Ok(())
    }
}

impl<R: AsyncRuntime> Job<R> {
    fn bytes(&self) -> u64 {
        match self {
            Self::Append { entries, .. } => entries.iter().map(entry_bytes).sum(),
            Self::Truncate { .. }
            | Self::Reset { .. }
            | Self::Purge { .. }
            | Self::Cut { .. }
            | Self::Committed { .. }
            | Self::Sync { .. }
            | Self::Close { .. } => 0,
        }
    }
}
