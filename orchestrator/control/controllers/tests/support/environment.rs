//! The clocks and the numbers of a test: they move when it says so, and are the same in every run.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use podium_api::host_traits::{Clock, IdSource};
use podium_types::Now;

/// Both clocks; they stand still until somebody moves them.
pub struct TestClock(Mutex<Now>);

impl Default for TestClock {
    fn default() -> Self {
        let wall = Timestamp::from_second(1_700_000_000).expect("a time");
        Self(Mutex::new(Now { monotonic: Duration::from_secs(1), wall }))
    }
}

impl TestClock {
    /// Time passes.
    pub fn pass(&self, time: Duration) {
        self.change(|now| {
            now.monotonic += time;
            now.wall += SignedDuration::try_from(time).expect("a short time");
        });
    }

    /// Somebody sets the clock on the wall.
    pub fn set_forward(&self, by: SignedDuration) {
        self.change(|now| now.wall += by);
    }

    fn change(&self, change: impl FnOnce(&mut Now)) {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

impl Clock for TestClock {
    fn now(&self) -> Now {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts, so that no uid comes twice and later objects have higher ones.
#[derive(Default)]
pub struct TestIds(AtomicU64);

impl IdSource for TestIds {
    fn random(&self) -> u128 {
        u128::from(self.0.fetch_add(1, Ordering::Relaxed))
    }
}
