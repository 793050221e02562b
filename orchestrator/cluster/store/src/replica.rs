//! One Raft member's in-memory copy of the store, and everything that reads it: views, the event history, watchers, and
//! callers that wait for a log index.
//!
//! Each applied entry takes one short, non-blocking critical section.
//!
//! Invariants: the history has every matching event from a watcher's `cursor` on, or `lost` is set. No matching event
//! between a watcher's start and its cursor was skipped. `history.oldest()` ≤ the state's revision.

mod decided;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use futures::channel::oneshot;

use crate::divergence::StateHashes;
use crate::error::{StoreError, WatchError};
use crate::history::{Cursor, History, HistoryLimits};
use crate::member::{FeatureLevel, MemberId};
use crate::planted_bugs::{self, Bug};
use crate::record::{Revision, TransactionId};
use crate::state::{Command, Position, Reply, State};
use crate::view::View;
use crate::watch::{Watch, WatchEvent};
use crate::watch_cache::CacheChange;
use decided::DecidedTransactions;

#[derive(Debug)]
struct Watcher {
    prefix: String,
    after: Revision,
    cursor: Cursor,
    /// Whether an event for this watcher was evicted from the history before it was delivered.
    lost: bool,
    waker: Option<Waker>,
}

impl Watcher {
    fn wants(&self, event: &WatchEvent) -> bool {
        event.revision > self.after && event.key.starts_with(&self.prefix)
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

struct Inner {
    state: State,
    history: History,
    hashes: StateHashes,
    /// The last revision that several events may share.
    last_shared: Revision,
    decided: DecidedTransactions,
    watchers: BTreeMap<u64, Watcher>,
    next_watcher: u64,
    waiting: Vec<(u64, oneshot::Sender<()>)>,
    closed: Option<String>,
}

pub(crate) struct Replica {
    inner: Mutex<Inner>,
}

impl fmt::Debug for Replica {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Replica").finish_non_exhaustive()
    }
}

impl Replica {
    pub(crate) fn new(limits: HistoryLimits) -> Arc<Self> {
        let inner = Inner {
            state: State::new(),
            hashes: StateHashes::default(),
            history: History::new(limits, Revision::ZERO),
            last_shared: Revision::ZERO,
            decided: DecidedTransactions::default(),
            watchers: BTreeMap::new(),
            next_watcher: 0,
            waiting: Vec::new(),
            closed: None,
        };
        Arc::new(Self { inner: Mutex::new(inner) })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Watchers take this lock on their own threads, where a panic may have been contained.
        self.inner.lock().unwrap_or_else(|_| crate::fatal::abort("the replica's lock is poisoned"))
    }

    /// Returns a copy of the whole state, in constant time.
    pub(crate) fn state(&self) -> State {
        self.lock().state.clone()
    }

    pub(crate) fn with_hashes<T>(&self, work: impl FnOnce(&mut StateHashes) -> T) -> T {
        work(&mut self.lock().hashes)
    }

    /// The current view.
    pub(crate) fn view(&self) -> View {
        self.lock().state.view.clone()
    }

    /// The last applied log index.
    pub(crate) fn applied_index(&self) -> u64 {
        self.lock().state.applied_index()
    }

    /// The cluster's feature level (store format version).
    pub(crate) fn level(&self) -> FeatureLevel {
        self.lock().state.level
    }

    /// Returns the revision up to which the cluster has compacted its history.
    pub(crate) fn compacted(&self) -> Revision {
        self.lock().state.compacted
    }

    /// Returns the feature level that a member has announced.
    pub(crate) fn announced(&self, member: MemberId) -> Option<FeatureLevel> {
        self.lock().state.announced.get(&member).copied()
    }

    /// The oldest revision at which the history has all keys.
    pub(crate) fn oldest(&self) -> Revision {
        self.lock().history.oldest("")
    }

    /// Applies the entry at a log position. An entry without a command only advances the position.
    pub(crate) fn apply(&self, position: Position, command: Option<&Command>) -> Reply {
        let mut inner = self.lock();
        inner.state.applied = Some(position);
        let mut reply = Reply::Done;
        if let Some(command) = command {
            let (answer, events) = inner.state.apply(position.index, command);
            reply = answer;
            if let (Command::Transact { transaction, .. }, Reply::Outcome(_)) = (command, &reply) {
                inner.decided.record(position.index, transaction.id);
            }
            // Below this feature level, the events of a transaction share one revision.
            if inner.state.level < FeatureLevel::EVENT_REVISIONS && events.len() > 1 {
                inner.last_shared = inner.state.view.revision;
            }
            inner.publish(&events);
            inner.trim();
        }
        inner.record_hash();
        inner.wake_waiting();
        reply
    }

