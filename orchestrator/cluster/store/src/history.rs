//! The recent past of one member: every event since `oldest`, in order.
//!
//! Serves watches that start in the past and views of past revisions. Bounded by
//! bytes here, and by time through the leader's `Compact`. Not replicated: a member that was
//! rebuilt from a snapshot has a shorter past than the others, and says `TooOld` earlier.
//!
//! A past view is the present one with the events since then undone; copies of the records are
//! kept at intervals so that few are.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::record::Revision;
use crate::view::View;
use crate::watch::WatchEvent;

/// A copy of the records is kept every so many events: undoing that many takes under a
/// millisecond, and a copy costs at most the inner nodes of the map.
const CHECKPOINT_EVENTS: u64 = 1024;
/// What an event costs besides the value it keeps alive.
const EVENT_BYTES: usize = 160;
/// What a record takes of the inner nodes of the map.
const PLACE_BYTES: usize = 32;
/// What the events between two copies can make the map copy: each a leaf and some of what is above it.
const CHECKPOINT_BYTES_MAX: usize = 1024 * 1024;
/// A history may take this part of what the state does. A cluster writes in proportion to its size, and what it costs a reader to
/// begin anew is in that proportion too.
const PART_OF_STATE: usize = 4;

/// How much past a member keeps.
#[derive(Debug, Clone, Copy)]
pub struct HistoryLimits {
    /// At most so many events. What ships does not count them; tests do, to see a reader fall behind.
    pub events: usize,
    /// At most so many bytes that only the history keeps alive, or a quarter of the state's if that is more.
    pub bytes: usize,
}

impl Default for HistoryLimits {
    /// 10 minutes of a busy small cluster, and at most 8 MiB of the 48 that a control plane has.
    fn default() -> Self {
        Self { events: usize::MAX, bytes: 8 * 1024 * 1024 }
    }
}

#[derive(Debug)]
pub(crate) struct History {
    limits: HistoryLimits,
    events: VecDeque<Arc<WatchEvent>>,
    /// The number of `events[0]`, counted since the program started.
    first: u64,
    bytes: usize,
    /// The revision in front of `events[0]`.
    oldest: Revision,
    /// Views, each behind the event of that number and all before it.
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

    /// Starts again at a revision: what was before is unknown.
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

    /// The number that the next event gets.
    pub(crate) fn end(&self) -> u64 {
        self.first.saturating_add(self.events.len() as u64)
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Arc<WatchEvent>> {
        let offset = usize::try_from(number.checked_sub(self.first)?).ok()?;
        self.events.get(offset)
    }

    /// The number of the first event behind a revision.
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

    /// Whether there is more than the limits allow beside this state.
    pub(crate) fn is_over(&self, state: &View) -> bool {
        let bytes_max = self.limits.bytes.max(state.bytes() / PART_OF_STATE);
        self.events.len() > self.limits.events || self.bytes > bytes_max
    }

    /// The revision of the oldest event.
    pub(crate) fn front(&self) -> Option<Revision> {
        self.events.front().map(|event| event.revision)
    }

    /// Forgets the oldest event; `oldest` moves to its revision. All events of a revision must go
    /// together.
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

    /// Moves `oldest` on where no event stands in the way.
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
    (view.len() * PLACE_BYTES).min(CHECKPOINT_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{CacheChange, MemberId, Record, StoreHandle as _, WatchCache};

    const VALUE_BYTES: usize = 1000;

    /// How many revisions are kept of 3,000 that each replace one of so many values.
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
