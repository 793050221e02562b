//! Judges a route by the status codes of its latest responses, for `podium why`.

use std::time::{Duration, Instant};

/// The number of consecutive failures after which a route counts as failing, although earlier requests succeeded.
const FAILURES_IN_A_ROW: u32 = 3;
/// A route counts as unreliable if its history has this many separate runs of failures. One run is a past outage.
const FAILURE_RUNS: u32 = 3;
/// How long after its last failure a route is still judged by it.
const FAILURE_RELEVANCE: Duration = Duration::from_secs(20);

/// How long after its last failure an unreliable route counts as working, if its latest request succeeded.
const RECOVERY: Duration = Duration::from_secs(60);

/// What the latest responses of a route say.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum RouteHealth {
    /// The latest requests failed, the last one with this status.
    Failing(u16),
    /// Failures alternate with successes.
    Unreliable(u16),
    /// Every request has had a client error, the last one with this status.
    NeverServed(u16),
    /// Requests succeed.
    Working,
}

/// What a response says about its route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseClass {
    Success,
    /// It matters only if the route has never served a request.
    ClientError,
    Failure,
    /// The client left, or the route's rate limit rejected it as intended.
    Ignored,
}

impl ResponseClass {
    pub(crate) fn of(status: u16) -> Self {
        match status {
            // Clients must be able to retry these: with credentials, or later.
            401 | 407 | 429 => Self::Success,
            // The size limit is the route's or the application's setting.
            413 | 500.. => Self::Failure,
            400..500 => Self::ClientError,
            _ => Self::Success,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ResponseHistory {
    /// One bit for each of the latest responses, set for a failure. The lowest is the newest.
    failures: u32,
    /// Whether any response was a success.
    has_succeeded: bool,
    last_failure: Option<(u16, Instant)>,
}

impl ResponseHistory {
    pub(crate) fn record(&mut self, status: u16, class: ResponseClass, time: Instant) {
        if class == ResponseClass::Ignored {
            return;
        }
        let is_failure = class == ResponseClass::Failure;
        self.failures = (self.failures << 1) | u32::from(is_failure);
        if is_failure || (class == ResponseClass::ClientError && !self.has_succeeded) {
            self.last_failure = Some((status, time));
        } else {
            self.has_succeeded = true;
        }
    }

    /// Classifies the route by its latest responses. Returns `None` if it has never failed, or if it would count as
    /// unhealthy but its last failure is no longer recent.
    pub(crate) fn judge(&self, now: Instant) -> Option<RouteHealth> {
        let (status, failed_at) = self.last_failure?;
        let since_failure = now.saturating_duration_since(failed_at);
        let has_recovered = self.failures & 1 == 0 && since_failure > RECOVERY;
        // `failures` has one bit per response, the newest lowest. Count the runs of consecutive set bits.
        let failure_runs = (self.failures & !(self.failures << 1)).count_ones();
        let health = if !self.has_succeeded && self.failures & 1 == 0 {
            RouteHealth::NeverServed(status)
        } else if !self.has_succeeded || self.failures.trailing_ones() >= FAILURES_IN_A_ROW {
            RouteHealth::Failing(status)
        } else if failure_runs >= FAILURE_RUNS && !has_recovered {
            RouteHealth::Unreliable(status)
        } else {
            return Some(RouteHealth::Working);
        };
        (since_failure <= FAILURE_RELEVANCE).then_some(health)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_is_judged_by_its_latest_responses() {
        let now = Instant::now();
        for (statuses, expected) in [
            (&[200, 404][..], None),
            (&[502], Some(RouteHealth::Failing(502))),
            (&[200, 500], Some(RouteHealth::Working)),
            (&[200, 502, 502, 504], Some(RouteHealth::Failing(504))),
            (&[503, 503, 503, 503, 200], Some(RouteHealth::Working)),
            (&[502, 200, 502, 200, 200, 502, 200], Some(RouteHealth::Unreliable(502))),
            (&[404, 404], Some(RouteHealth::NeverServed(404))),
            (&[400], Some(RouteHealth::NeverServed(400))),
            (&[401, 404], None),
            (&[200, 413, 413, 413], Some(RouteHealth::Failing(413))),
            (&[404, 200, 404], Some(RouteHealth::Working)),
        ] {
            let mut history = ResponseHistory::default();
            for status in statuses {
                history.record(*status, ResponseClass::of(*status), now);
                history.record(503, ResponseClass::Ignored, now);
            }
            assert_eq!(history.judge(now), expected, "{statuses:?}");
            let later = history.judge(now + 2 * FAILURE_RELEVANCE);
            assert_eq!(later, expected.filter(|health| *health == RouteHealth::Working));
        }
    }

    #[test]
    fn success_ends_an_outage_after_earlier_ones() {
        let now = Instant::now();
        let mut history = ResponseHistory::default();
        for status in [502, 200, 502, 200, 502, 502, 502] {
            history.record(status, ResponseClass::of(status), now);
        }
        let later = now + 2 * RECOVERY;
        assert_eq!(history.judge(later), None);
        history.record(200, ResponseClass::Success, later);
        assert_eq!(history.judge(later), Some(RouteHealth::Working));
    }
}
