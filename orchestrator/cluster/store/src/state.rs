//! Replicated state machine, which every member computes identically from the log.
//!
//! [`State::apply`] is deterministic: it uses no clock, randomness or hash order. The maps are persistent data
//! structures, so cloning for a reader or snapshot is O(1).
//!
//! The unreplicated history and watchers are in [`crate::replica`], and serialization is in [`crate::format`].

mod outcomes;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::epoch_fence::era;
use crate::error::StoreError;
use crate::member::{FeatureLevel, MemberId, Membership};
use crate::planted_bugs::{self, Bug};
use crate::record::{Guard, Operation, Outcome, Record, Revision, Transaction};
use crate::view::View;
use crate::watch::{EventKind, WatchEvent};
use crate::watch_cache::CacheChange;

pub(crate) use outcomes::{CAPACITY as OUTCOMES_MAX, OutcomeLookup, Outcomes, StoredOutcome};

/// Number of revisions skipped on quorum recovery: eleven days' worth at 1,000 writes per second.
const RECOVERY_GAP: u64 = 1_000_000_000;

/// A Raft log position, ordered by term and then by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Position {
    /// The term of the leader that wrote the entry.
    pub term: u64,
    /// The zero-based log index.
    pub index: u64,
}

/// A command in the Raft log, which the replicated state machine applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Command {
    /// Executes a transaction. `basis` is a log index that had been applied on some member before the first attempt:
    /// see [`Outcomes`].
    Transact { transaction: Transaction, basis: u64 },
    /// Compacts the history up to and including this revision. The leader chooses the revision by its own clock, so
    /// applying the command needs no clock.
    Compact { before: Revision },
    /// Announces the feature level (store format version) that a member supports.
    Announce { member: MemberId, knows: FeatureLevel },
    /// Raises the cluster's feature level if all members support the new one.
    Raise { to: FeatureLevel },
}

impl fmt::Display for Command {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Transact { transaction, .. } => write!(formatter, "transact {}", transaction.id),
            Self::Compact { before } => write!(formatter, "compact {before}"),
            Self::Announce { member, knows } => write!(formatter, "announce {member} {knows}"),
            Self::Raise { to } => write!(formatter, "raise {to}"),
        }
    }
}

impl Command {
    /// Returns the cluster feature level required to log this command. A new command must return the level of the
    /// release that adds it.
    pub(crate) fn level(&self) -> FeatureLevel {
        match self {
            Self::Transact { transaction, .. } if transaction.byte_limit().is_some() => {
                FeatureLevel::BYTE_LIMIT
            }
            Self::Transact { .. }
            | Self::Compact { .. }
            | Self::Announce { .. }
            | Self::Raise { .. } => FeatureLevel::FIRST,
        }
    }
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    /// A transaction's outcome.
    Outcome(Outcome),
    /// The transaction is so old that its outcome may no longer be cached.
    Expired,
    /// The given member does not support the requested feature level.
    NotKnownBy(MemberId),
    /// Any other command succeeded.
    Done,
}

impl Reply {
    pub(crate) fn into_outcome(self) -> Result<Outcome, StoreError> {
        match self {
            Self::Outcome(outcome) => Ok(outcome),
            Self::Expired => Err(StoreError::Expired),
            Self::NotKnownBy(_) | Self::Done => {
                Err(StoreError::Invalid { reason: "the reply is not a transaction outcome".into() })
            }
        }
    }
}

/// The replicated state, which is the same on all members at the same log position.
#[derive(Debug, Clone, Default)]
pub(crate) struct State {
    pub(crate) view: View,
    pub(crate) outcomes: Outcomes,
    pub(crate) compacted: Revision,
    pub(crate) level: FeatureLevel,
    pub(crate) announced: Arc<BTreeMap<MemberId, FeatureLevel>>,
    pub(crate) applied: Option<Position>,
    pub(crate) membership_position: Option<Position>,
    pub(crate) membership: Arc<Membership>,
}

impl State {
    /// The state before the first log entry.
    pub(crate) fn new() -> Self {
        Self { level: FeatureLevel::FIRST, ..Self::default() }
    }

