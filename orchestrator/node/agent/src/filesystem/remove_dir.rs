//! Safe recursive directory removal. The agent removes directory trees only through this module.
//!
//! Pod directories contain container-written files, and may contain mounts of a disk or host directory that must not be
//! deleted.
//!
//! # Invariants
//!
//! - Symlinks are never followed.
//! - Mount points are never entered, including bind mounts from the same device. The kernel enforces this at each step
//!   (`RESOLVE_NO_XDEV`, openat2(2)), so there is no race with new mounts.
//! - Mounts recorded by this node are unmounted first. Other mounts and their parent directories stay and are reported.
//!   The removal can be retried.
//! - Removal uses a few descriptors, no recursion and bounded memory at any depth. Directories deeper than
//!   [`LEVELS_MAX`] are moved up first.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, RenameFlags, ResolveFlags, fstat, openat, openat2,
    renameat_with, unlinkat,
};
use rustix::io::Errno;
use thiserror::Error;

use crate::filesystem::mounts::{self, Mount};

/// Maximum subdirectories buffered per directory. A container may have created millions.
const DIR_BATCH_SIZE: usize = 1024;

/// Maximum traversal depth. A 4,096-byte path has at most this many components, so deeper nesting is malicious. A 10 GB
/// disk fits half a million levels, whose names alone would fill a small machine's memory.
const LEVELS_MAX: usize = 2048;

/// The reason why a removal is incomplete.
#[derive(Debug, Error)]
pub(crate) enum RemovalError {
    /// The tree contains a mount that the agent did not record as its own.
    #[error("{} is left in place: something is mounted there that does not belong to the pod", .0.display())]
    Mounted(PathBuf),
    /// A system call failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(Errno) -> RemovalError {
    move |error| RemovalError::Io { action, path: path.to_owned(), source: error.into() }
}

/// Unmounts `ours` and removes a directory tree. A missing directory is a success. Continues past entries that cannot
/// be removed, and returns the first error.
pub(crate) fn remove(folder: &Path, ours: &[Mount]) -> Result<(), RemovalError> {
    mounts::unmount(ours).map_err(|source| RemovalError::Io {
        action: "unmount the mounts in",
        path: folder.to_owned(),
        source,
    })?;
    let parent = folder.parent().filter(|parent| !parent.as_os_str().is_empty());
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let current = match openat(CWD, parent.unwrap_or(Path::new(".")), flags, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        current => current.map_err(failed("open the parent directory of", folder))?,
    };
    let name = folder.file_name().and_then(|name| CString::new(name.as_bytes()).ok());
    let name = name.ok_or(Errno::INVAL).map_err(failed("remove", folder))?;
    let path = parent.map(Path::to_owned).unwrap_or_default();
    let mut removal =
        Removal { current, path, levels: Vec::new(), top: None, moved: 0, failure: None };
    removal.enter(name);
    // If `folder` is a directory, keep it open: subtrees that are nested too deeply are moved into it.
    if !removal.levels.is_empty() {
        let top = openat(&removal.current, c".", flags, Mode::empty());
        removal.top = Some(top.map_err(failed("open", folder))?);
    }
    removal.run()?;
    removal.failure.map_or(Ok(()), Err)
}

/// A directory on the path from the removal root to the current directory.
struct Level {
    /// The directory's name in its parent.
    name: CString,
    /// The parent directory's device and inode, which are verified when returning to it.
    parent_id: DirectoryId,
    /// Subdirectories still to be removed.
    subdirs: Vec<CString>,
    /// Entries that cannot be removed.
    unremovable: BTreeSet<CString>,
}

/// Device and inode.
type DirectoryId = (u64, u64);

struct Removal {
    /// The current directory.
    current: OwnedFd,
    /// The current directory's path, for messages.
    path: PathBuf,
    levels: Vec<Level>,
    /// The root of the tree being removed. Directories that are nested too deeply are moved into it.
    top: Option<OwnedFd>,
    /// The number of directories moved to the root so far.
    moved: u64,
    failure: Option<RemovalError>,
}

impl Removal {
    fn run(&mut self) -> Result<(), RemovalError> {
        while let Some(level) = self.levels.last_mut() {
            match level.subdirs.pop() {
                Some(name) if self.levels.len() < LEVELS_MAX => self.enter(name),
                Some(name) => self.move_up(name),
                None if self.clear_files()? => {}
                None => self.leave()?,
            }
        }
        Ok(())
    }

