//! Access to the EFI system partition (ESP), which the firmware boots from and which may hold the machine config.
//!
//! FAT has no journal and is easily corrupted by power loss, so the partition is mounted only while in use.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use podium_std_ext::format_chain;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::boot_origin::find_boot_disk;
use crate::console::warn;
use crate::disk::scan;
use crate::disk::selection::find_installation;
use crate::modules::{ModuleList, ModuleLoader};

/// Path of the machine config on the partition.
pub(crate) const CONFIG_FILE: &str = "podium/config.yaml";
const MOUNT_POINT: &str = "/run/podium/esp";

/// Returns the devices of all EFI system partitions, apart from those that belong to another machine's installation. If
/// there are any, loads the modules needed to mount them.
pub(crate) fn partitions(modules: &mut ModuleLoader) -> Vec<PathBuf> {
    let mut disks = scan::disks();
    if let Some(booted) = find_boot_disk(&disks, modules).cloned() {
        disks.retain(|disk| *disk == booted || find_installation(disk).is_none());
    }
    let partitions = scan::efi_partitions(&disks);
    if !partitions.is_empty() {
        for failed in modules.load_list(ModuleList::Esp) {
            warn(&format_chain(&failed));
        }
    }
    partitions
}

/// Mounts a partition or medium read-only, calls `work` with the mount point, and unmounts it.
pub(crate) fn with_mounted<T>(
    device: &Path,
    file_system: &str,
    work: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    mount_for(device, file_system, MountFlags::RDONLY, work)
}

/// Deletes the machine config from a partition. One without a config is not written to.
pub(crate) fn remove_config(device: &Path) -> io::Result<()> {
    if !with_mounted(device, "vfat", |root| root.join(CONFIG_FILE).try_exists())? {
        return Ok(());
    }
    mount_for(device, "vfat", MountFlags::SYNCHRONOUS, |root| {
        fs::remove_file(root.join(CONFIG_FILE))
    })
}

fn mount_for<T>(
    device: &Path,
    file_system: &str,
    mode: MountFlags,
    work: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    fs::create_dir_all(MOUNT_POINT)?;
    let flags = mode | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount(device, MOUNT_POINT, file_system, flags, None)?;
    let result = work(Path::new(MOUNT_POINT));
    unmount(MOUNT_POINT, UnmountFlags::DETACH)?;
    result
}
