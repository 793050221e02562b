//! Node heartbeat intervals and failure detection timeouts, with their rationale.
//!
//! Worst-case failover takes a 3.5 s timeout, up to 0.3 s for a peer's confirming heartbeat, up to 0.25 s until the
//! leader's next check, and four commits (taint, eviction, replacement, binding). That is under the 5 s that the
//! simulator enforces. If the leader fails too, an election (under 1 s) comes first and the new leader restarts the
//! timeout, for a total under 8 s. If the cluster configures a delay before pods are evicted from a silent node, that
//! delay replaces the 3.5 s in these sums.

use std::time::Duration;

/// Node lifecycle timings, all in monotonic time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// Heartbeat interval. After a 2 s pause, five heartbeats fit in the remaining 1.5 s of [`Timings::silence`]. At 20
    /// % loss, all five are lost once in 3,000 times, and also lost to a second node once in ten million. Ten small
    /// messages per second to each voter cost less than the store's own heartbeats.
    pub beat: Duration,
    /// Heartbeat timeout, after which a node is declared dead if its peers agree. Long enough for a 2 s pause or an
    /// election; short enough that traffic avoids the node within 5 s. Longer pauses are covered by the cluster's
    /// [eviction delay](super::eviction_delay).
    pub silence: Duration,
    /// The longest wait for peers to confirm that a node is silent, when none of the peers that know it is reporting.
    /// After three heartbeat timeouts, those peers have recovered or are dead themselves.
    pub alone: Duration,
    /// The heartbeat timeout that replaces [`Timings::silence`] while many heartbeats are late. It is ten times as
    /// long: about Kubernetes' fixed grace period, and the longest delay that deliberately late nodes can cause.
    pub jam: Duration,
    /// The time after which a node counts as overdue in mass-outage detection. Half of [`Timings::silence`], so that
    /// simultaneous failures are seen together regardless of heartbeat phase.
    pub quiet: Duration,
    /// The leader's health check interval. A check sends no messages.
    pub look: Duration,
    /// A check delayed by more than this means that the leader was paused, so missed heartbeats are disregarded.
    /// Shorter than [`Timings::quiet`], so that a pause alone never makes a node overdue; longer than scheduling
    /// latency on a busy machine.
    pub stall: Duration,
    /// The time after which a dead node's pods with replicated volumes fail over. A partitioned node kills those pods
    /// after [`Timings::silence`] without contact with the control plane, about when it is declared dead. This delay
    /// lets it finish, even under load.
    pub given_up: Duration,
    /// The time for which a recovered node must send heartbeats before it gets pods again. By then it has finished
    /// terminating old pods, and a stray heartbeat is not mistaken for recovery.
    pub probation: Duration,
    /// The cap on the time for which a recovered node gets no pods. That time doubles with each failure within
    /// [`Timings::flap_memory`]. A higher cap would penalize a machine that was manually rebooted five times.
    pub probation_max: Duration,
    /// The time without a failure after which a node's probation (its wait for new pods after a recovery) resets to the
    /// minimum.
    pub flap_memory: Duration,
    /// The time for which a reachable but NotReady node keeps its pods, which usually still run. Matches Kubernetes'
    /// default toleration of 300 s.
    pub unready: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            beat: Duration::from_millis(300),
            silence: Duration::from_millis(3_500),
            alone: Duration::from_millis(10_500),
            jam: Duration::from_secs(35),
            quiet: Duration::from_millis(1_750),
            look: Duration::from_millis(250),
            stall: Duration::from_secs(1),
            given_up: Duration::from_secs(3),
            probation: Duration::from_secs(2),
            probation_max: Duration::from_secs(120),
            flap_memory: Duration::from_secs(600),
            unready: Duration::from_secs(300),
        }
    }
}

impl Timings {
    /// The part of an [eviction delay](super::eviction_delay) that remains when a node is declared dead.
    #[must_use]
    pub fn eviction_grace(&self, delay: Duration) -> Duration {
        delay.saturating_sub(self.silence)
    }

    /// Multiplies all timings that depend on machine speed by `factor`, for emulated machines.
    #[must_use]
    pub fn scaled(self, factor: u32) -> Self {
        let factor = factor.max(1);
        Self {
            beat: self.beat.saturating_mul(factor),
            silence: self.silence.saturating_mul(factor),
            alone: self.alone.saturating_mul(factor),
            jam: self.jam.saturating_mul(factor),
            quiet: self.quiet.saturating_mul(factor),
            look: self.look.saturating_mul(factor),
            stall: self.stall.saturating_mul(factor),
            given_up: self.given_up.saturating_mul(factor),
            probation: self.probation.saturating_mul(factor),
            probation_max: self.probation_max,
            flap_memory: self.flap_memory,
            unready: self.unready,
        }
    }
}
