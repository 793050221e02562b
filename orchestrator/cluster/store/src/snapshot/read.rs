//! Snapshot reader. The whole file is verified before any of it is used.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::disk::DiskFile;
use crate::error::StoreError;
use crate::format::{FormatError, Frame, v1};
use crate::member::{FeatureLevel, MemberId};
use crate::record::{Outcome, Record, Revision, TransactionId};
use crate::state::{Outcomes, State, StoredOutcome};
use crate::view::View;

/// Size of one read from the file. Larger blocks are still read in full.
const READ_BYTES: usize = 256 * 1024;

/// Returns a file's state and length. Records found in `known` are shared with that view, so that a lagging member does
/// not hold the state twice.
pub(crate) async fn read(
    file: &Arc<dyn DiskFile>,
    known: &View,
) -> Result<(State, u64), StoreError> {
    walk(file, Some(known)).await
}

/// Verifies a snapshot and returns its state without records.
pub(crate) async fn check(file: &Arc<dyn DiskFile>) -> Result<(State, u64), StoreError> {
    walk(file, None).await
}

/// Reads and verifies a snapshot file, and returns its state and its length in bytes. Unchanged records are shared with
/// `known`. Without `known`, records are only verified, and the state has none.
async fn walk(file: &Arc<dyn DiskFile>, known: Option<&View>) -> Result<(State, u64), StoreError> {
    let mut input = Input { file, offset: 0, window: Vec::new(), begin: 0, checksum: 0 };
    let head: v1::SnapshotHead = input.expect().await?;
    let mut content = Content::new(&head);
    loop {
        let (checksum, position) = (input.checksum, input.position());
        let frame = input.peek().await?;
        if frame.is::<v1::SnapshotRecords>() {
            content.records(frame.decode().map_err(damaged)?, known);
        } else if frame.is::<v1::SnapshotOutcomes>() {
            content.outcomes(frame.decode().map_err(damaged)?);
        } else if frame.is::<v1::SnapshotEnd>() {
            let end: v1::SnapshotEnd = frame.decode().map_err(damaged)?;
            if end.checksum != checksum {
                return Err(damaged(FormatError::Corrupt));
            }
            let length = frame.length as u64;
            let state = content.finish(head)?;
            return Ok((state, position.saturating_add(length)));
        } else {
            return Err(damaged(FormatError::Unknown { kind: frame.kind, version: frame.version }));
        }
        let length = frame.length;
        input.skip(length);
    }
}

fn damaged(error: FormatError) -> StoreError {
    StoreError::Damaged { what: format!("cannot decode the snapshot: {error}") }
}

struct Input<'a> {
    file: &'a Arc<dyn DiskFile>,
    /// The file offset at which the buffered data (`window`) ends.
    offset: u64,
    window: Vec<u8>,
    /// Number of buffered bytes that have been consumed.
    begin: usize,
    checksum: u32,
}

impl Input<'_> {
    fn position(&self) -> u64 {
        self.offset.saturating_sub((self.window.len() - self.begin) as u64)
    }

    /// Returns the next frame without consuming it.
    async fn peek(&mut self) -> Result<Frame<'_>, StoreError> {
        loop {
            match Frame::read(&self.window[self.begin..]) {
                Ok(_) => break,
                Err(FormatError::Short | FormatError::Blank) => {
                    if !self.fill().await? {
                        return Err(damaged(FormatError::Short));
                    }
                }
                Err(error) => return Err(damaged(error)),
            }
        }
        Frame::read(&self.window[self.begin..]).map_err(damaged)
    }

    async fn fill(&mut self) -> Result<bool, StoreError> {
        self.window.drain(..self.begin);
        self.begin = 0;
        let bytes = self
            .file
            .read(self.offset, READ_BYTES)
            .await
            .map_err(|error| StoreError::disk("reading a snapshot", error))?;
        self.offset = self.offset.saturating_add(bytes.len() as u64);
        self.window.extend_from_slice(&bytes);
        Ok(!bytes.is_empty())
    }

    fn skip(&mut self, length: usize) {
        let taken = &self.window[self.begin..self.begin + length];
        self.checksum = crc32c::crc32c_append(self.checksum, taken);
        self.begin += length;
    }

    async fn expect<T: crate::format::StableFormat>(&mut self) -> Result<T, StoreError> {
        let frame = self.peek().await?;
        let value = frame.decode().map_err(damaged)?;
        let length = frame.length;
        self.skip(length);
        Ok(value)
    }
}

struct Content {
    view: View,
    outcomes: Outcomes,
    outcome_count: u64,
    /// Number of records verified but not retained.
    skipped_records: u64,
}

impl Content {
    fn new(head: &v1::SnapshotHead) -> Self {
        Self {
            view: View::empty(Revision(head.revision)),
            outcomes: Outcomes::after(head.forgotten),
            outcome_count: 0,
            skipped_records: 0,
        }
    }

    fn records(&mut self, block: v1::SnapshotRecords, known: Option<&View>) {
        let Some(known) = known else {
            self.skipped_records = self.skipped_records.saturating_add(block.records.len() as u64);
            return;
        };
        for record in block.records.into_iter().map(Record::from) {
            let same = known.get(&record.key).filter(|known| ***known == record).cloned();
            self.view.insert(same.unwrap_or_else(|| Arc::new(record)));
        }
    }

    fn outcomes(&mut self, block: v1::SnapshotOutcomes) {
        for (index, id, outcome) in block.outcomes {
            let kept = match Outcome::from(outcome) {
                Outcome::Committed { revision } => StoredOutcome::Committed(revision),
                Outcome::Refused { guard, current } => {
                    StoredOutcome::Refused(Arc::new((guard, current)))
                }
            };
            self.outcomes.restore(index, TransactionId(id), kept);
            self.outcome_count = self.outcome_count.saturating_add(1);
        }
    }

    /// Checks the numbers of records and outcomes against the header, and builds the state.
    fn finish(self, head: v1::SnapshotHead) -> Result<State, StoreError> {
        if (self.view.len() as u64).saturating_add(self.skipped_records) != head.records
            || self.outcome_count != head.outcomes
        {
            return Err(damaged(FormatError::Corrupt));
        }
        let announced: BTreeMap<_, _> = head
            .announced
            .into_iter()
            .map(|(id, knows)| (MemberId(id), FeatureLevel(knows)))
            .collect();
        Ok(State {
            view: self.view,
            outcomes: self.outcomes,
            compacted: Revision(head.compacted),
            level: FeatureLevel(head.level),
            announced: Arc::new(announced),
            applied: head.applied.map(Into::into),
            membership_position: head.membership_position.map(Into::into),
            membership: Arc::new(head.membership.into()),
        })
    }
}
