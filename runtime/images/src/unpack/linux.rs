//! The system calls of layer unpacking that only Linux has.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
pub(super) use rustix::fs::{mknodat, syncfs};

/// Opens `path` below `root`, without following symlinks.
pub(super) fn open_beneath(root: &File, path: &Path, flags: OFlags) -> io::Result<File> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok(openat2(root, Path::new(".").join(path), flags, Mode::empty(), resolve)?.into())
}