    /// Returns a new basis for an expired transaction, if it has certainly not been decided.
    pub(crate) fn renew_basis(&self, id: TransactionId, basis: u64) -> Option<u64> {
        let inner = self.lock();
        inner.decided.excludes(id, basis).then(|| inner.state.applied_index())
    }

    /// Modifies the state directly, without a logged command.
    pub(crate) fn update(&self, change: impl FnOnce(&mut State)) {
        let mut inner = self.lock();
        let before = inner.state.view.revision;
        change(&mut inner.state);
        inner.restart_history(before);
        inner.record_hash();
        inner.wake_waiting();
    }

    /// Applies changes that were committed elsewhere, up to a revision. Used by a worker's watch cache.
    pub(crate) fn follow(&self, revision: Revision, changes: Vec<CacheChange>) {
        let mut inner = self.lock();
        let events = inner.state.follow(revision, changes);
        inner.publish(&events);
        inner.trim();
    }

    /// Replaces the state with a newer one. The history restarts, and watchers that start before the new revision lose
    /// events.
    pub(crate) fn install(&self, state: State) {
        let mut inner = self.lock();
        let before = inner.state.view.revision;
        if state.level < FeatureLevel::EVENT_REVISIONS {
            inner.last_shared = state.view.revision;
        }
        inner.decided = DecidedTransactions::after(state.applied_index());
        inner.state = state;
        inner.restart_history(before);
        inner.record_hash();
        inner.wake_waiting();
    }

    /// Returns the keys with this prefix as they were at a past revision, by undoing later events.
    pub(crate) fn view_at(&self, prefix: &str, revision: Revision) -> Result<View, StoreError> {
        let inner = self.lock();
        let current = inner.state.view.revision;
        if revision > current {
            return Err(StoreError::Future { asked: revision, current });
        }
        if revision < inner.history.oldest(prefix) {
            return Err(StoreError::TooOld { oldest: inner.history.oldest(prefix) });
        }
        let later =
            inner.history.events_from(Cursor::before(revision.next())).map(|(_, event)| event);
        let later: Vec<_> = later.filter(|event| event.key.starts_with(prefix)).cloned().collect();
        let mut view = inner.state.view.clone();
        drop(inner);
        for event in later.iter().rev() {
            match &event.previous {
                Some(previous) => view.insert(previous.clone()),
                None => view.remove(&event.key),
            };
        }
        view.revision = revision;
        Ok(view)
    }

    /// Starts a watch after a revision.
    pub(crate) fn watch(
        self: &Arc<Self>,
        prefix: &str,
        after: Revision,
    ) -> Result<Watch, StoreError> {
        let mut inner = self.lock();
        if after < inner.history.oldest(prefix) {
            return Err(StoreError::TooOld { oldest: inner.history.oldest(prefix) });
        }
        let id = inner.next_watcher;
        inner.next_watcher = inner.next_watcher.saturating_add(1);
        let cursor = Cursor::before(after.next());
        let watcher =
            Watcher { prefix: prefix.to_owned(), after, cursor, lost: false, waker: None };
        inner.watchers.insert(id, watcher);
        Ok(Watch::new(self.clone(), id))
    }

    pub(crate) fn is_start_ambiguous(&self, id: u64) -> bool {
        let inner = self.lock();
        let Some(Watcher { prefix, after, .. }) = inner.watchers.get(&id) else { return false };
        if *after > inner.state.view.revision {
            return inner.state.level < FeatureLevel::EVENT_REVISIONS;
        }
        if *after == Revision::ZERO || *after > inner.last_shared {
            return false;
        }
        let events = inner.history.events_from(Cursor::before(*after)).map(|(_, event)| event);
        let sharing = events.take_while(|event| event.revision == *after);
        *after <= inner.history.oldest(prefix)
            || sharing.filter(|event| event.key.starts_with(prefix)).count() > 1
    }

    pub(crate) fn unwatch(&self, id: u64) {
        self.lock().watchers.remove(&id);
    }

    pub(crate) fn poll_watch(
        &self,
        id: u64,
        context: &Context<'_>,
    ) -> Poll<Result<Arc<WatchEvent>, WatchError>> {
        let mut inner = self.lock();
        if let Some(event) = inner.advance(id) {
            if let Some(watcher) = inner.watchers.get_mut(&id) {
                watcher.cursor = watcher.cursor.next();
            }
            return Poll::Ready(Ok(event));
        }
        let closed = inner.closed.is_some();
        match inner.watchers.get_mut(&id) {
            Some(watcher) if watcher.lost => Poll::Ready(Err(WatchError::TooOld)),
            Some(watcher) if !closed => {
                watcher.waker = Some(context.waker().clone());
                Poll::Pending
            }
            Some(_) | None => Poll::Ready(Err(WatchError::Closed)),
        }
    }

