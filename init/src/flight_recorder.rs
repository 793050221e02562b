//! The flight recorder: what a machine and its kernel said in its last boots, and how each of them ended.
//!
//! ```text
//! /var/lib/podium/recorder/000017/    a boot
//!     about                boot=<id> version=0.2.0 kernel=… began=<seconds since 1970>
//!     build                the image's build ID; absent in copies and in boots of version 0.1.0
//!     begin                its first lines: [   12.345678] text
//!     recent.0, recent.1   the rest, in turns
//!     end                  why it ended, if it ended in order; by PID 1
//!     panic, watchdog      what the next boot found: the kernel's last words, and whether it was reset
//! /var/lib/podium/recorder/of/<machine>/…   the same, of another machine
//! ```
//!
//! A child of PID 1 writes by [`Writer`] what it reads from the kernel's log ([`kmsg`]); the node does the same for other machines.
//! Nothing here waits for a disk, so the last seconds before a power cut may be missing. Wherever a write was cut, the rest is read.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub mod kmsg;
mod segments;
mod writer;

use crate::os_image::{BuildId, OsImageId};
use kmsg::Line;
pub use writer::Writer;

/// Where a machine keeps its own boots.
pub const FOLDER: &str = "/var/lib/podium/recorder";
/// In there: a folder for each machine of which it keeps a copy.
pub const COPIES: &str = "of";
/// How many boots of its own a machine keeps: more than one bad upgrade takes.
pub const BOOTS: usize = 10;
/// With this code PID 1 ends if it hangs before a watchdog is armed, as programs do that `timeout` ends.
pub const HUNG: u8 = 124;
/// The kernel keeps some 10 KiB of each panic, and of a boot loop there may be several.
const PANIC_BYTES: usize = 128 * 1024;
/// A version, a kernel's release or an id is shorter.
const WORD_LETTERS: usize = 64;
/// A panic of PID 1 with its place is shorter.
const END_LETTERS: usize = 1000;

/// The id of the boot that goes on.
pub fn this_boot() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    id.trim().to_owned()
}

