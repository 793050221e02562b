//! Flight recorder (compare journald's per-boot logs): persistent kernel and process logs of recent boots, and the
//! reason each boot ended.
//!
//! ```text
//! /var/lib/podium/recorder/000017/    one boot
//!     about                boot=<id> version=0.2.0 kernel=… began=<Unix seconds>
//!     build                the image's build ID; absent in copies and in boots of version 0.1.0
//!     begin                the first lines: [   12.345678] text
//!     recent.0, recent.1   later lines, rotated
//!     end                  reason for a clean shutdown, written by PID 1
//!     panic, watchdog      written by the next boot: the pstore panic log, and a watchdog reset marker
//! /var/lib/podium/recorder/of/<machine>/…   copies of another machine's boots
//! ```
//!
//! A child of PID 1 copies the kernel log ([`kmsg`]) to disk with [`Writer`]; the node does the same for other
//! machines' logs. Writes are not synced, so the last seconds before a power loss may be missing. Readers tolerate a
//! torn write at any point.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub mod kmsg;
mod segments;
mod writer;

use crate::os_image::{BuildId, OsImageId};
use kmsg::Line;
pub use writer::Writer;

/// Directory of this machine's boot logs.
pub const FOLDER: &str = "/var/lib/podium/recorder";
/// Subdirectory with copies of other machines' logs, one directory per machine.
pub const COPIES: &str = "of";
/// Number of its own boots that a machine retains. Exceeds the number that a failed upgrade uses.
pub const BOOTS: usize = 10;
/// Exit code of PID 1 if it hangs before the watchdog is armed. The `timeout` command uses the same code.
pub const HUNG: u8 = 124;
/// Size limit of the panic log. The kernel saves about 10 KiB per panic, and a boot loop may leave several.
const PANIC_BYTES: usize = 128 * 1024;
/// Length limit for a version, kernel release or ID.
const FIELD_CHARS_MAX: usize = 64;
/// Length limit for a shutdown reason, enough for a PID 1 panic message with its location.
const REASON_CHARS_MAX: usize = 1000;

/// Returns the current boot ID.
pub fn current_boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    id.trim().to_owned()
}

/// Metadata that identifies a boot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootInfo {
    /// The kernel's random boot ID.
    pub boot: String,
    /// The version of the OS image.
    pub version: String,
    /// The kernel's release.
    pub kernel: String,
    /// Start time in Unix seconds, by the clock of the recording machine.
    pub began: u64,
}

impl BootInfo {
    fn parse(text: &str) -> Self {
        let word = |name: &str| {
            let value = |pair: &str| pair.strip_prefix(name)?.strip_prefix('=').map(str::to_owned);
            text.split_whitespace().find_map(value).unwrap_or_default()
        };
        Self {
            boot: word("boot"),
            version: word("version"),
            kernel: word("kernel"),
            // The start time is only displayed, and is missing after a torn write.
            began: word("began").parse().unwrap_or_default(),
        }
    }

    fn to_text(&self) -> String {
        let word = |text: &str| -> String {
            text.chars().filter(char::is_ascii_graphic).take(FIELD_CHARS_MAX).collect()
        };
        format!(
            "boot={} version={} kernel={} began={}\n",
            word(&self.boot),
            word(&self.version),
            word(&self.kernel),
            self.began
        )
    }
}

/// Recorded evidence of how a boot ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShutdownEvidence {
    /// The shutdown reason, if PID 1 recorded one.
    pub end: Option<String>,
    /// The kernel panic message.
    pub panic: Option<String>,
    /// Whether the watchdog reset the machine.
    pub watchdog: bool,
}

impl ShutdownEvidence {
    /// Builds the evidence available to the next boot: the pstore panic log (possibly empty) and the watchdog's reset
    /// flag.
    pub fn found(panic: &str, watchdog: bool) -> Self {
        let panic = panic.rsplit_once("Kernel panic - not syncing: ").map(|(_, reason)| reason);
        let panic = panic.and_then(|reason| reason.lines().next()).map(str::to_owned);
        Self { end: None, panic, watchdog }
    }
}

/// Describes how a boot ended. A panic or reset after a clean shutdown belongs to a later boot that recorded nothing
/// itself.
pub fn cause(evidence: &ShutdownEvidence) -> String {
    // The kernel prints the exit status in `wait` format.
    let hung_init_panic =
        format!("Attempted to kill init! exitcode={:#010x}", u32::from(HUNG) << 8);
    let crash = match (&evidence.panic, evidence.watchdog) {
        (Some(panic), _) if *panic == hung_init_panic => {
            Some("init hung before it had armed the watchdog".to_owned())
        }
        (Some(panic), _) => Some(format!("panic: {panic}")),
        (None, true) => Some("the watchdog reset it".to_owned()),
        (None, false) => None,
    };
    match (&evidence.end, crash) {
        (Some(shutdown_reason), Some(crash)) => format!("{shutdown_reason}; then {crash}"),
        (Some(shutdown_reason), None) => shutdown_reason.clone(),
        (None, Some(crash)) => crash,
        (None, None) => "power loss, or a reset from outside".to_owned(),
    }
}

