//! Delays that double: before a crashed container starts again, before an image is pulled again, before a setup step
//! is tried again.
//!
//! The rule is kubelet's: the first failure has no history and so no delay of its own kind; each further one within
//! the memory of the last doubles the delay up to a limit; a long time without failure forgets it.

use std::time::Duration;

use podium_types::k8s::api::core::v1::Pod;
use podium_types::kinds::core::pod::restart_delay;

/// The bounds of a back-off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bounds {
    /// The first delay.
    pub(super) first: Duration,
    /// The longest delay.
    pub(super) longest: Duration,
}

impl Bounds {
    /// Those of a pod's crashed containers: what its annotations say, and [`RESTART`] as far as that agrees with them.
    pub(super) fn of_crashes(pod: &Pod) -> Self {
        let said = |key: &str| restart_delay::parse(pod.metadata.annotations.as_ref()?.get(key)?);
        let first = said(restart_delay::FIRST).unwrap_or(RESTART.first);
        let longest = said(restart_delay::LONGEST).unwrap_or(RESTART.longest.max(first));
        Self { first: first.min(longest), longest }
    }
}

/// A container that has run so long did not fail for how it is set up; and one start in this time is no load for its node.
pub(super) const RAN_WELL: Duration = Duration::from_secs(60);

/// Restart of a crashed container and pull of an image: ten seconds spare a registry and a node, five minutes is as
/// long as a person will wait for a repair to be noticed. Both are what users of Kubernetes know.
pub(super) const RESTART: Bounds =
    Bounds { first: Duration::from_secs(10), longest: Duration::from_secs(300) };

/// Steps of the pod's setup and teardown: mostly waiting for something local that is about to be there.
pub(super) const SETUP: Bounds =
    Bounds { first: Duration::from_millis(500), longest: Duration::from_secs(60) };

/// The delay that applies now, if there was a failure that is not forgotten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BackOff {
    bounds: Bounds,
    current: Option<(Duration, Duration)>,
}

impl BackOff {
    /// A back-off without history.
    #[must_use]
    pub(super) fn new(bounds: Bounds) -> Self {
        Self { bounds, current: None }
    }

    /// Goes on from a delay that was last raised at this time.
    pub(super) fn resume(&mut self, delay: Duration, raised_at: Duration) {
        self.current = Some((delay.min(self.bounds.longest), raised_at));
    }

    /// Until when to wait after a failure at `failed_at`; `None` means not at all.
    #[must_use]
    pub(super) fn wait_until(&self, failed_at: Duration) -> Option<Duration> {
        let (delay, raised_at) = self.current?;
        if self.forgotten(failed_at, raised_at) {
            None
        } else {
            Some(failed_at.saturating_add(delay))
        }
    }

    /// Notes that the next attempt begins now: the delay after it is one step longer.
    pub(super) fn raise(&mut self, failed_at: Duration, now: Duration) {
        let delay = match self.current {
            Some((delay, raised_at)) if !self.forgotten(failed_at, raised_at) => {
                delay.saturating_mul(2).min(self.bounds.longest)
            }
            Some(_) | None => self.bounds.first,
        };
        self.current = Some((delay, now));
    }

    /// Notes that an attempt begins now after one that ran well: delays start again, from a tenth of the first.
    pub(super) fn forgive(&mut self, now: Duration) {
        self.current = Some((Duration::from_secs(self.bounds.first.as_secs().div_ceil(10)), now));
    }

    /// Goes on within other bounds.
    pub(super) fn bound(&mut self, bounds: Bounds) {
        self.bounds = bounds;
        self.current = self.current.map(|(delay, at)| (delay.min(bounds.longest), at));
    }

    /// Forgets all failures.
    pub(super) fn reset(&mut self) {
        self.current = None;
    }

    /// The delay that applies and when it was last raised.
    #[must_use]
    pub(super) fn current(&self) -> Option<(Duration, Duration)> {
        self.current
    }

    /// A failure counts as a first one when the last was longer ago than twice the longest delay, and than two good runs.
    fn forgotten(&self, failed_at: Duration, raised_at: Duration) -> bool {
        failed_at.saturating_sub(raised_at) > self.bounds.longest.max(RAN_WELL).saturating_mul(2)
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
    fn ten_minutes_without_a_crash_forget_the_delay() {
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
