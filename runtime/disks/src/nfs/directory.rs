//! Creation and removal of a volume's directory in an NFS export.
//!
//! Pods control the contents and may still be changing them. So symlinks, which could point to this machine's files,
//! are not followed, and removal uses bounded stack and descriptors at any nesting depth.

use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::time::SystemTime;

use rustix::fs::{AtFlags, Dir, Mode, OFlags, fchmod, mkdirat, openat, renameat, unlinkat};
use rustix::io::Errno;

/// Maximum recursion depth. Deeper directories are first moved to the top directory. Each level holds two descriptors
/// and a stack frame.
const LEVELS_MAX: usize = 32;
/// Flags that open only a directory, and never follow a symlink.
const FOLDER: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Creates a world-writable directory, or keeps an existing one.
pub(super) fn make(export: &OwnedFd, name: &str) -> Result<(), Errno> {
    let mode = Mode::from_raw_mode(0o777);
    match mkdirat(export, name, mode) {
        Ok(()) | Err(Errno::EXIST) => fchmod(openat(export, name, FOLDER, Mode::empty())?, mode),
        Err(error) => Err(error),
    }
}

/// Removes a directory recursively. A missing directory is not an error.
pub(super) fn erase(export: &OwnedFd, name: &str) -> Result<(), Errno> {
    let top = match openat(export, name, FOLDER, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        Err(Errno::NOTDIR | Errno::LOOP) => return unlinkat(export, name, AtFlags::empty()),
        top => top?,
    };
    while empty(&top, &top, 0)? {}
    unlinkat(export, name, AtFlags::REMOVEDIR)
}

/// Empties a directory. Returns whether entries were moved to `top` and still need removal.
fn empty(folder: &OwnedFd, top: &OwnedFd, level: usize) -> Result<bool, Errno> {
    let mut has_moved = false;
    for entry in Dir::read_from(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        if name != c"." && name != c".." {
            has_moved |= remove(folder, name, top, level)?;
        }
    }
    Ok(has_moved)
}

/// Removes one entry. Like [`empty`], returns whether entries were moved to `top`.
fn remove(folder: &OwnedFd, name: &CStr, top: &OwnedFd, level: usize) -> Result<bool, Errno> {
    match openat(folder, name, FOLDER, Mode::empty()) {
        Err(Errno::NOENT) => Ok(false),
        Err(Errno::NOTDIR | Errno::LOOP) => {
            unlinkat(folder, name, AtFlags::empty()).map(|()| false)
        }
        Err(error) => Err(error),
        Ok(below) if level < LEVELS_MAX => {
            let has_moved = empty(&below, top, level + 1)?;
            unlinkat(folder, name, AtFlags::REMOVEDIR).map(|()| has_moved)
        }
        Ok(_) => {
            // If the name is taken, the next attempt uses another.
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
            renameat(folder, name, top, format!("moved-{now}")).map(|()| true)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn removal_ignores_symlinks_and_handles_any_depth() {
        let (export, own) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let root = OwnedFd::from(fs::File::open(export.path()).unwrap());
        fs::write(own.path().join("key"), "").unwrap();
        symlink(own.path(), export.path().join("link")).unwrap();
        assert!(make(&root, "link").is_err());

        make(&root, "deep").unwrap();
        symlink(own.path(), export.path().join("deep/link")).unwrap();
        let mut here = openat(&root, "deep", FOLDER, Mode::empty()).unwrap();
        for _ in 0..LEVELS_MAX * 10 {
            make(&here, "a").unwrap();
            here = openat(&here, "a", FOLDER, Mode::empty()).unwrap();
        }
        for name in ["deep", "link", "none"] {
            erase(&root, name).unwrap();
        }
        assert_eq!(fs::read_dir(export.path()).unwrap().count(), 0);
        assert!(own.path().join("key").exists());
    }
}
