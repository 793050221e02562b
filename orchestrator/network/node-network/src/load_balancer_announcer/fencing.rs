//! Stops a node from announcing load balancer addresses that may have moved to another node: decides whether its cached
//! address assignments can be trusted. Does no I/O.
//!
//! Regaining contact with the voters (control-plane machines) is not enough, because the cache may predate a failover.
//! The voters must confirm the assignments.

use std::time::Duration;

use podium_announce::quorum_contact::{ContactTimeouts, QuorumContact};
use podium_controllers::machines::node_health::Timings;

/// Tracks this node's contact with a majority of the control-plane machines. Times are monotonic and relative to
/// process start.
pub(super) struct QuorumTracker {
    timeouts: ContactTimeouts,
    /// The time since which the control plane has not confirmed this node's address assignments.
    unconfirmed_since: Option<Duration>,
    has_quorum_contact: bool,
}

impl QuorumTracker {
    /// Creates the state for a newly started process.
    pub(super) fn new(timings: Timings) -> Self {
        // Allow one heartbeat interval each for the last acknowledged heartbeat, the pass that detects the loss, and a
        // safety margin.
        let pause =
            timings.heartbeat_timeout.saturating_sub(timings.heartbeat_interval.saturating_mul(3));
        let timeouts = ContactTimeouts { pause, resume: timings.unconfirmed_timeout };
        Self { timeouts, unconfirmed_since: Some(Duration::ZERO), has_quorum_contact: false }
    }

    /// Decides whether this node is in contact with the control plane. `silence` is the time since it last reached a
    /// majority of voters. Returns `None` while it is too early to decide; a previous process's announcements may then
    /// stay.
    pub(super) fn contact(&mut self, silence: Duration, now: Duration) -> Option<QuorumContact> {
        self.has_quorum_contact = silence < self.timeouts.pause;
        if !self.has_quorum_contact {
            self.unconfirmed_since.get_or_insert(now.saturating_sub(silence));
        }
        let Some(since) = self.unconfirmed_since else { return Some(QuorumContact::Confirmed) };
        let contact = self.timeouts.state_after(now.saturating_sub(since));
        (contact != QuorumContact::Confirmed).then_some(contact)
    }

    /// Returns whether to ask the control plane to confirm this node's address assignments.
    pub(super) fn should_confirm(&self) -> bool {
        self.unconfirmed_since.is_some() && self.has_quorum_contact
    }

    /// Records whether the control plane confirmed the cached address assignments.
    pub(super) fn record_confirmation(&mut self, is_confirmed: bool) {
        if is_confirmed && self.has_quorum_contact {
            self.unconfirmed_since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_fences_itself_before_failover_and_resumes_once_confirmed() {
        let (timings, second) = (Timings::default(), Duration::from_secs);
        let mut tracker = QuorumTracker::new(timings);
        assert_eq!(tracker.contact(Duration::MAX, second(1)), None);
        assert!(!tracker.should_confirm());
        assert_eq!(tracker.contact(Duration::ZERO, second(2)), None);
        tracker.record_confirmation(true);
        assert_eq!(
            tracker.contact(second(2), second(100)),
            Some(QuorumContact::Confirmed),
            "a hiccup"
        );
        let early = timings.heartbeat_timeout - 2 * timings.heartbeat_interval;
        assert_eq!(tracker.contact(early, second(98) + early), Some(QuorumContact::Paused));
        assert_eq!(tracker.contact(second(20), second(118)), Some(QuorumContact::Isolated));
        assert_eq!(tracker.contact(Duration::ZERO, second(119)), Some(QuorumContact::Isolated));
        assert!(tracker.should_confirm());
        tracker.record_confirmation(false);
        assert_eq!(tracker.contact(Duration::ZERO, second(120)), Some(QuorumContact::Isolated));
        tracker.record_confirmation(true);
        assert_eq!(tracker.contact(Duration::ZERO, second(121)), Some(QuorumContact::Confirmed));
    }
}
