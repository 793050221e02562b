//! Console status screen: a summary of the machine for a local operator.
//!
//! An attached display shows it permanently. A serial console prints it among the log lines when the machine first
//! enters maintenance mode or becomes ready, and whenever Enter is pressed.

use std::fs::File;
use std::io::{ErrorKind, IsTerminal as _, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

use podium_init::protocol::{NodeReport, PhaseOutcome, SlotsStatus, StateStatus, Status};
use rustix::fs::OFlags;

use crate::console::{last_warning, uptime};
use crate::init::Init;
use crate::install::Installer;

/// Usable width of the smallest display.
const COLUMNS: usize = 79;
/// Column at which values start.
const INDENT: usize = 12;
/// Phases that fail without STATE. The disk row reports that cause once instead.
const NEED_STATE: [&str; 3] = ["state", "recorder", "slots"];
/// Minimum interval between reprints. A serial line that echoes its output would otherwise trigger them endlessly.
const REPRINT_INTERVAL: Duration = Duration::from_secs(1);

/// Devices and state of the status screen.
#[derive(Debug, Default)]
pub(crate) struct ConsoleScreen {
    screen: Option<File>,
    /// The lines currently on the display.
    shown: Vec<String>,
    /// Console input, read to detect Enter.
    keyboard: Option<File>,
    reprint_requested: bool,
    /// Time of the last print to the console, and the node's role at that time.
    printed: Option<(Duration, String)>,
}

impl ConsoleScreen {
    pub(crate) fn open() -> Self {
        let open = |path: &str| {
            let flags = (OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed();
            File::options().read(true).write(true).custom_flags(flags).open(path).ok()
        };
        Self { screen: open("/dev/tty1"), keyboard: open("/dev/console"), ..Self::default() }
    }

    /// Readable when Enter was pressed.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.keyboard.as_ref().map(File::as_fd)
    }

    /// Discards console input and requests a reprint.
    pub(crate) fn read_input(&mut self) {
        let is_gone = |keyboard: &mut File| match keyboard.read(&mut [0; 256]) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => true,
            _ => !keyboard.is_terminal(),
        };
        self.reprint_requested = self.keyboard.take_if(is_gone).is_none()
            && self
                .printed
                .as_ref()
                .is_none_or(|(at, _)| uptime() > at.saturating_add(REPRINT_INTERVAL));
    }
}

/// Redraws the status screen if it has changed. Also prints it to the console log on request, and when the node becomes
/// ready or enters maintenance with a role other than the one last printed.
pub(crate) fn show(init: &mut Init) {
    let status = init.status();
    let cluster = init.config.get().map(|config| config.cluster.name.as_str());
    let lines = draw(&status, cluster, &init.installer, last_warning());
    let console = &mut init.screen;
    let is_settled = |report: &&NodeReport| report.ready || report.role == "maintenance";
    let role = status.node.report.as_ref().filter(is_settled).map(|report| report.role.clone());
    let printed_role = console.printed.as_ref().map(|(_, role)| role.clone());
    let has_new_role = role.is_some() && role != printed_role;
    if std::mem::take(&mut console.reprint_requested) || has_new_role {
        podium_init::stderr::write(format!("\r\n{}\r\n\r\n", lines.join("\r\n")).as_bytes());
        console.printed = Some((uptime(), role.or(printed_role).unwrap_or_default()));
    }
    if lines != console.shown
        && let Some(screen) = &mut console.screen
    {
        // Hide the cursor, move it home, and clear the rest of each line and everything below the last.
        let _ = write!(screen, "\x1b[?25l\x1b[H{}\x1b[J", lines.join("\x1b[K\r\n"));
        console.shown = lines;
    }
}

