//! Reader for a container log that the shim writes and rotates concurrently: `0.log`, and the older `0.log.1`,
//! `0.log.2` and so on.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::time::Duration;

use podium_agent::{LogEntry, LogOrigin};
use serde::{Deserialize, Serialize};

use super::{BATCH_BYTES, Kind, Line};

/// Partial log entries are joined into lines up to this length.
const LINE_BYTES: usize = 64 * 1024;
/// Time to wait for the rest of a partial line. Some lines, such as a shell prompt, are never completed.
const PARTIAL_LINE_TIMEOUT: Duration = Duration::from_secs(2);
/// The length of a timestamp such as `2026-11-21T10:34:28.123456789Z`.
const TIME_BYTES: usize = 30;

/// The read position in a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    inode: u64,
    /// The timestamp of the file's first entry. Detects reuse of the inode by a later file.
    begins: String,
    offset: u64,
}

/// A container log and its rotated files.
pub(super) struct Log {
    pub(super) path: PathBuf,
    /// The rotation number of the oldest file.
    pub(super) oldest: u8,
    /// True if the log is no longer written to.
    pub(super) is_closed: bool,
}

impl Log {
    /// Returns the lines after a checkpoint and the new checkpoint, or `None` if there is no new data.
    pub(super) fn read(
        &self,
        checkpoint: Option<&Checkpoint>,
        max_lines: usize,
    ) -> io::Result<Option<(Checkpoint, Vec<Line>)>> {
        if let (Some(checkpoint), Ok(metadata)) = (checkpoint, self.path.metadata())
            && (metadata.ino(), metadata.len()) == (checkpoint.inode, checkpoint.offset)
        {
            return Ok(None);
        }
        let mut files = self.open_files()?;
        // If the checkpoint's file is gone, it was older than all remaining files.
        if let Some(checkpoint) = checkpoint
            && let Some(index) =
                files.iter().position(|(_, start)| start.is_in_same_file(checkpoint))
        {
            files.truncate(index + 1);
            files[index].1.offset = checkpoint.offset;
        }
        // Read from the oldest file that has unread data.
        while let Some((file, mut checkpoint)) = files.pop() {
            let stat = file.metadata()?;
            let unread_bytes = stat.len().saturating_sub(checkpoint.offset);
            let mut text = vec![0; unread_bytes.min(BATCH_BYTES as u64) as usize];
            file.read_exact_at(&mut text, checkpoint.offset)?;
            let is_recently_written =
                stat.modified()?.elapsed().is_ok_and(|age| age < PARTIAL_LINE_TIMEOUT);
            let has_more_bytes = (text.len() as u64) < unread_bytes;
            // The rest of a partial line may follow in this file, or may still be written to the newest one.
            let may_continue =
                has_more_bytes || (files.is_empty() && is_recently_written && !self.is_closed);
            let (lines, consumed) = parse_lines(&text, max_lines, may_continue);
            // No valid entry is this long; skip the garbage left by a power failure.
            let consumed = if consumed == 0 && has_more_bytes { text.len() } else { consumed };
            if consumed > 0 {
                checkpoint.offset = checkpoint.offset.saturating_add(consumed as u64);
                return Ok(Some((checkpoint, lines)));
            }
        }
        Ok(None)
    }

    /// Opens the non-empty files, newest first, each with a checkpoint at its start. This follows the direction of
    /// rotation, so a file may be seen twice but is never missed.
    fn open_files(&self) -> io::Result<Vec<(File, Checkpoint)>> {
        let mut files: Vec<(File, Checkpoint)> = Vec::new();
        for age in 0..=self.oldest.saturating_add(1) {
            let extension = if age == 0 { "log".to_owned() } else { format!("log.{age}") };
            let file = match File::open(self.path.with_extension(extension)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            let inode = file.metadata()?.ino();
            let mut time = [0; TIME_BYTES];
            let is_known = files.iter().any(|(_, start)| start.inode == inode);
            if file.read_at(&mut time, 0)? == TIME_BYTES && !is_known {
                let begins = String::from_utf8_lossy(&time).into_owned();
                files.push((file, Checkpoint { inode, begins, offset: 0 }));
            }
        }
        Ok(files)
    }
}

impl Checkpoint {
    fn is_in_same_file(&self, other: &Self) -> bool {
        self.inode == other.inode && self.begins == other.begins
    }
}

/// A line that is being assembled from partial entries.
struct PartialLine<'a> {
    first: LogEntry<'a>,
    text: Vec<u8>,
}

