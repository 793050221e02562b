//! Flight recorder process and its supervisor. PID 1 determines how the previous boot ended (using pstore), and a child
//! process records the current boot.
//!
//! The child, `init record`, reads the kernel log, to which PID 1 and the node also write, and appends it to STATE; see
//! [`podium_init::flight_recorder`]. It keeps only the capabilities to read that log and to use the reserved blocks of
//! a full STATE. Write errors are not logged, because that would produce more lines to write.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

use podium_init::flight_recorder::kmsg::Reader;
use podium_init::flight_recorder::{self, BOOTS, BootInfo, FOLDER, RecordedBoot, Writer};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::thread::CapabilitySet;

use crate::hardware_wait;
use crate::init::Init;
use crate::release::Release;

/// The argument of `init` that selects [`run`].
pub(crate) const ROLE: &str = "record";
/// Mount point of pstore, which exposes the panic logs saved in firmware.
const PSTORE: &str = "/sys/fs/pstore";

/// Error starting the flight recorder.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecorderError {
    #[error("cannot store logs without STATE")]
    NoState,
    #[error(transparent)]
    Begin(io::Error),
    #[error("cannot record the build ID")]
    BuildId(#[source] io::Error),
    #[error("cannot save the kernel panic log")]
    PanicLog(#[source] io::Error),
}

/// Boot phase: collects evidence about the previous boot and starts the recorder process.
pub(crate) fn start(init: &mut Init) -> Result<String, RecorderError> {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    if !init.state.is_mounted() {
        return Err(RecorderError::NoState);
    }
    if init.recorder.pid().is_some() {
        return Ok("already running".to_owned());
    }
    let root = Path::new(FOLDER);
    let was_reset = init.devices.watchdog.as_ref().is_some_and(|watchdog| watchdog.has_reset);
    let panic_saved =
        drain_pstore(|panic_log| flight_recorder::record_crash(root, panic_log, was_reset));
    init.previous_boot_end = flight_recorder::boots(root).first().map(RecordedBoot::cause);
    // Create the boot's directory here, so that a shutdown reason can be stored even if the child never runs.
    Writer::begin(root, &about(&init.release), BOOTS).map_err(RecorderError::Begin)?;
    init.recorder.start();
    if let Some(build) = init.release.build {
        flight_recorder::record_build(root, build).map_err(RecorderError::BuildId)?;
    }
    panic_saved.map_err(RecorderError::PanicLog)?;
    Ok(match &init.previous_boot_end {
        Some(ended) => format!("the boot before: {ended}"),
        None => "the first boot".to_owned(),
    })
}

fn about(release: &Release) -> BootInfo {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    BootInfo {
        boot: release.boot_id.clone(),
        version: release.version.clone(),
        kernel: release.kernel.clone(),
        began: since_1970.unwrap_or_default().as_secs(),
    }
}

/// Passes the pstore panic logs to `keep`, and deletes them on success because firmware storage is scarce.
fn drain_pstore(keep: impl FnOnce(&str) -> io::Result<()>) -> io::Result<()> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    // Not every machine supports pstore.
    let is_mounted = mount("pstore", PSTORE, "pstore", flags, None).is_ok();
    let (files, dumps) = read_dumps(Path::new(PSTORE));
    let kept = keep(&in_order(dumps));
    if kept.is_ok() {
        for file in files {
            let _ = fs::remove_file(file);
        }
    }
    if is_mounted {
        let _ = unmount(PSTORE, UnmountFlags::empty());
    }
    kept
}

/// One part of a kernel log dump. A panic is stored in several parts, newest first, each with a header such as
/// `Panic#2 Part1`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PstoreDump {
    written: SystemTime,
    /// Sequence number of the dump within its boot.
    number: u32,
    part: u32,
    text: String,
}

impl PstoreDump {
    fn new(written: SystemTime, text: String) -> Self {
        let head = text.lines().next().unwrap_or_default();
        // A dump without a valid header counts as a whole one. The numbers affect only the order in the log.
        let (number, part) = head
            .split_once('#')
            .and_then(|(_, rest)| rest.split_once(" Part"))
            .map_or((0, 1), |(number, part)| {
                (number.parse().unwrap_or(0), part.parse().unwrap_or(1))
            });
        Self { written, number, part, text }
    }
}

fn read_dumps(folder: &Path) -> (Vec<PathBuf>, Vec<PstoreDump>) {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let dumps = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("dmesg-"));
    let read = |entry: fs::DirEntry| {
        let written = entry.metadata().and_then(|file| file.modified()).ok()?;
        let text = String::from_utf8_lossy(&fs::read(entry.path()).ok()?).into_owned();
        Some((entry.path(), PstoreDump::new(written, text)))
    };
    dumps.filter_map(read).unzip()
}

/// Concatenates the dumps in chronological order.
fn in_order(mut dumps: Vec<PstoreDump>) -> String {
    dumps.sort_unstable();
    let panics = dumps.chunk_by(|_, next| next.part > 1);
    panics.flat_map(|parts| parts.iter().rev()).map(|dump| dump.text.as_str()).collect()
}

/// Entry point of the recorder process, which runs until shutdown.
pub(crate) fn run() -> ExitCode {
    let kept = CapabilitySet::SYSLOG | CapabilitySet::SYS_RESOURCE;
    let recorded = crate::spawn::keep_capabilities(kept).and_then(|()| record());
    if let Err(error) = recorded {
        podium_init::stderr::write_last_line(&format!("the flight recorder failed: {error}"));
    }
    ExitCode::FAILURE
}

fn record() -> io::Result<()> {
    let mut writer = Writer::begin(Path::new(FOLDER), &about(&Release::read()), BOOTS)?;
    let mut log = Reader::open()?;
    let last_stored = writer.until();
    loop {
        let line = log.line()?;
        if last_stored.is_none_or(|last_stored| line.at > last_stored) {
            // Ignore the error: space may be available for the next line.
            let _ = writer.line(&line);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn pstore_parts_are_joined_in_chronological_order() {
        let dump = |seconds: u64, text: &str| {
            PstoreDump::new(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds), text.to_owned())
        };
        let dumps = vec![
            dump(29, "Panic#2 Part1\nthe second boot dies\n"),
            dump(11, "Panic#2 Part2\nand then "),
            dump(10, "Oops#1 Part1\nbadly wrong\n"),
            dump(10, "Oops#1 Part2\nsomething is "),
            dump(10, "Panic#2 Part1\nthe first boot dies\n"),
        ];
        let words = [
            "Oops#1 Part2\nsomething is Oops#1 Part1\nbadly wrong\n",
            "Panic#2 Part2\nand then Panic#2 Part1\nthe first boot dies\n",
            "Panic#2 Part1\nthe second boot dies\n",
        ];
        assert_eq!(in_order(dumps), words.concat());
        assert_eq!(in_order(Vec::new()), "");
    }
}
