//! Console parser for `podium up`: boot progress lines and boot phase timings.

use std::collections::BTreeMap;

/// The boot progress of one machine.
#[derive(Debug, Default)]
pub(crate) struct BootProgress {
    /// Phases in their order, with milliseconds.
    phases: Vec<(String, u64)>,
    /// Seconds since the kernel started.
    address_at: Option<f64>,
    ready_at: Option<f64>,
    /// The node's latest status report.
    report: Option<String>,
}

impl BootProgress {
    /// Processes a console line and returns any progress message: an address, a failed phase, or a changed node report,
    /// which lists discovered and missing peers during bootstrap.
    pub(crate) fn process_line(&mut self, line: &str) -> Option<String> {
        let (seconds, text) = parse_timestamp(line)?;
        if let Some((name, milliseconds, outcome)) = parse_phase(text) {
            self.phases.push((name.to_owned(), milliseconds));
            return outcome.starts_with("!!").then(|| format!("{name}: {outcome}"));
        }
        if text.starts_with("address ") {
            self.address_at.get_or_insert(seconds);
            return Some(text.to_owned());
        }
        if let Some(report) = parse_report(text) {
            if report.ready {
                self.ready_at.get_or_insert(seconds);
            }
            let message = report.text();
            let changed = self.report.as_ref() != Some(&message);
            self.report = Some(message.clone());
            return changed.then_some(message);
        }
        (text.starts_with("powering off") || text.starts_with("Podium ")).then(|| text.to_owned())
    }

    /// Returns whether the node has reported that it is ready.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready_at.is_some()
    }

    /// Returns the node's latest report.
    pub(crate) fn report(&self) -> Option<&str> {
        self.report.as_deref()
    }
}

/// Whether a line from [`BootProgress::process_line`] is shown without `--verbose`: readiness, a failed phase, or a
/// shutdown.
pub(crate) fn is_milestone(line: &str) -> bool {
    line.starts_with("ready") || line.starts_with("powering off") || line.contains(": !!")
}

/// A report of the node, as PID 1 prints it.
struct Report<'a> {
    ready: bool,
    message: &'a str,
}

impl Report<'_> {
    fn text(&self) -> String {
        match (self.ready, self.message) {
            (true, "") => "ready".to_owned(),
            (true, message) => format!("ready: {message}"),
            (false, message) => message.to_owned(),
        }
    }
}

/// `node NAME is ready: MESSAGE`, `node NAME is not ready: MESSAGE`.
fn parse_report(text: &str) -> Option<Report<'_>> {
    let (_, rest) = text.strip_prefix("node ")?.split_once(" is ")?;
    let (state, message) = rest.split_once(':')?;
    let ready = match state {
        "ready" => true,
        "not ready" => false,
        _ => return None,
    };
    Some(Report { ready, message: message.trim() })
}

/// Parses `[   3.827] text`. PID 1 prints three decimals, and the kernel six.
fn parse_timestamp(line: &str) -> Option<(f64, &str)> {
    let (seconds, text) = line.trim().strip_prefix('[')?.split_once(']')?;
    let (_, fraction) = seconds.split_once('.')?;
    if fraction.len() != 3 {
        return None;
    }
    Some((seconds.trim().parse().ok()?, text.trim()))
}

/// Parses a phase line: `name   12 ms  what`.
fn parse_phase(text: &str) -> Option<(&str, u64, &str)> {
    let (name, rest) = text.split_once(' ')?;
    let (milliseconds, outcome) = rest.trim_start().split_once(" ms")?;
    Some((name, milliseconds.parse().ok()?, outcome.trim()))
}

/// Tabulates each machine's phase durations in milliseconds, and the seconds from kernel start to its address and to
/// readiness.
pub(crate) fn table(boots: &[(String, &BootProgress)]) -> String {
    let mut phase_names: Vec<&str> = Vec::new();
    for (name, _) in boots.iter().flat_map(|(_, boot)| &boot.phases) {
        if !phase_names.contains(&name.as_str()) {
            phase_names.push(name);
        }
    }
    let row = |name: &str, cell: &dyn Fn(&BootProgress) -> Option<String>| {
        let cells = boots.iter().map(|(_, boot)| cell(boot).unwrap_or_else(|| "-".to_owned()));
        let cells: String = cells.map(|cell| format!("{cell:>10}")).collect();
        format!("{name:12}{cells}")
    };
    let headings: String = boots.iter().map(|(name, _)| format!("{name:>10}")).collect();
    let mut lines = vec![format!("{:12}{headings}", "")];
    for name in phase_names {
        lines.push(row(name, &|boot| {
            let durations: BTreeMap<_, _> = boot.phases.iter().cloned().collect();
            durations.get(name).map(|milliseconds| format!("{milliseconds} ms"))
        }));
    }
    let format_seconds = |seconds: Option<f64>| seconds.map(|seconds| format!("{seconds:.1} s"));
    lines.push(row("address at", &|boot| format_seconds(boot.address_at)));
    lines.push(row("ready at", &|boot| format_seconds(boot.ready_at)));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_failures_and_report_changes_are_shown() {
        let mut boot = BootProgress::default();
        let news: Vec<String> = [
            "[   3.827] root         2 ms  can be pivoted",
            "[    6.972065] reboot: Power down",
            "[   5.349] state      326 ms  !! no disk has a STATE partition",
            "[   6.952] address 10.77.0.10 on eth0",
            "[   7.000] node n1 is not ready: 1 of 3: n1 (me); waiting for 2 more",
            "[   8.000] node n1 is not ready: 1 of 3: n1 (me); waiting for 2 more",
            "[   9.000] node n1 is not ready: 2 of 3: n1 (me), n2; waiting for 1 more",
            "[  17.000] node n1 is ready: https://10.77.0.10:6443",
            "some pod's own words",
        ]
        .into_iter()
        .filter_map(|line| boot.process_line(line))
        .collect();
        assert_eq!(
            news,
            [
                "state: !! no disk has a STATE partition",
                "address 10.77.0.10 on eth0",
                "1 of 3: n1 (me); waiting for 2 more",
                "2 of 3: n1 (me), n2; waiting for 1 more",
                "ready: https://10.77.0.10:6443",
            ]
        );
        let compact: Vec<_> = news.iter().filter(|line| is_milestone(line)).collect();
        assert_eq!(compact, [&news[0], &news[4]]);
        assert_eq!(boot.report(), Some("ready: https://10.77.0.10:6443"));
    }

    #[test]
    fn the_table_has_a_column_for_each_machine() {
        let (mut one, mut two) = (BootProgress::default(), BootProgress::default());
        one.process_line("[   3.827] root         2 ms  can be pivoted");
        one.process_line("[   7.000] node n1 is ready: ");
        two.process_line("[   3.827] late        30 ms  10 loaded");
        let table = table(&[("n1".to_owned(), &one), ("n2".to_owned(), &two)]);
        let lines: Vec<Vec<&str>> =
            table.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0], ["n1", "n2"]);
        assert_eq!(lines[1], ["root", "2", "ms", "-"]);
        assert_eq!(lines[2], ["late", "-", "30", "ms"]);
        assert_eq!(lines[4], ["ready", "at", "7.0", "s", "-"]);
    }
}
