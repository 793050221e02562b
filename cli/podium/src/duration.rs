//! The duration syntax of all commands: `100ms`, `90s`, `1h30m` or `7d`, as in the API's periods.

use std::ops::RangeInclusive;
use std::time::Duration;

use podium_types::time::parse_period;

pub(crate) const SECOND: u64 = 1;
pub(crate) const MINUTE: u64 = 60;
pub(crate) const HOUR: u64 = 60 * MINUTE;
pub(crate) const DAY: u64 = 24 * HOUR;
/// Above the rows of nines that users write for "no limit", and small enough to add to an `Instant` or to count in
/// microseconds.
const DAYS_MAX: u64 = 100_000_000;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DurationError {
    #[error("invalid duration {0:?}: expected a value such as 90s, 15m or 7d")]
    Syntax(String),
    #[error("expected a whole number of seconds")]
    Fractional,
    #[error("expected {}s to {}s", .0.start(), .0.end())]
    OutOfRange(RangeInclusive<u64>),
    #[error("expected at most {DAYS_MAX}d")]
    TooLong,
}

pub(crate) fn parse(text: &str) -> Result<Duration, DurationError> {
    check_limit(parse_unlimited(text)?)
}

fn check_limit(duration: Duration) -> Result<Duration, DurationError> {
    if duration > Duration::from_secs(DAYS_MAX * DAY) {
        return Err(DurationError::TooLong);
    }
    Ok(duration)
}

fn parse_unlimited(text: &str) -> Result<Duration, DurationError> {
    let duration = parse_period(text).or_else(|| parse_decimal(text));
    duration.ok_or_else(|| DurationError::Syntax(text.to_owned()))
}

/// Returns a parser of whole seconds, for a flag that took a plain number of `unit_seconds` in 0.3.0 and still accepts
/// one.
pub(crate) fn parse_with_default_unit(
    unit_seconds: u64,
    range_seconds: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<Duration, DurationError> + Clone {
    move |text| {
        let duration = match text.parse::<u64>() {
            Ok(count) => Duration::from_secs(count.saturating_mul(unit_seconds)),
            Err(_) => parse_unlimited(text)?,
        };
        if duration.subsec_nanos() != 0 {
            return Err(DurationError::Fractional);
        }
        if !range_seconds.contains(&duration.as_secs()) {
            return Err(DurationError::OutOfRange(range_seconds.clone()));
        }
        check_limit(duration)
    }
}

/// Parses forms such as `1.5d` and `.5s`, which 0.3.0 accepted. A value that overflows saturates.
fn parse_decimal(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    if !unit.chars().all(char::is_alphabetic) {
        return None;
    }
    let number: f64 = number.parse().ok()?;
    let unit = parse_period(&format!("1{unit}"))?;
    let seconds = number * unit.as_secs_f64();
    if seconds >= Duration::MAX.as_secs_f64() {
        return Some(Duration::from_secs(u64::MAX));
    }
    Duration::try_from_secs_f64(seconds).ok()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn longest_duration_can_be_added_to_an_instant() {
        let longest = parse("100000000d").expect("the limit");
        assert!(std::time::Instant::now().checked_add(longest).is_some());
        assert_eq!(parse("999999999h"), Ok(Duration::from_hours(999_999_999)));
        assert_eq!(parse("100000001d"), Err(DurationError::TooLong));
    }

    #[test]
    fn excessive_duration_is_refused_with_its_flag_and_the_limit() {
        for (command, flag, value) in [
            ("stack deploy shop", "--timeout", "9999999999999999999s"),
            ("stack remove shop", "--timeout", "99999999999999999999999d"),
            ("machine reboot n1", "--timeout", "9999999999999999999s"),
            ("local capture", "--duration", "18446744073709551615"),
        ] {
            let line = format!("podium {command} {flag} {value}");
            let error = crate::Arguments::try_parse_from(line.split(' ')).expect_err(&line);
            let message = error.to_string();
            assert!(message.contains(flag) && message.contains("at most 100000000d"), "{message}");
        }
    }

    #[test]
    fn duration_needs_a_unit() {
        for (text, milliseconds) in
            [("2000us", 2), (".5s", 500), ("1m30s", 90_000), ("0.5d", 43_200_000)]
        {
            assert_eq!(parse(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
        for text in ["", "5", "-5s", "s", "1.5d2h", "soon"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn plain_number_keeps_its_old_unit_and_range() {
        let parse = parse_with_default_unit(MINUTE, MINUTE..=HOUR);
        assert_eq!(parse("5"), Ok(Duration::from_secs(300)));
        assert_eq!(parse("5"), parse("5m"));
        for text in ["0", "61", "2h", "90.5s", "18446744073709551615"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
