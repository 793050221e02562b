//! Manages the directories and mounts of one volume that lives and ends with its pod, such as an emptyDir or a Secret
//! volume.

use std::ffi::CString;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::mount::MountFlags;

use super::record::VolumeRecords;
use super::{VolumeDirs, VolumeError, failed};
use crate::filesystem::mounts::{self, Mount};
use crate::filesystem::remove_dir;

/// The directories of one pod-local volume. Drivers must mount through this type, which records the mounts.
pub(crate) struct LocalVolume<'a> {
    pub(super) name: &'a str,
    pub(super) folders: &'a VolumeDirs,
    pub(super) records: &'a mut VolumeRecords,
}

/// A file system to mount.
pub(super) struct FileSystem<'a> {
    /// The file system type, such as `tmpfs` or `ext4`.
    pub(super) kind: &'a str,
    /// The mount source: a device, an NFS export or an arbitrary name.
    pub(super) source: &'a str,
    pub(super) flags: MountFlags,
    pub(super) options: &'a str,
}

impl LocalVolume<'_> {
    /// The volume's directory on disk. The driver creates it if needed.
    pub(super) fn on_disk(&self) -> PathBuf {
        self.folders.disk.join(self.name)
    }

    /// The volume's directory on tmpfs, which is lost on reboot.
    pub(super) fn in_memory(&self) -> PathBuf {
        self.folders.memory.join(self.name)
    }

    /// Mounts a file system unless it is already mounted, creating the mount point if needed.
    pub(super) fn mount(&mut self, at: &Path, what: &FileSystem<'_>) -> Result<(), VolumeError> {
        fs::create_dir_all(at).map_err(failed("create", at))?;
        let path = at.canonicalize().map_err(failed("find", at))?;
        let (file_system, source) = (what.kind.to_owned(), what.source.to_owned());
        let mount = Mount { path, file_system, source };
        self.records.add_mount(self.name, &mount)?;
        if mounts::is_mounted(&mount).map_err(failed("check for mounts on", at))? {
            return Ok(());
        }
        let options =
            CString::new(what.options).map_err(|error| failed("mount", at)(error.into()))?;
        rustix::mount::mount(what.source, &mount.path, what.kind, what.flags, options.as_c_str())
            .map_err(|error| failed("mount a file system on", at)(error.into()))
    }

    /// Unmounts the volume's recorded mounts and removes one of its directories.
    pub(super) fn remove(&self, folder: &Path) -> Result<(), VolumeError> {
        Ok(remove_dir::remove(folder, self.records.mounts(self.name))?)
    }
}
