//! Confined file access in an untrusted container root.
//!
//! The image, and after a restart the container, controls the contents, so symlinks must not escape. Every lookup uses
//! `openat2` with `RESOLVE_IN_ROOT` and follows no magic link. Only regular files of limited size are read.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    FileType, Mode, OFlags, ResolveFlags, fstat, mkdirat, open, openat, openat2, readlinkat,
};
use rustix::io::Errno;

/// Maximum size of a file that is read. `/etc/passwd` and `/etc/group` are a few kilobytes, or a few megabytes when
/// exported from a directory service.
const FILE_BYTES_MAX: u64 = 10 << 20;

/// A root directory that path lookups cannot escape.
#[derive(Debug)]
pub(crate) struct ConfinedRoot {
    root: OwnedFd,
}

impl From<OwnedFd> for ConfinedRoot {
    fn from(root: OwnedFd) -> Self {
        Self { root }
    }
}

impl ConfinedRoot {
    /// Opens the root directory. `path` is chosen by the shim and is trusted.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let root = open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { root })
    }

    /// Opens a path within the root. The empty path is the root itself, which may be a file.
    fn find(&self, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
        if path.as_os_str().is_empty() {
            return rustix::io::fcntl_dupfd_cloexec(&self.root, 0);
        }
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        openat2(&self.root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve)
    }

    /// A file's text, with invalid UTF-8 replaced. `None` if there is no such regular file, or if it is too large.
    pub(crate) fn read(&self, path: impl AsRef<Path>) -> io::Result<Option<String>> {
        let file = match self.find(path.as_ref(), OFlags::PATH) {
            Ok(file) => file,
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // Checked before opening: a FIFO would block, and opening a device has side effects.
        let stat = fstat(&file)?;
        if !FileType::from_raw_mode(stat.st_mode).is_file()
            || stat.st_size.unsigned_abs() > FILE_BYTES_MAX
        {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let opened = open(format!("/proc/self/fd/{}", file.as_raw_fd()), flags, Mode::empty())?;
        File::from(opened).take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// The target of a symlink. `None` for anything else.
    pub(crate) fn read_link(&self, path: &Path) -> Option<PathBuf> {
        let link = self.find(path, OFlags::PATH | OFlags::NOFOLLOW).ok()?;
        Some(OsString::from_vec(readlinkat(link, "", Vec::new()).ok()?.into_bytes()).into())
    }

    pub(crate) fn is_directory(&self, path: &Path) -> io::Result<bool> {
        Ok(FileType::from_raw_mode(fstat(self.find(path, OFlags::PATH)?)?.st_mode).is_dir())
    }

    /// Creates an empty file and its parent directories, unless it exists.
    pub(crate) fn create_file(&self, path: &Path) -> io::Result<()> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        self.create_directories(parent)?;
        let parent = self.find(parent, OFlags::PATH | OFlags::DIRECTORY)?;
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        match openat(parent, name, flags, Mode::from_raw_mode(0o644)) {
            Ok(_) | Err(Errno::EXIST) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Changes this process's working directory.
    pub(crate) fn change_directory(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::process::fchdir(self.find(path, OFlags::PATH | OFlags::DIRECTORY)?)?)
    }

    /// Creates a directory and its missing parents, following symlinks within the root.
    pub(crate) fn create_directories(&self, path: &Path) -> io::Result<()> {
        let mut prefix = PathBuf::from("/");
        for component in path.components() {
            let Component::Normal(name) = component else {
                if component == Component::ParentDir {
                    prefix.push("..");
                }
                continue;
            };
            let parent = self.find(&prefix, OFlags::PATH | OFlags::DIRECTORY)?;
            prefix.push(name);
            match self.find(&prefix, OFlags::PATH | OFlags::DIRECTORY) {
                Ok(_) => {}
                Err(Errno::NOENT) => {
                    match mkdirat(parent.as_fd(), name, Mode::from_raw_mode(0o755)) {
                        // Another pod with the same volume may have been faster.
                        Ok(()) | Err(Errno::EXIST) => {}
                        Err(error) => return Err(error.into()),
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlinks_cannot_escape_the_root() {
        let outside = tempfile::tempdir().unwrap();
        let root = tempfile::tempdir().unwrap();
        fs::write(outside.path().join("passwd"), "evil:x:0:0::/:\n").unwrap();
        fs::create_dir(root.path().join("etc")).unwrap();
        symlink(outside.path().join("passwd"), root.path().join("etc/passwd")).unwrap();
        symlink(outside.path(), root.path().join("out")).unwrap();
        symlink("/../../../../..", root.path().join("up")).unwrap();
        let inside = ConfinedRoot::open(root.path()).unwrap();
        assert_eq!(inside.read("/etc/passwd").unwrap(), None);
        assert!(inside.create_directories(Path::new("/out/made")).is_err());
        inside.create_directories(Path::new("/up/made/here")).unwrap();
        assert!(root.path().join("made/here").is_dir());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
    }

    #[test]
    fn links_inside_the_root_are_followed() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("usr/etc")).unwrap();
        fs::write(root.path().join("usr/etc/passwd"), "me").unwrap();
        symlink("/usr/etc", root.path().join("etc")).unwrap();
        let inside = ConfinedRoot::open(root.path()).unwrap();
        assert_eq!(inside.read("/etc/passwd").unwrap().as_deref(), Some("me"));
    }

    #[test]
    fn pipe_or_huge_file_in_place_of_passwd_counts_as_absent() {
        let root = tempfile::tempdir().unwrap();
        rustix::fs::mknodat(
            rustix::fs::CWD,
            root.path().join("passwd"),
            FileType::Fifo,
            Mode::from_raw_mode(0o600),
            0,
        )
        .unwrap();
        fs::write(root.path().join("group"), vec![b'x'; (FILE_BYTES_MAX + 1) as usize]).unwrap();
        let inside = ConfinedRoot::open(root.path()).unwrap();
        assert_eq!(inside.read("/passwd").unwrap(), None);
        assert_eq!(inside.read("/group").unwrap(), None);
    }
}
