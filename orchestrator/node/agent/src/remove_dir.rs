//! Removing a folder with all that is in it: the one way in which the agent does that.
//!
//! Pods' folders hold what containers wrote, and something else may be mounted in them: a disk, or a folder of this
//! node that is nobody's to delete.
//!
//! # Invariants
//!
//! - No symbolic link is followed.
//! - No mount point is entered, also not that of a bind mount, which is of the same device as what is around it. The
//!   kernel sees to that with each step (`RESOLVE_NO_XDEV`, openat2(2)), so nothing can be mounted in between.
//! - What is on record as mounted by this node is unmounted first. Everything else that is mounted stays, with the
//!   folders that lead to it, and is reported; the removal can be repeated.
//! - It takes a few descriptors, no recursion and bounded memory, however deep containers have nested their folders: what lies
//!   deeper than [`LEVELS_MAX`] is moved up first.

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

use crate::mounts::{self, Mount};

/// Folders of one folder that are remembered at a time; a container may have made millions.
const FOLDERS_AT_ONCE: usize = 1024;

/// How deep the removal goes. No path of the system reaches deeper than half of its 4,096 bytes, so what is deeper was nested by
/// steps, to do harm: a disk of 10 GB has room for half a million levels, whose names alone would fill a small machine's memory.
const LEVELS_MAX: usize = 2048;

/// Why something is left.
#[derive(Debug, Error)]
pub(crate) enum RemovalError {
    /// Something is mounted that is not on record.
    #[error("{} is left: something is mounted there that is not the pod's", .0.display())]
    Mounted(PathBuf),
    /// The kernel refused.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// What was being done.
        action: &'static str,
        /// To what.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(Errno) -> RemovalError {
    move |error| RemovalError::Io { action, path: path.to_owned(), source: error.into() }
}

/// Unmounts `ours` and removes a folder; one that is not there is removed. Goes on past what cannot be removed, and
/// returns the first such thing.
pub(crate) fn remove(folder: &Path, ours: &[Mount]) -> Result<(), RemovalError> {
    mounts::unmount(ours).map_err(|source| RemovalError::Io {
        action: "unmount what is mounted in",
        path: folder.to_owned(),
        source,
    })?;
    let parent = folder.parent().filter(|parent| !parent.as_os_str().is_empty());
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let here = match openat(CWD, parent.unwrap_or(Path::new(".")), flags, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        here => here.map_err(failed("open the folder of", folder))?,
    };
    let name = folder.file_name().and_then(|name| CString::new(name.as_bytes()).ok());
    let name = name.ok_or(Errno::INVAL).map_err(failed("remove", folder))?;
    let path = parent.map(Path::to_owned).unwrap_or_default();
    let mut removal =
        Removal { here, path, levels: Vec::new(), top: None, moved: 0, failure: None };
    removal.enter(name);
    if !removal.levels.is_empty() {
        let top = openat(&removal.here, c".", flags, Mode::empty());
        removal.top = Some(top.map_err(failed("open", folder))?);
    }
    removal.run()?;
    removal.failure.map_or(Ok(()), Err)
}

/// A folder between the root of the removal and where it stands.
struct Level {
    /// Its name in the folder above.
    name: CString,
    /// The folder above, to know it again on the way back.
    above: DirectoryId,
    /// Folders in it that are yet to be removed.
    folders: Vec<CString>,
    /// What is in it and cannot be removed.
    left: BTreeSet<CString>,
}

/// Device and inode.
type DirectoryId = (u64, u64);

struct Removal {
    /// The folder where it stands.
    here: OwnedFd,
    /// The same for messages.
    path: PathBuf,
    levels: Vec<Level>,
    /// The folder that is removed, where deeper ones are moved to.
    top: Option<OwnedFd>,
    /// How many were.
    moved: u64,
    failure: Option<RemovalError>,
}