/// Which boot it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootInfo {
    /// Random per boot.
    pub boot: String,
    /// The version of the OS image.
    pub version: String,
    /// The kernel's release.
    pub kernel: String,
    /// By the clock of the machine that writes, in seconds since 1970.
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
            began: word("began").parse().unwrap_or_default(),
        }
    }

    fn to_text(&self) -> String {
        let word = |text: &str| -> String {
            text.chars().filter(char::is_ascii_graphic).take(WORD_LETTERS).collect()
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

/// What tells how a boot ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShutdownEvidence {
    /// What PID 1 noted, if it came to that.
    pub end: Option<String>,
    /// What the kernel called its panic.
    pub panic: Option<String>,
    /// Whether the watchdog reset the machine.
    pub watchdog: bool,
}

impl ShutdownEvidence {
    /// What the next boot finds: the kernel's last words as pstore has them, or nothing; and what the watchdog says.
    pub fn found(panic: &str, watchdog: bool) -> Self {
        let panic = panic.rsplit_once("Kernel panic - not syncing: ").map(|(_, reason)| reason);
        let panic = panic.and_then(|reason| reason.lines().next()).map(str::to_owned);
        Self { end: None, panic, watchdog }
    }
}

/// How a boot ended, in words. What came after an end in order came from what was booted then, and kept nothing itself.
pub fn cause(evidence: &ShutdownEvidence) -> String {
    // The kernel tells the status as `wait` would.
    let hung = format!("Attempted to kill init! exitcode={:#010x}", u32::from(HUNG) << 8);
    let reset = match (&evidence.panic, evidence.watchdog) {
        (Some(panic), _) if *panic == hung => {
            Some("init hung before it had armed the watchdog".to_owned())
        }
        (Some(panic), _) => Some(format!("panic: {panic}")),
        (None, true) => Some("the watchdog reset it".to_owned()),
        (None, false) => None,
    };
    match (&evidence.end, reset) {
        (Some(end), Some(reset)) => format!("{end}; then {reset}"),
        (Some(end), None) => end.clone(),
        (None, Some(reset)) => reset,
        (None, None) => "power loss, or a reset from outside".to_owned(),
    }
}

/// Notes in the newest boot why it ends, if it is the boot of this id.
///
/// # Errors
/// It cannot be written.
pub fn note_end(root: &Path, boot: &str, why: &str) -> io::Result<()> {
    match boots(root).first() {
        Some(newest) if newest.about.boot == boot => {
            // One line, whatever another machine says of itself.
            let plain = |letter: char| if letter.is_control() { ' ' } else { letter };
            let why: String = why.chars().take(END_LETTERS).map(plain).collect();
            fs::write(newest.folder.join("end"), why)
        }
        Some(_) | None => Ok(()),
    }
}

/// Notes in the newest boot what the next one has found: the kernel's last words, if there are any, and whether the watchdog reset the
/// machine. To be called before a [`Writer`] begins.
///
/// # Errors
/// It cannot be written.
pub fn note_found(root: &Path, panic: &str, watchdog: bool) -> io::Result<()> {
    if panic.is_empty() && !watchdog {
        return Ok(());
    }
    // What died before it had STATE left words all the same.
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
///
/// # Errors
/// The file cannot be written.
pub fn note_build(root: &Path, build: BuildId) -> io::Result<()> {
    boots(root)
        .first()
        .map_or(Ok(()), |boot| fs::write(boot.folder.join("build"), build.to_string()))
}

/// Why a version does not run that was tried, if that is not too long ago. Its own boots tell, or else what was found after the boot that
/// ended for it.
pub fn failure(root: &Path, image: OsImageId) -> Option<String> {
    let version = image.version.to_string();
    let build = image.build.map(|build| build.to_string()).unwrap_or_default();
    let ordered = Some(format!("upgrade to {version}"));
    boots(root).into_iter().find_map(|boot| {
        let evidence = boot.evidence();
        if boot.about.version == version
            && [build.as_str(), ""].contains(&boot.text("build").as_str())
        {
            return Some(cause(&evidence));
        }
        let was_for_it = evidence.end == ordered;
        let found = ShutdownEvidence { end: None, ..evidence };
        was_for_it.then(|| match found == ShutdownEvidence::default() {
            true => "it never reached STATE".to_owned(),
            false => cause(&found),
        })
    })
}

/// A boot that is on the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedBoot {
    /// Which it was.
    pub about: BootInfo,
    folder: PathBuf,
}

impl RecordedBoot {
    /// What was said, up to the kernel's last words.
    pub fn lines(&self) -> Vec<Line> {
        let parts = segments::read(&self.folder);
        let mut lines: Vec<Line> = parts.into_iter().flat_map(|(_, lines)| lines).collect();
        let words = last_words(&self.text("panic"));
        if let Some(first) = words.first() {
            // What both have, the kernel has to the end.
            let known = lines.iter().rposition(|line| line == first);
            lines.truncate(known.unwrap_or(lines.len()));
        }
        lines.extend(words);
        lines
    }

    /// How it ended, in words. Of the boot that goes on this means nothing.
    pub fn cause(&self) -> String {
        cause(&self.evidence())
    }

    /// What tells it.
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

/// The boots that are kept, the newest first.
pub fn boots(root: &Path) -> Vec<RecordedBoot> {
    let mut numbers = numbers(root);
    numbers.sort_unstable_by(|one, other| other.cmp(one));
    let boot = |number| {
        let folder = folder(root, number);
        // Without it, the power was cut while the boot began.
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

/// A dump of the kernel's log has the level of each line in front: `<6>[   12.345678] text`.
fn last_words(panic: &str) -> Vec<Line> {
    let line = |line: &str| Line::parse(line.strip_prefix('<')?.split_once('>')?.1);
    panic.lines().filter_map(line).collect()
}

#[cfg(test)]
mod tests;
