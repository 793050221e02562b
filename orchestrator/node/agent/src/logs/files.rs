//! Navigation through the rotated files of a container log, from oldest to newest.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Device and inode, which identify a file across renames.
pub(super) type FileIdentity = (u64, u64);

/// A file of a log. It is open, so a rotation cannot put another file in its place.
#[derive(Debug)]
pub(super) struct LogFile {
    pub(super) file: File,
    pub(super) identity: FileIdentity,
}

fn identity(metadata: &Metadata) -> FileIdentity {
    (metadata.dev(), metadata.ino())
}

/// Whether the log has a newer file than `held`. Until a rotation has created `<log>`, the newest is `<log>.1`.
pub(super) fn is_replaced(log: &Path, held: FileIdentity) -> io::Result<bool> {
    for path in [log, &rotated_path(log, 1)] {
        match fs::metadata(path) {
            Ok(metadata) => return Ok(identity(&metadata) != held),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

fn rotated_path(log: &Path, age: u32) -> PathBuf {
    let mut path = log.as_os_str().to_owned();
    path.push(format!(".{age}"));
    PathBuf::from(path)
}

/// Opens the log at its start, or `tail` entries before its end. `None` if no file exists.
pub(super) fn begin(log: &Path, tail: Option<u64>) -> io::Result<Option<LogFile>> {
    let parts = open_parts(log)?;
    let Some(mut remaining_lines) = tail else {
        return Ok(parts.into_iter().next_back());
    };
    let mut first_part = None;
    for mut part in parts {
        let (offset, found_lines) = tail_offset(&mut part.file, remaining_lines)?;
        part.file.seek(SeekFrom::Start(offset))?;
        first_part = Some(part);
        remaining_lines = remaining_lines.saturating_sub(found_lines);
        if remaining_lines == 0 {
            break;
        }
    }
    Ok(first_part)
}

/// Returns the log file that comes after the open file `held`, which rotation may have renamed. If the open file was
/// deleted, it counts as older than all remaining files.
pub(super) fn find_next_file(log: &Path, held: FileIdentity) -> io::Result<Option<LogFile>> {
    let newer_parts = open_parts(log)?.into_iter().take_while(|part| part.identity != held);
    Ok(newer_parts.last())
}

/// Opens the files of a log, newest first: `<log>`, `<log>.1` … `<log>.n`. A concurrent rotation moves files in the
/// same direction, so it may show a file twice but does not hide one.
fn open_parts(log: &Path) -> io::Result<Vec<LogFile>> {
    open_distinct(list_paths(log)?)
}

/// Opens the files that exist, each only once.
fn open_distinct(paths: impl IntoIterator<Item = PathBuf>) -> io::Result<Vec<LogFile>> {
    let mut parts: Vec<LogFile> = Vec::new();
    for path in paths {
        let file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let identity = identity(&file.metadata()?);
        if parts.iter().all(|part| part.identity != identity) {
            parts.push(LogFile { file, identity });
        }
    }
    Ok(parts)
}

/// Returns the paths that the files of a log have now or after the next rotation, newest first.
fn list_paths(log: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(folder), Some(name)) = (log.parent(), log.file_name().and_then(|name| name.to_str()))
    else {
        return Ok(Vec::new());
    };
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut ages = BTreeSet::from([1_u32]);
    for entry in entries {
        let file_name = entry?.file_name();
        let suffix = file_name.to_str().and_then(|file| file.strip_prefix(name)?.strip_prefix('.'));
        if let Some(age) = suffix.and_then(|suffix| suffix.parse::<u32>().ok()) {
            ages.extend([age, age.saturating_add(1)]);
        }
    }
    let rotated_paths = ages.into_iter().map(|age| rotated_path(log, age));
    Ok(std::iter::once(log.to_owned()).chain(rotated_paths).collect())
}

/// Returns the offset of the last `count` lines and the number of lines found. Reads the file backwards in chunks.
fn tail_offset(file: &mut File, count: u64) -> io::Result<(u64, u64)> {
    let length = file.metadata()?.len();
    let mut buffer = vec![0; 64 << 10];
    let mut end = length;
    let mut found_lines = 0_u64;
    while end > 0 {
        let size = end.min(64 << 10);
        let start = end.saturating_sub(size);
        file.seek(SeekFrom::Start(start))?;
        let chunk = buffer.get_mut(..usize::try_from(size).unwrap_or(0)).unwrap_or_default();
        file.read_exact(chunk)?;
        for (next_offset, byte) in (start.saturating_add(1)..=end).rev().zip(chunk.iter().rev()) {
            // A trailing newline does not start another line.
            if *byte == b'\n' && next_offset != length {
                found_lines = found_lines.saturating_add(1);
                if found_lines == count {
                    return Ok((next_offset, count));
                }
            }
        }
        end = start;
    }
    // The start of the file is reached. Its first line has no newline before it.
    if count == 0 {
        Ok((length, 0))
    } else {
        Ok((0, found_lines.saturating_add(u64::from(length > 0))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROTATION_STEPS: usize = 4;
    /// The reader lists the directory, and then opens at most five paths.
    const READER_STEPS: usize = 6;

    /// Performs one step of the rotation of a log with three files, in the shim's order.
    fn rotate(log: &Path, step: usize) {
        match step {
            0 => fs::rename(rotated_path(log, 2), rotated_path(log, 3)).unwrap(),
            1 => fs::rename(rotated_path(log, 1), rotated_path(log, 2)).unwrap(),
            2 => fs::rename(log, rotated_path(log, 1)).unwrap(),
            _ => fs::write(log, "d").unwrap(),
        }
    }

    /// Returns the content of the opened files, newest first. `schedule` has, for each step of a rotation, the step of
    /// the reader that it precedes.
    fn read_during_rotation(schedule: &[usize]) -> String {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("0.log");
        fs::write(rotated_path(&log, 2), "a").unwrap();
        fs::write(rotated_path(&log, 1), "b").unwrap();
        fs::write(&log, "c").unwrap();
        let rotate_before = |reader_step: usize| {
            let due = (0..ROTATION_STEPS).filter(|step| schedule[*step] == reader_step);
            due.for_each(|step| rotate(&log, step));
        };
        rotate_before(0);
        let paths = list_paths(&log).unwrap().into_iter().zip(1..);
        let paths = paths.map(|(path, reader_step)| {
            rotate_before(reader_step);
            path
        });
        let parts = open_distinct(paths).unwrap();
        parts.into_iter().map(|part| io::read_to_string(part.file).unwrap()).collect()
    }

    #[test]
    fn no_interleaving_with_a_rotation_hides_or_repeats_a_file() {
        let mut schedules = vec![Vec::new()];
        for _ in 0..ROTATION_STEPS {
            let extend = |schedule: Vec<usize>| {
                let earliest = schedule.last().copied().unwrap_or(0);
                (earliest..=READER_STEPS).map(move |next| [&schedule[..], &[next]].concat())
            };
            schedules = schedules.into_iter().flat_map(extend).collect();
        }
        assert_eq!(schedules.len(), 210);
        for schedule in schedules {
            let content = read_during_rotation(&schedule);
            assert!(content == "cba" || content == "dcba", "{schedule:?}: {content}");
        }
    }

    #[test]
    fn failed_stat_is_an_error_unless_the_log_is_missing() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("0.log");
        assert!(!is_replaced(&log, (0, 0)).unwrap());
        std::os::unix::fs::symlink(&log, &log).unwrap();
        assert!(is_replaced(&log, (0, 0)).is_err());
    }
}