impl Removal {
    fn run(&mut self) -> Result<(), RemovalError> {
        while let Some(level) = self.levels.last_mut() {
            match level.folders.pop() {
                Some(name) if self.levels.len() < LEVELS_MAX => self.enter(name),
                Some(name) => self.move_up(name),
                None if self.clear_files()? => {}
                None => self.leave()?,
            }
        }
        Ok(())
    }

    /// Goes into a folder, unless something is mounted on it.
    fn enter(&mut self, name: CString) {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
        let entered = openat2(&self.here, &name, flags, Mode::empty(), resolve)
            .and_then(|folder| Ok((folder, id_of(&self.here)?)));
        match entered {
            Ok((folder, above)) => {
                self.here = folder;
                self.path.push(os(&name));
                let (folders, left) = (Vec::new(), BTreeSet::new());
                self.levels.push(Level { name, above, folders, left });
            }
            // A file, or a link in place of the folder.
            Err(Errno::NOTDIR | Errno::LOOP) => self.unlink(name, AtFlags::empty()),
            Err(error) => self.keep(name, error),
        }
    }

    /// Moves a folder to the top, where it is found when everything else there is gone. What is mounted on it holds it back;
    /// what is mounted below it goes with it.
    fn move_up(&mut self, name: CString) {
        let Some(top) = &self.top else { return };
        let moved = loop {
            self.moved = self.moved.saturating_add(1);
            let new = format!("moved-{}", self.moved);
            match renameat_with(&self.here, &name, top, &*new, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => {}
                moved => break moved,
            }
        };
        if let Err(error) = moved {
            self.keep(name, error);
        }
    }

    /// Removes the files of the folder and notes its folders; false if there are none.
    fn clear_files(&mut self) -> Result<bool, RemovalError> {
        let listed = Dir::read_from(&self.here).map_err(failed("list", &self.path))?;
        let mut folders = Vec::new();
        for entry in listed {
            let entry = entry.map_err(failed("list", &self.path))?;
            let name = entry.file_name();
            let known = self.levels.last().is_some_and(|level| level.left.contains(name));
            if known || name == c"." || name == c".." {
                continue;
            }
            // A file system that does not say what it is makes everything a folder first.
            if matches!(entry.file_type(), FileType::Directory | FileType::Unknown) {
                folders.push(name.to_owned());
            } else {
                self.unlink(name.to_owned(), AtFlags::empty());
            }
            if folders.len() == FOLDERS_AT_ONCE {
                break;
            }
        }
        let found = !folders.is_empty();
        if let Some(level) = self.levels.last_mut() {
            level.folders = folders;
        }
        Ok(found)
    }

    /// Goes back up and removes the folder, which is empty but for what is left.
    fn leave(&mut self) -> Result<(), RemovalError> {
        let Some(level) = self.levels.pop() else { return Ok(()) };
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let above = openat(&self.here, c"..", flags, Mode::empty());
        let above = above.map_err(failed("return from", &self.path))?;
        if id_of(&above).map_err(failed("return from", &self.path))? != level.above {
            // Somebody has moved it: what is above now is none of this removal's business.
            return Err(failed("return from", &self.path)(Errno::STALE));
        }
        self.here = above;
        self.path.pop();
        if level.left.is_empty() {
            self.unlink(level.name, AtFlags::REMOVEDIR);
        } else if let Some(above) = self.levels.last_mut() {
            above.left.insert(level.name);
        }
        Ok(())
    }

    fn unlink(&mut self, name: CString, flags: AtFlags) {
        if let Err(error) = unlinkat(&self.here, &name, flags) {
            self.keep(name, error);
        }
    }

    /// Leaves something where it is.
    fn keep(&mut self, name: CString, error: Errno) {
        if error == Errno::NOENT {
            return;
        }
        let path = self.path.join(os(&name));
        self.failure.get_or_insert_with(|| match error {
            // The first from a folder, the second from a file that something is mounted on.
            Errno::XDEV | Errno::BUSY => RemovalError::Mounted(path),
            error => failed("remove", &path)(error),
        });
        if let Some(level) = self.levels.last_mut() {
            level.left.insert(name);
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
