//! Writing a boot: line by line, in bounded room.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::kmsg::Line;
use super::segments::{self, Segment};
use super::{BootInfo, boots, folder, numbers};

/// Writes what is said in one boot.
#[derive(Debug)]
pub struct Writer {
    folder: PathBuf,
    part: Segment,
    file: File,
    bytes: u64,
    until: Option<Duration>,
}

impl Writer {
    /// Begins a boot, or goes on with it if it is the newest that is kept. Of those before it, the newest stay: `kept` in all.
    ///
    /// # Errors
    /// Nothing can be written there.
    pub fn begin(root: &Path, about: &BootInfo, kept: usize) -> io::Result<Self> {
        let known = boots(root);
        if let Some(newest) = known.first().filter(|newest| newest.about.boot == about.boot) {
            return Self::open(newest.folder.clone());
        }
        for old in known.iter().skip(kept.saturating_sub(1)) {
            // Who can remove nothing can write nothing either, and says so below.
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
        // Behind the last whole line there is what a cut has left.
        let written = fs::read(folder.join(part.name()))?;
        let bytes = written
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| (at as u64).saturating_add(1));
        file.set_len(bytes)?;
        Ok(Self { folder, part, file, bytes, until })
    }

    /// When the last line was said that is kept: who goes on with a boot goes on behind it.
    pub fn until(&self) -> Option<Duration> {
        self.until
    }

    /// Keeps a line.
    ///
    /// # Errors
    /// It could not be written. The next one may be.
    pub fn line(&mut self, line: &Line) -> io::Result<()> {
        let text = format!("{line}\n");
        let bytes = text.len() as u64;
        if self.bytes.saturating_add(bytes) > self.part.room_bytes() {
            let next = self.part.next();
            self.file = append(&self.folder, next)?;
            self.part = next;
            self.file.set_len(0)?;
            self.bytes = 0;
        }
        if let Err(error) = self.file.write_all(text.as_bytes()) {
            // The next line is not to hang on what was written of this one.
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
