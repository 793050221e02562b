//! `fsGroup` ownership: makes a volume's files readable and writable by a pod's group.
//!
//! Volume content is untrusted, and another pod may modify it concurrently. Each file is opened once, without following
//! symlinks or crossing mounts, and is changed through its descriptor.

use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, chmod, chownat, fstat, open,
    openat, openat2,
};
use rustix::io::Errno;

use super::driver::DriverError;

/// Maximum depth of the directory walk. Each level holds an open descriptor.
const DEPTH_MAX: usize = 256;

/// The permission bits added to files: read and write for owner and group.
const FILE_BITS: u32 = 0o660;
/// The permission bits added to directories: also search permission, and setgid so that new files inherit the group.
const DIR_BITS: u32 = 0o2770;

/// Applies `fsGroup` to a volume. With `OnRootMismatch`, nothing is done if the root directory already matches, which
/// is safe because the root is changed last.
pub(super) fn apply(volume: &Path, group: u32, on_root_mismatch: bool) -> Result<(), DriverError> {
    let applied = open(volume, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).and_then(|root| {
        if on_root_mismatch && required_mode(&fstat(&root)?, group).is_none() {
            return Ok(());
        }
        apply_recursively(&root, group)?;
        change(&root, group)
    });
    applied.map_err(|error| match error {
        Errno::MFILE => {
            DriverError::new(format!("fsGroup: directories are nested deeper than {DEPTH_MAX}"))
        }
        error => DriverError::from_io("apply fsGroup to", volume)(error),
    })
}

/// Applies the group to everything below `root`, depth first. Fails with `EMFILE` if the tree is deeper than
/// [`DEPTH_MAX`].
fn apply_recursively(root: &OwnedFd, group: u32) -> Result<(), Errno> {
    let mut open_dirs: Vec<Dir> = list(root)?.into_iter().collect();
    while let Some(current) = open_dirs.last_mut() {
        let Some(entry) = current.read().transpose()? else {
            open_dirs.pop();
            continue;
        };
        let Some(file) = find(current.fd()?, entry.file_name())? else { continue };
        change(&file, group)?;
        if let Some(subdirectory) = list(&file)? {
            open_dirs.push(subdirectory);
        }
        if open_dirs.len() > DEPTH_MAX {
            return Err(Errno::MFILE);
        }
    }
    Ok(())
}

/// Opens a directory entry. Returns `None` if it was deleted or is a mount point.
fn find(folder: impl AsFd, name: &CStr) -> Result<Option<OwnedFd>, Errno> {
    if name == c"." || name == c".." {
        return Ok(None);
    }
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match openat2(folder, name, flags, Mode::empty(), ResolveFlags::NO_XDEV) {
        Err(Errno::NOENT | Errno::XDEV) => Ok(None),
        found => found.map(Some),
    }
}

/// Opens the file for listing if it is a directory. Returns `None` otherwise.
fn list(file: &OwnedFd) -> Result<Option<Dir>, Errno> {
    match openat(file, c".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::NOTDIR | Errno::NOENT) => Ok(None),
        folder => Dir::new(folder?).map(Some),
    }
}

/// The mode to set, or `None` if the file needs no change.
fn required_mode(stat: &Stat, group: u32) -> Option<u32> {
    let bits = match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => DIR_BITS,
        // A symlink's mode is ignored, and chmod would follow the link.
        FileType::Symlink => return None,
        _ => FILE_BITS,
    };
    (stat.st_gid != group || stat.st_mode & bits != bits).then_some(stat.st_mode & 0o7777 | bits)
}

fn change(file: &OwnedFd, group: u32) -> Result<(), Errno> {
    let Some(mode) = required_mode(&fstat(file)?, group) else { return Ok(()) };
    chownat(file, c"", None, Some(Gid::from_raw(group)), AtFlags::EMPTY_PATH)?;
    // fchmod does not work on an `O_PATH` descriptor.
    chmod(format!("/proc/self/fd/{}", file.as_raw_fd()), Mode::from_raw_mode(mode))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

    use super::apply;

    #[test]
    fn fs_group_applies_recursively_without_following_symlinks() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = |name: &str| dir.path().join(name);
        fs::create_dir_all(path("volume/deep")).expect("folders");
        fs::create_dir(path("outside")).expect("a folder");
        let file = |name: &str| {
            fs::write(path(name), "x").expect("a file");
            fs::set_permissions(path(name), fs::Permissions::from_mode(0o400)).expect("a mode");
        };
        let of = |name: &str| path(name).metadata().map(|it| (it.gid(), it.mode() & 0o2660)).ok();
        file("volume/deep/file");
        file("outside/file");
        symlink(path("outside"), path("volume/folder")).expect("a link");
        symlink(path("outside/file"), path("volume/file")).expect("a link");
        let outside = (of("outside"), of("outside/file"));
        apply(&path("volume"), 77, true).expect("given");
        assert_eq!((of("volume"), of("volume/deep")), (Some((77, 0o2660)), Some((77, 0o2660))));
        assert_eq!(of("volume/deep/file"), Some((77, 0o660)));
        assert_eq!((of("outside"), of("outside/file")), outside);

        file("volume/later");
        apply(&path("volume"), 77, true).expect("trusted");
        assert_eq!(of("volume/later"), Some((77, 0o400)));
        apply(&path("volume"), 77, false).expect("given");
        assert_eq!(of("volume/later"), Some((77, 0o660)));
    }
}
