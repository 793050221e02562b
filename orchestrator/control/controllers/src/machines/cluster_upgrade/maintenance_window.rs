//! Weekly maintenance windows for reboots, in UTC.

use std::time::Duration;

use jiff::Timestamp;
use podium_types::kinds::podium::cluster_upgrade::{DAYS, OsWindow, minute_of_day};

const DAY: i64 = 24 * 60;
const WEEK: i64 = 7 * DAY;
/// The weekday of 1 January 1970, a Thursday, counting Monday as 0.
const FIRST_DAY: i64 = 3;

/// The time until the next window opens; zero inside a window or if none is configured.
#[allow(clippy::arithmetic_side_effects, reason = "a timestamp has at most 39 bits of seconds")]
pub(super) fn opens_in(windows: &[OsWindow], wall: Timestamp) -> Duration {
    let seconds = wall.as_second() + FIRST_DAY * DAY * 60;
    let minute = seconds.div_euclid(60).rem_euclid(WEEK);
    let second = seconds.rem_euclid(60);
    let wait = |(begins, length): (i64, i64)| {
        let since = (minute - begins).rem_euclid(WEEK);
        if since < length { 0 } else { (WEEK - since) * 60 - second }
    };
    let least = windows.iter().flat_map(spans).map(wait).min().unwrap_or_default();
    Duration::from_secs(u64::try_from(least).unwrap_or_default())
}

/// Each occurrence of a window as `(start minute of the week, length in minutes)`.
#[allow(clippy::arithmetic_side_effects, reason = "minutes of one week")]
fn spans(window: &OsWindow) -> impl Iterator<Item = (i64, i64)> {
    let minute = |text: &str| minute_of_day(text).map(i64::from).unwrap_or_default();
    let from = minute(&window.from);
    let to = minute(&window.to);
    let length = if to > from { to - from } else { to - from + DAY };
    let opens =
        move |day: &&str| window.days.is_empty() || window.days.iter().any(|listed| listed == day);
    let days = (0..).zip(DAYS).filter(move |(_, day)| opens(day));
    days.map(move |(day, _)| (day * DAY + from, length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_open_on_their_days_and_last_beyond_midnight() {
        let window = |days: &[&str], from: &str, to: &str| OsWindow {
            days: days.iter().map(|day| (*day).to_owned()).collect(),
            from: from.to_owned(),
            to: to.to_owned(),
        };
        let saturday = [window(&["Sat"], "22:00", "04:00")];
        let nights = [window(&[], "02:00", "05:00")];
        // 2026-11-21 is a Saturday.
        let cases: [(&[OsWindow], &str, u64); 8] = [
            (&[], "2026-11-21T12:00:00Z", 0),
            (&saturday, "2026-11-21T22:00:00Z", 0),
            (&saturday, "2026-11-22T03:59:59Z", 0),
            (&saturday, "2026-11-22T04:00:00Z", 6 * 86_400 + 18 * 3_600),
            (&saturday, "2026-11-21T21:59:30Z", 30),
            (&nights, "2026-11-21T04:00:00Z", 0),
            (&nights, "2026-11-22T23:00:00Z", 3 * 3_600),
            (&nights, "1970-01-01T00:00:00Z", 2 * 3_600),
        ];
        for (windows, at, seconds) in cases {
            let at: Timestamp = at.parse().expect("a time");
            assert_eq!(opens_in(windows, at), Duration::from_secs(seconds), "{at}");
        }
    }
}
