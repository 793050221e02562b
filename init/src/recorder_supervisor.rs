//! The flight recorder in this program: PID 1 finds out how the boot before this one ended, and a child writes this one down.
//!
//! The child is this program as `init record`. It reads the kernel's log, in which PID 1 and the node speak too, and appends it to
//! STATE; see [`podium_init::flight_recorder`]. It has the capability to read that log, and the one to use the room that is reserved on a
//! full STATE, and no other. What it cannot write is lost: to say so would be one more line to write.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, SystemTime};

use podium_init::flight_recorder::kmsg::Reader;
use podium_init::flight_recorder::{self, BOOTS, BootInfo, FOLDER, RecordedBoot, Writer};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::thread::CapabilitySet;

use crate::hardware_wait;
use crate::init::Init;
use crate::release::Release;
use crate::supervisor::{Event, Supervisor};

/// Where the kernel shows what firmware has kept of its panics.
const PSTORE: &str = "/sys/fs/pstore";

/// Keeps the child running.
#[derive(Debug)]
pub(crate) struct RecorderSupervisor {
    supervisor: Supervisor,
}

impl RecorderSupervisor {
    /// A child that is not wanted yet.
    pub(crate) fn new() -> Self {
        Self { supervisor: Supervisor::new() }
    }

    /// Does not start the child again once it has ended.
    pub(crate) fn stop(&mut self) {
        self.step(Event::Stop);
    }

    /// Its process is gone.
    pub(crate) fn exited(&mut self, pid: u32) {
        self.step(Event::Exited(pid));
    }

    /// Starts the child again if that is due.
    pub(crate) fn tick(&mut self) {
        self.step(Event::Tick);
    }

    /// The process, while there is one.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.supervisor.pid()
    }

    /// When to come back with [`RecorderSupervisor::tick`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        self.supervisor.next_wake()
    }

    fn step(&mut self, event: Event) {
        self.supervisor.drive(event, "the recorder", || {
            let mut command = Command::new("/init");
            command.arg("record").env_clear().stdin(Stdio::null());
            Ok(crate::spawn::spawn(&mut command)?.id())
        });
    }
}

/// The phase of the boot: takes what is known of the boot before this one, and starts the child.
pub(crate) fn start(init: &mut Init) -> Result<String, String> {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    if !init.state.is_mounted() {
        return Err("without STATE nothing that is said can be kept".to_owned());
    }
    if init.recorder.pid().is_some() {
        return Ok("goes on".to_owned());
    }
    let root = Path::new(FOLDER);
    let was_reset = init.devices.watchdog.as_ref().is_some_and(|watchdog| watchdog.has_reset);
    let found = move_last_words(|words| flight_recorder::note_found(root, words, was_reset));
    init.ended = flight_recorder::boots(root).first().map(RecordedBoot::cause);
    // The child goes on with it. So there is a place for the end even if the child never comes to anything.
    Writer::begin(root, &about(&init.release), BOOTS).map_err(|error| error.to_string())?;
    init.recorder.step(Event::Start);
    if let Some(build) = init.release.build {
        flight_recorder::note_build(root, build)
            .map_err(|error| format!("cannot record the build ID: {error}"))?;
    }
    found.map_err(|error| format!("a panic's last words are not kept: {error}"))?;
    Ok(match &init.ended {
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

/// Hands on what firmware has kept of panics, and deletes it there when that is done: there is little room.
fn move_last_words(keep: impl FnOnce(&str) -> io::Result<()>) -> io::Result<()> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    // Not every machine has such a place.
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

/// A piece of the kernel's log. A panic is kept in several, the last one first, each with a line in front: `Panic#2 Part1`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PstoreDump {
    written: SystemTime,
    /// Of its boot.
    number: u32,
    part: u32,
    text: String,
}

impl PstoreDump {
    fn new(written: SystemTime, text: String) -> Self {
        let head = text.lines().next().unwrap_or_default();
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
    let ours = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("dmesg-"));
    let read = |entry: fs::DirEntry| {
        let written = entry.metadata().and_then(|file| file.modified()).ok()?;
        let text = String::from_utf8_lossy(&fs::read(entry.path()).ok()?).into_owned();
        Some((entry.path(), PstoreDump::new(written, text)))
    };
    ours.filter_map(read).unzip()
}

/// All of it as it was said.
fn in_order(mut dumps: Vec<PstoreDump>) -> String {
    dumps.sort_unstable();
    let panics = dumps.chunk_by(|_, next| next.part > 1);
    panics.flat_map(|parts| parts.iter().rev()).map(|dump| dump.text.as_str()).collect()
}

/// The child's own story: it ends with the machine.
pub(crate) fn run() -> ExitCode {
    let kept = CapabilitySet::SYSLOG | CapabilitySet::SYS_RESOURCE;
    let recorded = crate::spawn::keep_capabilities(kept).and_then(|()| record());
    if let Err(error) = recorded {
        podium_init::stderr::write_last_line(&format!("the recorder ends: {error}"));
    }
    ExitCode::FAILURE
}

fn record() -> io::Result<()> {
    let mut writer = Writer::begin(Path::new(FOLDER), &about(&Release::read()), BOOTS)?;
    let mut log = Reader::open()?;
    let kept = writer.until();
    loop {
        let line = log.line()?;
        if kept.is_none_or(|kept| line.at > kept) {
            // There may be room for the next one.
            let _ = writer.line(&line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_of_panics_are_put_together_as_they_were_said() {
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
