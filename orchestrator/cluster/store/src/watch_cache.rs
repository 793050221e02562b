//! A part of a store, kept by somebody who is no member of it.
//!
//! A node without a vote follows what it needs of the cluster's state. Who decides what that is, and how it travels, is
//! elsewhere: a mirror takes over records as they are and offers the reading half of [`StoreHandle`] over them, so that
//! what follows the store on a voter follows a mirror in the same way.
//!
//! What a voter says to a node that follows it is [`CacheUpdate`]; an [`CacheWriter`] takes it over, and judges its order.
//!
//! Invariants: the mirror's revision never goes back; every change is one event for its watchers, those by which a
//! connection makes up for what it missed too.

mod ingest;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt as _;
use futures::future::{BoxFuture, pending, ready};

use crate::error::StoreError;
use crate::handle::{LeaderState, Role, Status, StoreHandle};
use crate::history::HistoryLimits;
use crate::member::{MemberId, Membership};
use crate::planted_bugs::Bugs;
use crate::record::{Outcome, Record, Revision, Transaction};
use crate::replica::Replica;
use crate::view::View;
use crate::watch::Watch;

pub use ingest::{CacheUpdate, CacheWriter, NewsError};

/// What happened to one key of the part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheChange {
    /// It holds this now.
    Put(Arc<Record>),
    /// It is gone, or no longer of the part.
    Delete(Arc<str>),
}

/// See the module. Clones are the same mirror.
#[derive(Debug, Clone)]
pub struct WatchCache {
    member: MemberId,
    replica: Arc<Replica>,
    /// See [`WatchCache::is_followed`].
    followed: Arc<AtomicBool>,
}

impl WatchCache {
    /// An empty mirror on the machine of this id, with this much history.
    #[must_use]
    pub fn new(member: MemberId, limits: HistoryLimits) -> Self {
        Self { member, replica: Replica::new(limits, Bugs::NONE), followed: Arc::default() }
    }

    /// Whether a voter has said the whole part, and still says what becomes of it.
    #[must_use]
    pub fn is_followed(&self) -> bool {
        self.followed.load(Ordering::Relaxed)
    }

    /// Takes the whole part, as of a revision: what differs from what the mirror holds becomes events.
    ///
    /// An older revision than the mirror's changes nothing; says whether it was taken.
    pub fn reset(&self, revision: Revision, records: Vec<Record>) -> bool {
        let present = self.replica.view();
        let kept: BTreeSet<Arc<str>> =
            records.iter().map(|record| Arc::clone(&record.key)).collect();
        let gone = present.range("").filter(|record| !kept.contains(&record.key));
        let mut changes: Vec<CacheChange> =
            gone.map(|record| CacheChange::Delete(Arc::clone(&record.key))).collect();
        // Of some objects a voter tells only a digest, whose revision is when this voter saw it change; another tells the whole.
        let new = records.into_iter().filter(|record| {
            present.get(&record.key).is_none_or(|known| {
                known.mod_revision < record.mod_revision || known.value != record.value
            })
        });
        changes.extend(new.map(|record| CacheChange::Put(Arc::new(record))));
        self.apply(revision, changes)
    }

    /// Takes changes that come behind the mirror's revision, all up to and including `revision`.
    ///
    /// Changes of one revision come together: an older or the same revision with changes is refused. Says whether it was
    /// taken.
    pub fn apply(&self, revision: Revision, changes: Vec<CacheChange>) -> bool {
        let present = self.replica.view().revision();
        if revision < present || (revision == present && !changes.is_empty()) {
            return false;
        }
        self.replica.follow(revision, changes);
        true
    }

    /// Ends all watches.
    pub fn close(&self, reason: &str) {
        self.replica.close(reason);
    }
}

impl StoreHandle for WatchCache {
    /// Always [`StoreError::NotLeader`]: what a mirror's node writes goes to a voter's API.
    fn transact(&self, _: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        ready(Err(StoreError::NotLeader { leader: None })).boxed()
    }

    /// As [`StoreHandle::transact`] here.
    fn transact_in(&self, _: u64, _: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        ready(Err(StoreError::NotLeader { leader: None })).boxed()
    }

