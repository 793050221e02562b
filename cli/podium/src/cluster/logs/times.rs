//! Converts the seconds since boot in a machine's log to wall-clock times.

use anyhow::Context as _;
use jiff::Timestamp;
use podium_init::log_line::{CLOCK_MARK, Line};
use podium_types::time::parse_period;

pub(crate) fn parse_since(text: &str) -> anyhow::Result<Timestamp> {
    let time = text.parse().ok().or_else(|| Timestamp::now().checked_sub(parse_period(text)?).ok());
    time.context("expected a period such as 10m, or a time such as 2027-03-01T12:00:00Z")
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
