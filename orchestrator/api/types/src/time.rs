//! Injected clock readings, and the timestamp formats of API objects.
//!
//! Pure code never reads a clock; it receives a [`Now`] with two readings. The monotonic clock cannot jump and measures
//! timeouts. The wall clock can jump and is used only for display and for comparison with timestamps in objects.
//! Formats follow RFC 3339 as restricted by Kubernetes: `Time` has whole seconds and `Z`, and `MicroTime` has exactly
//! six fractional digits.
//!
//! The `+` of timestamps and instants panics on overflow. Use [`add_seconds`] and [`InstantExt`], which saturate.

use std::ops::{Add, Sub};
use std::time::Duration;

use jiff::fmt::temporal::Pieces;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

/// The earliest timestamp allowed in an object, `0000-01-01T00:00:00Z`. RFC 3339 has no negative years, and a client
/// that cannot read one object cannot read any list that contains it.
pub const EARLIEST: Timestamp = Timestamp::constant(-62_167_219_200, 0);

/// The latest timestamp allowed in an object, `9999-12-30T22:00:00Z`: the last whole second that [`Timestamp`] can
/// hold.
pub const LATEST: Timestamp = Timestamp::constant(253_402_207_200, 0);

/// A century: longer than any process runs, and far from the limits of any clock.
pub const FAR_FUTURE: Duration = Duration::from_hours(100 * 365 * 24);

/// Saturating addition for the `Instant` types of the standard library, tokio and openraft.
pub trait InstantExt: Add<Duration, Output = Self> + Sub<Output = Duration> + Sized {
    /// Adds `duration`, or [`FAR_FUTURE`] if that is shorter.
    #[must_use]
    fn saturating_add(self, duration: Duration) -> Self {
        self.add(duration.min(FAR_FUTURE))
    }
}

impl<T: Add<Duration, Output = T> + Sub<Output = Duration>> InstantExt for T {}

/// Adds a signed number of seconds, saturating at [`EARLIEST`] and [`LATEST`].
#[must_use]
pub fn add_seconds(time: Timestamp, seconds: i64) -> Timestamp {
    let limit = if seconds < 0 { EARLIEST } else { LATEST };
    time.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(limit).clamp(EARLIEST, LATEST)
}

/// One reading of the monotonic clock and the wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Time since an arbitrary per-process origin. Never decreases.
    pub monotonic: Duration,
    /// The calendar time; may jump either way between two readings.
    pub wall: Timestamp,
}

impl Now {
    /// The wall clock in the form of `metav1.Time`: whole seconds, UTC.
    #[must_use]
    pub fn time(&self) -> String {
        print_time(self.wall)
    }

    /// The wall clock in the form of `metav1.MicroTime`: six digits of fraction, UTC.
    #[must_use]
    pub fn micro_time(&self) -> String {
        print_micro_time(self.wall)
    }
}

/// Prints `metav1.Time`: `2026-11-21T10:34:26Z`. The fraction is cut off, not rounded.
#[must_use]
pub fn print_time(time: Timestamp) -> String {
    time.max(EARLIEST).strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Prints `metav1.MicroTime`: `2026-11-21T10:34:26.000000Z`.
#[must_use]
pub fn print_micro_time(time: Timestamp) -> String {
    time.max(EARLIEST).strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string()
}

/// Reads any RFC 3339 time, with whatever fraction and offset it has. The last hours of the year 9999, a common way to
/// write "never", become [`LATEST`].
#[must_use]
pub fn parse_time(text: &str) -> Option<Timestamp> {
    text.parse().ok().or_else(|| {
        let pieces = Pieces::parse(text).ok()?;
        (pieces.date().year() == 9999 && pieces.offset().is_some()).then_some(LATEST)
    })
}

/// Parses the timestamp in a field. Returns `None` if it is absent, null or invalid.
#[must_use]
pub fn time_of(value: &Value) -> Option<Timestamp> {
    value.as_str().and_then(parse_time)
}

/// What [`parse_period`] accepts, for error messages.
pub const PERIOD_SYNTAX: &str = "must be a period such as 90m, 24h or 7d";

/// Parses a period such as `1h30m` or `7d`. A day has 24 hours.
#[must_use]
pub fn parse_period(text: &str) -> Option<Duration> {
    let span: jiff::Span = text.trim().to_ascii_lowercase().parse().ok()?;
    let period = span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok()?;
    period.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{
        FAR_FUTURE, InstantExt as _, add_seconds, parse_time, print_micro_time, print_time,
    };

    #[test]
    fn addition_saturates() {
        let time = parse_time("2026-11-21T10:00:00Z").expect("a time");
        assert_eq!(print_time(add_seconds(time, -1)), "2026-11-21T09:59:59Z");
        assert_eq!(print_time(add_seconds(time, i64::MAX)), "9999-12-30T22:00:00Z");
        assert_eq!(print_time(add_seconds(time, i64::MIN)), "0000-01-01T00:00:00Z");
        let now = Instant::now();
        assert_eq!(now.saturating_add(Duration::MAX), now + FAR_FUTURE);
    }

    #[test]
    fn times_at_the_ends_of_the_calendar_stay_rfc_3339() {
        let stored = |text| parse_time(text).map(print_time);
        assert_eq!(stored("9999-12-31T23:59:59Z").as_deref(), Some("9999-12-30T22:00:00Z"));
        assert_eq!(stored("0000-01-01T00:00:00+01:00").as_deref(), Some("0000-01-01T00:00:00Z"));
        assert_eq!(stored("9999-12-31"), None);
        assert_eq!(stored("9999-12-32T00:00:00Z"), None);
    }

    #[test]
    fn printed_times_have_the_digits_that_clients_expect() {
        let time = parse_time("2026-11-21T12:34:26.9876543+02:00").expect("a time");
        assert_eq!(print_time(time), "2026-11-21T10:34:26Z");
        assert_eq!(print_micro_time(time), "2026-11-21T10:34:26.987654Z");
    }
}
