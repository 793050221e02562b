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
    part: Segment,
    file: File,
    bytes: u64,
    until: Option<Duration>,
}

impl Writer {
    /// Starts a boot's log, or resumes it if it is the newest on disk. Deletes the oldest boots so that `kept` remain
    /// in total.
    pub fn begin(root: &Path, about: &BootInfo, kept: usize) -> io::Result<Self> {
        let recorded = boots(root);
        if let Some(newest) = recorded.first().filter(|newest| newest.about.boot == about.boot) {
            return Self::open(newest.folder.clone());
        }
        for old in recorded.iter().skip(kept.saturating_sub(1)) {
            // If removal fails, the writes below fail too and report the error.
            let _ = fs::remove_dir_all(&old.folder);
        }
        let last = numbers(root).into_iter().max();
        let folder = folder(root, last.map_or(0, |last| last.saturating_add(1)));
        fs::create_dir_all(&folder)?;
        fs::write(folder.join("about"), about.to_text())?;
        Self::open(folder)
    }

    fn open(folder: PathBuf) -> io::Result<Self> {
        let parts = segments::read(&folder);
        let part = parts.last().map_or(Segment::Begin, |(part, _)| *part);
        let last = parts.iter().rev().find_map(|(_, lines)| lines.last());
        let until = last.map(|line| line.at);
        let file = append(&folder, part)?;
        // Truncate any partial line left by a torn write.
        let written = fs::read(folder.join(part.name()))?;
        let bytes = written
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| (at as u64).saturating_add(1));
        file.set_len(bytes)?;
        Ok(Self { folder, part, file, bytes, until })
    }

    /// Timestamp of the last stored line, after which a resumed log continues.
    pub fn until(&self) -> Option<Duration> {
        self.until
    }

    /// Appends a line. The writer remains usable after an error.
    pub fn line(&mut self, line: &Line) -> io::Result<()> {
        let text = format!("{line}\n");
        let bytes = text.len() as u64;
        if self.bytes.saturating_add(bytes) > self.part.capacity_bytes() {
            let next = self.part.next();
            self.file = append(&self.folder, next)?;
            self.part = next;
            self.file.set_len(0)?;
            self.bytes = 0;
        }
        if let Err(error) = self.file.write_all(text.as_bytes()) {
            // Remove the partial line, so that the next line is not appended to it.
            let _ = self.file.set_len(self.bytes);
            return Err(error);
        }
        self.bytes = self.bytes.saturating_add(bytes);
        self.until = Some(line.at);
        Ok(())
    }
}

fn append(folder: &Path, part: Segment) -> io::Result<File> {
    File::options().append(true).create(true).open(folder.join(part.name()))
}
