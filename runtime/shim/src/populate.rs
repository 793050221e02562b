//! Gives a volume its initial content, as Docker does for a new volume: a directory of the image, or an archive.
//!
//! ```text
//! VOLUME/data                 what containers mount
//! VOLUME/.podium/lock         locked by the pod that populates the volume
//! VOLUME/.podium/partial      an incomplete copy, which the next attempt discards
//! VOLUME/.podium/ready        a complete, synced copy, whose entries are being moved to `data`
//! VOLUME/.podium/populated    `data` has had content, and is never populated again
//! ```
//!
//! No container starts on a partial copy, even after a power loss: each attempt first finishes the move. `data` is filled in place, because
//! a container whose image has nothing at that path may have mounted it already. No file in it is ever replaced.
//!
//! Other pods can change the volume meanwhile, so every access goes through a descriptor and follows no symlink.

pub(crate) mod copier;
#[cfg(test)]
mod tests;
mod tree_writer;

use std::ffi::OsString;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::{fs, io};

use podium_shim_protocol::POPULATED_DIRECTORY;
use rustix::fs::{
    AtFlags, FlockOperation, Gid, Mode, OFlags, RenameFlags, Uid, fchmod, fchown, flock, fstat,
    fsync, mkdirat, open, openat, renameat, renameat_with, statat, syncfs, unlinkat,
};
use rustix::io::Errno;
use thiserror::Error;

use self::tree_writer::TreeWriter;

const STATE: &str = ".podium";
const LOCK: &str = "lock";
const PARTIAL: &str = "partial";
const READY: &str = "ready";
const POPULATED: &str = "populated";

/// The initial content, at a path that no container can change.
pub(crate) enum Source {
    /// A directory, which need not exist.
    Directory(PathBuf),
    /// A directory with the parts of a tar archive.
    Archive(PathBuf),
}

#[derive(Debug, Error)]
pub(crate) enum PopulateError {
    #[error("cannot open the volume")]
    Open(#[source] io::Error),
    #[error("cannot copy the content")]
    Copy(#[source] io::Error),
    #[error("cannot move the content into place")]
    Commit(#[source] io::Error),
}

/// Populates the data directory of the volume at `path`, unless it has or has had content.
pub(crate) fn populate(path: &Path, source: &Source) -> Result<(), PopulateError> {
    let volume = Volume::open(path).map_err(PopulateError::Open)?;
    if volume.has(POPULATED).map_err(PopulateError::Open)? {
        return Ok(());
    }
    let _lock = volume.lock().map_err(PopulateError::Open)?;
    volume.stage(source).map_err(PopulateError::Copy)?;
    volume.commit().map_err(PopulateError::Commit)
}

struct Volume {
    data: OwnedFd,
    state: OwnedFd,
}

impl Volume {
    fn open(path: &Path) -> io::Result<Self> {
        let root = open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let state = ensure_directory(&root, STATE, Mode::RWXU)?;
        // Like any `subPath`, the directory starts with the volume's mode.
        let mode = Mode::from_raw_mode(fstat(&root)?.st_mode & 0o3777);
        let data = ensure_directory(&root, POPULATED_DIRECTORY, mode)?;
        Ok(Self { data, state })
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        match statat(&self.state, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => Ok(true),
            Err(Errno::NOENT) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits for other pods, and excludes them until the result is dropped. NFS would lock a directory only on this
    /// node.
    fn lock(&self) -> io::Result<OwnedFd> {
        let flags = OFlags::CREATE | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(&self.state, LOCK, flags, Mode::RUSR | Mode::WUSR)?;
        flock(&file, FlockOperation::LockExclusive)?;
        Ok(file)
    }

    /// Copies a volume's initial content into the staging directory `partial`, and renames that to `ready` once it is
    /// durable. Does nothing if the volume was populated or staged before, if it has data, or if the source is missing.
    fn stage(&self, source: &Source) -> io::Result<()> {
        self.discard(PARTIAL)?;
        if self.has(POPULATED)? || self.has(READY)? || !is_empty(&self.data)? {
            return Ok(());
        }
        if matches!(source, Source::Directory(path) if !path.is_dir()) {
            return Ok(());
        }
        let partial = ensure_directory(&self.state, PARTIAL, Mode::from_raw_mode(0o755))?;
        let writer = TreeWriter::new(&partial);
        let copied = match source {
            Source::Directory(path) => writer.copy_directory(path),
            Source::Archive(path) => writer.unpack(path),
        };
        if let Err(error) = copied {
            // The copy's error is the one to report, and the next attempt discards what remains.
            let _ = self.discard(PARTIAL);
            return Err(error);
        }
        syncfs(&partial)?;
        renameat(&self.state, PARTIAL, &self.state, READY)?;
        Ok(fsync(&self.state)?)
    }

    /// Moves the staged content from the directory `ready` into the volume's data directory. A volume with content gets
    /// the marker `populated`, so that it is never populated again.
    fn commit(&self) -> io::Result<()> {
        if self.has(READY)? {
            let ready = open_directory(&self.state, READY)?;
            let attributes = fstat(&ready)?;
            let owner = Uid::from_raw(attributes.st_uid);
            fchown(&self.data, Some(owner), Some(Gid::from_raw(attributes.st_gid)))?;
            fchmod(&self.data, Mode::from_raw_mode(attributes.st_mode))?;
            for entry in fs::read_dir(descriptor_path(&ready))?.collect::<io::Result<Vec<_>>>()? {
                move_unless_present(&ready, &self.data, &entry.file_name())?;
            }
            fsync(&self.data)?;
            self.discard(READY)?;
        }
        if !is_empty(&self.data)? {
            match ensure_directory(&self.state, POPULATED, Mode::RWXU) {
                // A full volume must not keep its application from starting. Its content protects it until the next start.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
                marked => drop(marked?),
            }
        }
        Ok(fsync(&self.state)?)
    }

    fn discard(&self, name: &str) -> io::Result<()> {
        match unlinkat(&self.state, name, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            // The standard library removes by descriptor, and follows no symlink.
            Err(_) => fs::remove_dir_all(descriptor_path(&self.state).join(name)),
        }
    }
}

fn move_unless_present(from: &OwnedFd, to: &OwnedFd, name: &OsString) -> io::Result<()> {
    match renameat_with(from, name, to, name, RenameFlags::NOREPLACE) {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        // NFS lacks the flag.
        Err(Errno::INVAL) => match statat(to, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(renameat(from, name, to, name)?),
            found => Ok(found.map(drop)?),
        },
        Err(error) => Err(error.into()),
    }
}

/// Opens a directory. If it is missing, creates it with this mode, regardless of the umask.
fn ensure_directory(parent: &OwnedFd, name: &str, mode: Mode) -> io::Result<OwnedFd> {
    let is_new = match mkdirat(parent, name, mode) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        Err(error) => return Err(error.into()),
    };
    let directory = open_directory(parent, name)?;
    if is_new {
        fchmod(&directory, mode)?;
    }
    Ok(directory)
}

fn open_directory(parent: &OwnedFd, name: &str) -> io::Result<OwnedFd> {
    Ok(openat(parent, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}

fn is_empty(directory: &OwnedFd) -> io::Result<bool> {
    Ok(fs::read_dir(descriptor_path(directory))?.next().is_none())
}

fn descriptor_path(directory: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}
