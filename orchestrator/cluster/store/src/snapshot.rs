//! Raft snapshots: the whole state in one file, written and read sequentially.
//!
//! ```text
//!   head (position, members, revision, counts) │ blocks of records │ blocks of outcomes │ end (checksum)
//! ```
//!
//! Each block is a [`crate::format`] frame with its own checksum. The last holds a checksum of the whole file, which
//! detects missing blocks. A snapshot is written to a temporary file, synced and renamed, so a complete one always
//! exists. With encryption it is wrapped in [`crate::encryption::file`].
//! `docs/internals/decisions/0001-own-snapshot-file.md` explains why no database is used.

pub(crate) mod read;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use podium_std_ext::MutexExt as _;

use crate::disk::{Disk, DiskFile, is_transient};
use crate::encryption::Keys;
use crate::encryption::file::OpenedFile;
use crate::error::StoreError;
use crate::format::{self, Frame, v1};
use crate::member::{FeatureLevel, MemberId, Membership};
use crate::planted_bugs::{self, Bug};
use crate::state::{Position, State, StoredOutcome};
use crate::view::View;
use read::{check, read};

/// File name of the current snapshot.
pub(crate) const NAME: &str = "snapshot";
/// Temporary name of a locally written snapshot.
const NEW: &str = "snapshot-new";
/// Temporary name of a snapshot being received from a leader.
const INCOMING: &str = "snapshot-incoming";
/// Approximate size of a record block and of each write.
const BLOCK_BYTES: usize = 128 * 1024;
/// Sync after this many bytes, because a backlog of dirty pages can delay the log's next sync.
const SYNC_BYTES: u64 = 8 * 1024 * 1024;

/// Appends to a snapshot file, syncing periodically.
pub(crate) async fn append(file: &dyn DiskFile, offset: u64, bytes: Bytes) -> io::Result<()> {
    let end = offset.saturating_add(bytes.len() as u64);
    file.write(offset, bytes).await?;
    if end / SYNC_BYTES > offset / SYNC_BYTES { file.sync().await } else { Ok(()) }
}

/// A verified snapshot on disk.
#[derive(Debug, Clone)]
pub(crate) struct Snapshot {
    pub(crate) applied: Option<Position>,
    pub(crate) membership_position: Option<Position>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) bytes: u64,
    pub(crate) level: FeatureLevel,
    /// The number of the file's encryption key.
    key: Option<u64>,
    /// Whether the file still has the temporary name under which it was received.
    incoming: bool,
}

/// The snapshots of one member.
#[derive(Debug)]
pub(crate) struct Snapshots {
    disk: Arc<dyn Disk>,
    keys: Arc<Keys>,
    member: MemberId,
    current: Mutex<Option<Snapshot>>,
    /// Held during renames, so that an older snapshot never replaces a newer one.
    changing: futures::lock::Mutex<()>,
    /// Whether the current snapshot file is known to be corrupt.
    corrupt: AtomicBool,
    /// The error of the last snapshot write, unless it succeeded or the error was transient.
    failure: Mutex<Option<String>>,
}

impl Snapshots {
    /// Opens the current snapshot, if there is one. One that fails its checksums is
    /// [`StoreError::Damaged`].
    pub(crate) async fn open(
        (disk, keys): (Arc<dyn Disk>, Arc<Keys>),
        member: MemberId,
    ) -> Result<(Self, Option<State>), StoreError> {
        let failed = |error| StoreError::disk("opening the snapshot", error);
        let file = disk.open(NAME).await.map_err(failed)?;
        let (current, state) = match file {
            None => (None, None),
            Some(file) => {
                let file = keys.open_file(file).await.map_err(failed)?;
                let (state, bytes) = read(&file.0, &View::default()).await?;
                (Some(describe(&state, file, bytes, false)), Some(state))
            }
        };
        let current = Mutex::new(current);
        let corrupt = AtomicBool::new(false);
        // `damaged` builds a value without a snapshot, which supplies the remaining fields.
        Ok((Self { current, corrupt, ..Self::damaged((disk, keys), member) }, state))
    }

    /// Starts without the snapshot on disk, which is corrupt. It is replaced once the member has a state again.
    pub(crate) fn damaged((disk, keys): (Arc<dyn Disk>, Arc<Keys>), member: MemberId) -> Self {
        let (changing, corrupt) = (futures::lock::Mutex::new(()), AtomicBool::new(true));
        let (current, failure) = Default::default();
        Self { disk, keys, member, current, changing, corrupt, failure }
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock_unpoisoned().clone()
    }

    /// Marks the current snapshot as corrupt, so that it is rewritten from memory.
    pub(crate) fn mark_corrupt(&self) {
        self.corrupt.store(true, Ordering::Release);
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.corrupt.load(Ordering::Acquire)
    }

