//! Human-readable durations in kubectl's format: at most two units, with the smaller one only while it is significant.

use std::time::Duration;

use jiff::Timestamp;

/// Writes a duration: `45s`, `3m20s`, `75m`, `5h10m`, `30h`, `4d2h`, `400d`, `3y10d`.
#[must_use]
pub fn age(duration: Duration) -> String {
    format_seconds(i64::try_from(duration.as_secs()).unwrap_or(i64::MAX))
}

/// Formats the time from `from` to `to`. A slightly negative duration, caused by clock skew, counts as zero.
pub(super) fn between(from: Timestamp, to: Timestamp) -> String {
    let milliseconds = to.as_millisecond().saturating_sub(from.as_millisecond());
    if milliseconds < -1999 {
        return "<invalid>".to_owned();
    }
    format_seconds((milliseconds / 1000).max(0))
}

/// Formats a duration with the thresholds of kubectl's `HumanDuration`.
fn format_seconds(seconds: i64) -> String {
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = hours / 24;
    if seconds < 120 {
        format!("{seconds}s")
    } else if minutes < 10 {
        format_two_units(minutes, 'm', seconds % 60, 's')
    } else if minutes < 180 {
        format!("{minutes}m")
    } else if hours < 8 {
        format_two_units(hours, 'h', minutes % 60, 'm')
    } else if hours < 48 {
        format!("{hours}h")
    } else if days < 8 {
        format_two_units(days, 'd', hours % 24, 'h')
    } else if days < 730 {
        format!("{days}d")
    } else if days < 2920 {
        format_two_units(days / 365, 'y', days % 365, 'd')
    } else {
        format!("{}y", days / 365)
    }
}

fn format_two_units(large: i64, large_unit: char, small: i64, small_unit: char) -> String {
    if small == 0 {
        format!("{large}{large_unit}")
    } else {
        format!("{large}{large_unit}{small}{small_unit}")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::{SignedDuration, Timestamp};

    use super::{age, between};

    #[test]
    fn age_format_matches_kubectl() {
        const MINUTE: u64 = 60;
        const HOUR: u64 = 3600;
        const DAY: u64 = 86_400;
        let cases = [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (200, "3m20s"),
            (10 * MINUTE - 1, "9m59s"),
            (10 * MINUTE, "10m"),
            (179 * MINUTE, "179m"),
            (180 * MINUTE, "3h"),
            (190 * MINUTE, "3h10m"),
            (8 * HOUR, "8h"),
            (47 * HOUR, "47h"),
            (48 * HOUR, "2d"),
            (50 * HOUR, "2d2h"),
            (8 * DAY, "8d"),
            (729 * DAY, "729d"),
            (730 * DAY, "2y"),
            (740 * DAY, "2y10d"),
            (2920 * DAY, "8y"),
        ];
        for (seconds, text) in cases {
            assert_eq!(age(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn future_timestamp_has_zero_or_invalid_age() {
        let now = Timestamp::UNIX_EPOCH;
        let ahead = |milliseconds| {
            now.checked_add(SignedDuration::from_millis(milliseconds)).expect("in range")
        };
        assert_eq!(between(ahead(1500), now), "0s");
        assert_eq!(between(ahead(5000), now), "<invalid>");
    }
}
