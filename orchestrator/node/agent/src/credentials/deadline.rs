//! Renewal deadline for expiring credentials. It passes as soon as either the monotonic clock or the wall clock reaches
//! it.
//!
//! The monotonic clock cannot be set back. The wall clock is needed as well, because servers check expiry against it
//! and it jumps forward after a machine was suspended.

use std::time::{Duration, SystemTime};

use podium_types::time::{FAR_FUTURE, InstantExt as _};
use tokio::time::{Instant, sleep_until};

/// Maximum delay before a wall-clock jump is detected.
pub(crate) const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A point in time on both the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    at: Instant,
    wall: SystemTime,
}

impl Deadline {
    pub(crate) fn now() -> Self {
        Self { at: Instant::now(), wall: SystemTime::now() }
    }

    /// Returns this deadline plus `span`.
    pub(crate) fn plus(self, span: Duration) -> Self {
        let wall = self.wall.checked_add(span.min(FAR_FUTURE)).unwrap_or(self.wall);
        Self { at: self.at.saturating_add(span), wall }
    }

    /// The latest monotonic time at which the deadline passes. A wall-clock jump can make it pass earlier.
    pub(crate) fn instant(self) -> Instant {
        self.at
    }

    /// Whether the deadline has passed at `now`.
    pub(crate) fn has_passed(self, now: Self) -> bool {
        self.at <= now.at || self.wall <= now.wall
    }

    /// Waits until the deadline has passed.
    pub(crate) async fn wait(self) {
        while !self.has_passed(Self::now()) {
            sleep_until(self.at.min(Instant::now().saturating_add(CLOCK_CHECK_INTERVAL))).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_follows_forward_clock_jumps_but_not_backward_ones() {
        let (now, hour) = (Deadline::now(), Duration::from_secs(3600));
        let end = now.plus(hour);
        assert!(!end.has_passed(now.plus(hour / 2)));
        assert!(end.has_passed(Deadline { wall: now.wall + hour, ..now }));
        assert!(end.has_passed(Deadline { wall: now.wall - hour, ..end }));
    }
}
