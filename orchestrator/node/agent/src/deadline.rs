//! When something that has a date is to be replaced: after so much time, by whichever of the two clocks says so first.
//!
//! The monotonic clock cannot be set back, and the other one is what dates are checked by: it jumps ahead when a machine has stood still.

use std::time::{Duration, SystemTime};

use podium_types::time::{FAR_FUTURE, InstantExt as _};
use tokio::time::{Instant, sleep_until};

/// So soon a jump of the clock is noticed.
pub(crate) const LOOK: Duration = Duration::from_secs(10);

/// See the module.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    at: Instant,
    wall: SystemTime,
}

impl Deadline {
    /// Now.
    pub(crate) fn now() -> Self {
        Self { at: Instant::now(), wall: SystemTime::now() }
    }

    /// So much later.
    pub(crate) fn after(self, span: Duration) -> Self {
        let wall = self.wall.checked_add(span.min(FAR_FUTURE)).unwrap_or(self.wall);
        Self { at: self.at.saturating_add(span), wall }
    }

    /// When it has come at the latest.
    pub(crate) fn instant(self) -> Instant {
        self.at
    }

    /// Whether it has come by then.
    pub(crate) fn has_come(self, now: Self) -> bool {
        self.at <= now.at || self.wall <= now.wall
    }

    /// Done when it has.
    pub(crate) async fn wait(self) {
        while !self.has_come(Self::now()) {
            sleep_until(self.at.min(Instant::now().saturating_add(LOOK))).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_jumps_ahead_brings_it_nearer_and_one_that_jumps_back_no_further() {
        let (now, hour) = (Deadline::now(), Duration::from_secs(3600));
        let end = now.after(hour);
        assert!(!end.has_come(now.after(hour / 2)));
        assert!(end.has_come(Deadline { wall: now.wall + hour, ..now }));
        assert!(end.has_come(Deadline { wall: now.wall - hour, ..end }));
    }
}
