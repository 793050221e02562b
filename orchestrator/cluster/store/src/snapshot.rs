//! Snapshots: the whole state in one file, written once, read once, front to back.
//!
//! ```text
//!   head (position, members, revision, counts) │ blocks of records │ blocks of outcomes │ end (checksum)
//! ```
//!
//! Every block is a frame of [`crate::format`] with its own checksum; the last holds one over
//! all bytes, so that a file from which a whole block is missing is not taken either. A file is
//! written under another name, synced, and renamed over the last, so there is always one that is
//! whole. On a member with a key, all that is within [`crate::encryption::file`]. Why it is not a database is in `docs/decisions/0001-own-snapshot-file.md`.

pub(crate) mod read;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

use crate::disk::{Disk, DiskFile, passes};
use crate::encryption::Keys;
use crate::encryption::file::OpenedFile;
use crate::error::StoreError;
use crate::format::{self, Frame, v1};
use crate::member::{FeatureLevel, MemberId, Membership};
use crate::planted_bugs::{Bug, Bugs};
use crate::state::{Position, State, StoredOutcome};
use crate::view::View;
use read::{check, read};

/// The current one.
const NAME: &str = "snapshot";
/// One that this member writes.
const NEW: &str = "snapshot-new";
/// One that arrives from a leader.
const INCOMING: &str = "snapshot-incoming";
/// Records are gathered into blocks of about this size, and written in pieces of it.
const BLOCK_BYTES: usize = 128 * 1024;
/// A large one is synced whenever it has grown by this much: what waits in the cache, the log's next sync may have to wait for.
const SYNC_BYTES: u64 = 8 * 1024 * 1024;

/// Adds to a snapshot's file.
pub(crate) async fn append(file: &dyn DiskFile, offset: u64, bytes: Bytes) -> io::Result<()> {
    let end = offset.saturating_add(bytes.len() as u64);
    file.write(offset, bytes).await?;
    if end / SYNC_BYTES > offset / SYNC_BYTES { file.sync().await } else { Ok(()) }
}

/// A snapshot on the disk, checked.
#[derive(Debug, Clone)]
pub(crate) struct Snapshot {
    pub(crate) applied: Option<Position>,
    pub(crate) membership_position: Option<Position>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) bytes: u64,
    pub(crate) level: FeatureLevel,
    /// The number of the key that its file has.
    key: Option<u64>,
    /// It stands under the incoming name, not the current one.
    incoming: bool,
}

/// The snapshots of one member.
#[derive(Debug)]
pub(crate) struct Snapshots {
    disk: Arc<dyn Disk>,
    keys: Arc<Keys>,
    member: MemberId,
    current: Mutex<Option<Snapshot>>,
    /// Held while names change, so that an older snapshot never replaces a newer.
    changing: futures::lock::Mutex<()>,
    /// The file of the current one turned out not to be what was written.
    distrusted: AtomicBool,
    /// Why the last one could not be written, if it was for no reason that passes.
    failure: Mutex<Option<String>>,
    bugs: Bugs,
}

impl Snapshots {
    /// Opens the current snapshot, if there is one. One that fails its checksums is
    /// [`StoreError::Damaged`].
    pub(crate) async fn open(
        (disk, keys): (Arc<dyn Disk>, Arc<Keys>),
        member: MemberId,
        bugs: Bugs,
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
        let (current, distrusted) = (Mutex::new(current), AtomicBool::new(false));
        Ok((Self { current, distrusted, ..Self::damaged((disk, keys), member, bugs) }, state))
    }