/// Records the shutdown reason in the newest boot, if that boot has the given ID.
pub fn record_shutdown(root: &Path, boot: &str, reason: &str) -> io::Result<()> {
    match boots(root).first() {
        Some(newest) if newest.about.boot == boot => {
            // The reason may come from another machine, so force it onto one line.
            let without_control = |letter: char| if letter.is_control() { ' ' } else { letter };
            let reason: String =
                reason.chars().take(REASON_CHARS_MAX).map(without_control).collect();
            fs::write(newest.folder.join("end"), reason)
        }
        Some(_) | None => Ok(()),
    }
}

/// Adds the panic log and watchdog reset flag found at startup to the newest recorded boot. Call this before starting a
/// [`Writer`].
pub fn record_crash(root: &Path, panic: &str, watchdog: bool) -> io::Result<()> {
    if panic.is_empty() && !watchdog {
        return Ok(());
    }
    // Keep the panic log even if the machine crashed before it ever mounted STATE.
    let folder = boots(root).first().map_or_else(|| folder(root, 0), |boot| boot.folder.clone());
    fs::create_dir_all(&folder)?;
    if watchdog {
        fs::write(folder.join("watchdog"), "")?;
    }
    if panic.is_empty() {
        return Ok(());
    }
    let from = panic.ceil_char_boundary(panic.len().saturating_sub(PANIC_BYTES));
    fs::write(folder.join("panic"), panic.get(from..).unwrap_or_default())
}

/// Records which build the newest boot runs.
pub fn record_build(root: &Path, build: BuildId) -> io::Result<()> {
    boots(root)
        .first()
        .map_or(Ok(()), |boot| fs::write(boot.folder.join("build"), build.to_string()))
}

/// Returns why an attempted version failed, if the relevant boots are still retained. Uses that version's own boots, or
/// else the evidence found after the reboot into it.
pub fn failure(root: &Path, image: OsImageId) -> Option<String> {
    let version = image.version.to_string();
    let build = image.build.map(|build| build.to_string()).unwrap_or_default();
    let upgrade_reason = Some(format!("upgrade to {version}"));
    // A reset from outside says nothing about the image, so it is the cause only if no earlier attempt has one.
    let mut reset = None;
    for boot in boots(root) {
        let evidence = boot.evidence();
        // A boot that recorded no build ID matches any build of its version.
        if boot.about.version == version
            && [build.as_str(), ""].contains(&boot.text("build").as_str())
        {
            if evidence != ShutdownEvidence::default() {
                return Some(cause(&evidence));
            }
            reset = Some(cause(&evidence));
        } else if evidence.end == upgrade_reason {
            // This boot ended in the upgrade, so a panic or watchdog reset recorded with it belongs to the new version.
            let crash = ShutdownEvidence { end: None, ..evidence };
            if crash != ShutdownEvidence::default() {
                return Some(cause(&crash));
            }
            return reset.or_else(|| Some("it never reached STATE".to_owned()));
        }
    }
    reset
}

/// A boot log stored on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedBoot {
    pub about: BootInfo,
    folder: PathBuf,
}

impl RecordedBoot {
    /// Returns the boot's log lines, including any kernel panic log.
    pub fn lines(&self) -> Vec<Line> {
        let parts = segments::read(&self.folder);
        let mut lines: Vec<Line> = parts.into_iter().flat_map(|(_, lines)| lines).collect();
        let panic_lines = parse_panic_log(&self.text("panic"));
        if let Some(first) = panic_lines.first() {
            // Where the two logs overlap, prefer the panic log, which continues to the end.
            let overlap = lines.iter().rposition(|line| line == first);
            lines.truncate(overlap.unwrap_or(lines.len()));
        }
        lines.extend(panic_lines);
        lines
    }

    /// Describes how the boot ended. Meaningless for the current boot.
    pub fn cause(&self) -> String {
        cause(&self.evidence())
    }

    pub fn evidence(&self) -> ShutdownEvidence {
        let end = Some(self.text("end")).filter(|end| !end.is_empty());
        let watchdog = self.folder.join("watchdog").exists();
        ShutdownEvidence { end, ..ShutdownEvidence::found(&self.text("panic"), watchdog) }
    }

    fn text(&self, name: &str) -> String {
        let bytes = fs::read(self.folder.join(name)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Returns the recorded boots, newest first.
pub fn boots(root: &Path) -> Vec<RecordedBoot> {
    let mut numbers = numbers(root);
    numbers.sort_unstable_by(|one, other| other.cmp(one));
    let boot = |number| {
        let folder = folder(root, number);
        // The file is missing if power was lost at the start of that boot.
        let about = fs::read_to_string(folder.join("about")).unwrap_or_default();
        RecordedBoot { about: BootInfo::parse(&about), folder }
    };
    numbers.into_iter().map(boot).collect()
}

fn folder(root: &Path, number: u32) -> PathBuf {
    root.join(format!("{number:06}"))
}

fn numbers(root: &Path) -> Vec<u32> {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// Parses a kernel log dump, whose lines start with a log level: `<6>[   12.345678] text`.
fn parse_panic_log(panic: &str) -> Vec<Line> {
    let line = |line: &str| Line::parse(line.strip_prefix('<')?.split_once('>')?.1);
    panic.lines().filter_map(line).collect()
}

#[cfg(test)]
mod tests;