    /// The index of the last applied log entry, or 0 before the first.
    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |position| position.index)
    }

    /// Applies a membership entry. A quorum recovery entry also skips revisions, so that those the old cluster may have
    /// issued are never reused.
    pub(crate) fn apply_membership(&mut self, at: Position, members: Arc<Membership>) {
        if self.applied.is_some_and(|before| era(before.term) < era(at.term)) {
            self.view.revision = Revision(self.view.revision.0.saturating_add(RECOVERY_GAP));
            self.compacted = self.view.revision;
        }
        self.membership = members;
        self.membership_position = Some(at);
        self.applied = Some(at);
    }

    /// Applies the command at log `index`. The returned events follow the order of the operations.
    pub(crate) fn apply(&mut self, index: u64, command: &Command) -> (Reply, Vec<Arc<WatchEvent>>) {
        match command {
            Command::Transact { transaction, basis } => self.transact(index, transaction, *basis),
            Command::Compact { before } => {
                self.compacted = self.compacted.max((*before).min(self.view.revision));
                (Reply::Done, Vec::new())
            }
            Command::Announce { member, knows } => {
                Arc::make_mut(&mut self.announced).insert(*member, *knows);
                (Reply::Done, Vec::new())
            }
            Command::Raise { to } => (self.raise(*to), Vec::new()),
        }
    }

    fn raise(&mut self, to: FeatureLevel) -> Reply {
        let behind = |id: &&MemberId| self.announced.get(id).is_none_or(|knows| *knows < to);
        if let Some(member) = self.membership.members.keys().find(behind) {
            return Reply::NotKnownBy(*member);
        }
        if self.level < FeatureLevel::EVENT_REVISIONS && to >= FeatureLevel::EVENT_REVISIONS {
            // A snapshot of this level is therefore never at a revision that several events share.
            self.view.revision = self.view.revision.next();
        }
        self.level = self.level.max(to);
        Reply::Done
    }

    /// Applies the transaction at log `index`, unless its ID was already applied, in which case the remembered outcome
    /// is returned. `basis` is a log index that some member had applied before the first attempt: if later outcomes
    /// have been evicted, a duplicate cannot be ruled out and the transaction expires.
    fn transact(
        &mut self,
        index: u64,
        transaction: &Transaction,
        basis: u64,
    ) -> (Reply, Vec<Arc<WatchEvent>>) {
        match self.outcomes.lookup(transaction.id, basis) {
            OutcomeLookup::Outcome(outcome) => return (Reply::Outcome(outcome), Vec::new()),
            OutcomeLookup::Forgotten => return (Reply::Expired, Vec::new()),
            OutcomeLookup::New => {}
        }
        let (outcome, events) = match self.failed_guard(transaction) {
            Some(refused) => (refused, Vec::new()),
            None => self.commit(&transaction.operations),
        };
        if !planted_bugs::active(Bug::ForgottenTransactionId) {
            self.outcomes.remember(index, transaction.id, &outcome, self.level);
        }
        (Reply::Outcome(outcome), events)
    }

    fn failed_guard(&self, transaction: &Transaction) -> Option<Outcome> {
        transaction.guards.iter().enumerate().find_map(|(guard, condition)| {
            let current = condition.key().and_then(|key| self.view.get(key));
            let holds = match condition {
                Guard::Absent(_) => current.is_none(),
                Guard::Exists(_) => current.is_some(),
                Guard::At(_, revision) => current.is_some_and(|record| {
                    record.mod_revision == *revision || planted_bugs::active(Bug::SkipGuard)
                }),
                Guard::Bytes(limit) => self.view.has_room_for(&transaction.operations, *limit),
            };
            (!holds).then(|| Outcome::Refused { guard, current: current.cloned() })
        })
    }

    /// Applies the operations of a transaction whose guards have passed, and returns their watch events. From the
    /// feature level `EVENT_REVISIONS` on, each event has its own revision.
    fn commit(&mut self, operations: &[Operation]) -> (Outcome, Vec<Arc<WatchEvent>>) {
        let mut revision = self.view.revision.next();
        // A write to `LEAP_KEY` raises the revision to at least its value, and compacts all earlier revisions.
        if let Some(least) = operations.iter().find_map(Operation::leap) {
            revision = revision.max(least);
            self.compacted = revision;
        }
        if planted_bugs::active(Bug::ReusedRevision) && revision.0.is_multiple_of(5) {
            revision = self.view.revision;
        }
        let is_per_event = self.level >= FeatureLevel::EVENT_REVISIONS
            && !planted_bugs::active(Bug::SharedRevision);
        let mut events = Vec::with_capacity(operations.len());
        self.view.revision = revision;
        for operation in operations {
            let event = match operation {
                Operation::Put { key, value } => Some(self.put(revision, key, value)),
                Operation::Delete { key } => self.delete(revision, key),
            };
            let Some(event) = event else { continue };
            events.push(event);
            self.view.revision = revision;
            if is_per_event {
                revision = revision.next();
            }
        }
        (Outcome::Committed { revision: self.view.revision }, finish_transaction(events))
    }

    /// Stores these records with their revisions unchanged, and advances the state to `revision`.
    pub(crate) fn follow(
        &mut self,
        revision: Revision,
        changes: Vec<CacheChange>,
    ) -> Vec<Arc<WatchEvent>> {
        let events = changes.into_iter().filter_map(|change| match change {
            CacheChange::Put(record) => Some(self.insert_record(revision, record)),
            CacheChange::Delete(key) => self.delete(revision, &key),
        });
        let events = finish_transaction(events.collect());
        self.view.revision = revision;
        events
    }

    fn put(&mut self, revision: Revision, key: &Arc<str>, value: &Bytes) -> WatchEvent {
        let previous = self.view.get(key);
        // One copy of the key serves the map, the record and all later versions of it.
        let record = Arc::new(Record {
            key: previous.map_or(key, |record| &record.key).clone(),
            value: value.clone(),
            create_revision: previous.map_or(revision, |record| record.create_revision),
            mod_revision: revision,
            version: previous.map_or(0, |record| record.version).saturating_add(1),
        });
        self.insert_record(revision, record)
    }

    fn insert_record(&mut self, revision: Revision, record: Arc<Record>) -> WatchEvent {
        let key = record.key.clone();
        let previous = self.view.insert(record.clone());
        WatchEvent {
            revision,
            ends_transaction: false,
            key,
            kind: EventKind::Put,
            record: Some(record),
            previous,
        }
    }

    fn delete(&mut self, revision: Revision, key: &Arc<str>) -> Option<WatchEvent> {
        let previous = self.view.remove(key)?;
        let key = previous.key.clone();
        Some(WatchEvent {
            revision,
            ends_transaction: false,
            key,
            kind: EventKind::Delete,
            record: None,
            previous: Some(previous),
        })
    }
}

fn finish_transaction(mut events: Vec<WatchEvent>) -> Vec<Arc<WatchEvent>> {
    if let Some(last) = events.last_mut() {
        last.ends_transaction = true;
    }
    events.into_iter().map(Arc::new).collect()
}
