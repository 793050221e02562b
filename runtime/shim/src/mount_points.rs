//! Mount point resolution and creation, done before libcontainer mounts anything.
//!
//! A destination may lead through symlinks of the image or of a volume that is mounted before it, and those may dangle.
//! runc creates the missing target; libcontainer fails. [`MountTree`] models the container's future mount table, so
//! that libcontainer only gets destinations that exist and contain no symlink.
//!
//! Other containers may change a volume meanwhile. That can fail the start, but every lookup stays in its volume
//! ([`ConfinedRoot`]).

use std::collections::VecDeque;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use podium_shim_protocol::Mount;
use rustix::io::Errno;
use thiserror::Error;

use crate::confined_root::ConfinedRoot;

/// Where libcontainer mounts kernel filesystems. It creates the mount points below them itself.
pub(crate) const KERNEL_MOUNTS: [&str; 3] = ["/proc", "/dev", "/sys"];

/// The kernel's limit of symlinks in one path (path_resolution(7)).
const SYMLINKS_MAX: usize = 40;

/// Why a destination cannot be a mount point.
#[derive(Debug, Error)]
pub(crate) enum MountPointError {
    #[error("cannot resolve the path")]
    Resolve(#[from] io::Error),
    #[error("the path resolves to the container's root directory")]
    Root(#[source] io::Error),
    #[error("cannot create the mount point {0:?}")]
    Create(PathBuf, #[source] io::Error),
    #[error("the source is a directory (a missing subPath is created as one), but {0:?} is a file")]
    DirectoryOnFile(PathBuf, #[source] io::Error),
    #[error("the source is a file, but {0:?} is a directory")]
    FileOnDirectory(PathBuf, #[source] io::Error),
}

/// The mounts planned for a container that has not been created yet.
pub(crate) struct MountTree {
    /// Each mount's destination and content, in mount order. The content is `None` for kernel filesystems.
    mounts: Vec<(PathBuf, Option<ConfinedRoot>)>,
}

impl MountTree {
    /// Creates the tree with the root filesystem, the kernel filesystems and the pod's `/dev/shm`.
    pub(crate) fn new(root: &Path, shm: &Path) -> io::Result<Self> {
        let mut mounts = vec![(PathBuf::from("/"), Some(ConfinedRoot::open(root)?))];
        mounts.extend(KERNEL_MOUNTS.map(|path| (PathBuf::from(path), None)));
        mounts.push((PathBuf::from("/dev/shm"), Some(ConfinedRoot::open(shm)?)));
        Ok(Self { mounts })
    }

    /// Creates the mount point for `source`, adds the mount, and returns its resolved destination.
    pub(crate) fn add(
        &mut self,
        destination: &str,
        source: ConfinedRoot,
    ) -> Result<String, MountPointError> {
        let path = self.resolve(Path::new(destination))?;
        let resolved = path.to_str().ok_or_else(|| io::Error::from(Errno::ILSEQ))?.to_owned();
        if path.parent().is_none() {
            return Err(MountPointError::Root(Errno::INVAL.into()));
        }
        if let Some((parent, rest)) = self.locate(&path) {
            let is_directory = source.is_directory(Path::new(""))?;
            match (is_directory, parent.is_directory(rest)) {
                (true, Ok(false)) => {
                    return Err(MountPointError::DirectoryOnFile(path, Errno::NOTDIR.into()));
                }
                (false, Ok(true)) => {
                    return Err(MountPointError::FileOnDirectory(path, Errno::ISDIR.into()));
                }
                (_, Ok(_)) => Ok(()),
                (true, Err(_)) => parent.create_directories(rest),
                (false, Err(_)) => parent.create_file(rest),
            }
            .map_err(|error| MountPointError::Create(path.clone(), error))?;
        }
        self.mounts.push((path, Some(source)));
        Ok(resolved)
    }

    /// Creates a directory and its parents in the filesystem that will hold it.
    pub(crate) fn create_directory(&self, path: &Path) -> io::Result<()> {
        let path = self.resolve(path)?;
        self.locate(&path).map_or(Ok(()), |(mount, rest)| mount.create_directories(rest))
    }

    /// The text of a regular file as the container will see it.
    pub(crate) fn read(&self, path: &str) -> Option<String> {
        let path = self.resolve(Path::new(path)).ok()?;
        let (mount, rest) = self.locate(&path)?;
        mount.read(rest).ok()?
    }

    /// Resolves a path to an absolute one without symlinks and `..`. Components that do not exist are kept.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let mut pending: VecDeque<OsString> = path.iter().map(OsString::from).collect();
        let mut resolved = PathBuf::from("/");
        let mut symlinks = 0;
        while let Some(component) = pending.pop_front() {
            if component == ".." {
                resolved.pop();
            } else if component != "." {
                // The component `/` of an absolute symlink restarts at the root.
                resolved.push(component);
                let location = self.locate(&resolved);
                let Some(target) = location.and_then(|(mount, rest)| mount.read_link(rest)) else {
                    continue;
                };
                symlinks += 1;
                if symlinks > SYMLINKS_MAX {
                    return Err(Errno::LOOP.into());
                }
                resolved.pop();
                target.iter().rev().for_each(|component| pending.push_front(component.into()));
            }
        }
        Ok(resolved)
    }

    /// The topmost mount that holds a resolved path, and the path relative to it. `None` in a kernel filesystem.
    fn locate<'a>(&self, path: &'a Path) -> Option<(&ConfinedRoot, &'a Path)> {
        let mut mounts = self.mounts.iter().rev();
        let (content, rest) = mounts.find_map(|(destination, content)| {
            Some((content, path.strip_prefix(destination).ok()?))
        })?;
        Some((content.as_ref()?, rest))
    }
}

/// The beginning of an error message about a mount, in the terms of the pod spec.
pub(crate) fn cannot_mount(mount: &Mount) -> String {
    let Mount { volume, sub_path, destination, .. } = mount;
    let volume = if volume.is_empty() { String::new() } else { format!("volume {volume:?} at ") };
    let sub_path =
        if sub_path.is_empty() { String::new() } else { format!(" (subPath {sub_path:?})") };
    format!("cannot mount {volume}{destination:?}{sub_path}")
}
