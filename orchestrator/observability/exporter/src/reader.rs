//! What one receiver has not got yet, in batches. Everything here blocks.

mod machine;
mod pods;
mod rotated_log;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::Exporter;

/// A batch is full with so much text, as JSON spells it. No more is read of a log at once.
const BATCH_BYTES: usize = 128 * 1024;
const BATCH_LINES: usize = 2000;
/// It is full too when it takes so much as OTLP. The last read may add six times [`BATCH_BYTES`]: that stays below the MiB that proxies
/// take by default.
const BODY_BYTES: usize = 224 * 1024;
/// What OTLP puts around a line, and around a source, at most.
const AROUND_LINE: usize = 144;
const AROUND_SOURCE: usize = 4096;

/// Lines, by who has said them.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) sources: Vec<(Source, Vec<Line>)>,
    bytes: usize,
    lines: usize,
}

#[derive(PartialEq, Eq)]
pub(crate) enum Source {
    /// `kernel`, `init` or `node`.
    Machine(&'static str),
    Container(Container),
}

/// One attempt of one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Container {
    pub(crate) namespace: String,
    pub(crate) pod: String,
    pub(crate) uid: String,
    pub(crate) name: String,
    pub(crate) attempt: u32,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) time: Timestamp,
    pub(crate) kind: Kind,
    pub(crate) text: String,
}

/// Of a container it is known where it wrote, of the node how it meant it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Stdout,
    Stderr,
    Error,
    Warning,
    Info,
    Debug,
    Unknown,
}

/// How far a receiver has got. Later versions read it: fields are only added.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Checkpoints {
    pods: pods::PodCheckpoints,
    machine: machine::Checkpoint,
}

/// See the module.
pub(crate) struct Reader {
    shipper: Arc<Exporter>,
    file: PathBuf,
    excluded: BTreeSet<String>,
    marks: Checkpoints,
    has_moved: bool,
}

impl Batch {
    pub(crate) fn count(&self) -> usize {
        self.lines
    }

    /// If so, there may be more at once.
    pub(crate) fn is_full(&self) -> bool {
        let body = self.bytes + self.lines * AROUND_LINE + self.sources.len() * AROUND_SOURCE;
        self.bytes >= BATCH_BYTES || self.lines >= BATCH_LINES || body >= BODY_BYTES
    }

    fn add(&mut self, source: Source, lines: Vec<Line>) {
        self.lines += lines.len();
        self.bytes += lines.iter().map(|line| escaped_bytes(&line.text)).sum::<usize>();
        match self.sources.iter_mut().find(|(known, _)| *known == source) {
            Some((_, known)) => known.extend(lines),
            None if lines.is_empty() => {}
            None => self.sources.push((source, lines)),
        }
    }
}

/// What a text takes in JSON.
fn escaped_bytes(text: &str) -> usize {
    let each = text.bytes().map(|byte| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        _ if byte < b' ' => 6,
        _ => 1,
    });
    each.sum()
}

impl Reader {
    /// Goes on where the receiver of this name was. Without bookmarks that can be read, it begins with all that is there.
    pub(crate) fn open(shipper: Arc<Exporter>, name: &str, excluded: BTreeSet<String>) -> Self {
        let file = shipper.folders.bookmarks.join(name).with_extension("json");
        let marks = fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { shipper, file, excluded, marks: marks.unwrap_or_default(), has_moved: false }
    }

    pub(crate) fn shipper(&self) -> &Exporter {
        &self.shipper
    }

    /// The next batch; it may be empty. The one before has to be done with.
    pub(crate) fn read(&mut self) -> Batch {
        let (mut batch, folders) = (Batch::default(), &self.shipper.folders);
        self.marks.machine.read(&folders.recorder, &mut batch);
        match self.marks.pods.read(folders, &self.excluded, &mut batch) {
            Ok(has_moved) => self.has_moved |= has_moved,
            Err(error) => tracing::debug!(%error, "the logs of pods cannot be looked through"),
        }
        self.has_moved |= batch.count() > 0;
        batch
    }

    /// Whether there is something to save.
    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved
    }

    /// Writes the bookmarks, without waiting for the disk. On one that is full they stay behind, and sending goes on.
    pub(crate) fn save(mut self) -> Self {
        let write = || -> io::Result<()> {
            let new = self.file.with_extension("new");
            fs::create_dir_all(&self.shipper.folders.bookmarks)?;
            fs::write(&new, serde_json::to_vec(&self.marks)?)?;
            fs::rename(&new, &self.file)
        };
        self.has_moved = write().is_err();
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_fills_a_batch_as_json_spells_it() {
        let all: String = ('\0'..='é').collect();
        assert_eq!(escaped_bytes(&all) + 2, serde_json::to_string(&all).expect("JSON").len());
        let (mut batch, text) = (Batch::default(), "\u{1}".repeat(BATCH_BYTES / 5));
        let line = Line { time: Timestamp::UNIX_EPOCH, kind: Kind::Unknown, text };
        batch.add(Source::Machine("kernel"), vec![line]);
        assert!(batch.is_full());
    }

    #[test]
    fn exporter_bookmarks_format_matches_its_fixtures() {
        podium_formats::Format::new("exporter-bookmarks", 1)
            .json::<Checkpoints>("bookmarks")
            .check();
    }
}
