//! `fsGroup`: the files of a volume are given to a pod's group, which may then read and write them.
//!
//! What lies in a volume is the work of containers, and those of another pod may be at it meanwhile. So each file is opened once,
//! without following a link or entering a mount, and changed by its descriptor.

use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, chmod, chownat, fstat, open,
    openat, openat2,
};
use rustix::io::Errno;

use super::driver::DriverError;

/// How deep the walk goes. Each level holds a descriptor.
const DEPTH_MAX: usize = 256;

/// Owner and group may read and write.
const FILE_BITS: u32 = 0o660;
/// And enter; what is made there belongs to the group.
const FOLDER_BITS: u32 = 0o2770;

/// Gives a volume to a group. With `trusts_root`, one whose top is right is taken to be right throughout: the top is changed last.
pub(super) fn give(volume: &Path, group: u32, trusts_root: bool) -> Result<(), DriverError> {
    let given = open(volume, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).and_then(|top| {
        if trusts_root && missing(&fstat(&top)?, group).is_none() {
            return Ok(());
        }
        give_below(&top, group)?;
        change(&top, group)
    });
    given.map_err(|error| match error {
        Errno::MFILE => DriverError(format!("fsGroup: folders are nested deeper than {DEPTH_MAX}")),
        error => DriverError::of("apply fsGroup to", volume)(error),
    })
}

fn give_below(top: &OwnedFd, group: u32) -> Result<(), Errno> {
    let mut open: Vec<Dir> = list(top)?.into_iter().collect();
    while let Some(here) = open.last_mut() {
        let Some(entry) = here.read().transpose()? else {
            open.pop();
            continue;
        };
        let Some(file) = find(here.fd()?, entry.file_name())? else { continue };
        change(&file, group)?;
        open.extend(list(&file)?);
        if open.len() > DEPTH_MAX {
            return Err(Errno::MFILE);
        }
    }
    Ok(())
}

/// What has a name in a folder, unless it is gone or a mount.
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

/// What is in it, if it is a folder.
fn list(file: &OwnedFd) -> Result<Option<Dir>, Errno> {
    match openat(file, c".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::NOTDIR | Errno::NOENT) => Ok(None),
        folder => Dir::new(folder?).map(Some),
    }
}

/// The mode that a file is to get, unless it is as it should be.
fn missing(stat: &Stat, group: u32) -> Option<u32> {
    let bits = match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => FOLDER_BITS,
        // Its mode means nothing, and changing it would follow it.
        FileType::Symlink => return None,
        _ => FILE_BITS,
    };
    (stat.st_gid != group || stat.st_mode & bits != bits).then_some(stat.st_mode & 0o7777 | bits)
}

fn change(file: &OwnedFd, group: u32) -> Result<(), Errno> {
    let Some(mode) = missing(&fstat(file)?, group) else { return Ok(()) };
    chownat(file, c"", None, Some(Gid::from_raw(group)), AtFlags::EMPTY_PATH)?;
    // A descriptor that only names a file takes no fchmod.
    chmod(format!("/proc/self/fd/{}", file.as_raw_fd()), Mode::from_raw_mode(mode))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

    use super::give;

    #[test]
    fn all_in_a_volume_is_given_and_nothing_that_a_link_leads_to() {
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
        give(&path("volume"), 77, true).expect("given");
        assert_eq!((of("volume"), of("volume/deep")), (Some((77, 0o2660)), Some((77, 0o2660))));
        assert_eq!(of("volume/deep/file"), Some((77, 0o660)));
        assert_eq!((of("outside"), of("outside/file")), outside);

        file("volume/later");
        give(&path("volume"), 77, true).expect("trusted");
        assert_eq!(of("volume/later"), Some((77, 0o400)));
        give(&path("volume"), 77, false).expect("given");
        assert_eq!(of("volume/later"), Some((77, 0o660)));
    }
}
