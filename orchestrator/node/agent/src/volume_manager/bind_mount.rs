//! Mount helpers shared by volume drivers. Only [`usage`] accesses the mounted file system, whose server may be down.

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
use crate::filesystem::mounts;

/// Mount options that become mount(2) flags instead of file system data, each with its negation.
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

/// `mountOptions` converted for mount(2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MountOptions {
    /// The generic mount flags.
    pub(super) flags: MountFlags,
    /// File-system-specific options, comma-separated.
    pub(super) data: CString,
}

impl MountOptions {
    /// Parses options like mount(8): the later of two conflicting options wins.
    pub(super) fn parse(options: &[String]) -> Result<Self, DriverError> {
        let mut flags = MountFlags::empty();
        let mut file_system_options = Vec::new();
        let is_for_the_kernel = |option: &&str| !["", "_netdev", "nofail"].contains(option);
        for option in options.iter().flat_map(|list| list.split(',')).filter(is_for_the_kernel) {
            match FLAGS
                .iter()
                .find(|(set_name, clear_name, _)| [*set_name, *clear_name].contains(&option))
            {
                Some((set_name, _, flag)) => flags.set(*flag, *set_name == option),
                None => file_system_options.push(option),
            }
        }
        let data = CString::new(file_system_options.join(","));
        Ok(Self {
            flags,
            data: data
                .map_err(|_| DriverError::new("mountOptions must not contain a NUL byte".into()))?,
        })
    }
}

/// Whether the path is a mount point.
///
/// # Errors
/// Fails if the mount table cannot be read.
pub fn is_mount_point(path: &Path) -> Result<bool, DriverError> {
    Ok(mounts::options_at(path)
        .map_err(DriverError::from_io("look for mounts on", path))?
        .is_some())
}

/// Bind-mounts a directory, file or device at `to`, unless that is already a mount point. Creates `to` but not its
/// parent.
///
/// # Errors
/// Fails if a system call fails.
pub fn bind_mount(from: &Path, to: &Path, read_only: bool) -> Result<(), DriverError> {
    if !is_mount_point(to)? {
        let source_stat = statx(CWD, from, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE);
        let mode = source_stat.map_err(DriverError::from_io("find", from))?.stx_mode;
        let created = match FileType::from_raw_mode(mode.into()) {
            FileType::Directory => fs::create_dir(to),
            _ => fs::File::create_new(to).map(drop),
        };
        match created {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created.map_err(DriverError::from_io("create", to))?,
        }
        mount_bind(from, to).map_err(DriverError::from_io("mount the volume on", to))?;
    }
    if read_only {
        // Preserve the flags inherited from the source, which a remount would clear.
        let current_options =
            mounts::options_at(to).map_err(DriverError::from_io("look for mounts on", to))?;
        let flags = MountOptions::parse(current_options.as_slice())?.flags;
        mount_remount(to, flags | MountFlags::BIND | MountFlags::RDONLY, c"")
            .map_err(DriverError::from_io("set the read-only flag on", to))?;
    }
    Ok(())
}

/// Lazily unmounts all mounts at a path. Each file system is closed when it is no longer in use.
///
/// # Errors
/// Fails if a system call fails.
pub fn unmount_all(path: &Path) -> Result<(), DriverError> {
    while is_mount_point(path)? {
        // Make the mount private, or unmounts below it would propagate to the bind source.
        mount_change(path, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
            .and_then(|()| unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW))
            .map_err(DriverError::from_io("unmount", path))?;
    }
    Ok(())
}

/// File system usage of a directory. `None` for a device.
pub(super) fn usage(target: &Path) -> Result<Option<VolumeUsage>, DriverError> {
    if !target.is_dir() {
        return Ok(None);
    }
    let stat = statvfs(target).map_err(DriverError::from_io("measure", target))?;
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
    use crate::filesystem::mounts::testing::in_mount_namespace;

    #[test]
    fn mount_options_split_into_flags_and_data_and_last_wins() {
        let options = ["ro,noatime", "discard", "rw", "commit=9"].map(str::to_owned);
        let parsed = MountOptions::parse(&options).expect("options");
        assert_eq!(
            (parsed.flags, parsed.data.as_c_str()),
            (MountFlags::NOATIME, c"discard,commit=9")
        );
    }

    #[test]
    fn read_only_bind_mount_is_idempotent_and_keeps_source_flags() {
        in_mount_namespace(|| {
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
