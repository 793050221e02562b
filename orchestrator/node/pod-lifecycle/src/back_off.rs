//! Exponential backoff for container restarts (CrashLoopBackOff), image pulls (ImagePullBackOff) and setup steps.
//!
//! As in the kubelet, the first failure has no delay. Each further failure doubles the delay up to a limit, and a long
//! period without failures resets it.

use std::time::Duration;

use podium_types::k8s::api::core::v1::Pod;
use podium_types::kinds::core::pod::restart_delay;

/// The initial and maximum delay of an exponential backoff.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bounds {
    /// The first delay.
    pub(super) first: Duration,
    /// The longest delay.
    pub(super) longest: Duration,
}

impl Bounds {
    /// Reads the restart backoff bounds from the pod's annotations. An unset bound comes from [`RESTART`], as far as
    /// that is compatible with the other bound.
    pub(super) fn of_crashes(pod: &Pod) -> Self {
        let annotated =
            |key: &str| restart_delay::parse(pod.metadata.annotations.as_ref()?.get(key)?);
        let first = annotated(restart_delay::FIRST).unwrap_or(RESTART.first);
        let longest = annotated(restart_delay::LONGEST).unwrap_or(RESTART.longest.max(first));
        Self { first: first.min(longest), longest }
    }
}

/// Run time after which a container's crash is no longer attributed to misconfiguration. One restart per such period is
/// a negligible load.
pub(super) const HEALTHY_RUN: Duration = Duration::from_secs(60);

/// Backoff for container restarts and image pulls, as in Kubernetes. The initial ten seconds protect the registry and
/// the node, and the maximum of five minutes bounds the wait after a fix.
pub(super) const RESTART: Bounds =
    Bounds { first: Duration::from_secs(10), longest: Duration::from_secs(300) };

/// Backoff for pod setup and teardown steps, which mostly wait for something on the node that will soon be ready.
pub(super) const SETUP: Bounds =
    Bounds { first: Duration::from_millis(500), longest: Duration::from_secs(60) };

/// Backoff state: the current delay, if there was a recent failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BackOff {
    bounds: Bounds,
    current: Option<(Duration, Duration)>,
}

impl BackOff {
    /// Creates a backoff with no recorded failure.
    #[must_use]
    pub(super) fn new(bounds: Bounds) -> Self {
        Self { bounds, current: None }
    }

    /// Restores a delay that was last increased at `raised_at`.
    pub(super) fn resume(&mut self, delay: Duration, raised_at: Duration) {
        self.current = Some((delay.min(self.bounds.longest), raised_at));
    }

    /// The retry time after a failure at `failed_at`. `None` means immediately.
    #[must_use]
    pub(super) fn wait_until(&self, failed_at: Duration) -> Option<Duration> {
        let (delay, raised_at) = self.current?;
        if self.has_expired(failed_at, raised_at) {
            None
        } else {
            Some(failed_at.saturating_add(delay))
        }
    }

    /// Records a new attempt and increases the next delay.
    pub(super) fn raise(&mut self, failed_at: Duration, now: Duration) {
        let delay = match self.current {
            Some((delay, raised_at)) if !self.has_expired(failed_at, raised_at) => {
                delay.saturating_mul(2).min(self.bounds.longest)
            }
            Some(_) | None => self.bounds.first,
        };
        self.current = Some((delay, now));
    }

    /// Records a restart after the container ran long enough to count as healthy. Delays start again from a tenth of
    /// the initial delay.
    pub(super) fn reset_after_healthy_run(&mut self, now: Duration) {
        self.current = Some((Duration::from_secs(self.bounds.first.as_secs().div_ceil(10)), now));
    }

    /// Changes the bounds.
    pub(super) fn set_bounds(&mut self, bounds: Bounds) {
        self.bounds = bounds;
        self.current = self.current.map(|(delay, at)| (delay.min(bounds.longest), at));
    }

    /// Resets the backoff.
    pub(super) fn reset(&mut self) {
        self.current = None;
    }

    /// The current delay, and the monotonic time at which it was last increased.
    #[must_use]
    pub(super) fn current(&self) -> Option<(Duration, Duration)> {
        self.current
    }

    /// Whether the backoff has expired. It does after twice the maximum delay or twice the healthy run time, whichever
    /// is longer.
    fn has_expired(&self, failed_at: Duration, raised_at: Duration) -> bool {
        failed_at.saturating_sub(raised_at) > self.bounds.longest.max(HEALTHY_RUN).saturating_mul(2)
    }
}

/// Prints a delay as Go prints durations of whole seconds: `10s`, `1m20s`, `5m0s`.
#[must_use]
pub(super) fn print_delay(delay: Duration) -> String {
    let seconds = delay.as_secs();
    match (seconds / 60, seconds % 60) {
        (0, seconds) => format!("{seconds}s"),
        (minutes, seconds) => format!("{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::{BackOff, RESTART, print_delay};
    use std::time::Duration;

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    #[test]
    fn restart_delays_are_none_then_ten_seconds_doubling_to_five_minutes() {
        let mut back_off = BackOff::new(RESTART);
        let mut now = seconds(1000);
        let mut delays = Vec::new();
        for _ in 0..8 {
            let start = back_off.wait_until(now).unwrap_or(now);
            delays.push((start - now).as_secs());
            back_off.raise(now, start);
            now = start;
        }
        assert_eq!(delays, [0, 10, 20, 40, 80, 160, 300, 300]);
    }

    #[test]
    fn backoff_resets_after_ten_minutes_without_a_crash() {
        let mut back_off = BackOff::new(RESTART);
        back_off.raise(seconds(0), seconds(0));
        back_off.raise(seconds(0), seconds(10));
        assert_eq!(back_off.wait_until(seconds(610)), Some(seconds(630)));
        assert_eq!(back_off.wait_until(seconds(611)), None);
        back_off.raise(seconds(611), seconds(611));
        assert_eq!(back_off.wait_until(seconds(612)), Some(seconds(622)));
    }

    #[test]
    fn delays_print_as_go_durations() {
        assert_eq!(print_delay(seconds(10)), "10s");
        assert_eq!(print_delay(seconds(80)), "1m20s");
        assert_eq!(print_delay(seconds(300)), "5m0s");
    }
}
