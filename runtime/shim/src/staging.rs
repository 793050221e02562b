//! Resolves the source of each volume mount safely, including `subPath`, and binds it to a private path before the
//! container is created.
//!
//! Running containers can replace a directory in a volume with a symlink to the node's files at any time
//! (CVE-2021-25741). So each source is resolved once, with `RESOLVE_BENEATH` (openat2(2)), and bound by descriptor
//! (open_tree(2)) into the shim's private directory. libcontainer gets only that path.

use std::fs;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::path::{Component, Path, PathBuf};

use libcontainer::syscall::linux::{AT_EMPTY_PATH, AT_RECURSIVE, MountAttr};
use libcontainer::syscall::syscall::create_syscall;
use podium_shim_protocol::{Mount, Propagation};
use rustix::fs::{
    CWD, FileType, Mode, OFlags, ResolveFlags, fchmod, fstat, mkdirat, open, openat2,
};
use rustix::io::Errno;
use rustix::mount::{
    MountAttrFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags,
    mount_change, move_mount, open_tree, unmount,
};
use thiserror::Error;

use crate::confined_root::ConfinedRoot;
use crate::pause_process::Namespace;
use crate::rootfs::{self, RootError};
use crate::user_namespace::UserNamespace;

/// Maximum attempts of a path lookup that concurrent renames abort. An attacker who renames constantly only keeps their
/// own pod from starting.
const LOOKUPS_MAX: usize = 64;

