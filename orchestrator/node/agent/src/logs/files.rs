//! Navigation through the rotated files of a container log, from oldest to newest.

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Device and inode, which identify a file across renames.
pub(super) type FileIdentity = (u64, u64);

/// A read position in a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogPosition {
    pub(super) path: PathBuf,
    pub(super) offset: u64,
}

pub(super) fn identity(metadata: &Metadata) -> FileIdentity {
    (metadata.dev(), metadata.ino())
}

/// Whether the log path now refers to a different file.
pub(super) fn is_replaced(log: &Path, held: FileIdentity) -> bool {
    fs::metadata(log).is_ok_and(|metadata| identity(&metadata) != held)
}

/// Returns the start of the oldest file, or the position `tail` entries before the end. `None` if no file exists.
pub(super) fn begin(log: &Path, tail: Option<u64>) -> io::Result<Option<LogPosition>> {
    let parts = parts(log)?;
    let Some(mut remaining_lines) = tail else {
        return Ok(parts.into_iter().next().map(|path| LogPosition { path, offset: 0 }));
    };
    let mut start_position = None;
    for path in parts.into_iter().rev() {
        let (offset, found_lines) = tail_offset(&path, remaining_lines)?;
        start_position = Some(LogPosition { path, offset });
        remaining_lines = remaining_lines.saturating_sub(found_lines);
        if remaining_lines == 0 {
            break;
        }
    }
    Ok(start_position)
}

/// Returns the log file that comes after the open file `held`, which rotation may have renamed. If the open file was
/// deleted, it counts as older than all remaining files.
pub(super) fn find_next_file(log: &Path, held: FileIdentity) -> io::Result<Option<PathBuf>> {
    let parts = parts(log)?;
    let mut known = Vec::with_capacity(parts.len());
    for path in parts {
        let Ok(metadata) = fs::metadata(&path) else { continue };
        known.push((identity(&metadata), path));
    }
    let position = known.iter().position(|(identity, _)| *identity == held);
    let next = position.map_or(0, |position| position + 1);
    Ok(known.into_iter().nth(next).map(|(_, path)| path))
}

/// The existing files of a log, oldest first: `<log>.n` … `<log>.1`, `<log>`.
fn parts(log: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(folder), Some(name)) = (log.parent(), log.file_name().and_then(|name| name.to_str()))
    else {
        return Ok(Vec::new());
    };
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut parts = Vec::new();
    for entry in entries {
        let entry = entry?;
        let file = entry.file_name();
        let Some(rest) = file.to_str().and_then(|file| file.strip_prefix(name)) else { continue };
        let age = if rest.is_empty() {
            Some(0)
        } else {
            rest.strip_prefix('.').and_then(|age| age.parse::<u32>().ok())
        };
        if let Some(age) = age {
            parts.push((age, entry.path()));
        }
    }
    parts.sort_by_key(|(age, _)| std::cmp::Reverse(*age));
    Ok(parts.into_iter().map(|(_, path)| path).collect())
}

/// Returns the offset of the last `count` lines and the number of lines found. Reads the file backwards in chunks.
fn tail_offset(path: &Path, count: u64) -> io::Result<(u64, u64)> {
    let mut file = File::open(path)?;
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