    /// Without the one that is there: it is damaged, and replaced as soon as there is a state.
    pub(crate) fn damaged(
        (disk, keys): (Arc<dyn Disk>, Arc<Keys>),
        member: MemberId,
        bugs: Bugs,
    ) -> Self {
        let (changing, distrusted) = (futures::lock::Mutex::new(()), AtomicBool::new(true));
        let (current, failure) = Default::default();
        Self { disk, keys, member, current, changing, distrusted, failure, bugs }
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Has the current snapshot written again from memory.
    pub(crate) fn distrust(&self) {
        self.distrusted.store(true, Ordering::Release);
    }

    pub(crate) fn is_distrusted(&self) -> bool {
        self.distrusted.load(Ordering::Acquire)
    }

    /// The members, from a snapshot that is damaged elsewhere.
    pub(crate) async fn peek_membership(&self) -> Result<Option<Membership>, StoreError> {
        let failed = |error| StoreError::disk("opening the snapshot", error);
        let Some(file) = self.disk.open(NAME).await.map_err(failed)? else { return Ok(None) };
        let (file, _) = self.keys.open_file(file).await.map_err(failed)?;
        let bytes = file.read(0, BLOCK_BYTES).await.map_err(failed)?;
        let head = Frame::read(&bytes).and_then(|frame| frame.decode::<v1::SnapshotHead>());
        Ok(head.ok().map(|head| head.membership.into()))
    }

    pub(crate) fn current(&self) -> Option<Snapshot> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether its file is as one would be that is written now.
    pub(crate) fn has_current_key(&self, snapshot: &Snapshot) -> bool {
        snapshot.key == self.keys.current().map(|key| key.number())
    }

    /// Writes a state down and makes it the current snapshot, unless that is newer. Durable when
    /// it returns. A full disk leaves the current one.
    pub(crate) async fn write(&self, state: &State) -> io::Result<Snapshot> {
        let _changing = self.changing.lock().await;
        let stays = |current: &Snapshot| {
            let serves = !self.is_distrusted() && self.has_current_key(current);
            current.applied > state.applied || (current.applied == state.applied && serves)
        };
        match self.current().filter(stays) {
            Some(current) => Ok(current),
            None => self.replace(state).await,
        }
    }

    /// With `changing` held.
    async fn replace(&self, state: &State) -> io::Result<Snapshot> {
        let written = self.write_new(state).await;
        let failure = written.as_ref().err().filter(|error| !passes(error));
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) =
            failure.map(ToString::to_string);
        if written.is_err() {
            // The room it took is needed; if even that fails, the next one replaces it.
            let _ = self.disk.remove(NEW).await;
        }
        let (file, bytes) = written?;
        let snapshot = describe(state, file, bytes, false);
        self.set_current(snapshot.clone());
        self.distrusted.store(false, Ordering::Release);
        Ok(snapshot)
    }

    async fn write_new(&self, state: &State) -> io::Result<(OpenedFile, u64)> {
        let file = self.keys.begin_file(self.disk.create(NEW).await?).await?;
        let bytes = Output::new(&file.0, self.bugs).state(self.member, state).await?;
        file.0.sync().await?;
        self.disk.rename(NEW, NAME).await?;
        self.disk.sync_names().await?;
        Ok((file, bytes))
    }

    /// Begins one that arrives.
    pub(crate) async fn begin_incoming(&self) -> io::Result<OpenedFile> {
        self.keys.begin_file(self.disk.create(INCOMING).await?).await
    }

    /// Checks one that has arrived, and makes its bytes durable.
    pub(crate) async fn finish_incoming(&self, file: OpenedFile) -> Result<Snapshot, StoreError> {
        file.0.sync().await.map_err(|error| StoreError::disk("syncing a snapshot", error))?;
        let (state, bytes) = check(&file.0).await?;
        Ok(describe(&state, file, bytes, true))
    }

    /// Makes a snapshot that arrived the current one and returns its state, which shares with `known` what has not changed.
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
            // It began to arrive before there was a new key, and its own may be gone by the next start.
            self.disk.remove(INCOMING).await.map_err(failed)?;
            self.replace(&state).await.map_err(failed)?;
        } else if snapshot.incoming && newer {
            self.disk.rename(INCOMING, NAME).await.map_err(failed)?;
            self.disk.sync_names().await.map_err(failed)?;
            snapshot.incoming = false;
            self.set_current(snapshot);
        }
        Ok(state)
    }

    fn set_current(&self, snapshot: Snapshot) {
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Some(snapshot);
    }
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
    bugs: Bugs,
}

impl<'a> Output<'a> {
    fn new(file: &'a Arc<dyn DiskFile>, bugs: Bugs) -> Self {
        Self { file, offset: 0, checksum: 0, pending: Vec::new(), bugs }
    }

    async fn state(mut self, member: MemberId, state: &State) -> io::Result<u64> {
        self.frame(&head(member, state, self.bugs)).await?;
        self.records(state).await?;
        self.outcomes(state).await?;
        self.flush().await?;
        let end = v1::SnapshotEnd { checksum: self.checksum };
        self.frame(&end).await?;
        self.flush().await?;
        Ok(self.offset)
    }

    async fn records(&mut self, state: &State) -> io::Result<()> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for record in kept_records(state, self.bugs) {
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

fn kept_records(state: &State, bugs: Bugs) -> impl Iterator<Item = &Arc<crate::record::Record>> {
    let drops = bugs.has(Bug::SnapshotDropsKey);
    let numbered = state.view.records().enumerate();
    numbered.filter(move |(number, _)| !(drops && number % 16 == 15)).map(|(_, record)| record)
}

fn head(member: MemberId, state: &State, bugs: Bugs) -> v1::SnapshotHead {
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
        records: kept_records(state, bugs).count() as u64,
        outcomes: state.outcomes.iter().count() as u64,
    }
}