#[derive(Debug, Error)]
pub(crate) enum StagingError {
    #[error("the mount source {0:?} does not exist")]
    NoSource(String, #[source] io::Error),
    /// A symlink or `..` escapes the volume.
    #[error("failed to prepare subPath: it points outside the volume")]
    Outside,
    /// The `subPath` does not exist and cannot be created.
    #[error("failed to prepare subPath")]
    SubPath(#[source] io::Error),
    /// The source's file system does not support ID-mapped mounts.
    #[error("cannot create an ID-mapped mount of {0:?} for a pod with hostUsers: false")]
    NotShifted(String, #[source] io::Error),
    /// The layers of an image volume could not be mounted.
    #[error(transparent)]
    Layers(#[from] RootError),
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

fn failed<E: Into<io::Error>>(action: &'static str, path: &Path) -> impl FnOnce(E) -> StagingError {
    move |error| StagingError::Io { action, path: path.to_owned(), source: error.into() }
}

/// Binds the source of a mount to `point`, and returns the handle through which nested mount points are created.
pub(crate) fn stage(
    mount: &Mount,
    point: &Path,
    users: Option<&UserNamespace>,
) -> Result<ConfinedRoot, StagingError> {
    if mount.layers.is_empty() {
        return bind(mount, point, users);
    }
    let source = stack(&mount.layers, point, users)?.to_string_lossy().into_owned();
    bind(&Mount { source, ..mount.clone() }, point, None)
}

/// Calls mount_setattr(2) on a detached mount tree. `users` is the user namespace for an ID-mapped mount.
pub(crate) fn set_attributes(
    tree: &OwnedFd,
    flags: MountAttrFlags,
    recursive: bool,
    users: Option<&Namespace>,
) -> io::Result<()> {
    let change = MountAttr {
        attr_set: flags.bits().into(),
        attr_clr: 0,
        propagation: 0,
        userns_fd: users.map_or(0, |users| users.0.as_raw_fd().unsigned_abs().into()),
    };
    let scope = if recursive { AT_EMPTY_PATH | AT_RECURSIVE } else { AT_EMPTY_PATH };
    create_syscall()
        .mount_setattr(tree.as_fd(), Path::new(""), scope, &change, size_of::<MountAttr>())
        .map_err(io::Error::other)
}

/// Returns the layer directories to mount. If the pod has a user namespace, each is first bind-mounted next to `point`
/// with ID mapping, because an overlay itself cannot be ID-mapped.
pub(crate) fn layers(
    layers: &[String],
    point: &Path,
    users: Option<&UserNamespace>,
) -> Result<Vec<PathBuf>, StagingError> {
    if users.is_none() {
        return Ok(layers.iter().map(PathBuf::from).collect());
    }
    let shift = |(number, layer): (usize, &String)| {
        let point = point.with_extension(number.to_string());
        let mount = Mount { source: layer.clone(), read_only: true, ..Mount::default() };
        bind(&mount, &point, users).map(|_| point)
    };
    layers.iter().enumerate().map(shift).collect()
}

/// Mounts an image's layers at a directory next to `point`, and returns that directory.
pub(crate) fn stack(
    image: &[String],
    point: &Path,
    users: Option<&UserNamespace>,
) -> Result<PathBuf, StagingError> {
    let merged = point.with_extension("image");
    fs::create_dir_all(&merged).map_err(failed("create", &merged))?;
    let mut layers = layers(image, point, users)?;
    if layers.len() == 1 {
        // overlayfs needs two lower layers, so add the empty directory.
        layers.push(merged.clone());
    }
    rootfs::mount(&layers, None, &merged)?;
    Ok(merged)
}

/// Unmounts the temporary (staged) mounts of the sources, once the container has its own mounts.
pub(crate) fn clear(staged: &Path) {
    for entry in fs::read_dir(staged).into_iter().flatten().flatten() {
        // Make it private first, or a shared mount would propagate the unmount to the node.
        let _ =
            mount_change(entry.path(), MountPropagationFlags::PRIVATE | MountPropagationFlags::REC);
        let _ = unmount(entry.path(), UnmountFlags::DETACH);
    }
}

/// Opens the source of a mount.
fn find(mount: &Mount) -> Result<OwnedFd, StagingError> {
    // The volume path is trusted: it is the agent's, or a permitted `hostPath`.
    let volume = match open(mount.source.as_str(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::NOENT) => {
            return Err(StagingError::NoSource(mount.source.clone(), Errno::NOENT.into()));
        }
        volume => volume.map_err(failed("open", Path::new(&mount.source)))?,
    };
    if mount.sub_path.is_empty() {
        return Ok(volume);
    }
    open_sub_path(&volume, Path::new(&mount.sub_path)).map_err(|error| match error {
        Errno::XDEV => StagingError::Outside,
        error => StagingError::SubPath(error.into()),
    })
}

/// Opens a path in a volume. Missing directories are created with the volume's mode.
fn open_sub_path(volume: &OwnedFd, path: &Path) -> Result<OwnedFd, Errno> {
    if path.components().any(|part| !matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Err(Errno::XDEV);
    }
    match open_below(volume, path, OFlags::PATH) {
        Err(Errno::NOENT) => {}
        result => return result,
    }
    let mode = Mode::from_raw_mode(fstat(volume)?.st_mode & 0o3777);
    let mut parent = PathBuf::from(".");
    for part in path.components() {
        let current = parent.join(part);
        if matches!(open_below(volume, &current, OFlags::PATH), Err(Errno::NOENT)) {
            let folder = open_below(volume, &parent, OFlags::PATH | OFlags::DIRECTORY)?;
            create_directory(&folder, Path::new(part.as_os_str()), mode)?;
        }
        parent = current;
    }
    open_below(volume, path, OFlags::PATH)
}

/// Creates a directory with this mode, regardless of the umask. An existing one is unchanged.
fn create_directory(folder: &OwnedFd, name: &Path, mode: Mode) -> Result<(), Errno> {
    match mkdirat(folder, name, mode) {
        Err(Errno::EXIST) => Ok(()),
        Err(error) => Err(error),
        Ok(()) => fchmod(open_below(folder, name, OFlags::DIRECTORY | OFlags::NOFOLLOW)?, mode),
    }
}

fn open_below(folder: &OwnedFd, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    let look_up = || openat2(folder, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve);
    let mut look_ups = std::iter::repeat_with(look_up).take(LOOKUPS_MAX);
    look_ups.find(|result| !matches!(result, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN))
}

/// Bind-mounts the source of `mount` at `point`, with everything that is mounted below it. With `users`, the mount is
/// ID-mapped to that user namespace. Returns the root in which to create the mount points of nested mounts.
fn bind(
    mount: &Mount,
    point: &Path,
    users: Option<&UserNamespace>,
) -> Result<ConfinedRoot, StagingError> {
    let source = find(mount)?;
    let kind = FileType::from_raw_mode(
        fstat(&source).map_err(failed("stat the source of", point))?.st_mode,
    );
    let created =
        if kind == FileType::Directory { fs::create_dir_all(point) } else { fs::write(point, "") };
    created.map_err(failed("create", point))?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH
        | OpenTreeFlags::AT_RECURSIVE;
    let tree = open_tree(&source, "", flags).map_err(failed("clone the source of", point))?;
    if let Some(users) = users {
        let shifted = users.shift(&tree, mount.read_only);
        shifted.map_err(|error| StagingError::NotShifted(mount.source.clone(), error))?;
    } else if mount.read_only {
        set_attributes(&tree, MountAttrFlags::MOUNT_ATTR_RDONLY, mount.recursive_read_only, None)
            .map_err(failed("set the read-only flag on", point))?;
    }
    move_mount(&tree, "", CWD, point, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(failed("mount the source of", point))?;
    // `tree` may be read-only by now, so permitted mount points are created through `source`.
    let content =
        ConfinedRoot::from(if mount.read_only && mount.allow_mount_points { source } else { tree });
    // The node's later mounts propagate into the shim's namespace, and a bind mount inherits that.
    let propagation = match mount.propagation {
        Propagation::Private => MountPropagationFlags::PRIVATE,
        Propagation::HostToContainer => MountPropagationFlags::DOWNSTREAM,
        Propagation::Bidirectional => return Ok(content),
    };
    mount_change(point, propagation | MountPropagationFlags::REC)
        .map_err(failed("set the mount propagation of", point))?;
    Ok(content)
}

#[cfg(test)]
mod tests;
