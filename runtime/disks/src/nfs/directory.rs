//! The folder of one volume in an export: made, and erased.
//!
//! What is in an export is the work of pods, and they may still be at it. So no link is followed, which would lead to this machine's
//! own files, and the removal takes bounded stack and descriptors however deep they have nested their folders.

use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::time::SystemTime;

use rustix::fs::{AtFlags, Dir, Mode, OFlags, fchmod, mkdirat, openat, renameat, unlinkat};
use rustix::io::Errno;

/// How deep the removal goes; what lies deeper is moved to the top first. Each level holds two descriptors and a call.
const LEVELS_MAX: usize = 32;
/// Refuses everything but a folder.
const FOLDER: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Everybody may write to it. One that is there stays.
pub(super) fn make(export: &OwnedFd, name: &str) -> Result<(), Errno> {
    let mode = Mode::from_raw_mode(0o777);
    match mkdirat(export, name, mode) {
        Ok(()) | Err(Errno::EXIST) => fchmod(openat(export, name, FOLDER, Mode::empty())?, mode),
        Err(error) => Err(error),
    }
}

/// With all that is in it. One that is not there is erased.
pub(super) fn erase(export: &OwnedFd, name: &str) -> Result<(), Errno> {
    let top = match openat(export, name, FOLDER, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        Err(Errno::NOTDIR | Errno::LOOP) => return unlinkat(export, name, AtFlags::empty()),
        top => top?,
    };
    while empty(&top, &top, 0)? {}
    unlinkat(export, name, AtFlags::REMOVEDIR)
}

/// Says whether something was moved to `top`, and is still to be removed there.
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

/// One thing of a folder. Says the same as [`empty`].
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
            // Should the name be taken, the next attempt has another.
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
    fn no_link_is_followed_and_no_depth_is_too_much() {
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