/// Returns the lines of the status screen: a heading, then labelled rows. `warning` is the last one logged.
fn draw(
    status: &Status,
    cluster: Option<&str>,
    installer: &Installer,
    warning: Option<String>,
) -> Vec<String> {
    let report = status.node.report.as_ref();
    let role = match (installer, report) {
        (Installer::Due(_), _) => "about to install".to_owned(),
        (Installer::Writing { disk, .. }, _) => format!("installing to {disk}"),
        (Installer::Refused(reason), _) => reason.clone(),
        (Installer::Idle, None) => "none yet".to_owned(),
        (Installer::Idle, Some(report)) if report.ready => {
            format!("{}, ready: {}", report.role, report.message)
        }
        (Installer::Idle, Some(report)) if report.role.is_empty() => report.message.clone(),
        (Installer::Idle, Some(report)) => format!("{}: {}", report.role, report.message),
    };
    let config = cluster.zip(status.config.source).map(|(cluster, source)| {
        let origin =
            if status.config.on_trial { "on trial".to_owned() } else { format!("from {source}") };
        format!("{cluster}, by config {} {origin}", status.config.digest)
    });
    let mut rows = vec![
        (
            "version",
            format!(
                "{}, {}; Linux {}",
                status.version,
                describe_slots(&status.slots),
                status.kernel
            ),
        ),
        ("cluster", config.unwrap_or_else(|| "none".to_owned())),
        ("role", role),
    ];
    let missing = report.map(|report| report.missing.join(", ")).unwrap_or_default();
    if !missing.is_empty() {
        rows.push(("missing", missing));
    }
    for link in &status.network.links {
        let addresses: Vec<String> = link.addresses.iter().map(ToString::to_string).collect();
        let state = match (link.carrier, addresses.is_empty()) {
            (false, _) => "no cable".to_owned(),
            (true, true) => "no address".to_owned(),
            (true, false) => addresses.join(" "),
        };
        let mac = link.mac.map(|byte| format!("{byte:02x}")).join(":");
        rows.push((&link.name, format!("{state} ({mac})")));
    }
    rows.push(("disk", describe_state(&status.state)));
    let phases =
        status.phases.iter().map(|phase| format!("{}:{}", phase.name, phase.took.as_millis()));
    rows.push(("boot, ms", phases.collect::<Vec<_>>().join(" ")));
    let has_state = matches!(status.state, StateStatus::Mounted { .. });
    let failed = status.phases.iter().filter(|phase| phase.outcome == PhaseOutcome::Failed);
    let failed = failed.filter(|phase| has_state || !NEED_STATE.contains(&phase.name.as_str()));
    rows.extend(failed.map(|phase| ("failed", format!("{}: {}", phase.name, phase.detail))));
    rows.push(("last error", warning.unwrap_or_else(|| "none".to_owned())));

    let name = report.map_or(&status.hostname, |report| &report.name);
    let head = [format!(" Podium: {name}"), format!(" {}", "=".repeat(COLUMNS - 1))];
    head.into_iter().chain(rows.iter().flat_map(|(name, value)| wrap(name, value))).collect()
}

fn describe_slots(slots: &SlotsStatus) -> String {
    let state = match (&slots.partition, slots.blessed) {
        (None, _) => "in no slot",
        (Some(_), true) => "stays",
        (Some(_), false) => "on trial",
    };
    match &slots.other {
        Some(other) if other.failed.is_some() => format!("{state} ({} has failed)", other.version),
        Some(other) => format!("{state} (other slot: {})", other.version),
        None => state.to_owned(),
    }
}

fn describe_state(state: &StateStatus) -> String {
    match state {
        StateStatus::Mounted { device, size_bytes, encrypted, .. } => {
            let encryption = if *encrypted { "encrypted" } else { "not encrypted" };
            format!("{device}, {:.1} GB, {encryption}", *size_bytes as f64 / 1e9)
        }
        StateStatus::Locked { reason, .. } => format!("locked: {reason}"),
        StateStatus::Refused { reason } => format!("no STATE: {reason}"),
        StateStatus::Pending => "no STATE yet".to_owned(),
    }
}

/// Formats a label and its wrapped value. Strips control characters, because values may come from untrusted sources.
fn wrap(name: &str, value: &str) -> Vec<String> {
    let mut lines = vec![format!(" {name:<width$}", width = INDENT - 2)];
    for word in value.split(|c: char| c.is_whitespace() || c.is_control()) {
        match lines.last_mut() {
            Some(line) if line.len().saturating_add(word.len()) < COLUMNS => {
                *line += &format!(" {word}");
            }
            _ => lines.push(format!("{:INDENT$}{word}", "")),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use podium_init::protocol::LinkStatus;

    use super::*;

    #[test]
    fn status_screen_shows_machine_summary() {
        let mut status = Init::new().status();
        (status.version, status.kernel) = ("0.2.0".to_owned(), "6.12".to_owned());
        status.slots.partition = Some("/dev/sda1".into());
        let addresses = vec!["10.0.0.5/24".parse().expect("an address")];
        let (name, lease) = ("bond0".to_owned(), String::new());
        status.network.links.push(LinkStatus {
            name,
            mac: [2; 6],
            mtu: 0,
            carrier: true,
            addresses,
            lease,
        });
        status.node.report = Some(NodeReport {
            ready: true,
            name: "n1".to_owned(),
            message: "https://10.0.0.5:6443".to_owned(),
            role: "voter".to_owned(),
            missing: vec!["n3".to_owned()],
            ..NodeReport::default()
        });
        let warning = format!("\x1b[2J{}", " word".repeat(14));
        let lines = draw(&status, None, &Installer::Idle, Some(warning));
        let lines: Vec<_> = lines.iter().map(|line| line.trim_end()).collect();
        assert_eq!(lines[0], " Podium: n1");
        let expected = [
            " version    0.2.0, on trial; Linux 6.12",
            " cluster    none",
            " role       voter, ready: https://10.0.0.5:6443",
            " missing    n3",
            " bond0      10.0.0.5/24 (02:02:02:02:02:02)",
            " disk       no STATE yet",
            " boot, ms",
            " last error  [2J word word word word word word word word word word word word",
            "            word word",
        ];
        assert_eq!(lines[2..], expected);
    }
}