    /// Descends into a directory unless it is a mount point.
    fn enter(&mut self, name: CString) {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
        let entered = openat2(&self.current, &name, flags, Mode::empty(), resolve)
            .and_then(|folder| Ok((folder, id_of(&self.current)?)));
        match entered {
            Ok((folder, parent_id)) => {
                self.current = folder;
                self.path.push(os(&name));
                self.levels.push(Level {
                    name,
                    parent_id,
                    subdirs: Vec::new(),
                    unremovable: BTreeSet::new(),
                });
            }
            // The entry is a file or a symlink.
            Err(Errno::NOTDIR | Errno::LOOP) => self.unlink(name, AtFlags::empty()),
            Err(error) => self.record_failure(name, error),
        }
    }

    /// Moves a directory to the root of the tree being removed, where it is processed after the other entries. Fails
    /// for a mount point; mounts below the directory move with it.
    fn move_up(&mut self, name: CString) {
        let Some(top) = &self.top else { return };
        let moved = loop {
            self.moved = self.moved.saturating_add(1);
            let new = format!("moved-{}", self.moved);
            match renameat_with(&self.current, &name, top, &*new, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => {}
                moved => break moved,
            }
        };
        if let Err(error) = moved {
            self.record_failure(name, error);
        }
    }

    /// Removes the current directory's files and queues its subdirectories. Returns false if there are no
    /// subdirectories.
    fn clear_files(&mut self) -> Result<bool, RemovalError> {
        let listed = Dir::read_from(&self.current).map_err(failed("list", &self.path))?;
        let mut subdirs = Vec::new();
        for entry in listed {
            let entry = entry.map_err(failed("list", &self.path))?;
            let name = entry.file_name();
            let is_unremovable =
                self.levels.last().is_some_and(|level| level.unremovable.contains(name));
            if is_unremovable || name == c"." || name == c".." {
                continue;
            }
            // Entries of unknown type are tried as directories first.
            if matches!(entry.file_type(), FileType::Directory | FileType::Unknown) {
                subdirs.push(name.to_owned());
            } else {
                self.unlink(name.to_owned(), AtFlags::empty());
            }
            if subdirs.len() == DIR_BATCH_SIZE {
                break;
            }
        }
        let has_subdirs = !subdirs.is_empty();
        if let Some(level) = self.levels.last_mut() {
            level.subdirs = subdirs;
        }
        Ok(has_subdirs)
    }

    /// Ascends to the parent and removes the directory, unless it contains unremovable entries.
    fn leave(&mut self) -> Result<(), RemovalError> {
        let Some(level) = self.levels.pop() else { return Ok(()) };
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let parent = openat(&self.current, c"..", flags, Mode::empty());
        let parent = parent.map_err(failed("return from", &self.path))?;
        if id_of(&parent).map_err(failed("return from", &self.path))? != level.parent_id {
            // The directory was moved concurrently, and its new parent may be outside the tree.
            return Err(failed("return from", &self.path)(Errno::STALE));
        }
        self.current = parent;
        self.path.pop();
        if level.unremovable.is_empty() {
            self.unlink(level.name, AtFlags::REMOVEDIR);
        } else if let Some(parent) = self.levels.last_mut() {
            parent.unremovable.insert(level.name);
        }
        Ok(())
    }

    fn unlink(&mut self, name: CString, flags: AtFlags) {
        if let Err(error) = unlinkat(&self.current, &name, flags) {
            self.record_failure(name, error);
        }
    }

    /// Records an entry that cannot be removed.
    fn record_failure(&mut self, name: CString, error: Errno) {
        if error == Errno::NOENT {
            return;
        }
        let path = self.path.join(os(&name));
        self.failure.get_or_insert_with(|| match error {
            // A mount point gives EXDEV if it is a directory and EBUSY if it is a file.
            Errno::XDEV | Errno::BUSY => RemovalError::Mounted(path),
            error => failed("remove", &path)(error),
        });
        if let Some(level) = self.levels.last_mut() {
            level.unremovable.insert(name);
        }
    }
}

fn id_of(folder: &OwnedFd) -> Result<DirectoryId, Errno> {
    let stat = fstat(folder)?;
    Ok((stat.st_dev, stat.st_ino))
}

fn os(name: &CStr) -> &OsStr {
    OsStr::from_bytes(name.to_bytes())
}

#[cfg(test)]
mod tests;
