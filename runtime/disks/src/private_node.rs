//! Renamed device files for the lower layers of replicated volumes.
//!
//! An md array or a remote replica without a file system looks like a blank disk. Programs that search for such disks,
//! such as `ceph-volume inventory`, skip an entry of `/sys/block` that has no file of the same name in `/dev`.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::error::ignore_not_found;
use crate::mapper::format_number;
use crate::replicated::sysfs;

/// Returns the file of the device with this kernel name, whether or not it has been renamed.
pub(crate) fn locate(name: &str) -> PathBuf {
    let public = public_path(name);
    if public.exists() { public } else { private_path(name) }
}

/// Renames a device's file, unless that is done already. Fails with `NotFound` until the kernel has created the file.
pub(crate) fn hide(name: &str) -> io::Result<PathBuf> {
    let private = private_path(name);
    ignore_not_found(fs::rename(public_path(name), &private))?;
    // The kernel does not remove a renamed file, so this one may be left from an earlier device of the same name.
    let found_number = format_number(fs::metadata(&private)?.rdev());
    let current_number = sysfs::read(&Path::new("/sys/block").join(name).join("dev"));
    if found_number == current_number { Ok(private) } else { Err(io::ErrorKind::NotFound.into()) }
}

/// Removes the renamed file of a device that no longer exists.
pub(crate) fn remove(name: &str) -> io::Result<()> {
    ignore_not_found(fs::remove_file(private_path(name)))
}

fn public_path(name: &str) -> PathBuf {
    Path::new("/dev").join(name)
}

fn private_path(name: &str) -> PathBuf {
    public_path(&format!("{name}-private"))
}