    /// Always [`StoreError::NotLeader`]: a mirror may be old, and cannot find out.
    fn read(&self) -> BoxFuture<'_, Result<View, StoreError>> {
        ready(Err(StoreError::NotLeader { leader: None })).boxed()
    }

    fn local(&self) -> View {
        self.replica.view()
    }

    fn view_at(&self, revision: Revision) -> Result<View, StoreError> {
        self.replica.view_at(revision)
    }

    fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        self.replica.watch(prefix, after)
    }

    fn status(&self) -> Status {
        let state = self.replica.state();
        Status {
            member: self.member,
            role: Role::Learner,
            term: 0,
            leader: None,
            applied: state.view.revision,
            applied_index: 0,
            oldest: self.replica.oldest(),
            last_index: 0,
            snapshot_index: 0,
            membership: Membership::default(),
            feature_level: state.level,
            keys: state.view.len(),
            state_bytes: state.view.bytes(),
            log_bytes: 0,
            disk_full: false,
            stopped: self.replica.closed(),
        }
    }

    fn standing(&self) -> LeaderState {
        LeaderState { leads: false, term: 0 }
    }

    fn standing_other_than(&self, seen: LeaderState) -> BoxFuture<'static, LeaderState> {
        match self.standing() == seen {
            true => pending().boxed(),
            false => ready(self.standing()).boxed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::FutureExt as _;

    use super::*;
    use crate::watch::EventKind;

    fn record(key: &str, revision: u64) -> Record {
        let (create_revision, mod_revision) = (Revision(1), Revision(revision));
        let value = Bytes::from(format!("{key} at {revision}"));
        Record { key: key.into(), value, create_revision, mod_revision, version: revision }
    }

    fn put(key: &str, revision: u64) -> CacheChange {
        CacheChange::Put(Arc::new(record(key, revision)))
    }

    fn mirror() -> WatchCache {
        WatchCache::new(MemberId(7), HistoryLimits::default())
    }

    /// The kinds and keys of the events that are there now.
    fn seen(watch: &mut Watch) -> Vec<(EventKind, String)> {
        let mut events = Vec::new();
        while let Some(Ok(event)) = watch.next().now_or_never() {
            events.push((event.kind, event.key.to_string()));
        }
        events
    }

    #[test]
    fn records_are_taken_as_they_are() {
        let mirror = mirror();
        assert!(mirror.reset(Revision(9), vec![record("a", 3)]));
        assert!(mirror.apply(Revision(12), vec![put("b", 5)]));
        let view = mirror.local();
        assert_eq!(view.revision(), Revision(12));
        assert_eq!(**view.get("a").expect("a"), record("a", 3));
        assert_eq!(**view.get("b").expect("b"), record("b", 5));
        let status = mirror.status();
        assert_eq!((status.keys, status.state_bytes), (2, 2 * ("a".len() + "a at 3".len())));
    }

    #[test]
    fn a_new_connection_gives_watchers_the_difference_and_no_gap() {
        let mirror = mirror();
        mirror.reset(Revision(9), vec![record("a", 1), record("b", 2), record("c", 3)]);
        let mut watch = mirror.watch("", Revision(9)).expect("a watch");
        mirror.reset(Revision(20), vec![record("a", 1), record("c", 15), record("d", 16)]);
        let (put, delete) = (EventKind::Put, EventKind::Delete);
        let expected = [(delete, "b"), (put, "c"), (put, "d")];
        assert_eq!(seen(&mut watch), expected.map(|(kind, key)| (kind, key.to_owned())));
        assert_eq!(watch.progress(), Revision(20));
    }

    #[test]
    fn a_digest_is_told_from_the_whole_and_not_from_itself() {
        let mirror = mirror();
        mirror.reset(Revision(9), vec![record("a", 5), record("b", 5)]);
        let mut watch = mirror.watch("", Revision(9)).expect("a watch");
        let same = Record { mod_revision: Revision(2), ..record("a", 5) };
        let whole = Record { value: Bytes::from("all of b"), ..record("b", 5) };
        mirror.reset(Revision(10), vec![same, whole]);
        assert_eq!(seen(&mut watch), [(EventKind::Put, "b".to_owned())]);
    }

    #[test]
    fn an_older_state_changes_nothing() {
        let mirror = mirror();
        assert!(mirror.reset(Revision(9), vec![record("a", 8)]));
        assert!(!mirror.reset(Revision(8), vec![record("a", 2)]));
        assert!(!mirror.apply(Revision(9), vec![put("a", 2)]));
        assert!(mirror.apply(Revision(9), Vec::new()), "a bookmark at the same revision is none");
        assert_eq!(mirror.local().get("a").expect("a").mod_revision, Revision(8));
    }

    #[test]
    fn a_revision_without_changes_moves_the_mirror_on() {
        let mirror = mirror();
        assert!(mirror.apply(Revision(4), Vec::new()));
        assert_eq!(mirror.local().revision(), Revision(4));
    }

    #[test]
    fn a_mirror_takes_no_writes_and_no_linearizable_reads() {
        let mirror = mirror();
        let read = mirror.read().now_or_never().expect("at once");
        assert!(matches!(read, Err(StoreError::NotLeader { leader: None })));
    }
}
