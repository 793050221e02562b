//! One disk of the machine: which files of volumes it has, and how much of it is left for more.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::error::{DiskError, failed};

/// Of STATE, so many hundredths are never given to volumes: unused images are deleted below 15, pods are evicted below 10.
const STATE_KEPT_PERCENT: u64 = 20;
/// And never less than the store needs for its log and two snapshots.
const STATE_KEPT_BYTES: u64 = 512 << 20;
/// Of another disk: for the tables that say where the files' blocks are, which grow as they are written.
const OTHER_KEPT_PERCENT: u64 = 1;

/// What a file holds. Its name's extension says so, and nothing that a pod can write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileKind {
    /// Whatever its pods have written; such bytes are never given to the kernel as a file system.
    pub(crate) block: bool,
    pub(crate) purpose: Purpose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Volume,
    /// It is only read, so its holes need no room.
    Snapshot,
    /// One of a mirrored volume's.
    Copy,
}

impl FileKind {
    /// Where in the file the volume's own bytes begin.
    pub(crate) fn head_bytes(self) -> u64 {
        if self.purpose == Purpose::Copy { crate::replicated::HEAD_BYTES } else { 0 }
    }
}

/// On disks, so never changed.
const FORMS: [(&str, FileKind); 6] = [
    ("ext4", FileKind { block: false, purpose: Purpose::Volume }),
    ("block", FileKind { block: true, purpose: Purpose::Volume }),
    ("ext4-snapshot", FileKind { block: false, purpose: Purpose::Snapshot }),
    ("block-snapshot", FileKind { block: true, purpose: Purpose::Snapshot }),
    ("ext4-copy", FileKind { block: false, purpose: Purpose::Copy }),
    ("block-copy", FileKind { block: true, purpose: Purpose::Copy }),
];

/// See the module.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    /// Empty for STATE.
    pub(crate) name: String,
    /// Of the files; made with the first of them.
    pub(crate) folder: PathBuf,
}

/// A file that is whole.
#[derive(Debug)]
pub(crate) struct VolumeFile {
    pub(crate) disk: Disk,
    pub(crate) path: PathBuf,
    pub(crate) form: FileKind,
    /// Without its head.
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

    /// Where a file is while it is made.
    pub(crate) fn unfinished(&self, name: &str) -> PathBuf {
        self.folder.join(name).with_extension("new")
    }

    /// A disk that cannot be read is an error, and not one without the file.
    pub(crate) fn find(&self, name: &str) -> Result<Option<VolumeFile>, DiskError> {
        for (_, form) in FORMS {
            let path = self.path(name, form);
            match fs::metadata(&path) {
                Ok(file) => {
                    let bytes = file.len().saturating_sub(form.head_bytes());
                    return Ok(Some(VolumeFile { disk: self.clone(), path, form, bytes }));
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(failed("look at", &path)(error)),
            }
        }
        Ok(None)
    }

    /// What new volumes can have.
    pub(crate) fn room_bytes(&self) -> Result<u64, DiskError> {
        let above = self.folder.parent().unwrap_or(&self.folder);
        let disk = rustix::fs::statvfs(above).map_err(failed("measure", above))?;
        let kept = kept_bytes(self.name.is_empty(), disk.f_blocks.saturating_mul(disk.f_frsize));
        let owed: u64 = self.owed().map(|(_, bytes)| bytes).sum();
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(kept).saturating_sub(owed))
    }

    /// The volumes that have holes, and how large those are. A loop device punches one where it is told to write zeroes, and cannot
    /// be kept from that.
    pub(crate) fn owed(&self) -> impl Iterator<Item = (PathBuf, u64)> + use<> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| is_volume(path)).filter_map(|path| {
            let file = fs::metadata(&path).ok()?;
            // Blocks of 512 bytes, whatever the file system's are (stat(2)).
            Some((
                path,
                file.len()
                    .checked_sub(file.blocks().saturating_mul(512))
                    .filter(|bytes| *bytes > 0)?,
            ))
        })
    }

    /// Puts the folder's names on the disk, and its own.
    pub(crate) fn sync(&self) -> Result<(), DiskError> {
        self.folder.ancestors().take(2).try_for_each(|folder| {
            fs::File::open(folder).and_then(|it| it.sync_all()).map_err(failed("sync", folder))
        })
    }
}

fn is_volume(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    FORMS.iter().any(|(it, form)| extension == *it && form.purpose != Purpose::Snapshot)
}

fn kept_bytes(is_state: bool, size_bytes: u64) -> u64 {
    match is_state {
        true => (size_bytes / 100).saturating_mul(STATE_KEPT_PERCENT).max(STATE_KEPT_BYTES),
        false => size_bytes / 100 * OTHER_KEPT_PERCENT,
    }
}

/// Whether a folder is of another file system than the one above it.
pub(crate) fn is_mounted(folder: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|it| it.dev());
    device(folder).is_some_and(|own| Some(own) != folder.parent().and_then(device))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_keeps_a_fifth_and_never_less_than_the_store_needs() {
        assert_eq!(kept_bytes(true, 100 << 30), 20 << 30);
        assert_eq!(kept_bytes(true, 1 << 30), 512 << 20);
        assert_eq!(kept_bytes(false, 100 << 30), 1 << 30);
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
