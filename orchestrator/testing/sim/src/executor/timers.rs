//! Timers in virtual time, ordered by instant and then by when they were set.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

/// The identifier of one timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimerKey {
    at: Duration,
    sequence: u64,
}

#[derive(Default)]
pub(super) struct Timers {
    entries: BTreeMap<TimerKey, Waker>,
    sequence: u64,
}

impl Timers {
    pub(super) fn set(&mut self, at: Duration, waker: Waker) -> TimerKey {
        self.sequence += 1;
        let key = TimerKey { at, sequence: self.sequence };
        self.entries.insert(key, waker);
        key
    }

    pub(super) fn renew(&mut self, key: TimerKey, waker: &Waker) -> bool {
        self.entries.get_mut(&key).is_some_and(|kept| {
            kept.clone_from(waker);
            true
        })
    }

    pub(super) fn clear(&mut self, key: TimerKey) -> Option<Waker> {
        self.entries.remove(&key)
    }

    /// The deadline of the earliest timer.
    pub(super) fn next(&self) -> Option<Duration> {
        self.entries.first_key_value().map(|(key, _)| key.at)
    }

    /// Removes a timer whose deadline is `at`, which must be the earliest deadline, and returns its waker.
    pub(super) fn take(&mut self, at: Duration) -> Option<Waker> {
        let first = self.entries.first_entry().filter(|first| first.key().at == at)?;
        Some(first.remove())
    }
}
