//! Whether this node may believe that the addresses which its copy of the state gives it are still its own. Pure.
//!
//! To hear the voters again is not enough: the copy may be from before another node took over. They have to confirm it.

use std::time::Duration;

use podium_announce::quorum_contact::{ContactTimeouts, QuorumContact};
use podium_controllers::node_health::Timings;

/// See the module. Times are monotonic, and begin with the process.
pub(super) struct QuorumTracker {
    patience: ContactTimeouts,
    /// Since when it has not been sure.
    doubted: Option<Duration>,
    hears_most: bool,
}

impl QuorumTracker {
    /// Of a process that has just begun.
    pub(super) fn new(timings: Timings) -> Self {
        // One beat each for the last that was answered, for the look that notices, and to spare.
        let pause = timings.silence.saturating_sub(timings.beat.saturating_mul(3));
        let patience = ContactTimeouts { pause, alone: timings.alone };
        Self { patience, doubted: Some(Duration::ZERO), hears_most: false }
    }

    /// `silence` is that of most voters. `None` while it is too early to say: what an earlier process has left may stay.
    pub(super) fn standing(&mut self, silence: Duration, now: Duration) -> Option<QuorumContact> {
        self.hears_most = silence < self.patience.pause;
        if !self.hears_most {
            self.doubted.get_or_insert(now.saturating_sub(silence));
        }
        let Some(since) = self.doubted else { return Some(QuorumContact::Sure) };
        Some(self.patience.after(now.saturating_sub(since))).filter(|it| *it != QuorumContact::Sure)
    }

    /// Whether to ask the voters.
    pub(super) fn may_ask(&self) -> bool {
        self.doubted.is_some() && self.hears_most
    }

    /// They have confirmed the copy, or not.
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
    fn a_node_stops_before_it_is_taken_for_dead_and_is_sure_again_only_when_it_has_asked() {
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
