//! Volume files and free space accounting for one disk.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate};

use crate::error::{DiskError, failed};
use crate::sparse_copy::{self, Extent};

/// Share of the STATE partition (the machine's data partition) that volumes may not use. Image garbage collection
/// starts below 15 % free, and pod eviction below 10 %.
const STATE_KEPT_PERCENT: u64 = 20;
/// Minimum space on the STATE partition that volumes may not use: enough for the store's log and two snapshots.
const STATE_KEPT_BYTES: u64 = 512 << 20;
/// Share of other disks that volumes may not use. It is needed for extent trees, which grow as files are written.
const OTHER_KEPT_PERCENT: u64 = 1;

/// The kind of a volume file. It is derived from the file extension, never from data that a pod can write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileKind {
    /// A raw block volume. Pods control its contents, so it is never mounted as a file system.
    pub(crate) block: bool,
    pub(crate) purpose: Purpose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Volume,
    /// A read-only snapshot, whose holes need no reserved space.
    Snapshot,
    /// A replica of a replicated volume.
    Replica,
}

impl FileKind {
    /// The offset of the volume data in the file.
    pub(crate) fn header_bytes(self) -> u64 {
        if self.purpose == Purpose::Replica { crate::replicated::HEADER_BYTES } else { 0 }
    }
}

/// File extensions. They are part of the on-disk format and must not change.
const EXTENSIONS: [(&str, FileKind); 6] = [
    ("ext4", FileKind { block: false, purpose: Purpose::Volume }),
    ("block", FileKind { block: true, purpose: Purpose::Volume }),
    ("ext4-snapshot", FileKind { block: false, purpose: Purpose::Snapshot }),
    ("block-snapshot", FileKind { block: true, purpose: Purpose::Snapshot }),
    ("ext4-copy", FileKind { block: false, purpose: Purpose::Replica }),
    ("block-copy", FileKind { block: true, purpose: Purpose::Replica }),
];

#[derive(Debug, Clone)]
pub(crate) struct Disk {
    /// The disk's name. Empty for the STATE partition.
    pub(crate) name: String,
    /// The directory of the volume files, created with the first file.
    pub(crate) folder: PathBuf,
    /// Held from checking free space until the space is allocated.
    pub(crate) allocation_lock: Arc<Mutex<()>>,
}

/// A completely written volume file.
#[derive(Debug)]
pub(crate) struct VolumeFile {
    pub(crate) disk: Disk,
    pub(crate) path: PathBuf,
    pub(crate) kind: FileKind,
    /// The volume's size in bytes, excluding the file's header.
    pub(crate) bytes: u64,
}

impl VolumeFile {
    pub(crate) fn sync(&self) -> Result<(), DiskError> {
        fs::File::open(&self.path)
            .and_then(|file| file.sync_all())
            .map_err(failed("sync", &self.path))
    }
}

impl Disk {
    pub(crate) fn path(&self, name: &str, kind: FileKind) -> PathBuf {
        let extension = EXTENSIONS
            .iter()
            .find(|(_, known)| *known == kind)
            .map_or("", |(extension, _)| extension);
        self.folder.join(name).with_extension(extension)
    }

    /// The temporary path of a file that is being created.
    pub(crate) fn unfinished(&self, name: &str) -> PathBuf {
        self.folder.join(name).with_extension("new")
    }

