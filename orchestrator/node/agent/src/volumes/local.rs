//! One volume of one pod as it is on this node.

use std::ffi::CString;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::mount::MountFlags;

use super::record::VolumeRecords;
use super::{VolumeDirs, VolumeError, failed};
use crate::mounts::{self, Mount};
use crate::remove_dir;

/// A volume's own folders, and the only way for a driver to mount something.
pub(crate) struct LocalVolume<'a> {
    pub(super) name: &'a str,
    pub(super) folders: &'a VolumeDirs,
    pub(super) records: &'a mut VolumeRecords,
}

/// What is to be mounted.
pub(super) struct FileSystem<'a> {
    /// `tmpfs`, `ext4`.
    pub(super) kind: &'a str,
    /// A device, an export, or a name for what has neither.
    pub(super) source: &'a str,
    pub(super) flags: MountFlags,
    pub(super) options: &'a str,
}

impl LocalVolume<'_> {
    /// The volume's folder on disk, which its driver makes if it wants one.
    pub(super) fn on_disk(&self) -> PathBuf {
        self.folders.disk.join(self.name)
    }

    /// The same in memory. It does not outlive the boot.
    pub(super) fn in_memory(&self) -> PathBuf {
        self.folders.memory.join(self.name)
    }

    /// Mounts a file system on a folder, which is made if missing, unless it is mounted there already.
    pub(super) fn mount(&mut self, at: &Path, what: &FileSystem<'_>) -> Result<(), VolumeError> {
        fs::create_dir_all(at).map_err(failed("make", at))?;
        let path = at.canonicalize().map_err(failed("find", at))?;
        let (file_system, source) = (what.kind.to_owned(), what.source.to_owned());
        let mount = Mount { path, file_system, source };
        self.records.add_mount(self.name, &mount)?;
        if mounts::is_mounted(&mount).map_err(failed("see what is mounted on", at))? {
            return Ok(());
        }
        let options =
            CString::new(what.options).map_err(|error| failed("mount", at)(error.into()))?;
        rustix::mount::mount(what.source, &mount.path, what.kind, what.flags, options.as_c_str())
            .map_err(|error| failed("mount a file system on", at)(error.into()))
    }

    /// Removes one of the volume's folders, with what is on record as mounted for the volume.
    pub(super) fn remove(&self, folder: &Path) -> Result<(), VolumeError> {
        Ok(remove_dir::remove(folder, self.records.mounts(self.name))?)
    }
}
