//! Flight recorder writer: appends a boot's log lines within a fixed disk budget.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::kmsg::Line;
use super::segments::{self, Segment};
use super::{BootInfo, boots, folder, numbers};

/// Writes the log of one boot.
#[derive(Debug)]
pub struct Writer {
    folder: PathBuf,
    segment: Segment,
    file: File,
    segment_bytes: u64,
    last_line_at: Option<Duration>,
}

impl Writer {
    /// Starts a boot's log, or resumes it if it is the newest on disk. Deletes the oldest boots so that `kept` remain
    /// in total.
    pub fn begin(root: &Path, boot_info: &BootInfo, kept: usize) -> io::Result<Self> {
        let recorded = boots(root);
        if let Some(newest) = recorded.first().filter(|newest| newest.about.boot == boot_info.boot)
        {
            return Self::open(newest.folder.clone());
        }
        for old in recorded.iter().skip(kept.saturating_sub(1)) {
            // If removal fails, the writes below fail too and report the error.
            let _ = fs::remove_dir_all(&old.folder);
        }
        let last_number = numbers(root).into_iter().max();
        let folder =
            folder(root, last_number.map_or(0, |last_number| last_number.saturating_add(1)));
        fs::create_dir_all(&folder)?;
        fs::write(folder.join("about"), boot_info.to_text())?;
        Self::open(folder)
    }

    /// Opens a boot's directory, to append after the last complete line of its newest segment.
    fn open(folder: PathBuf) -> io::Result<Self> {
        let segments = segments::read(&folder);
        let segment = segments.last().map_or(Segment::Begin, |(segment, _)| *segment);
        let last_line = segments.iter().rev().find_map(|(_, lines)| lines.last());
        let last_line_at = last_line.map(|line| line.at);
        let file = append(&folder, segment)?;
        // Truncate any partial line left by a torn write.
        let written = fs::read(folder.join(segment.name()))?;
        let segment_bytes = written
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| (at as u64).saturating_add(1));
        file.set_len(segment_bytes)?;
        Ok(Self { folder, segment, file, segment_bytes, last_line_at })
    }

    /// Timestamp of the last stored line, after which a resumed log continues.
    pub fn until(&self) -> Option<Duration> {
        self.last_line_at
    }

    /// Appends a line, moving on to the next segment file if the current one is full. The writer remains usable after
    /// an error.
    pub fn line(&mut self, line: &Line) -> io::Result<()> {
        let text = format!("{line}\n");
        let bytes = text.len() as u64;
        if self.segment_bytes.saturating_add(bytes) > self.segment.capacity_bytes() {
            let next = self.segment.next();
            self.file = append(&self.folder, next)?;
            self.segment = next;
            self.file.set_len(0)?;
            self.segment_bytes = 0;
        }
        if let Err(error) = self.file.write_all(text.as_bytes()) {
            // Remove the partial line, so that the next line is not appended to it.
            let _ = self.file.set_len(self.segment_bytes);
            return Err(error);
        }
        self.segment_bytes = self.segment_bytes.saturating_add(bytes);
        self.last_line_at = Some(line.at);
        Ok(())
    }
}

fn append(folder: &Path, segment: Segment) -> io::Result<File> {
    File::options().append(true).create(true).open(folder.join(segment.name()))
}
