//! Container logs in the CRI format: `<time> <stream> <tag> <text>\n`, with the tag `F` for a full line and `P` for a
//! partial one. Joining a stream's texts, with a newline after each `F`, reproduces the output exactly.
//!
//! As with containerd, a partial line waits for its newline, until it fills an entry or the stream ends. The other
//! stream thus never lands inside a line.
//!
//! A write error never stops the container. The output is counted and dropped, and the file is truncated to its last
//! complete entry. The next successful write starts with a line that reports the loss and its cause.

mod entry;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use podium_shim_protocol::{LogLimits, WallTime};

pub(crate) use entry::Stream;

/// The buffer capacity kept between writes. Output with very short lines temporarily needs more.
const ENTRIES_BYTES_KEPT: usize = 64 << 10;

/// One container attempt's log.
#[derive(Debug)]
pub(crate) struct Log {
    path: PathBuf,
    limits: LogLimits,
    /// The open log file. `None` until opening it succeeds.
    file: Option<File>,
    size: u64,
    lost: DroppedOutput,
    entries: Vec<u8>,
    /// The output after the last newline, indexed by [`Stream`].
    partial_lines: [Vec<u8>; 2],
}

/// Output that could not be written.
#[derive(Debug, Default)]
struct DroppedOutput {
    /// The number of bytes dropped since the container was created.
    total_bytes: u64,
    /// The size in bytes and the cause of dropped output that has not yet been noted in the log.
    unreported: Option<(u64, String)>,
}

impl Log {
    /// Opens the log at `path`. If it cannot be created now, the first write tries again.
    pub(crate) fn open(path: PathBuf, limits: LogLimits) -> Self {
        let mut log = Self {
            path,
            limits,
            file: None,
            size: 0,
            lost: DroppedOutput::default(),
            entries: Vec::new(),
            partial_lines: Default::default(),
        };
        // The next write retries and counts a failure.
        let _ = log.ensure_open();
        log
    }

    /// Bytes of output lost since the container was created.
    pub(crate) fn lost_bytes(&self) -> u64 {
        self.lost.total_bytes
    }

    /// Logs output that the container wrote to `stream`.
    pub(crate) fn write(&mut self, stream: Stream, bytes: &[u8], now: WallTime) {
        let mut output = std::mem::take(&mut self.partial_lines[stream as usize]);
        output.extend_from_slice(bytes);
        let partial_bytes = output.rsplit(|byte| *byte == b'\n').next().map_or(0, <[u8]>::len);
        self.partial_lines[stream as usize] =
            output.split_off(output.len() - partial_bytes % entry::PIECE_BYTES);
        self.write_entries(stream, &output, now);
    }

    /// Logs the partial line of a stream that has ended.
    pub(crate) fn finish(&mut self, stream: Stream, now: WallTime) {
        let partial_line = std::mem::take(&mut self.partial_lines[stream as usize]);
        self.write_entries(stream, &partial_line, now);
    }

    /// Writes `bytes` as log entries, after a notice about earlier lost output if one is due. Counts what cannot be
    /// written.
    fn write_entries(&mut self, stream: Stream, bytes: &[u8], now: WallTime) {
        if bytes.is_empty() {
            return;
        }
        let mut entries = std::mem::take(&mut self.entries);
        entries.clear();
        let mut notice_bytes = 0;
        if let Some((count, reason)) = &self.lost.unreported {
            let notice = format!("podium: {count} bytes of output are missing here: {reason}\n");
            entry::append(&mut entries, Stream::Stderr, notice.as_bytes(), now);
            notice_bytes = entries.len();
        }
        entry::append(&mut entries, stream, bytes, now);
        let (written, result) = self.put(&entries);
        if written >= notice_bytes {
            self.lost.unreported = None;
        }
        if let Err(error) = result {
            let rest = entries.get(written.max(notice_bytes)..).unwrap_or_default();
            self.record_loss(entry::text_bytes(rest), &error);
        }
        // Reuse the buffer for the next call, unless it has grown large.
        if entries.capacity() <= ENTRIES_BYTES_KEPT {
            self.entries = entries;
        }
    }

    fn record_loss(&mut self, count: u64, error: &io::Error) {
        self.lost.total_bytes += count;
        let earlier = self.lost.unreported.take().map_or(0, |(count, _)| count);
        self.lost.unreported = Some((earlier + count, error.to_string()));
    }

    /// Writes log entries, rotating the file only between entries. Returns how many bytes of `entries` were written.
    fn put(&mut self, entries: &[u8]) -> (usize, io::Result<()>) {
        let mut rest = entries;
        while !rest.is_empty() {
            let part = rest.get(..self.count_fitting_bytes(rest)).unwrap_or(rest);
            let result = if part.is_empty() { self.rotate() } else { self.append(part) };
            if let Err(error) = result {
                return (entries.len() - rest.len(), Err(error));
            }
            rest = rest.get(part.len()..).unwrap_or_default();
        }
        (entries.len(), Ok(()))
    }

