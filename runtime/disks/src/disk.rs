//! Volume files and free space accounting for one disk.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate};

use crate::error::{DiskError, failed};
use crate::sparse_copy::{self, Extent};

/// Share of the STATE partition (the machine's data partition) that volumes may not use. Image garbage collection starts below 15 % free,
/// and pod eviction below 10 %.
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
    Copy,
}

impl FileKind {
    /// The offset of the volume data in the file.
    pub(crate) fn head_bytes(self) -> u64 {
        if self.purpose == Purpose::Copy { crate::replicated::HEAD_BYTES } else { 0 }
    }
}

/// File extensions. They are part of the on-disk format and must not change.
const FORMS: [(&str, FileKind); 6] = [
    ("ext4", FileKind { block: false, purpose: Purpose::Volume }),
    ("block", FileKind { block: true, purpose: Purpose::Volume }),
    ("ext4-snapshot", FileKind { block: false, purpose: Purpose::Snapshot }),
    ("block-snapshot", FileKind { block: true, purpose: Purpose::Snapshot }),
    ("ext4-copy", FileKind { block: false, purpose: Purpose::Copy }),
    ("block-copy", FileKind { block: true, purpose: Purpose::Copy }),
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
    pub(crate) form: FileKind,
    /// The volume's size in bytes, excluding the file's header.
    pub(crate) bytes: u64,
}

impl VolumeFile {
    pub(crate) fn sync(&self) -> Result<(), DiskError> {
        fs::File::open(&self.path).and_then(|it| it.sync_all()).map_err(failed("sync", &self.path))
    }
}

impl Disk {
    pub(crate) fn path(&self, name: &str, form: FileKind) -> PathBuf {
        let extension = FORMS.iter().find(|(_, it)| *it == form).map_or("", |(it, _)| it);
        self.folder.join(name).with_extension(extension)
    }

    /// The temporary path of a file that is being created.
    pub(crate) fn unfinished(&self, name: &str) -> PathBuf {
        self.folder.join(name).with_extension("new")
    }

    /// Finds a volume file. An unreadable disk is an error, not a missing file.
    pub(crate) fn find(&self, name: &str) -> Result<Option<VolumeFile>, DiskError> {
        for (_, form) in FORMS {
            let path = self.path(name, form);
            match fs::metadata(&path) {
                Ok(file) => {
                    let bytes = file.len().saturating_sub(form.head_bytes());
                    return Ok(Some(VolumeFile { disk: self.clone(), path, form, bytes }));
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(failed("stat", &path)(error)),
            }
        }
        Ok(None)
    }

    /// The space available to new volumes.
    pub(crate) fn available_bytes(&self) -> Result<u64, DiskError> {
        let above = self.folder.parent().unwrap_or(&self.folder);
        let disk = rustix::fs::statvfs(above).map_err(failed("measure", above))?;
        let kept =
            reserved_bytes(self.name.is_empty(), disk.f_blocks.saturating_mul(disk.f_frsize));
        let holes: u64 = self.holes().map(|(_, bytes)| bytes).sum();
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(kept).saturating_sub(holes))
    }

    /// Allocates ranges of a file on this disk, if they fit into the space that is available to volumes.
    pub(crate) fn reserve(&self, file: &fs::File, ranges: &[Extent]) -> Result<(), DiskError> {
        if ranges.is_empty() {
            return Ok(());
        }
        let _guard = self.allocation_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.check_space(sparse_copy::sum(ranges))?;
        for range in ranges {
            fallocate(file, FallocateFlags::KEEP_SIZE, range.at, range.bytes)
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

    /// Lists the volume files that have holes, with the total size of each file's holes. A loop device always punches a hole for a
    /// write-zeroes request.
    pub(crate) fn holes(&self) -> impl Iterator<Item = (PathBuf, u64)> + use<> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| is_volume(path)).filter_map(|path| {
            let file = fs::metadata(&path).ok()?;
            // `st_blocks` counts 512-byte units on every file system (stat(2)).
            Some((
                path,
                file.len()
                    .checked_sub(file.blocks().saturating_mul(512))
                    .filter(|bytes| *bytes > 0)?,
            ))
        })
    }

    /// Syncs the directory and its parent.
    pub(crate) fn sync(&self) -> Result<(), DiskError> {
        self.folder.ancestors().take(2).try_for_each(|folder| {
            fs::File::open(folder).and_then(|it| it.sync_all()).map_err(failed("sync", folder))
        })
    }
}

/// Creates a directory that only root can read, unless it exists.
pub(crate) fn create_directory(path: &Path) -> Result<(), DiskError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed("create", path))
}

fn is_volume(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    FORMS.iter().any(|(it, form)| extension == *it && form.purpose != Purpose::Snapshot)
}

fn reserved_bytes(is_state: bool, size_bytes: u64) -> u64 {
    match is_state {
        true => (size_bytes / 100).saturating_mul(STATE_KEPT_PERCENT).max(STATE_KEPT_BYTES),
        false => size_bytes / 100 * OTHER_KEPT_PERCENT,
    }
}

/// Whether a directory is on a different file system than its parent.
pub(crate) fn is_mounted(folder: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|it| it.dev());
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
        let layout = FORMS
            .map(|(extension, form)| format!("{extension} {} {}", form.block, form.head_bytes()));
        podium_formats::Format::new("volume-files", 1)
            .bytes("extensions-and-offsets", layout.join(","))
            .check();
    }
}
