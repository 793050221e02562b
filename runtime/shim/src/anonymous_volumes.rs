//! Anonymous volumes: the directories that an image declares with `VOLUME`.
//!
//! As with containerd, each is a copy of the image's directory on the node's disk, and lasts as long as one container
//! attempt. It is writable under a read-only root, and is not on overlayfs, which nested container engines require.
//!
//! No process runs in the container's root filesystem yet, so a path cannot change between being resolved and being
//! used.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use podium_shim_protocol::ContainerConfig;
use rustix::fs::{AtFlags, CWD, Mode, Timespec, Timestamps, XattrFlags};

use crate::mount_points::{KERNEL_MOUNTS, MountTree};

/// The kernel's limit for an extended attribute's value, and for the list of names (xattr(7)).
const XATTR_BYTES_MAX: usize = 64 << 10;

/// Creates the directories that the image declares with `VOLUME`, and returns those that need an anonymous volume.
///
/// A directory at or below a mount of the pod gets none: it would hide the data of a persistent volume. A path that
/// cannot be a directory is ignored.
pub(crate) fn select(config: &ContainerConfig, image: &MountTree) -> Vec<PathBuf> {
    let resolve = |path: &String| image.resolve(Path::new(path)).ok();
    let mounted = config.mounts.iter().filter_map(|mount| resolve(&mount.destination));
    let mounted: Vec<PathBuf> = mounted.chain(KERNEL_MOUNTS.map(PathBuf::from)).collect();
    let declared: BTreeSet<PathBuf> = config.anonymous_volumes.iter().filter_map(resolve).collect();
    let mut selected = Vec::new();
    for path in declared.into_iter().filter(|path| path.parent().is_some()) {
        let is_in = |outer: &[PathBuf]| outer.iter().any(|outer| path.starts_with(outer));
        if !is_in(&mounted) && image.create_directory(&path).is_ok() && !is_in(&selected) {
            selected.push(path);
        }
    }
    selected
}

/// Copies a tree with its owners, modes, extended attributes, times and hard links. Devices and sockets are left out.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    copy_entry(from, to, &mut BTreeMap::new())
}

/// Copies one entry recursively. `linked` has the copy of each file with several names, by device and inode.
fn copy_entry(
    from: &Path,
    to: &Path,
    linked: &mut BTreeMap<(u64, u64), PathBuf>,
) -> io::Result<()> {
    let metadata = fs::symlink_metadata(from)?;
    let kind = metadata.file_type();
    if kind.is_dir() {
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            copy_entry(&from.join(&name), &to.join(&name), linked)?;
        }
    } else if kind.is_file() {
        if metadata.nlink() > 1
            && let Some(other) = linked.insert((metadata.dev(), metadata.ino()), to.to_owned())
        {
            return fs::hard_link(other, to);
        }
        fs::copy(from, to)?;
    } else if kind.is_symlink() {
        symlink(fs::read_link(from)?, to)?;
    } else if kind.is_fifo() {
        rustix::fs::mkfifoat(CWD, to, Mode::empty())?;
    } else {
        return Ok(());
    }
    copy_attributes(from, to, &metadata)
}

/// Copies a file's attributes. The owner is set first, because changing it clears set-user-ID bits and file
/// capabilities.
fn copy_attributes(from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        fs::set_permissions(to, metadata.permissions())?;
    }
    let mut names = vec![0_u8; XATTR_BYTES_MAX];
    let length = rustix::fs::llistxattr(from, &mut names[..])?;
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let mut value = vec![0_u8; XATTR_BYTES_MAX];
        let length = rustix::fs::lgetxattr(from, name, &mut value[..])?;
        rustix::fs::lsetxattr(to, name, &value[..length], XattrFlags::empty())?;
    }
    let time = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