    pub(crate) fn watch_progress(&self, id: u64) -> Revision {
        let mut inner = self.lock();
        let next = inner.advance(id);
        let Some(watcher) = inner.watchers.get(&id) else { return Revision::ZERO };
        let reached = match next {
            Some(event) => Revision(event.revision.0.saturating_sub(1)),
            None if watcher.lost => watcher.after,
            None => inner.state.view.revision,
        };
        reached.max(watcher.after)
    }

    /// Resolves once the log has been applied up to an index. Fails if that can no longer happen.
    pub(crate) async fn applied(&self, index: u64) -> Result<(), StoreError> {
        let waiting = {
            let mut inner = self.lock();
            if inner.state.applied_index() >= index {
                return Ok(());
            }
            if let Some(reason) = &inner.closed {
                return Err(StoreError::Stopped { reason: reason.clone() });
            }
            let (sender, receiver) = oneshot::channel();
            inner.waiting.retain(|(_, sender)| !sender.is_canceled());
            inner.waiting.push((index, sender));
            receiver
        };
        waiting.await.map_err(|_| StoreError::Stopped { reason: "the store was closed".into() })
    }

    /// Ends all watches, and fails all calls that are waiting for the log to be applied.
    pub(crate) fn close(&self, reason: &str) {
        let mut inner = self.lock();
        inner.closed.get_or_insert_with(|| reason.to_owned());
        inner.waiting.clear();
        for watcher in inner.watchers.values_mut() {
            watcher.wake();
        }
    }

    /// Returns the reason if the replica is closed.
    pub(crate) fn closed(&self) -> Option<String> {
        self.lock().closed.clone()
    }
}

impl Inner {
    fn record_hash(&mut self) {
        self.hashes.record(&self.state);
    }

    /// Restarts the history if the revision has advanced without events.
    fn restart_history(&mut self, before: Revision) {
        let revision = self.state.view.revision;
        if revision == before {
            return;
        }
        self.history.restart(revision);
        for watcher in self.watchers.values_mut() {
            watcher.lost |= watcher.after < revision;
            watcher.cursor = Cursor::before(watcher.after.max(revision).next());
            watcher.wake();
        }
    }

    /// Appends events to the history and wakes matching watchers. A caught-up watcher skips other events at once, so
    /// that it has no backlog to scan.
    fn publish(&mut self, events: &[Arc<WatchEvent>]) {
        let previous_end = self.history.end();
        for event in events {
            self.history.push(event);
        }
        for watcher in self.watchers.values_mut().filter(|watcher| watcher.cursor >= previous_end) {
            match events.iter().any(|event| watcher.wants(event)) {
                true => watcher.wake(),
                false => watcher.cursor = watcher.cursor.max(self.history.end()),
            }
        }
    }

    /// Evicts history according to the size limits and the last `Compact` command.
    fn trim(&mut self) {
        while let Some((cursor, event)) = self.history.evict(self.state.compacted, &self.state.view)
        {
            for watcher in self.watchers.values_mut() {
                if watcher.cursor <= cursor && watcher.wants(&event) {
                    watcher.lost = true;
                    watcher.wake();
                }
            }
        }
        self.history.skip_to(self.state.compacted);
    }

    /// Moves a watcher's cursor to its next matching event and returns it. Returns `None` if the watcher has lost an
    /// event.
    fn advance(&mut self, id: u64) -> Option<Arc<WatchEvent>> {
        let watcher = self.watchers.get_mut(&id).filter(|watcher| !watcher.lost)?;
        for (cursor, event) in self.history.events_from(watcher.cursor) {
            let is_dropped = planted_bugs::active(Bug::LostWatchEvent) && cursor.number % 7 == 6;
            if watcher.wants(event) && !is_dropped {
                watcher.cursor = cursor;
                return Some(event.clone());
            }
        }
        watcher.cursor = watcher.cursor.max(self.history.end());
        None
    }

    fn wake_waiting(&mut self) {
        let applied = self.state.applied_index();
        let mut index = 0;
        while index < self.waiting.len() {
            if self.waiting[index].0 <= applied {
                // The reader may have stopped waiting.
                let _ = self.waiting.swap_remove(index).1.send(());
            } else {
                index += 1;
            }
        }
    }
}
