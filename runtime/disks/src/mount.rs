//! Mounts file systems in two steps with fsopen(2): first creates a detached mount, then attaches it. A mount that has
//! timed out therefore never occupies the mount point.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::CWD;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, FsPickFlags, MountAttrFlags, MoveMountFlags, fsconfig_create,
    fsconfig_reconfigure, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, fspick,
    move_mount,
};

use crate::error::{DiskError, failed};

/// Options that mount(8) handles itself and that are ignored here.
const IGNORED: [&str; 8] =
    ["", "defaults", "_netdev", "nofail", "relatime", "norelatime", "dev", "nodev"];

/// Per-mount options, each with its negation.
const ATTRIBUTES: [(&str, &str, MountAttrFlags); 6] = [
    ("ro", "rw", MountAttrFlags::MOUNT_ATTR_RDONLY),
    ("noexec", "exec", MountAttrFlags::MOUNT_ATTR_NOEXEC),
    ("nosuid", "suid", MountAttrFlags::MOUNT_ATTR_NOSUID),
    ("noatime", "atime", MountAttrFlags::MOUNT_ATTR_NOATIME),
    ("nodiratime", "diratime", MountAttrFlags::MOUNT_ATTR_NODIRATIME),
    ("strictatime", "nostrictatime", MountAttrFlags::MOUNT_ATTR_STRICTATIME),
];

/// Creates a detached mount, always with `nodev`. `options` are mount(8) options; each may be a comma-separated list.
pub(crate) fn detached(kind: &str, source: &str, options: &[String]) -> io::Result<OwnedFd> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", source)?;
    let (attributes, file_system_options) = split_options(options);
    for option in file_system_options {
        let set = match option.split_once('=') {
            Some((key, value)) => fsconfig_set_string(&context, key, value),
            None => fsconfig_set_flag(&context, option),
        };
        set.map_err(|error| {
            io::Error::other(format!("cannot set the mount option {option}: {error}"))
        })?;
    }
    fsconfig_create(&context)?;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
}

/// Tests whether the kernel accepts the ext4 file system on a read-only device.
pub(crate) fn probe_read_only(device: &Path) -> io::Result<()> {
    let context = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", device)?;
    fsconfig_set_flag(&context, "ro")?;
    Ok(fsconfig_create(&context)?)
}

/// Sets one flag of a mounted file system, and leaves its other options as they are.
pub(crate) fn set_flag(folder: &Path, flag: &str) -> io::Result<()> {
    let context = fspick(CWD, folder, FsPickFlags::FSPICK_CLOEXEC)?;
    fsconfig_set_flag(&context, flag)?;
    Ok(fsconfig_reconfigure(&context)?)
}

/// Attaches a detached mount, and creates the mount point if needed.
pub(crate) fn attach(mount: &OwnedFd, folder: &Path) -> Result<(), DiskError> {
    std::fs::create_dir_all(folder).map_err(failed("create", folder))?;
    move_mount(mount, "", CWD, folder, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(failed("mount on", folder))
}

pub(crate) fn each_option(options: &[String]) -> impl Iterator<Item = &str> {
    options.iter().flat_map(|list| list.split(',')).map(str::trim)
}

/// Keeps the options that belong to a mount, and not to its file system.
pub(crate) fn keep_attributes(options: &[String]) -> impl Iterator<Item = &str> {
    let is_attribute =
        |option: &&str| ATTRIBUTES.iter().any(|(on, off, _)| [on, off].contains(&option));
    each_option(options).filter(is_attribute)
}

/// Splits options into mount attributes and file system options. Of two conflicting attributes, the last one wins.
fn split_options(options: &[String]) -> (MountAttrFlags, Vec<&str>) {
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NODEV;
    let mut file_system_options = Vec::new();
    for option in each_option(options).filter(|option| !IGNORED.contains(option)) {
        match ATTRIBUTES.iter().find(|(on, off, _)| [*on, *off].contains(&option)) {
            Some((on, _, attribute)) => attributes.set(*attribute, *on == option),
            None => file_system_options.push(option),
        }
    }
    (attributes, file_system_options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_option_wins_and_nodev_is_forced() {
        let options = ["ro, noexec,dev,_netdev".to_owned(), "rw,vers=4.2".to_owned()];
        let attributes = MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        assert_eq!(split_options(&options), (attributes, vec!["vers=4.2"]));
    }
}
