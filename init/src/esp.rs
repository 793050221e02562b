//! The EFI system partition: the firmware boots from it, and a person may leave the machine config there.
//!
//! It is FAT, which has no journal and suffers from every power cut, so it is mounted only while somebody uses it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::console::{chain, warn};
use crate::disk::scan;
use crate::modules::{ModuleList, ModuleLoader};

const MOUNT_POINT: &str = "/run/podium/esp";

/// The devices of all EFI system partitions. If there are any, what it takes to mount them is loaded.
pub(crate) fn partitions(modules: &mut ModuleLoader) -> Vec<PathBuf> {
    let partitions = scan::efi_partitions(&scan::disks());
    if !partitions.is_empty() {
        for failed in modules.load_list(ModuleList::Esp) {
            warn(&chain(&failed));
        }
    }
    partitions
}

/// Mounts a partition, or a medium, read-only and gives its folder to `work`.
///
/// # Errors
/// Those of mounting and unmounting, and those of `work`.
pub(crate) fn with_mounted<T>(
    device: &Path,
    file_system: &str,
    work: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    fs::create_dir_all(MOUNT_POINT)?;
    let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount(device, MOUNT_POINT, file_system, flags, None)?;
    let done = work(Path::new(MOUNT_POINT));
    unmount(MOUNT_POINT, UnmountFlags::DETACH)?;
    done
}