    /// Reads the membership from the header of an otherwise corrupt snapshot.
    pub(crate) async fn peek_membership(&self) -> Result<Option<MembershipAt>, StoreError> {
        let failed = |error| StoreError::disk("opening the snapshot", error);
        let Some(file) = self.disk.open(NAME).await.map_err(failed)? else { return Ok(None) };
        let (file, _) = self.keys.open_file(file).await.map_err(failed)?;
        let bytes = file.read(0, BLOCK_BYTES).await.map_err(failed)?;
        Ok(decode_membership(&bytes))
    }

    pub(crate) fn current(&self) -> Option<Snapshot> {
        self.current.lock_unpoisoned().clone()
    }

    /// Whether the snapshot is encrypted with the key that a new snapshot would use.
    pub(crate) fn has_current_key(&self, snapshot: &Snapshot) -> bool {
        snapshot.key == self.keys.current().map(|key| key.number())
    }

    /// Durably writes a state as the current snapshot, unless the current one is newer. A full disk leaves the current
    /// one intact.
    pub(crate) async fn write(&self, state: &State) -> io::Result<Snapshot> {
        let _changing = self.changing.lock().await;
        let stays = |current: &Snapshot| {
            let serves = !self.is_corrupt() && self.has_current_key(current);
            current.applied > state.applied || (current.applied == state.applied && serves)
        };
        match self.current().filter(stays) {
            Some(current) => Ok(current),
            None => self.replace(state).await,
        }
    }

    /// Writes a state as the current snapshot. The caller must hold the `changing` lock.
    async fn replace(&self, state: &State) -> io::Result<Snapshot> {
        let written = self.write_new(state).await;
        let failure = written.as_ref().err().filter(|error| !is_transient(error));
        *self.failure.lock_unpoisoned() = failure.map(ToString::to_string);
        if written.is_err() {
            // Free the space. If this fails too, the next write replaces the file.
            let _ = self.disk.remove(NEW).await;
        }
        let (file, bytes) = written?;
        let snapshot = describe(state, file, bytes, false);
        self.set_current(snapshot.clone());
        self.corrupt.store(false, Ordering::Release);
        Ok(snapshot)
    }

    async fn write_new(&self, state: &State) -> io::Result<(OpenedFile, u64)> {
        let file = self.keys.begin_file(self.disk.create(NEW).await?).await?;
        let bytes = Output::new(&file.0).state(self.member, state).await?;
        file.0.sync().await?;
        self.disk.rename(NEW, NAME).await?;
        self.disk.sync_directory().await?;
        Ok((file, bytes))
    }

    /// Creates the file for an incoming snapshot.
    pub(crate) async fn begin_incoming(&self) -> io::Result<OpenedFile> {
        self.keys.begin_file(self.disk.create(INCOMING).await?).await
    }

    /// Syncs and verifies a received snapshot.
    pub(crate) async fn finish_incoming(&self, file: OpenedFile) -> Result<Snapshot, StoreError> {
        file.0.sync().await.map_err(|error| StoreError::disk("syncing a snapshot", error))?;
        let (state, bytes) = check(&file.0).await?;
        Ok(describe(&state, file, bytes, true))
    }

    /// Installs a received snapshot and returns its state, sharing unchanged records with `known`.
    pub(crate) async fn install(
        &self,
        mut snapshot: Snapshot,
        known: &View,
    ) -> Result<State, StoreError> {
        let _changing = self.changing.lock().await;
        let (state, _) = read(&snapshot.file, known).await?;
        let newer = self.current().is_none_or(|current| current.applied < snapshot.applied);
        let failed = |error| StoreError::disk("installing a snapshot", error);
        if snapshot.incoming && newer && !self.has_current_key(&snapshot) {
            // The key was rotated during the transfer, and the old key may be erased before the next start.
            self.disk.remove(INCOMING).await.map_err(failed)?;
            self.replace(&state).await.map_err(failed)?;
        } else if snapshot.incoming && newer {
            self.disk.rename(INCOMING, NAME).await.map_err(failed)?;
            self.disk.sync_directory().await.map_err(failed)?;
            snapshot.incoming = false;
            self.set_current(snapshot);
        }
        Ok(state)
    }

    fn set_current(&self, snapshot: Snapshot) {
        *self.current.lock_unpoisoned() = Some(snapshot);
    }
}

/// A membership, and the log position at which it took effect.
#[derive(Debug, Clone)]
pub(crate) struct MembershipAt {
    pub(crate) position: Option<Position>,
    pub(crate) membership: Membership,
}