    /// Returns the length in bytes of the leading complete entries that fit into the current file. An entry larger than
    /// the size limit goes into an empty file.
    fn count_fitting_bytes(&self, entries: &[u8]) -> usize {
        let room =
            usize::try_from(self.limits.file_bytes.saturating_sub(self.size)).unwrap_or(usize::MAX);
        if entries.len() <= room {
            return entries.len();
        }
        let last_end =
            |window: &[u8]| window.iter().rposition(|byte| *byte == b'\n').map(|end| end + 1);
        match entries.get(..room).and_then(last_end) {
            Some(end) => end,
            None if self.size > 0 => 0,
            None => {
                entries.iter().position(|byte| *byte == b'\n').map_or(entries.len(), |end| end + 1)
            }
        }
    }

    fn append(&mut self, part: &[u8]) -> io::Result<()> {
        self.ensure_open()?;
        let Some(file) = &mut self.file else { return Err(io::ErrorKind::NotFound.into()) };
        if let Err(error) = file.write_all(part) {
            // Remove a partly written entry. If that fails too, the next open continues after it.
            let _ = file.set_len(self.size);
            self.file = None;
            return Err(error);
        }
        self.size += part.len() as u64;
        Ok(())
    }

    fn ensure_open(&mut self) -> io::Result<()> {
        if self.file.is_some() {
            return Ok(());
        }
        if let Some(folder) = self.path.parent() {
            fs::create_dir_all(folder)?;
        }
        let file = OpenOptions::new().append(true).create(true).open(&self.path)?;
        self.size = file.metadata()?.len();
        self.file = Some(file);
        Ok(())
    }

    /// Rotates the files, and drops the oldest beyond the limit.
    fn rotate(&mut self) -> io::Result<()> {
        self.file = None;
        let kept = self.limits.files.max(1) - 1;
        if kept == 0 {
            fs::remove_file(&self.path)?;
        }
        for number in (0..kept).rev() {
            // Number 0 is the current file, which must exist. Older files may be missing.
            match fs::rename(numbered(&self.path, number), numbered(&self.path, number + 1)) {
                Err(error) if number == 0 || error.kind() != io::ErrorKind::NotFound => {
                    return Err(error);
                }
                _ => {}
            }
        }
        self.size = 0;
        self.ensure_open()
    }
}

/// The name of the file that was rotated `number` times.
fn numbered(path: &Path, number: u32) -> PathBuf {
    if number == 0 {
        return path.to_owned();
    }
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallTime = WallTime { seconds: 0, nanoseconds: 0 };

    fn limits(file_bytes: u64, files: u32) -> LogLimits {
        LogLimits { file_bytes, files }
    }

    #[test]
    fn rotation_keeps_the_file_limit_without_gaps() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web/0.log");
        let mut log = Log::open(path.clone(), limits(200, 3));
        for number in 0..20 {
            log.write(Stream::Stdout, format!("line {number:02}\n").as_bytes(), NOW);
        }
        let mut names: Vec<String> = fs::read_dir(folder.path().join("web"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(names, ["0.log", "0.log.1", "0.log.2"]);
        let all: String = (0..3)
            .rev()
            .map(|number| fs::read_to_string(numbered(&path, number)).unwrap())
            .collect();
        let numbers: Vec<&str> = all.lines().map(|line| line.rsplit(' ').next().unwrap()).collect();
        let first: usize = numbers[0].parse().unwrap();
        let expected: Vec<String> = (first..20).map(|number| format!("{number:02}")).collect();
        assert_eq!(numbers, expected);
        for number in 0..3 {
            assert!(fs::metadata(numbered(&path, number)).unwrap().len() <= 200);
        }
    }

    #[test]
    fn log_limited_to_one_file_starts_a_new_file_when_full() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("0.log");
        let mut log = Log::open(path.clone(), limits(60, 1));
        log.write(Stream::Stdout, b"first\n", NOW);
        log.write(Stream::Stdout, b"second\n", NOW);
        assert!(fs::read_to_string(&path).unwrap().ends_with("second\n"));
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn full_disk_drops_entries_and_logs_the_loss() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("0.log");
        // A file-size limit would kill the test; a device that is always full does the same to write(2).
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        let mut log = Log::open(path.clone(), LogLimits::default());
        log.write(Stream::Stdout, b"lost one\n", NOW);
        log.write(Stream::Stdout, b"lost two\n", NOW);
        assert_eq!(log.lost_bytes(), 18);
        fs::remove_file(&path).unwrap();
        log.write(Stream::Stdout, b"kept\n", NOW);
        let text = fs::read_to_string(&path).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 2, "{text}");
        assert!(
            lines[0]
                .contains(" stderr F podium: 18 bytes of output are missing here: No space left"),
            "{text}"
        );
        assert!(lines[1].ends_with(" stdout F kept"), "{text}");
        assert_eq!(log.lost_bytes(), 18);
    }

    #[test]
    fn partial_line_waits_for_its_end() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("0.log");
        let mut log = Log::open(path.clone(), LogLimits::default());
        log.write(Stream::Stdout, b"one", NOW);
        log.write(Stream::Stderr, b"other\n", NOW);
        log.write(Stream::Stdout, b" line\nrest", NOW);
        log.finish(Stream::Stdout, NOW);
        let text = fs::read_to_string(&path).unwrap();
        let entries: Vec<_> = text.lines().map(|line| line.split_once(' ').unwrap().1).collect();
        assert_eq!(entries, ["stderr F other", "stdout F one line", "stdout P rest"]);
    }
}
