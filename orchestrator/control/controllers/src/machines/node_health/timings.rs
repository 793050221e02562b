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
    /// Heartbeat interval. After a 2 s pause, five heartbeats fit in the remaining 1.5 s of
    /// [`Timings::heartbeat_timeout`]. At 20 % loss, all five are lost once in 3,000 times, and also lost to a second
    /// node once in ten million. Ten small messages per second to each voter cost less than the store's own heartbeats.
    pub heartbeat_interval: Duration,
    /// Heartbeat timeout, after which a node is declared dead if its peers agree. Long enough for a 2 s pause or an
    /// election; short enough that traffic avoids the node within 5 s. Longer pauses are covered by the cluster's
    /// [eviction delay](super::eviction_delay).
    pub heartbeat_timeout: Duration,
    /// The longest wait for peers to confirm that a node is silent, when none of the peers that know it is reporting.
    /// After three heartbeat timeouts, those peers have recovered or are dead themselves.
    pub unconfirmed_timeout: Duration,
    /// The heartbeat timeout that replaces [`Timings::heartbeat_timeout`] while many heartbeats are late. It is ten
    /// times as long: about Kubernetes' fixed grace period, and the longest delay that deliberately late nodes can
    /// cause.
    pub congested_timeout: Duration,
    /// The time after which a node counts as overdue in mass-outage detection. Half of [`Timings::heartbeat_timeout`],
    /// so that simultaneous failures are seen together regardless of heartbeat phase.
    pub overdue_after: Duration,
    /// The leader's health check interval. A check sends no messages.
    pub check_interval: Duration,
    /// A check delayed by more than this means that the leader was paused, so missed heartbeats are disregarded.
    /// Shorter than [`Timings::overdue_after`], so that a pause alone never makes a node overdue; longer than
    /// scheduling latency on a busy machine.
    pub stall_threshold: Duration,
    /// The time after which a dead node's pods with replicated volumes fail over. A partitioned node kills those pods
    /// after [`Timings::heartbeat_timeout`] without contact with the control plane, about when it is declared dead.
    /// This delay lets it finish, even under load.
    pub failover_delay: Duration,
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
    pub not_ready_toleration: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(300),
            heartbeat_timeout: Duration::from_millis(3_500),
            unconfirmed_timeout: Duration::from_millis(10_500),
            congested_timeout: Duration::from_secs(35),
            overdue_after: Duration::from_millis(1_750),
            check_interval: Duration::from_millis(250),
            stall_threshold: Duration::from_secs(1),
            failover_delay: Duration::from_secs(3),
            probation: Duration::from_secs(2),
            probation_max: Duration::from_secs(120),
            flap_memory: Duration::from_secs(600),
            not_ready_toleration: Duration::from_secs(300),
        }
    }
}

impl Timings {
    /// The part of an [eviction delay](super::eviction_delay) that remains when a node is declared dead.
    #[must_use]
    pub fn eviction_grace(&self, delay: Duration) -> Duration {
        delay.saturating_sub(self.heartbeat_timeout)
    }

    /// Multiplies all timings that depend on machine speed by `factor`, for emulated machines.
    #[must_use]
    pub fn scaled(self, factor: u32) -> Self {
        let factor = factor.max(1);
        Self {
            heartbeat_interval: self.heartbeat_interval.saturating_mul(factor),
            heartbeat_timeout: self.heartbeat_timeout.saturating_mul(factor),
            unconfirmed_timeout: self.unconfirmed_timeout.saturating_mul(factor),
            congested_timeout: self.congested_timeout.saturating_mul(factor),
            overdue_after: self.overdue_after.saturating_mul(factor),
            check_interval: self.check_interval.saturating_mul(factor),
            stall_threshold: self.stall_threshold.saturating_mul(factor),
            failover_delay: self.failover_delay.saturating_mul(factor),
            probation: self.probation.saturating_mul(factor),
            probation_max: self.probation_max,
            flap_memory: self.flap_memory,
            not_ready_toleration: self.not_ready_toleration,
        }
    }
}