    /// Finds a volume file. An unreadable disk is an error, not a missing file.
    pub(crate) fn find(&self, name: &str) -> Result<Option<VolumeFile>, DiskError> {
        for (_, kind) in EXTENSIONS {
            let path = self.path(name, kind);
            match fs::metadata(&path) {
                Ok(file) => {
                    let bytes = file.len().saturating_sub(kind.header_bytes());
                    return Ok(Some(VolumeFile { disk: self.clone(), path, kind, bytes }));
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(failed("stat", &path)(error)),
            }
        }
        Ok(None)
    }

    /// The space available to new volumes.
    pub(crate) fn available_bytes(&self) -> Result<u64, DiskError> {
        let parent = self.folder.parent().unwrap_or(&self.folder);
        let statistics = rustix::fs::statvfs(parent).map_err(failed("measure", parent))?;
        let size_bytes = statistics.f_blocks.saturating_mul(statistics.f_frsize);
        let free_bytes = statistics.f_bavail.saturating_mul(statistics.f_frsize);
        let hole_bytes: u64 = self.holes().map(|(_, bytes)| bytes).sum();
        let is_state = self.name.is_empty();
        Ok(free_bytes
            .saturating_sub(reserved_bytes(is_state, size_bytes))
            .saturating_sub(hole_bytes))
    }

    /// Allocates ranges of a file on this disk, if they fit into the space that is available to volumes.
    pub(crate) fn reserve(&self, file: &fs::File, ranges: &[Extent]) -> Result<(), DiskError> {
        if ranges.is_empty() {
            return Ok(());
        }
        let _guard = self.allocation_lock.lock_unpoisoned();
        self.check_space(sparse_copy::sum(ranges))?;
        for range in ranges {
            fallocate(file, FallocateFlags::KEEP_SIZE, range.offset, range.bytes)
                .map_err(failed("allocate space in", &self.folder))?;
        }
        Ok(())
    }

    pub(crate) fn check_space(&self, needed_bytes: u64) -> Result<(), DiskError> {
        let left_bytes = self.available_bytes()?;
        if needed_bytes > left_bytes {
            return Err(DiskError::NoRoom { needed_bytes, left_bytes });
        }
        Ok(())
    }

    /// Creates a file without a name, for direct I/O. Its space is freed at its last close, or after a power loss.
    pub(crate) fn create_temporary(&self) -> Result<fs::File, DiskError> {
        create_directory(&self.folder)?;
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
        let file = rustix::fs::open(&self.folder, flags, Mode::RUSR | Mode::WUSR);
        Ok(file.map_err(failed("create a file in", &self.folder))?.into())
    }

    /// Lists the volume files that have holes, with the total size of each file's holes. A loop device always punches a
    /// hole for a write-zeroes request.
    pub(crate) fn holes(&self) -> impl Iterator<Item = (PathBuf, u64)> + use<> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| is_volume(path)).filter_map(|path| {
            let file = fs::metadata(&path).ok()?;
            // `st_blocks` counts 512-byte units on every file system (stat(2)).
            let allocated_bytes = file.blocks().saturating_mul(512);
            let hole_bytes = file.len().saturating_sub(allocated_bytes);
            (hole_bytes > 0).then_some((path, hole_bytes))
        })
    }

    /// Syncs the directory and its parent.
    pub(crate) fn sync(&self) -> Result<(), DiskError> {
        self.folder.ancestors().take(2).try_for_each(|folder| {
            fs::File::open(folder)
                .and_then(|directory| directory.sync_all())
                .map_err(failed("sync", folder))
        })
    }
}

/// Creates a directory that only root can read, unless it exists.
pub(crate) fn create_directory(path: &Path) -> Result<(), DiskError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed("create", path))
}

fn is_volume(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    EXTENSIONS.iter().any(|(known, kind)| extension == *known && kind.purpose != Purpose::Snapshot)
}

fn reserved_bytes(is_state: bool, size_bytes: u64) -> u64 {
    if is_state {
        (size_bytes / 100).saturating_mul(STATE_KEPT_PERCENT).max(STATE_KEPT_BYTES)
    } else {
        size_bytes / 100 * OTHER_KEPT_PERCENT
    }
}

/// Whether a directory is on a different file system than its parent.
pub(crate) fn is_mounted(folder: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    device(folder).is_some_and(|own| Some(own) != folder.parent().and_then(device))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_partition_reserves_a_fifth_of_its_size_but_at_least_512_mib() {
        assert_eq!(reserved_bytes(true, 100 << 30), 20 << 30);
        assert_eq!(reserved_bytes(true, 1 << 30), 512 << 20);
        assert_eq!(reserved_bytes(false, 100 << 30), 1 << 30);
    }

    #[test]
    fn volume_files_format_matches_its_fixtures() {
        let layout = EXTENSIONS
            .map(|(extension, kind)| format!("{extension} {} {}", kind.block, kind.header_bytes()));
        podium_formats::Format::new("volume-files", 1)
            .bytes("extensions-and-offsets", layout.join(","))
            .check();
    }
}
