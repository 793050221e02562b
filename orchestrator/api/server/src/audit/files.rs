//! File backend of the audit log, with log rotation. Writes one event per line to sequentially numbered files (`7.log`)
//! and deletes the oldest.
//!
//! No state is kept between batches, so a crash needs no recovery. Files are not fsynced, because that would delay the
//! store's log on the same disk.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use podium_tasks::spawn_blocking;
use tokio::io::{AsyncReadExt as _, Take};

/// Read chunk size.
const CHUNK_BYTES: usize = 32 * 1024;

/// Log retention limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RetentionLimits {
    /// Maximum file size, unless a single batch is larger.
    pub(super) file_bytes: u64,
    /// Number of rotated files to keep.
    pub(super) backups: u64,
}

/// Streams all events currently in the directory, oldest first. A missing directory yields none.
pub async fn read(directory: PathBuf) -> io::Result<BoxStream<'static, io::Result<Bytes>>> {
    let files = spawn_blocking(move || open_all(&directory)).await??;
    let read_chunks = |(file, bytes): (File, u64)| {
        stream::try_unfold(tokio::fs::File::from_std(file).take(bytes), next_chunk)
    };
    Ok(stream::iter(files).map(read_chunks).map(Ok::<_, io::Error>).try_flatten().boxed())
}

/// Appends either all of the lines or none.
pub(super) fn append(
    directory: &Path,
    retention: RetentionLimits,
    lines: &[Bytes],
) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let mut text = lines.join(&b'\n');
    text.push(b'\n');
    let numbers = list_file_numbers(directory)?;
    let mut number = numbers.last().copied().unwrap_or(1);
    let (mut file, mut bytes) = open(directory, number)?;
    if bytes > 0 && bytes.saturating_add(text.len() as u64) > retention.file_bytes {
        number = number.saturating_add(1);
        (file, bytes) = open(directory, number)?;
    }
    // Delete before writing, to free space on a full disk.
    for old in numbers.into_iter().filter(|old| number.saturating_sub(*old) > retention.backups) {
        fs::remove_file(format_path(directory, old))?;
    }
    // A partial line would corrupt the next one. If truncation fails too, `open` terminates the line.
    file.write_all(&text).inspect_err(|_| drop(file.set_len(bytes)))
}

/// Opens a file for appending and returns its length. Terminates a partial line left by a power loss.
fn open(directory: &Path, number: u64) -> io::Result<(File, u64)> {
    let mut file = OpenOptions::new()
        .read(true)
        .append(true)
        .create(true)
        .open(format_path(directory, number))?;
    let bytes = file.metadata()?.len();
    let mut last = [b'\n'];
    if bytes > 0 {
        file.read_exact_at(&mut last, bytes.saturating_sub(1))?;
    }
    if last == [b'\n'] {
        return Ok((file, bytes));
    }
    file.write_all(b"\n")?;
    Ok((file, bytes.saturating_add(1)))
}

/// Opens all log files and returns their lengths. Open files stay readable even if rotation deletes them.
fn open_all(directory: &Path) -> io::Result<Vec<(File, u64)>> {
    let numbers = ignore_not_found(list_file_numbers(directory))?.unwrap_or_default();
    let mut files = Vec::new();
    for number in numbers {
        if let Some(file) = ignore_not_found(File::open(format_path(directory, number)))? {
            let bytes = file.metadata()?.len();
            files.push((file, bytes));
        }
    }
    Ok(files)
}

async fn next_chunk(
    mut file: Take<tokio::fs::File>,
) -> io::Result<Option<(Bytes, Take<tokio::fs::File>)>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    let bytes = file.read_buf(&mut chunk).await?;
    Ok((bytes > 0).then(|| (chunk.into(), file)))
}

fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the numbers of the existing log files in ascending order.
fn list_file_numbers(directory: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        numbers
            .extend(name.to_str().and_then(|name| name.strip_suffix(".log")?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn format_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number}.log"))
}

#[cfg(test)]
mod tests;
