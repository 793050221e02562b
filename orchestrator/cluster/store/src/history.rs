//! Recent event history of one member (the counterpart of etcd's MVCC history): every event since the revision `oldest`, in order.
//!
//! It serves watches and views at past revisions. It is bounded by size here, and by age through the leader's `Compact`. It is not
//! replicated: a member restored from a snapshot has a shorter history and returns `TooOld` sooner.
//!
//! A past view is built by undoing later events. Periodic checkpoints bound the number to undo.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::record::Revision;
use crate::view::View;
use crate::watch::WatchEvent;

/// Events between checkpoints. Undoing this many takes under a millisecond, and a checkpoint costs at most the map's inner nodes.
const CHECKPOINT_EVENTS: u64 = 1024;
/// Memory overhead of an event, excluding the value that it retains.
const EVENT_BYTES: usize = 160;
/// Memory per record in the map's inner nodes.
const SLOT_BYTES: usize = 32;
/// Upper bound on the map nodes copied between two checkpoints. Each event copies a leaf and some of its ancestors.
const CHECKPOINT_BYTES_MAX: usize = 1024 * 1024;
/// The history may use the state size divided by this. Write rate and relist cost both grow with the cluster size.
const PART_OF_STATE: usize = 4;

/// History retention limits.
#[derive(Debug, Clone, Copy)]
pub struct HistoryLimits {
    /// Maximum number of events. Unlimited in production; tests set it to make a reader fall behind.
    pub events: usize,
    /// Maximum bytes retained only by the history, or a quarter of the state size if that is larger.
    pub bytes: usize,
}

impl Default for HistoryLimits {
    /// Covers 10 minutes of a busy small cluster, in at most 8 MiB of the control plane's 48 MiB.
    fn default() -> Self {
        Self { events: usize::MAX, bytes: 8 * 1024 * 1024 }
    }
}

#[derive(Debug)]
pub(crate) struct History {
    limits: HistoryLimits,
    events: VecDeque<Arc<WatchEvent>>,
    /// The sequence number of `events[0]`, counted from process start.
    first: u64,
    bytes: usize,
    /// The revision before `events[0]`.
    oldest: Revision,
    /// Checkpoint views, each with the event sequence number at which it was taken.
    checkpoints: VecDeque<(u64, View)>,
}

impl History {
    pub(crate) fn new(limits: HistoryLimits, at: Revision) -> Self {
        Self {
            limits,
            events: VecDeque::new(),
            first: 0,
            bytes: 0,
            oldest: at,
            checkpoints: VecDeque::new(),
        }
    }

    /// Clears the history and restarts it at a revision.
    pub(crate) fn restart(&mut self, at: Revision) {
        self.first = self.end();
        self.events.clear();
        self.checkpoints.clear();
        self.bytes = 0;
        self.oldest = at;
    }

    pub(crate) fn oldest(&self) -> Revision {
        self.oldest
    }

    /// Returns the next event's sequence number.
    pub(crate) fn end(&self) -> u64 {
        self.first.saturating_add(self.events.len() as u64)
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Arc<WatchEvent>> {
        let offset = usize::try_from(number.checked_sub(self.first)?).ok()?;
        self.events.get(offset)
    }

    /// Returns the sequence number of the first event after a revision.
    pub(crate) fn after(&self, revision: Revision) -> u64 {
        self.first
            .saturating_add(self.events.partition_point(|event| event.revision <= revision) as u64)
    }

    /// Adds the events of one transaction, after which the state is `view`.
    pub(crate) fn push(&mut self, events: &[Arc<WatchEvent>], view: &View) {
        for event in events {
            self.bytes += cost(event);
            self.events.push_back(event.clone());
        }
        let last = self.checkpoints.back().map_or(self.first, |(number, _)| *number);
        if self.end() >= last.saturating_add(CHECKPOINT_EVENTS) {
            self.bytes += checkpoint_cost(view);
            self.checkpoints.push_back((self.end(), view.clone()));
        }
    }

    /// Whether the history exceeds its limits for this state.
    pub(crate) fn exceeds_limits(&self, state: &View) -> bool {
        let bytes_max = self.limits.bytes.max(state.bytes() / PART_OF_STATE);
        self.events.len() > self.limits.events || self.bytes > bytes_max
    }

    /// The revision of the oldest event.
    pub(crate) fn front(&self) -> Option<Revision> {
        self.events.front().map(|event| event.revision)
    }

    /// Evicts the oldest event and advances `oldest` to its revision. All events of a revision must be evicted together.
    pub(crate) fn pop(&mut self) -> Option<(u64, Arc<WatchEvent>)> {
        let event = self.events.pop_front()?;
        let number = self.first;
        self.first = self.first.saturating_add(1);
        self.bytes -= cost(&event);
        self.oldest = self.oldest.max(event.revision);
        while let Some((_, view)) =
            self.checkpoints.pop_front_if(|(end, _)| *end <= number.saturating_add(1))
        {
            self.bytes -= checkpoint_cost(&view);
        }
        Some((number, event))
    }

    /// Advances `oldest` if no event at or before that revision remains.
    pub(crate) fn skip_to(&mut self, revision: Revision) {
        if self.front().is_none_or(|front| front > revision) {
            self.oldest = self.oldest.max(revision);
        }
    }

    /// The state at a revision between `oldest` and `present`.
    pub(crate) fn view_at(&self, revision: Revision, present: &View) -> View {
        let next = self.checkpoints.partition_point(|(_, view)| view.revision < revision);
        let (end, mut view) = match self.checkpoints.get(next) {
            Some((number, view)) => (*number, view.clone()),
            None => (self.end(), present.clone()),
        };
        let begin = self.after(revision);
        for event in (begin..end).rev().filter_map(|number| self.get(number)) {
            match &event.previous {
                Some(previous) => view.insert(previous.clone()),
                None => view.remove(&event.key),
            };
        }
        view.revision = revision;
        view
    }
}

fn cost(event: &WatchEvent) -> usize {
    EVENT_BYTES + event.previous.as_ref().map_or(0, |record| record.value.len())
}

fn checkpoint_cost(view: &View) -> usize {
    (view.len() * SLOT_BYTES).min(CHECKPOINT_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{CacheChange, MemberId, Record, StoreHandle as _, WatchCache};

    const VALUE_BYTES: usize = 1000;

    /// Returns how many revisions are retained after 3,000 updates spread over this many keys.
    fn kept(keys: u64) -> u64 {
        let limits = HistoryLimits { bytes: 100 * VALUE_BYTES, ..HistoryLimits::default() };
        let (mirror, value) =
            (WatchCache::new(MemberId(1), limits), Bytes::from(vec![0; VALUE_BYTES]));
        for revision in 1..=keys + 3000 {
            let (key, at) = ((revision % keys).to_string().into(), Revision(revision));
            let value = value.clone();
            let record = Record { key, value, create_revision: at, mod_revision: at, version: 1 };
            assert!(mirror.apply(at, vec![CacheChange::Put(Arc::new(record))]));
        }
        let status = mirror.status();
        status.applied.0 - status.oldest.0
    }

    #[test]
    fn a_history_is_bounded_by_bytes_and_grows_with_the_state() {
        assert!((80..100).contains(&kept(10)), "{}", kept(10));
        assert!((700..1000).contains(&kept(4000)), "{}", kept(4000));
    }
}
