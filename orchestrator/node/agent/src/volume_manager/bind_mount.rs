//! Mounts that drivers have in common. None of them but [`usage`] asks a file system anything: its server may be gone.

use std::ffi::CString;
use std::fs;
use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statvfs, statx};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount_bind, mount_change, mount_remount,
    unmount,
};

use super::driver::{DriverError, UsageAmounts, VolumeUsage};
use crate::mounts;

/// Options that are the mount's and not the file system's, each with the one that undoes it.
const FLAGS: [(&str, &str, MountFlags); 11] = [
    ("ro", "rw", MountFlags::RDONLY),
    ("nosuid", "suid", MountFlags::NOSUID),
    ("nodev", "dev", MountFlags::NODEV),
    ("noexec", "exec", MountFlags::NOEXEC),
    ("noatime", "atime", MountFlags::NOATIME),
    ("nodiratime", "diratime", MountFlags::NODIRATIME),
    ("relatime", "norelatime", MountFlags::RELATIME),
    ("strictatime", "nostrictatime", MountFlags::STRICTATIME),
    ("lazytime", "nolazytime", MountFlags::LAZYTIME),
    ("sync", "async", MountFlags::SYNCHRONOUS),
    ("dirsync", "defaults", MountFlags::DIRSYNC),
];

/// `mountOptions` as mount(2) takes them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MountOptions {
    /// What every file system has.
    pub(super) flags: MountFlags,
    /// The rest, with commas between.
    pub(super) data: CString,
}

impl MountOptions {
    /// Reads them as mount(8) does: the later of two wins.
    pub(super) fn parse(options: &[String]) -> Result<Self, DriverError> {
        let (mut flags, mut rest) = (MountFlags::empty(), Vec::new());
        let is_for_the_kernel = |option: &&str| !["", "_netdev", "nofail"].contains(option);
        for option in options.iter().flat_map(|it| it.split(',')).filter(is_for_the_kernel) {
            match FLAGS.iter().find(|(on, off, _)| [*on, *off].contains(&option)) {
                Some((on, _, flag)) => flags.set(*flag, *on == option),
                None => rest.push(option),
            }
        }
        let data = CString::new(rest.join(","));
        Ok(Self { flags, data: data.map_err(|_| DriverError("mountOptions have a NUL".into()))? })
    }
}

/// Whether something is mounted there.
///
/// # Errors
/// The kernel's table cannot be read.
pub fn is_mount_point(path: &Path) -> Result<bool, DriverError> {
    Ok(mounts::options_at(path).map_err(DriverError::of("look for mounts on", path))?.is_some())
}

/// Shows a folder, a file or a device at `to` as well, unless something is mounted there. `to` is made, but not the folder above it.
///
/// # Errors
/// The kernel refuses.
pub fn bind_mount(from: &Path, to: &Path, read_only: bool) -> Result<(), DriverError> {
    if !is_mount_point(to)? {
        let found = statx(CWD, from, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE);
        let mode = found.map_err(DriverError::of("find", from))?.stx_mode;
        let made = match FileType::from_raw_mode(mode.into()) {
            FileType::Directory => fs::create_dir(to),
            _ => fs::File::create_new(to).map(drop),
        };
        match made {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made.map_err(DriverError::of("make", to))?,
        }
        mount_bind(from, to).map_err(DriverError::of("mount the volume on", to))?;
    }
    if read_only {
        // The flags that it has from its source would be lost otherwise.
        let had = mounts::options_at(to).map_err(DriverError::of("look for mounts on", to))?;
        let flags = MountOptions::parse(had.as_slice())?.flags;
        mount_remount(to, flags | MountFlags::BIND | MountFlags::RDONLY, c"")
            .map_err(DriverError::of("forbid writing to", to))?;
    }
    Ok(())
}

/// Takes away all that is mounted there, at once; a file system is closed when its last user has gone.
///
/// # Errors
/// The kernel refuses.
pub fn unmount_all(path: &Path) -> Result<(), DriverError> {
    while is_mount_point(path)? {
        // A bind mount is tied to what it was made from, where everything below would be unmounted with it.
        mount_change(path, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
            .and_then(|()| unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW))
            .map_err(DriverError::of("unmount", path))?;
    }
    Ok(())
}

/// How full the file system of a folder is. A device has none.
pub(super) fn usage(target: &Path) -> Result<Option<VolumeUsage>, DriverError> {
    if !target.is_dir() {
        return Ok(None);
    }
    let stat = statvfs(target).map_err(DriverError::of("measure", target))?;
    let amounts = |total: u64, free: u64, available: u64, unit: u64| UsageAmounts {
        total: total.saturating_mul(unit),
        used: total.saturating_sub(free).saturating_mul(unit),
        available: available.saturating_mul(unit),
    };
    Ok(Some(VolumeUsage {
        bytes: amounts(stat.f_blocks, stat.f_bfree, stat.f_bavail, stat.f_frsize),
        inodes: amounts(stat.f_files, stat.f_ffree, stat.f_ffree, 1),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mounts::testing::in_own_mounts;

    #[test]
    fn options_are_the_mounts_or_the_file_systems_and_the_later_wins() {
        let options = ["ro,noatime", "discard", "rw", "commit=9"].map(str::to_owned);
        let parsed = MountOptions::parse(&options).expect("options");
        assert_eq!(
            (parsed.flags, parsed.data.as_c_str()),
            (MountFlags::NOATIME, c"discard,commit=9")
        );
    }

    #[test]
    fn a_bind_mount_is_made_once_and_keeps_the_flags_of_its_source_when_it_is_read_only() {
        in_own_mounts(|| {
            let dir = tempfile::tempdir().expect("a folder");
            let (from, to) = (dir.path().join("from"), dir.path().join("to"));
            fs::create_dir(&from).expect("a folder");
            rustix::mount::mount("t", &from, "tmpfs", MountFlags::NOSUID, None).expect("a tmpfs");
            for _ in 0..2 {
                bind_mount(&from, &to, true).expect("a bind mount");
            }
            assert_eq!(mounts::below(&to).expect("the table").len(), 1);
            let options = mounts::options_at(&to).expect("the table").expect("a mount");
            assert!(options.starts_with("ro,nosuid"), "{options}");
            fs::write(from.join("file"), "x").expect("the source can be written");
            for path in [&to, &to, &from, &dir.path().join("never/there")] {
                unmount_all(path).expect("unmounted");
            }
            assert!(mounts::below(dir.path()).expect("the table").is_empty());
        });
    }
}
