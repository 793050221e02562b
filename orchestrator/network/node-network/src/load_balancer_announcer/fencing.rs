//! Self-fencing for load balancer announcements: decides whether the node may trust its cached address assignments. Does no I/O.
//!
//! Regaining contact with the voters is not enough, because the cache may predate a failover. The voters must confirm the assignments.

use std::time::Duration;

use podium_announce::quorum_contact::{ContactTimeouts, QuorumContact};
use podium_controllers::node_health::Timings;

/// Tracks contact with the voter quorum. Times are monotonic and relative to process start.
pub(super) struct QuorumTracker {
    patience: ContactTimeouts,
    /// The time since which the assignments have been unconfirmed.
    doubted: Option<Duration>,
    hears_most: bool,
}

impl QuorumTracker {
    /// Creates the state for a newly started process.
    pub(super) fn new(timings: Timings) -> Self {
        // Allow one heartbeat interval each for the last acknowledged heartbeat, the pass that detects the loss, and a safety margin.
        let pause = timings.silence.saturating_sub(timings.beat.saturating_mul(3));
        let patience = ContactTimeouts { pause, alone: timings.alone };
        Self { patience, doubted: Some(Duration::ZERO), hears_most: false }
    }

    /// `silence` is the time since contact with a majority of voters. Returns `None` while it is too early to decide; a previous process's
    /// announcements may then stay.
    pub(super) fn standing(&mut self, silence: Duration, now: Duration) -> Option<QuorumContact> {
        self.hears_most = silence < self.patience.pause;
        if !self.hears_most {
            self.doubted.get_or_insert(now.saturating_sub(silence));
        }
        let Some(since) = self.doubted else { return Some(QuorumContact::Sure) };
        Some(self.patience.after(now.saturating_sub(since))).filter(|it| *it != QuorumContact::Sure)
    }

    /// Returns whether to request confirmation from the voters.
    pub(super) fn may_ask(&self) -> bool {
        self.doubted.is_some() && self.hears_most
    }

    /// Records whether the voters confirmed the cached assignments.
    pub(super) fn answered(&mut self, holds: bool) {
        if holds && self.hears_most {
            self.doubted = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_fences_itself_before_failover_and_resumes_once_confirmed() {
        let (timings, second) = (Timings::default(), Duration::from_secs);
        let mut belief = QuorumTracker::new(timings);
        assert_eq!(belief.standing(Duration::MAX, second(1)), None);
        assert!(!belief.may_ask());
        assert_eq!(belief.standing(Duration::ZERO, second(2)), None);
        belief.answered(true);
        assert_eq!(belief.standing(second(2), second(100)), Some(QuorumContact::Sure), "a hiccup");
        let early = timings.silence - 2 * timings.beat;
        assert_eq!(belief.standing(early, second(98) + early), Some(QuorumContact::Paused));
        assert_eq!(belief.standing(second(20), second(118)), Some(QuorumContact::Alone));
        assert_eq!(belief.standing(Duration::ZERO, second(119)), Some(QuorumContact::Alone));
        assert!(belief.may_ask());
        belief.answered(false);
        assert_eq!(belief.standing(Duration::ZERO, second(120)), Some(QuorumContact::Alone));
        belief.answered(true);
        assert_eq!(belief.standing(Duration::ZERO, second(121)), Some(QuorumContact::Sure));
    }
}
