//! Mounts that are made first and put in their place afterwards (fsopen(2)): one that nobody waits for any more is in nobody's way.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::CWD;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen, move_mount,
};

use crate::error::{DiskError, failed};

/// What mount(8) understands by itself, and means nothing here.
const IGNORED: [&str; 8] =
    ["", "defaults", "_netdev", "nofail", "relatime", "atime", "exec", "suid"];

/// Mounts a file system nowhere. `options` are those of mount(8); each may be a list with commas. No volume has devices.
pub(crate) fn detached(kind: &str, source: &str, options: &[String]) -> io::Result<OwnedFd> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", source)?;
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NODEV;
    for option in each(options).filter(|option| !IGNORED.contains(option)) {
        let set = match (attribute(option), option.split_once('=')) {
            (Some(attribute), _) => {
                attributes |= attribute;
                Ok(())
            }
            (None, Some((key, value))) => fsconfig_set_string(&context, key, value),
            (None, None) => fsconfig_set_flag(&context, option),
        };
        set.map_err(|error| io::Error::other(format!("the option {option}: {error}")))?;
    }
    fsconfig_create(&context)?;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
}

/// Makes the folder if need be.
pub(crate) fn put(mount: &OwnedFd, folder: &Path) -> Result<(), DiskError> {
    std::fs::create_dir_all(folder).map_err(failed("make", folder))?;
    move_mount(mount, "", CWD, folder, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(failed("mount on", folder))
}

pub(crate) fn each(options: &[String]) -> impl Iterator<Item = &str> {
    options.iter().flat_map(|list| list.split(',')).map(str::trim)
}

/// Options that are the mount's, and not the file system's.
fn attribute(option: &str) -> Option<MountAttrFlags> {
    Some(match option {
        "ro" => MountAttrFlags::MOUNT_ATTR_RDONLY,
        "nodev" => MountAttrFlags::MOUNT_ATTR_NODEV,
        "noexec" => MountAttrFlags::MOUNT_ATTR_NOEXEC,
        "nosuid" => MountAttrFlags::MOUNT_ATTR_NOSUID,
        "noatime" => MountAttrFlags::MOUNT_ATTR_NOATIME,
        "nodiratime" => MountAttrFlags::MOUNT_ATTR_NODIRATIME,
        "strictatime" => MountAttrFlags::MOUNT_ATTR_STRICTATIME,
        _ => return None,
    })
}
