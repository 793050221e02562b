//! Deterministic, test-controlled clock and ID generator.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use podium_api::host_traits::{Clock, IdSource};
use podium_std_ext::MutexExt as _;
use podium_types::Now;

/// A monotonic and a wall clock that move only when advanced.
pub struct TestClock(Mutex<Now>);

impl Default for TestClock {
    fn default() -> Self {
        let wall = Timestamp::from_second(1_700_000_000).expect("a time");
        Self(Mutex::new(Now { monotonic: Duration::from_secs(1), wall }))
    }
}

impl TestClock {
    /// Advances both clocks.
    pub fn pass(&self, time: Duration) {
        self.change(|now| {
            now.monotonic += time;
            now.wall += SignedDuration::try_from(time).expect("a short time");
        });
    }

    /// Moves only the wall clock.
    pub fn set_forward(&self, by: SignedDuration) {
        self.change(|now| now.wall += by);
    }

    fn change(&self, change: impl FnOnce(&mut Now)) {
        change(&mut self.0.lock_unpoisoned());
    }
}

impl Clock for TestClock {
    fn now(&self) -> Now {
        *self.0.lock_unpoisoned()
    }
}

/// Generates unique, increasing UIDs from a counter.
#[derive(Default)]
pub struct TestIds(AtomicU64);

impl IdSource for TestIds {
    fn random(&self) -> u128 {
        u128::from(self.0.fetch_add(1, Ordering::Relaxed))
    }
}
