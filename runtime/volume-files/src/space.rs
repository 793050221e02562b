//! Finds out before a copy that it cannot fit.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::{FilesError, Packer};

/// Whether the data of `source` is at most `limit` bytes. Holes, blocks of zeros and further links take no space.
pub fn fits(source: &Path, limit: u64) -> Result<bool, FilesError> {
    let allocated = fs::canonicalize(source).and_then(|path| add_allocated_bytes(&path));
    if allocated.is_ok_and(|bytes| bytes <= limit) {
        return Ok(true);
    }
    is_complete(Packer::new(Allowance(limit)).pack(source))
}

/// Like [`fits`], for the entries that [`Packer::select`] would send. It reads their data.
pub fn fits_selected(
    source: &Path,
    paths: BTreeSet<PathBuf>,
    limit: u64,
) -> Result<bool, FilesError> {
    is_complete(Packer::new(Allowance(limit)).select(paths).pack(source))
}

fn is_complete(packed: Result<(), FilesError>) -> Result<bool, FilesError> {
    match packed {
        Ok(()) => Ok(true),
        Err(FilesError::Send(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// An upper bound that needs no reading of data, unless the file system compresses.
fn add_allocated_bytes(path: &Path) -> io::Result<u64> {
    let metadata = fs::symlink_metadata(path)?;
    if !metadata.is_dir() {
        return Ok(metadata.len().min(metadata.blocks() * 512));
    }
    fs::read_dir(path)?.map(|entry| add_allocated_bytes(&entry?.path())).sum()
}

/// Discards this many bytes, and then fails.
struct Allowance(u64);

impl Write for Allowance {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0 = self.0.checked_sub(data.len() as u64).ok_or(io::ErrorKind::StorageFull)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the most bytes that a copy to `target` can store. It may replace all that an existing target has.
pub(crate) fn measure_room(target: &Path) -> io::Result<u64> {
    let existing = target.ancestors().find(|path| path.exists()).unwrap_or(target);
    let status = rustix::fs::statvfs(existing)?;
    // Some network file systems report no size.
    if status.f_blocks == 0 {
        return Ok(u64::MAX);
    }
    let replaceable =
        if existing == target { add_allocated_bytes(target).unwrap_or(u64::MAX) } else { 0 };
    Ok(status.f_bfree.saturating_mul(status.f_frsize).saturating_add(replaceable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_and_further_links_need_no_space() {
        let source = tempfile::tempdir().unwrap();
        fs::write(source.path().join("zeros"), vec![0; 500_000]).unwrap();
        fs::write(source.path().join("data"), vec![1; 100_000]).unwrap();
        fs::hard_link(source.path().join("data"), source.path().join("link")).unwrap();
        let results = [99_000, 101_000, 1_000_000].map(|limit| fits(source.path(), limit).unwrap());
        assert_eq!(results, [false, true, true]);
    }
}