/// Encodes a snapshot header that has only the state's membership.
pub(crate) fn encode_membership(member: MemberId, state: &State) -> Bytes {
    let State { membership, membership_position, .. } = state.clone();
    format::to_vec(&head(member, &State { membership, membership_position, ..State::new() })).into()
}

/// Decodes the membership in a snapshot header. Returns `None` if the header is corrupt.
pub(crate) fn decode_membership(bytes: &[u8]) -> Option<MembershipAt> {
    let head: v1::SnapshotHead = Frame::read(bytes).and_then(|frame| frame.decode()).ok()?;
    Some(MembershipAt {
        position: head.membership_position.map(Into::into),
        membership: head.membership.into(),
    })
}

fn describe(state: &State, (file, key): OpenedFile, bytes: u64, incoming: bool) -> Snapshot {
    Snapshot {
        applied: state.applied,
        membership_position: state.membership_position,
        membership: state.membership.clone(),
        file,
        bytes,
        level: state.level,
        key,
        incoming,
    }
}

/// Writes a state to a file, block by block.
struct Output<'a> {
    file: &'a Arc<dyn DiskFile>,
    offset: u64,
    checksum: u32,
    pending: Vec<u8>,
}

impl<'a> Output<'a> {
    fn new(file: &'a Arc<dyn DiskFile>) -> Self {
        Self { file, offset: 0, checksum: 0, pending: Vec::new() }
    }

    async fn state(mut self, member: MemberId, state: &State) -> io::Result<u64> {
        self.frame(&head(member, state)).await?;
        self.records(state).await?;
        self.outcomes(state).await?;
        self.flush().await?;
        let end = v1::SnapshotEnd { checksum: self.checksum };
        self.frame(&end).await?;
        self.flush().await?;
        Ok(self.offset)
    }

    /// Writes the records of the state, in frames of about `BLOCK_BYTES`.
    async fn records(&mut self, state: &State) -> io::Result<()> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for record in kept_records(state) {
            bytes += record.key.len() + record.value.len() + 32;
            records.push(v1::Record::from(&**record));
            if bytes >= BLOCK_BYTES {
                self.frame(&v1::SnapshotRecords { records: std::mem::take(&mut records) }).await?;
                bytes = 0;
            }
        }
        if !records.is_empty() {
            self.frame(&v1::SnapshotRecords { records }).await?;
        }
        Ok(())
    }

    /// Writes the remembered transaction outcomes, which make retries idempotent, in frames of up to 1024.
    async fn outcomes(&mut self, state: &State) -> io::Result<()> {
        let mut outcomes = Vec::new();
        for (index, id, kept) in state.outcomes.iter() {
            let outcome = match kept {
                StoredOutcome::Committed(revision) => v1::Outcome::Committed(revision.0),
                StoredOutcome::Refused(refused) => v1::Outcome::Refused {
                    guard: refused.0 as u32,
                    current: refused.1.as_deref().map(Into::into),
                },
            };
            outcomes.push((index, id.0, outcome));
            if outcomes.len() == 1024 {
                self.frame(&v1::SnapshotOutcomes { outcomes: std::mem::take(&mut outcomes) })
                    .await?;
            }
        }
        if !outcomes.is_empty() {
            self.frame(&v1::SnapshotOutcomes { outcomes }).await?;
        }
        Ok(())
    }

    async fn frame<T: format::StableFormat>(&mut self, value: &T) -> io::Result<()> {
        format::write(value, &mut self.pending);
        if self.pending.len() >= BLOCK_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        let bytes = Bytes::from(std::mem::take(&mut self.pending));
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        let offset = self.offset;
        self.offset = self.offset.saturating_add(bytes.len() as u64);
        append(&**self.file, offset, bytes).await
    }
}

fn kept_records(state: &State) -> impl Iterator<Item = &Arc<crate::record::Record>> {
    let drops = planted_bugs::active(Bug::SnapshotDropsKey);
    let numbered = state.view.records().enumerate();
    numbered.filter(move |(number, _)| !(drops && number % 16 == 15)).map(|(_, record)| record)
}

fn head(member: MemberId, state: &State) -> v1::SnapshotHead {
    v1::SnapshotHead {
        member: member.0,
        applied: state.applied.map(Into::into),
        membership_position: state.membership_position.map(Into::into),
        membership: (&*state.membership).into(),
        revision: state.view.revision.0,
        compacted: state.compacted.0,
        level: state.level.0,
        announced: state.announced.iter().map(|(id, knows)| (id.0, knows.0)).collect(),
        forgotten: state.outcomes.forgotten(),
        records: kept_records(state).count() as u64,
        outcomes: state.outcomes.iter().count() as u64,
    }
}