impl PartialLine<'_> {
    fn finish(self) -> Line {
        let Self { first, text } = self;
        Line {
            // A line with a damaged timestamp is still worth sending.
            time: first.time.parse().unwrap_or_default(),
            kind: if first.origin == LogOrigin::Stdout { Kind::Stdout } else { Kind::Stderr },
            text: String::from_utf8_lossy(text.strip_suffix(b"\r").unwrap_or(&text)).into_owned(),
        }
    }
}

/// Parses container log entries into up to about `max_lines` lines, and returns them with the number of bytes consumed.
/// Partial entries of one stream are joined. If `may_continue` is set, a trailing partial line is left for later.
fn parse_lines(text: &[u8], max_lines: usize, may_continue: bool) -> (Vec<Line>, usize) {
    let mut lines = Vec::new();
    let mut partial: Option<PartialLine<'_>> = None;
    // `consumed` lags behind `scanned` by the entries of the partial line.
    let (mut consumed, mut scanned) = (0, 0);
    for raw in text.split_inclusive(|byte| *byte == b'\n').filter(|raw| raw.ends_with(b"\n")) {
        if let Some(entry) = LogEntry::parse(raw) {
            // An entry of the other stream (stdout or stderr) ends a partial line.
            if let Some(interrupted) = partial.take_if(|line| line.first.origin != entry.origin) {
                lines.push(interrupted.finish());
                consumed = scanned;
            }
            if lines.len() >= max_lines {
                break;
            }
            partial
                .get_or_insert(PartialLine { first: entry, text: Vec::new() })
                .text
                .extend_from_slice(entry.text);
            // Measure raw entries rather than their text, since a line may arrive one character per entry.
            let is_long = scanned + raw.len() - consumed >= LINE_BYTES;
            if !entry.partial || is_long {
                lines.extend(partial.take().map(PartialLine::finish));
            }
        }
        scanned += raw.len();
        if partial.is_none() {
            consumed = scanned;
        }
    }
    if !may_continue && let Some(rest) = partial {
        lines.push(rest.finish());
        consumed = scanned;
    }
    (lines, consumed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(all: &[&str]) -> Vec<u8> {
        all.iter()
            .flat_map(|it| format!("2026-11-21T10:00:00.000000000Z {it}\n").into_bytes())
            .collect()
    }

    fn texts(lines: Vec<Line>) -> Vec<String> {
        lines.into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn partial_entries_are_joined_and_incomplete_line_is_deferred() {
        let whole = entries(&["stdout P a", "stdout F b", "stdout P c", "stderr F d", "torn"]);
        let text = [whole.clone(), entries(&["stdout P e"]), b"2026-".to_vec()].concat();
        let read = |most, goes_on| {
            let (lines, used) = parse_lines(&text, most, goes_on);
            (texts(lines).join(" "), used)
        };
        assert_eq!(read(9, true), ("ab c d".to_owned(), whole.len()));
        assert_eq!(read(9, false), ("ab c d e".to_owned(), text.len() - 5));
        assert_eq!(read(2, true), ("ab c".to_owned(), 3 * entries(&["stdout P a"]).len()));
    }

    #[test]
    fn unterminated_line_does_not_stall_reader() {
        let text = entries(&["stdout P x"; 3000]);
        let (lines, used) = parse_lines(&text, 9, true);
        assert!(used >= LINE_BYTES, "{used}");
        assert_eq!(texts(lines).concat().len(), used / (text.len() / 3000));
    }

    #[test]
    fn checkpoint_detects_inode_reuse() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = Log { path: folder.path().join("0.log"), oldest: 0, is_closed: true };
        std::fs::write(&log.path, entries(&["stdout F a"])).expect("a log");
        let (checkpoint, _) = log.read(None, 9).expect("read").expect("a line");
        assert!(log.read(Some(&checkpoint), 9).expect("read").is_none());
        let later = String::from_utf8(entries(&["stdout F b", "stdout F c"])).expect("text");
        std::fs::write(&log.path, later.replace("T10", "T11")).expect("the same file");
        let (_, lines) = log.read(Some(&checkpoint), 9).expect("read").expect("lines");
        assert_eq!(texts(lines), ["b", "c"]);
    }
}
