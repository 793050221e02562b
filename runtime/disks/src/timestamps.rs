//! Opens a volume file so that writes do not change its modification time.
//!
//! A loop device's flush is a full `fsync`. With a new modification time, each one commits the journal of the disk's
//! file system. Without it, the journal is committed only if a block of the file was written for the first time.
//!
//! The kernel does not update the times of a file whose mount is read-only. The file is therefore opened through a bind
//! mount of its own, which is then marked read-only. Data takes the usual path, so on a kernel that behaves differently
//! only the cost changes. `docs/internals/decisions/0007-synced-writes.md` has the alternatives.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount_bind, mount_change, mount_remount,
    unmount,
};

use crate::disk::create_directory;
use crate::error::{DiskError, failed};

/// Opens a file for reading and writing. Its directory is mounted at `mount_point` for the duration of the call.
pub(crate) fn open_without_time_updates(
    path: &Path,
    mount_point: &Path,
) -> Result<File, DiskError> {
    create_directory(mount_point)?;
    // A killed process may have left its mount.
    let _ = detach(mount_point);
    mount_bind(path.with_file_name(""), mount_point).map_err(failed("mount on", mount_point))?;
    let opened = open_in_bind_mount(path, mount_point);
    detach(mount_point).map_err(failed("unmount", mount_point))?;
    fs::remove_dir(mount_point).map_err(failed("remove", mount_point))?;
    opened.map_err(failed("open", path))
}

fn open_in_bind_mount(path: &Path, mount_point: &Path) -> io::Result<File> {
    let name = path.file_name().unwrap_or_default();
    let file = File::options().read(true).write(true).open(mount_point.join(name))?;
    // The flag applies to the mount, and the option keeps the file system writable. If a kernel ignored the option,
    // the open file would make the call fail.
    mount_remount(mount_point, MountFlags::RDONLY, c"rw")?;
    Ok(file)
}

fn detach(mount_point: &Path) -> io::Result<()> {
    // A volume that was mounted meanwhile has propagated here. Unmounting that copy must not unmount the volume.
    mount_change(mount_point, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    Ok(unmount(mount_point, UnmountFlags::DETACH)?)
}
