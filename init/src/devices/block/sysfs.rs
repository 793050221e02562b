//! The facts about a block device that decide whether and how it is read, and its I/O timeout.

use std::fs;
use std::path::{Path, PathBuf};

use podium_init::replicated_volumes::{ARRAY, EXPORT_PREFIX};

use super::LOG;
use super::description::escape;
use super::mapper::MappedDevice;
use crate::disk::scan::KERNEL_SECTOR_BYTES;

/// The kernel's 30 s would turn a stall of a cloud disk into an I/O error, and STATE read-only.
const NVME_TIMEOUT_MILLISECONDS: &str = "300000";
/// Amazon recommends never giving up on an EBS volume.
const EBS_TIMEOUT_MILLISECONDS: &str = "2000000000";

/// Whether a device may be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Readable,
    /// The device has no size, or is an optical drive, whose tray an open may close.
    Empty,
    /// A read would block until the device is resumed, which causes a uevent.
    Suspended,
    /// The device is a layer of a volume, and its owner could not remove it while it is open.
    Private,
}

/// A disk or partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlockDevice {
    /// The canonical directory in sysfs.
    pub(super) directory: PathBuf,
    /// `MAJOR:MINOR`.
    pub(super) number: String,
    /// Distinguishes the disks and media that have had the same name. Later ones have higher numbers.
    pub(super) disk_sequence: u64,
    pub(super) access: Access,
}

impl BlockDevice {
    /// Reads an entry of `/sys/class/block`. Returns `None` if the device is gone, or has no node.
    pub(super) fn read(entry: &Path) -> Option<Self> {
        let directory = entry.canonicalize().ok()?;
        let disk = find_disk(&directory);
        let number = read(&directory, "dev");
        if number.is_empty() || read(disk, "hidden") == "1" {
            return None;
        }
        let disk_sequence = read(disk, "diskseq").parse().unwrap_or_default();
        let access = decide_access(disk);
        Some(Self { directory, number, disk_sequence, access })
    }

    /// The kernel's name, such as `sda1`.
    pub(super) fn name(&self) -> String {
        kernel_name(&self.directory)
    }

    /// The node, relative to `/dev`.
    pub(super) fn node(&self) -> String {
        node_of(&self.directory)
    }

    /// Replicas use NVMe over TCP, and keep their own timeouts.
    pub(super) fn set_timeout(&self) {
        let file = self.directory.join("queue/io_timeout");
        if read(&self.directory, "device/transport") != "pcie" || !file.exists() {
            return;
        }
        let is_ebs = read(&self.directory, "device/model") == "Amazon_Elastic_Block_Store";
        let timeout = if is_ebs { EBS_TIMEOUT_MILLISECONDS } else { NVME_TIMEOUT_MILLISECONDS };
        if let Err(error) = fs::write(&file, timeout) {
            LOG.log(&format!("cannot write {}: {error}", file.display()));
        }
    }
}

fn decide_access(disk: &Path) -> Access {
    let name = kernel_name(disk);
    if read_bytes(disk) == 0 || name.starts_with("sr") {
        return Access::Empty;
    }
    // Nothing in sysfs tells the loop device of a volume from that of a pod.
    let is_volume = name.starts_with("loop")
        || name.starts_with(ARRAY)
        || read(disk, "device/subsysnqn").starts_with(EXPORT_PREFIX);
    if is_volume {
        return Access::Private;
    }
    if name.starts_with("dm-") {
        return MappedDevice::read(disk).map_or(Access::Private, |mapped| mapped.access());
    }
    Access::Readable
}

/// Returns the directory of a partition's disk, or else `device`.
pub(super) fn find_disk(device: &Path) -> &Path {
    device.parent().filter(|_| read_partition_number(device).is_some()).unwrap_or(device)
}

pub(super) fn read_partition_number(device: &Path) -> Option<u32> {
    read(device, "partition").parse().ok()
}

pub(super) fn read_bytes(device: &Path) -> u64 {
    let sectors: u64 = read(device, "size").parse().unwrap_or_default();
    sectors.saturating_mul(KERNEL_SECTOR_BYTES)
}

pub(super) fn kernel_name(device: &Path) -> String {
    device.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// In sysfs, `!` stands for the slash of a node such as `cciss/c0d0`.
pub(super) fn node_of(device: &Path) -> String {
    kernel_name(device).replace('!', "/")
}

/// Reads an attribute as text that is safe for a file name. It is empty if the attribute is absent.
pub(super) fn read(device: &Path, attribute: &str) -> String {
    escape(&fs::read(device.join(attribute)).unwrap_or_default())
}

/// Creates files and their directories below `root`.
#[cfg(test)]
pub(super) fn write_files<T: AsRef<[u8]>>(root: &Path, files: &[(&str, T)]) {
    for (file, content) in files {
        let path = root.join(file);
        fs::create_dir_all(path.with_file_name("")).expect("a directory");
        fs::write(path, content).expect("a file");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layers_of_volumes_are_not_opened() {
        let sysfs = tempfile::tempdir().expect("a directory");
        for (device, attribute, value, expected) in [
            ("sda", "size", "8", Access::Readable),
            ("sr0", "size", "8", Access::Empty),
            ("loop0", "size", "0", Access::Empty),
            ("loop1", "size", "8", Access::Private),
            ("loop1/loop1p1", "partition", "1", Access::Private),
            ("md_podium-a", "size", "8", Access::Private),
            ("md127", "size", "8", Access::Readable),
            ("nvme1n1", "device/subsysnqn", "nqn.2026-12.dev.podium:a", Access::Private),
            ("nvme2n1", "device/subsysnqn", "nqn.2014-08.org.example:a", Access::Readable),
            ("dm-0", "dm/name", "podium-gate-a", Access::Private),
            ("dm-1", "dm/name", "vg-lv", Access::Readable),
            ("dm-1", "dm/suspended", "1", Access::Suspended),
        ] {
            let directory = sysfs.path().join(device);
            write_files(&directory, &[("dev", "8:0"), ("size", "8"), (attribute, value)]);
            let access = BlockDevice::read(&directory).map(|device| device.access);
            assert_eq!(access, Some(expected), "{device}");
        }
    }

    #[test]
    fn only_local_nvme_disks_get_a_longer_timeout() {
        let sysfs = tempfile::tempdir().expect("a directory");
        for (transport, model, expected) in [
            ("pcie", "Amazon Elastic Block Store  \n", EBS_TIMEOUT_MILLISECONDS),
            ("pcie", "QEMU NVMe Ctrl", NVME_TIMEOUT_MILLISECONDS),
            ("tcp", "Linux", "30000"),
        ] {
            let files = [
                ("dev", "259:0"),
                ("queue/io_timeout", "30000"),
                ("device/transport", transport),
                ("device/model", model),
            ];
            write_files(sysfs.path(), &files);
            BlockDevice::read(sysfs.path()).expect("a device").set_timeout();
            assert_eq!(read(sysfs.path(), "queue/io_timeout"), expected);
        }
    }
}
