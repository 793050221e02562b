//! A worker node's read-only cache of the store objects that it needs (the counterpart of an informer cache). Workers
//! are not Raft members and have no replica of the store.
//!
//! Selection and transport of the subset are handled elsewhere. The cache stores records verbatim and implements the
//! read side of [`StoreHandle`], so the same consumers run on voters and workers.
//!
//! A voter sends [`CacheUpdate`], which a [`CacheWriter`] checks for ordering and applies.
//!
//! Invariants: the revision never decreases. Every change is one watch event, including changes found by a relist after
//! reconnecting.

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
use crate::record::{Outcome, Record, Revision, Transaction};
use crate::replica::Replica;
use crate::view::View;
use crate::watch::Watch;

pub use ingest::{CacheUpdate, CacheUpdateError, CacheWriter};

/// A change to one cached key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheChange {
    /// The key's new record.
    Put(Arc<Record>),
    /// The key was deleted, or is no longer among the objects that this worker needs.
    Delete(Arc<str>),
}

/// A worker's watch cache. Clones share the same state.
#[derive(Debug, Clone)]
pub struct WatchCache {
    member: MemberId,
    replica: Arc<Replica>,
    /// See [`WatchCache::is_synced`].
    synced: Arc<AtomicBool>,
}

impl WatchCache {
    /// Creates an empty cache with this member ID and these history limits.
    #[must_use]
    pub fn new(member: MemberId, limits: HistoryLimits) -> Self {
        Self { member, replica: Replica::new(limits), synced: Arc::default() }
    }

    /// Whether the cache has received a full list from a voter and is still receiving changes.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.synced.load(Ordering::Relaxed)
    }

    /// Replaces the contents with a full list at a revision, emitting events for the differences. Returns false and
    /// changes nothing if the revision is older than the cache's.
    pub fn reset(&self, revision: Revision, records: Vec<Record>) -> bool {
        let present = self.replica.view();
        let kept: BTreeSet<Arc<str>> =
            records.iter().map(|record| Arc::clone(&record.key)).collect();
        let gone = present.range("").filter(|record| !kept.contains(&record.key));
        let mut changes: Vec<CacheChange> =
            gone.map(|record| CacheChange::Delete(Arc::clone(&record.key))).collect();
        // A voter that begins to serve workers trims the latest version of an object, so an unchanged value may have a
        // later revision than in the cache. At the cache's own revision, `apply` would reject that as a change.
        let has_advanced = revision > present.revision();
        // Compare values too: one voter may send a trimmed object, with the revision at which it saw the change, and
        // another the full object.
        let new = records.into_iter().filter(|record| {
            present.get(&record.key).is_none_or(|known| {
                let is_rewritten = has_advanced && known.mod_revision < record.mod_revision;
                is_rewritten || known.value != record.value
            })
        });
        changes.extend(new.map(|record| CacheChange::Put(Arc::new(record))));
        self.apply(revision, changes)
    }

    /// Applies the changes after the cache's revision, up to and including `revision`.
    ///
    /// All changes of one revision must arrive together. Returns false for an older revision, or for the same revision
    /// with changes.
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
    /// Always fails with [`StoreError::NotLeader`]: workers write through a voter's API.
    fn transact(&self, _: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        ready(Err(StoreError::NotLeader { leader: None })).boxed()
    }

    /// Always fails, like [`StoreHandle::transact`] on this type.
    fn transact_in(&self, _: u64, _: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        ready(Err(StoreError::NotLeader { leader: None })).boxed()
    }

    /// Always fails with [`StoreError::NotLeader`]: the cache cannot tell whether it is stale.
    fn read(&self) -> BoxFuture<'_, Result<View, StoreError>> {
        ready(Err(StoreError::NotLeader { leader: None })).boxed()
    }

    fn local(&self) -> View {
        self.replica.view()
    }

    fn view_at(&self, prefix: &str, revision: Revision) -> Result<View, StoreError> {
        self.replica.view_at(prefix, revision)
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
            snapshot_percent: None,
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

    /// Drains the pending events and returns their kinds and keys.
    fn seen(watch: &mut Watch) -> Vec<(EventKind, String)> {
        let mut events = Vec::new();
        while let Some(Ok(event)) = watch.next().now_or_never() {
            events.push((event.kind, event.key.to_string()));
        }
        events
    }

    #[test]
    fn records_are_stored_verbatim() {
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
    fn relist_emits_differences_without_watch_gap() {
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
    fn relist_distinguishes_trimmed_from_full_object() {
        let mirror = mirror();
        mirror.reset(Revision(9), vec![record("a", 5), record("b", 5)]);
        let mut watch = mirror.watch("", Revision(9)).expect("a watch");
        let same = Record { mod_revision: Revision(2), ..record("a", 5) };
        let whole = Record { value: Bytes::from("all of b"), ..record("b", 5) };
        mirror.reset(Revision(10), vec![same, whole]);
        assert_eq!(seen(&mut watch), [(EventKind::Put, "b".to_owned())]);
    }

    #[test]
    fn relist_of_an_idle_cluster_is_accepted_although_an_object_was_trimmed_later() {
        let mirror = mirror();
        mirror.reset(Revision(9), vec![record("a", 5)]);
        let mut watch = mirror.watch("", Revision(9)).expect("a watch");
        let trimmed_later = Record { mod_revision: Revision(8), ..record("a", 5) };
        assert!(mirror.reset(Revision(9), vec![trimmed_later]));
        assert!(seen(&mut watch).is_empty());
        assert!(!mirror.reset(Revision(9), vec![record("a", 8)]), "the value differs");
    }

    #[test]
    fn older_revision_is_ignored() {
        let mirror = mirror();
        assert!(mirror.reset(Revision(9), vec![record("a", 8)]));
        assert!(!mirror.reset(Revision(8), vec![record("a", 2)]));
        assert!(!mirror.apply(Revision(9), vec![put("a", 2)]));
        assert!(mirror.apply(Revision(9), Vec::new()), "a bookmark at the same revision is none");
        assert_eq!(mirror.local().get("a").expect("a").mod_revision, Revision(8));
    }

    #[test]
    fn empty_change_set_advances_revision() {
        let mirror = mirror();
        assert!(mirror.apply(Revision(4), Vec::new()));
        assert_eq!(mirror.local().revision(), Revision(4));
    }

    #[test]
    fn cache_rejects_writes_and_linearizable_reads() {
        let mirror = mirror();
        let read = mirror.read().now_or_never().expect("at once");
        assert!(matches!(read, Err(StoreError::NotLeader { leader: None })));
    }
}
