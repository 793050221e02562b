//! Accounting of the time that PID 1 spends blocked on drivers and disks.
//!
//! A RAID controller can take minutes to initialize, and a large file system minutes to grow. Code that may block that
//! long holds a [`Guard`]. Until the guard's timeout, another thread feeds the watchdog. The time counts neither toward
//! boot assessment nor against a node whose reports PID 1 could not read.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use podium_std_ext::MutexExt as _;

use crate::console::uptime;

/// For one driver or disk operation. megaraid_sas allows its firmware 180 s, and an HBA spins up 60 disks in about nine
/// minutes.
pub(crate) const DEVICE_TIMEOUT: Duration = Duration::from_secs(600);
/// For growing a file system, which writes metadata across the whole disk.
pub(crate) const GROW_TIMEOUT: Duration = Duration::from_secs(3600);

static WAITS: Mutex<Waits> = Mutex::new(Waits::NONE);

/// A wait in progress. It ends when the guard is dropped.
#[must_use]
pub(crate) struct Guard(());

/// Begins a wait. Waits nest; the end of an inner one is progress, and restarts the timeout of the outer one.
pub(crate) fn begin(timeout: Duration) -> Guard {
    waits().begin(uptime(), timeout);
    Guard(())
}

impl Drop for Guard {
    fn drop(&mut self) {
        waits().end(uptime());
    }
}

/// Whether a wait is in progress and has not timed out.
pub(crate) fn is_active() -> bool {
    waits().is_active(uptime())
}

/// The duration of all finished waits.
pub(crate) fn total() -> Duration {
    waits().total
}

fn waits() -> MutexGuard<'static, Waits> {
    WAITS.lock_unpoisoned()
}

struct Waits {
    /// Timeouts of the waits in progress, innermost last.
    timeouts: Vec<Duration>,
    last_progress: Duration,
    total: Duration,
}

impl Waits {
    const NONE: Self =
        Self { timeouts: Vec::new(), last_progress: Duration::ZERO, total: Duration::ZERO };

    fn begin(&mut self, now: Duration, timeout: Duration) {
        self.record_progress(now);
        self.timeouts.push(timeout);
    }

    fn end(&mut self, now: Duration) {
        self.record_progress(now);
        self.timeouts.pop();
    }

    fn record_progress(&mut self, now: Duration) {
        if !self.timeouts.is_empty() {
            self.total = self.total.saturating_add(now.saturating_sub(self.last_progress));
        }
        self.last_progress = now;
    }

    fn is_active(&self, now: Duration) -> bool {
        self.timeouts
            .last()
            .is_some_and(|timeout| now.saturating_sub(self.last_progress) < *timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_waits_time_out_separately_and_are_counted_once() {
        let (mut waits, at) = (Waits::NONE, Duration::from_secs);
        assert!(!waits.is_active(at(0)));
        waits.begin(at(10), at(600));
        assert!(waits.is_active(at(609)) && !waits.is_active(at(610)));
        waits.begin(at(20), at(3600));
        assert!(waits.is_active(at(2000)));
        waits.end(at(2000));
        assert!(waits.is_active(at(2599)) && !waits.is_active(at(2600)));
        waits.end(at(2010));
        assert!(!waits.is_active(at(2010)));
        waits.begin(at(5000), at(600));
        waits.end(at(5001));
        assert_eq!(waits.total, at(2001));
    }
}
