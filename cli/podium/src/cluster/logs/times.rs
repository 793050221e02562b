//! Converts the seconds since boot in a machine's log to wall-clock times.

use anyhow::Context as _;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use podium_init::log_line::{CLOCK_MARK, Line};
use podium_types::kinds::batch::cron_job::named_zone;
use podium_types::time::parse_period;

pub(crate) fn parse_since(text: &str) -> anyhow::Result<Timestamp> {
    parse_time_at(text, &Timestamp::now().to_zoned(read_local_zone()))
        .context("expected a period such as 10m, or a time such as 14:30, \"2027-03-01 14:30\" or 2027-03-01T12:00:00Z")
}

fn read_local_zone() -> TimeZone {
    let named = std::env::var("TZ").ok().and_then(|name| named_zone(name.trim_start_matches(':')));
    let of_system = || TimeZone::tzif("local", &std::fs::read("/etc/localtime").ok()?).ok();
    named.or_else(of_system).unwrap_or(TimeZone::UTC)
}

/// A time without an offset is local, and one without a date is the last time that the clock showed it.
fn parse_time_at(text: &str, now: &jiff::Zoned) -> Option<Timestamp> {
    if let Some(period) = parse_period(text) {
        return now.timestamp().checked_sub(period).ok();
    } else if let Ok(time) = text.parse() {
        return Some(time);
    }
    let local = match text.parse::<jiff::civil::DateTime>() {
        Ok(local) => local,
        Err(_) => {
            let time: jiff::civil::Time = text.parse().ok().filter(|_| text.contains(':'))?;
            let date = if time <= now.time() { now.date() } else { now.date().yesterday().ok()? };
            date.to_datetime(time)
        }
    };
    now.time_zone().to_timestamp(local).ok()
}

/// Uses the last time that the node logged, because the clock may have been wrong earlier in the boot.
pub(super) fn find_boot_time(log: &str) -> Option<Timestamp> {
    log.lines().rev().filter_map(Line::parse).find_map(|line| {
        let time: Timestamp =
            line.text.strip_prefix("node: ")?.strip_prefix(CLOCK_MARK)?.parse().ok()?;
        time.checked_sub(line.at).ok()
    })
}

pub(super) struct LogClock {
    /// Without it, lines stay as they are.
    pub(super) boot_time: Option<Timestamp>,
    pub(super) since: Option<Timestamp>,
}

impl LogClock {
    /// Returns `None` for a line that is too old.
    pub(super) fn convert(&self, text: &str) -> Option<String> {
        let timed = Line::parse(text)
            .and_then(|line| Some((self.boot_time?.checked_add(line.at).ok()?, line.text)));
        let Some((time, text)) = timed else { return Some(text.to_owned()) };
        self.since.is_none_or(|since| time >= since).then(|| format!("{time:.3} {text}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_without_an_offset_is_local() {
        let now = "2027-03-02T09:00:00Z"
            .parse::<Timestamp>()
            .unwrap()
            .to_zoned(named_zone("Europe/Berlin").unwrap());
        for (text, expected) in [
            ("10m", "2027-03-02T08:50:00Z"),
            ("09:30", "2027-03-02T08:30:00Z"),
            ("14:30", "2027-03-01T13:30:00Z"),
            ("2027-03-01 14:30", "2027-03-01T13:30:00Z"),
            ("2027-03-01", "2027-02-28T23:00:00Z"),
            ("2027-03-01T14:30:00Z", "2027-03-01T14:30:00Z"),
        ] {
            assert_eq!(parse_time_at(text, &now), expected.parse().ok(), "{text}");
        }
        assert_eq!(parse_time_at("1430", &now), None);
    }

    #[test]
    fn times_follow_the_corrected_clock() {
        let log = "-- booted\n[    1.000000] node: clock=1970-01-01T00:00:01Z\n[    5.500000] link up\n[   10.000000] node: clock=2027-03-01T12:00:10Z";
        let clock = LogClock {
            boot_time: find_boot_time(log),
            since: parse_since("2027-03-01T13:00:05+01:00").ok(),
        };
        let lines: Vec<String> = log.lines().filter_map(|line| clock.convert(line)).collect();
        assert_eq!(lines[..2], ["-- booted", "2027-03-01T12:00:05.500Z link up"]);
    }
}
