//! Decides when a certificate must be renewed. Does no I/O.
//!
//! The policy compares the expiry with the local clock, and either that clock or the issuer's may be wrong. Renewing
//! early costs one signature, while renewing late locks a client out, so any expiry that is impossible with correct
//! clocks triggers renewal.
//!
//! ```text
//!   now ─►  | more than lifetime + slack left: clock error | valid | a third of the lifetime left: due ... expired |
//! ```
//!
//! The slack is how far the local clock may be behind the issuer's. Within the slack, renewal happens with at least a
//! sixth of the lifetime left. With a larger clock error, renewal happens immediately and repeatedly.

use std::time::Duration;

/// Minimum interval between renewals if a newly issued certificate is already due for renewal. Retrying helps only
/// after a clock is corrected or with another issuer.
const MIN_INTERVAL: Duration = Duration::from_secs(600);

/// The renewal policy for one certificate type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Renewal {
    lifetime: time::Duration,
}

impl Renewal {
    /// Creates the policy for certificates with this lifetime.
    pub(crate) fn for_lifetime(lifetime: time::Duration) -> Self {
        Self { lifetime }
    }

    /// Whether a certificate with this expiry is due for renewal.
    #[allow(
        clippy::arithmetic_side_effects,
        reason = "the difference of any two dates fits, and `life` is a constant"
    )]
    pub(crate) fn is_due(self, until: time::OffsetDateTime, now: time::OffsetDateTime) -> bool {
        let left = until - now;
        left < self.lifetime / 3 || left > self.lifetime + self.lifetime / 6
    }

    /// Whether a certificate issued by another machine is due for renewal. `age` is the monotonic time since issuance,
    /// if it was issued after the process started.
    pub(crate) fn is_due_remote(
        self,
        until: time::OffsetDateTime,
        now: time::OffsetDateTime,
        age: Option<Duration>,
    ) -> bool {
        self.is_due(until, now) && age.is_none_or(|age| age >= MIN_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use time::OffsetDateTime;

    const DAY: time::Duration = time::Duration::DAY;
    const RULE: Renewal = Renewal { lifetime: time::Duration::days(30) };

    #[test]
    fn certificate_is_renewed_in_last_third_of_its_lifetime_or_on_clock_error() {
        let issued = OffsetDateTime::UNIX_EPOCH + DAY * 20_000;
        let until = issued + DAY * 30;
        for (day, due) in [(0, false), (19, false), (21, true), (31, true), (9_000, true)] {
            assert_eq!(RULE.is_due(until, issued + DAY * day), due, "{day}");
        }
        for (behind, due) in [(0, false), (4, false), (6, true), (20_000, true)] {
            assert_eq!(RULE.is_due(until, issued - DAY * behind), due, "{behind} behind");
        }
    }

    /// Simulates `days` of twice-daily renewal checks, with clock errors of `own` and `issuer`. Returns the number of
    /// renewals and whether the certificate ever expired by a correct clock.
    fn live(days: i32, own: time::Duration, issuer: time::Duration) -> (u32, bool) {
        let start = OffsetDateTime::UNIX_EPOCH + DAY * 20_000;
        let (mut renewed, mut over) = (0, false);
        let mut until = start + issuer + DAY * 30;
        for half in 0..days * 2 {
            let now = start + DAY * half / 2;
            if RULE.is_due(until, now + own) {
                renewed += 1;
                until = now + issuer + DAY * 30;
            }
            over |= until < now;
        }
        (renewed, over)
    }

    #[test]
    fn clock_skew_on_the_renewing_node_never_lets_the_certificate_expire() {
        for days in [-20_000, -400, -30, -6, -5, -1, 0, 1, 5, 11, 30, 400, 20_000] {
            let (renewed, over) = live(365, DAY * days, time::Duration::ZERO);
            assert!(!over && renewed >= 12, "{days}: {renewed}");
        }
        assert!(live(365, time::Duration::ZERO, time::Duration::ZERO).0 <= 20);
    }

    #[test]
    fn issuer_clock_running_ahead_never_lets_the_certificate_expire() {
        for days in [1, 4, 30, 400] {
            assert!(!live(365, time::Duration::ZERO, DAY * days).1, "{days}");
        }
    }

    #[test]
    fn renewal_of_implausible_certificate_is_rate_limited() {
        let now = OffsetDateTime::UNIX_EPOCH;
        let until = now + DAY * 20_000;
        let due = |age: Option<u64>| RULE.is_due_remote(until, now, age.map(Duration::from_secs));
        assert!(due(None) && due(Some(600)));
        assert!(!due(Some(0)) && !due(Some(599)));
        assert!(!RULE.is_due_remote(now + DAY * 30, now, None));
    }
}
