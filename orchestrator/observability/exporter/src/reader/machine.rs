//! Reads the machine's own log for export. The source is the flight recorder, which keeps the logs of recent boots on
//! disk, so lines that an earlier boot did not send, including a panic, are exported too.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use podium_init::flight_recorder::kmsg::Line as KmsgLine;
use podium_init::flight_recorder::{self, RecordedBoot};
use serde::{Deserialize, Serialize};

use super::{BATCH_BYTES, BATCH_LINES, Batch, Kind, Line, Source};

/// The read position in the machine's persistent boot logs (the flight recorder).
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Checkpoint {
    /// The boot ID; empty before the first line.
    boot: String,
    /// The time of the boot, as a duration since the Unix epoch. Line timestamps are relative to it.
    origin: Duration,
    /// The timestamp of the last line read, and the number of lines with that timestamp.
    at: Duration,
    count: usize,
    /// The files' sizes and modification times when they were last read to the end. Comparing these is much cheaper
    /// than reading the files.
    #[serde(skip)]
    files_at_end: Vec<(u64, Option<SystemTime>)>,
}

impl Checkpoint {
    /// Adds new lines, up to half a batch. Without a checkpoint, starts with the newest boot.
    pub(super) fn read(&mut self, root: &Path, batch: &mut Batch) {
        let files = stat_files(root);
        if files == self.files_at_end {
            return;
        }
        let mut boots = flight_recorder::boots(root);
        boots.retain(|boot| !boot.about.boot.is_empty());
        // Boots are listed newest first. Keep that of the checkpoint and the later ones, and read the oldest first.
        let position =
            boots.iter().position(|boot| boot.about.boot == self.boot || self.boot.is_empty());
        boots.truncate(position.map_or(usize::MAX, |position| position + 1));
        if boots.iter().rev().all(|boot| self.read_boot(boot, batch)) {
            self.files_at_end = files;
        }
    }

    /// Adds the unread lines of one boot's log, up to half a batch, and advances the checkpoint. Returns whether it
    /// reached the end.
    fn read_boot(&mut self, boot: &RecordedBoot, batch: &mut Batch) -> bool {
        if boot.about.boot != self.boot {
            // `origin` is the time of the boot, to which the lines' timestamps are relative.
            // The recorder starts a few seconds after the kernel, but its start time is the best estimate for an
            // unobserved boot.
            let origin = Duration::from_secs(boot.about.began);
            *self = Self { boot: boot.about.boot.clone(), origin, ..Self::default() };
        }
        if self.boot == flight_recorder::current_boot_id()
            && let Some(origin) = current_boot_time()
        {
            self.origin = origin;
        }
        let recorded = boot.lines();
        let next = self.find_first_unread(&recorded);
        let mut end = next;
        while end < recorded.len() && batch.lines < BATCH_LINES / 2 && batch.bytes < BATCH_BYTES / 2
        {
            let (program, line) = self.convert(&recorded[end]);
            batch.add(Source::Machine(program), vec![line]);
            end += 1;
        }
        if let Some(last) = recorded[next..end].last() {
            // Timestamps repeat, so the position is a timestamp and the number of lines read that have it.
            self.at = last.at;
            self.count = recorded[..end].iter().filter(|line| line.at == last.at).count();
        }
        end == recorded.len()
    }

    fn find_first_unread(&self, recorded: &[KmsgLine]) -> usize {
        let Some(last_read) = self.count.checked_sub(1) else { return 0 };
        let mut with_same_time = recorded.iter().enumerate().filter(|(_, line)| line.at == self.at);
        match with_same_time.nth(last_read) {
            Some((index, _)) => index + 1,
            // The checkpointed line has been rotated out.
            None => recorded.iter().position(|line| line.at > self.at).unwrap_or(recorded.len()),
        }
    }

    /// Returns the program that wrote the line, and the line without that prefix.
    fn convert(&self, recorded: &KmsgLine) -> (&'static str, Line) {
        let split_off =
            |program| Some((program, recorded.text.strip_prefix(program)?.strip_prefix(": ")?));
        let (program, text) =
            split_off("init").or_else(|| split_off("node")).unwrap_or(("kernel", &recorded.text));
        let level = if program == "node" { text.split(' ').next() } else { None };
        let kind = match level {
            Some("ERROR") => Kind::Error,
            Some("WARN") => Kind::Warning,
            Some("INFO") => Kind::Info,
            Some("DEBUG" | "TRACE") => Kind::Debug,
            Some(_) | None => Kind::Unknown,
        };
        let time = Timestamp::UNIX_EPOCH.checked_add(self.origin.saturating_add(recorded.at));
        (program, Line { time: time.unwrap_or_default(), kind, text: text.to_owned() })
    }
}

/// Returns the boot time according to the current clock, which may have been adjusted since boot.
fn current_boot_time() -> Option<Duration> {
    let uptime = fs::read_to_string("/proc/uptime").ok()?.split(' ').next()?.parse().ok()?;
    SystemTime::UNIX_EPOCH.elapsed().ok()?.checked_sub(Duration::try_from_secs_f64(uptime).ok()?)
}

fn stat_files(root: &Path) -> Vec<(u64, Option<SystemTime>)> {
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let boots = entries(root).filter(|boot| boot.file_name() != flight_recorder::COPIES);
    let files =
        boots.flat_map(|boot| entries(&boot.path())).filter_map(|file| file.metadata().ok());
    files.map(|file| (file.len(), file.modified().ok())).collect()
}
