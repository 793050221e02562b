//! Request limits by route and client address, with the generic cell rate algorithm.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use crate::policy::Limits;

/// The size of a generation, which takes about 2 MiB.
const CLIENTS_MAX: usize = 14_000;

/// Counts as a request in flight until it is dropped.
pub(crate) type Permit = Arc<()>;

/// Keeps two generations, so that the clients that it forgets are those not seen for longest.
#[derive(Default)]
pub(crate) struct RateLimiter {
    current: HashMap<(Arc<str>, IpAddr), Usage>,
    previous: HashMap<(Arc<str>, IpAddr), Usage>,
}

struct Usage {
    /// For each rate, when the next request would be on schedule.
    due: [Instant; 2],
    permits: Permit,
}

impl RateLimiter {
    /// Counts a client's request to a route. Returns a permit to hold while the request is in flight, or `None` if a
    /// limit is exceeded. Rates follow the generic cell rate algorithm: `due` is when the next request would be on
    /// schedule.
    pub(crate) fn admit(
        &mut self,
        route: &Arc<str>,
        client: IpAddr,
        limits: &Limits,
        now: Instant,
    ) -> Option<Permit> {
        // Bound the memory: forget the clients that were not seen during the last generation.
        if self.current.len() >= CLIENTS_MAX {
            self.previous = std::mem::take(&mut self.current);
        }
        let usage = self.current.entry((Arc::clone(route), client)).or_insert_with_key(|key| {
            self.previous
                .remove(key)
                .unwrap_or_else(|| Usage { due: [now; 2], permits: Permit::default() })
        });
        // Each request in flight holds a clone of `permits`, besides the one stored here.
        if limits.in_flight_max.is_some_and(|limit| Arc::strong_count(&usage.permits) > limit) {
            return None;
        }
        let mut next = usage.due;
        for (due, rate) in next.iter_mut().zip(limits.rates) {
            let Some(rate) = rate else { continue };
            if due.saturating_duration_since(now) > rate.interval.saturating_mul(rate.burst) {
                return None;
            }
            *due = now.max(*due).checked_add(rate.interval)?;
        }
        usage.due = next;
        Some(Arc::clone(&usage.permits))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::policy::Rate;

    #[test]
    fn burst_refills_at_the_rate_and_requests_in_flight_are_counted() {
        let (mut limiter, start, second) =
            (RateLimiter::default(), Instant::now(), Duration::from_secs(1));
        let limits = Limits {
            rates: [Some(Rate { interval: second, burst: 5 }), None],
            in_flight_max: Some(2),
            ..Limits::default()
        };
        let mut admit = |client, seconds| {
            limiter.admit(
                &"web".into(),
                [192, 0, 2, client].into(),
                &limits,
                start + second * seconds,
            )
        };
        assert_eq!((0..20).filter_map(|_| admit(1, 0)).count(), 6);
        assert_eq!((0..20).filter_map(|_| admit(1, 3)).count(), 3);
        assert_eq!(
            [admit(2, 3), admit(2, 3), admit(2, 3)].map(|permit| permit.is_some()),
            [true, true, false]
        );
    }
}
