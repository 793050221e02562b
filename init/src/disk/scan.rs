//! Disk scanner: reads and classifies the contents of the machine's disks.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use podium_init::hardware::{self, Drive};
use podium_init::slots::SectorSize;
use rustix::io::Errno;

use super::gpt::{DiskEnds, ESP_TYPE, Guid, Table};
use super::selection::{Contents, Disk};
use super::{media, removable};
use crate::hardware_wait;

/// Bytes inspected at each end of a disk. Covers partition tables, boot sectors, and the superblocks of LVM, MD, LUKS,
/// ZFS and common file systems.
pub(super) const END_BYTES: u64 = 1 << 20;
/// Bytes at each end of a disk that hold a copy of the GPT.
pub(crate) const TABLE_BYTES: u64 = 32 << 10;
/// The unit of sizes in sysfs and in device mapper tables, on every disk.
pub(crate) const KERNEL_SECTOR_BYTES: u64 = 512;
const BLOCK: &str = "/sys/class/block";

/// Returns the disks that may hold STATE: those of [`drives`], and a removable one to which a disk image was written.
pub(crate) fn disks() -> Vec<Disk> {
    let fixed = drives().into_iter().map(|(_, disk)| disk).collect();
    removable::add_system_disks(fixed, || {
        let removable = hardware::drives().into_iter().filter(Drive::is_removable_disk);
        removable.filter_map(|drive| read_disk(&drive)).collect()
    })
}

/// Returns all writable, non-removable disks with their hardware details.
pub(crate) fn drives() -> Vec<(Drive, Disk)> {
    let fixed = hardware::drives().into_iter().filter(|drive| drive.is_fixed);
    fixed.filter_map(|drive| read_disk(&drive).map(|disk| (drive, disk))).collect()
}

fn read_disk(drive: &Drive) -> Option<Disk> {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    let path = drive.path.clone();
    let bytes = drive.bytes;
    let sector_size = sector_size(drive);
    let contents = match &sector_size {
        Ok(size) => read_contents(&path, bytes, *size).unwrap_or_else(|error| {
            Some(Contents::Unreadable(format!("it cannot be read: {error}")))
        })?,
        Err(error) => Contents::Foreign(error.to_string()),
    };
    Some(Disk { path, bytes, sector_size: sector_size.unwrap_or_default(), contents })
}

/// A drive whose logical sectors have this many bytes.
#[derive(Debug, thiserror::Error)]
#[error("its sectors have {0} bytes, and Podium needs 512 or 4096")]
pub(crate) struct SectorSizeError(u64);

/// Returns a drive's logical sector size.
pub(crate) fn sector_size(drive: &Drive) -> Result<SectorSize, SectorSizeError> {
    // An unreadable size is reported as 0, which is unsupported.
    let bytes = drive.sector_bytes().unwrap_or_default();
    SectorSize::from_bytes(bytes).ok_or(SectorSizeError(bytes))
}

/// Classifies a disk. Returns `None` for an installer or NoCloud medium.
fn read_contents(path: &str, bytes: u64, sector_size: SectorSize) -> io::Result<Option<Contents>> {
    let (head, tail) = read_ends(path, bytes, END_BYTES)?;
    Ok((!media::is_medium(&head)).then(|| classify(&head, &tail, sector_size)))
}

/// Reads the first and the last `length` bytes of a disk.
fn read_ends(path: &str, disk_bytes: u64, length: u64) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let file = fs::File::open(path)?;
    let length = length.min(disk_bytes);
    let read = |at: u64| -> io::Result<Vec<u8>> {
        let mut buffer = vec![0; usize::try_from(length).unwrap_or_default()];
        file.read_exact_at(&mut buffer, at)?;
        Ok(buffer)
    };
    Ok((read(0)?, read(disk_bytes.saturating_sub(length))?))
}

/// Classifies a disk by its first and last bytes.
fn classify(head: &[u8], tail: &[u8], sector_size: SectorSize) -> Contents {
    let read = |size| Table::read(DiskEnds { head, tail }, size);
    if let Some((table, copy)) = read(sector_size) {
        return Contents::Partitioned(table, copy);
    }
    if let Some((table, _)) = SectorSize::ALL.into_iter().find_map(read) {
        let description = format!(
            "a partition table for {}-byte sectors, but its sectors have {sector_size} bytes",
            table.sector_size
        );
        return match table.has_podium_data() {
            true => Contents::Unreadable(description),
            false => Contents::Foreign(description),
        };
    }
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    if is_zero(head) && is_zero(tail) {
        return Contents::Blank;
    }
    let description = match head.get(510..512) {
        Some([0x55, 0xAA]) => "a boot sector or another kind of partition table",
        Some(_) | None if !is_zero(head) => "its first megabyte is not empty",
        Some(_) | None => "its last megabyte is not empty",
    };
    Contents::Foreign(description.to_owned())
}

/// The device of a disk's partition: `/dev/vda2`, `/dev/nvme0n1p2`.
pub(crate) fn partition_device(disk: &str, number: u32) -> PathBuf {
    let separator = if disk.ends_with(|last: char| last.is_ascii_digit()) { "p" } else { "" };
    PathBuf::from(format!("{disk}{separator}{number}"))
}

pub(crate) fn is_partition(device: &Path) -> bool {
    Path::new(BLOCK).join(device.file_name().unwrap_or_default()).join("partition").exists()
}

/// The size of a disk or a partition, or 0 if it is unknown.
pub(crate) fn bytes_of(device: &Path) -> u64 {
    let size = Path::new(BLOCK).join(device.file_name().unwrap_or_default()).join("size");
    fs::read_to_string(size)
        .unwrap_or_default()
        .trim()
        .parse::<u64>()
        .unwrap_or_default()
        .saturating_mul(KERNEL_SECTOR_BYTES)
}

/// Returns the device and UUID of each GPT partition of a drive. Linux 6.12 does not show the UUIDs in sysfs.
fn read_partition_ids(drive: &Drive) -> io::Result<Vec<(PathBuf, Guid)>> {
    let Ok(sector_size) = sector_size(drive) else { return Ok(Vec::new()) };
    let (head, tail) = match read_ends(&drive.path, drive.bytes, TABLE_BYTES) {
        // Default VMs have an empty CD drive.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOMEDIUM) => {
            return Ok(Vec::new());
        }
        read => read?,
    };
    let table = Table::read(DiskEnds { head: &head, tail: &tail }, sector_size);
    let partitions = table.into_iter().flat_map(|(table, _)| table.partitions);
    Ok(partitions
        .map(|partition| (partition_device(&drive.path, partition.number), partition.id))
        .collect())
}

/// A drive that may hold a wanted partition, but cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the partition table of {drive}: {cause}")]
pub(crate) struct UnreadableDrive {
    drive: String,
    cause: io::Error,
}

/// Returns the device of the partition with this lower-case UUID. It is absent only if all drives can be read.
pub(crate) fn find_partition(id: &str) -> Result<Option<PathBuf>, UnreadableDrive> {
    let read = |drive: Drive| {
        let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
        read_partition_ids(&drive).map_err(|cause| UnreadableDrive { drive: drive.path, cause })
    };
    select_partition(hardware::drives().into_iter().map(read), id)
}

/// Returns the device of the partition with the UUID `id`. `tables` has each drive's partitions. If none matches,
/// returns the error of the first unreadable drive, which might hold it.
fn select_partition(
    tables: impl Iterator<Item = Result<Vec<(PathBuf, Guid)>, UnreadableDrive>>,
    id: &str,
) -> Result<Option<PathBuf>, UnreadableDrive> {
    let mut unreadable = None;
    for table in tables {
        match table {
            Ok(partitions) => {
                let matching =
                    partitions.into_iter().find(|(_, partition_id)| partition_id.to_string() == id);
                if let Some((device, _)) = matching {
                    return Ok(Some(device));
                }
            }
            Err(error) => unreadable = unreadable.or(Some(error)),
        }
    }
    unreadable.map_or(Ok(None), Err)
}

/// The devices of all EFI system partitions.
pub(crate) fn efi_partitions(disks: &[Disk]) -> Vec<PathBuf> {
    let mut devices = Vec::new();
    for disk in disks {
        let Contents::Partitioned(table, _) = &disk.contents else { continue };
        let esps = table.partitions.iter().filter(|partition| partition.kind == ESP_TYPE);
        devices.extend(esps.map(|partition| partition_device(&disk.path, partition.number)));
    }
    devices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_path_has_p_separator_after_digit() {
        assert_eq!(partition_device("/dev/vda", 2), Path::new("/dev/vda2"));
        assert_eq!(partition_device("/dev/nvme0n1", 2), Path::new("/dev/nvme0n1p2"));
    }

    #[test]
    fn unreadable_drive_is_an_error_unless_another_has_the_partition() {
        let cause = || io::Error::other("I/O error");
        let broken = || Err(UnreadableDrive { drive: "/dev/vda".into(), cause: cause() });
        let intact = || Ok(vec![(PathBuf::from("/dev/vdb1"), ESP_TYPE)]);
        let found = select_partition([broken(), intact()].into_iter(), &ESP_TYPE.to_string());
        assert_eq!(found.unwrap(), Some("/dev/vdb1".into()));
        assert_eq!(select_partition([intact()].into_iter(), "other").unwrap(), None);
        let error = select_partition([broken(), intact()].into_iter(), "other").unwrap_err();
        assert_eq!(error.to_string(), "cannot read the partition table of /dev/vda: I/O error");
    }

    #[test]
    fn guid_has_the_text_form_of_the_uefi_specification() {
        assert_eq!(ESP_TYPE.to_string(), "c12a7328-f81f-11d2-ba4b-00a0c93ec93b");
    }

    #[test]
    fn nonzero_byte_at_either_end_marks_disk_foreign() {
        let classify = |head: &[u8], tail: &[u8]| classify(head, tail, SectorSize::Bytes512);
        let zero = vec![0u8; 1 << 20];
        assert_eq!(classify(&zero, &zero), Contents::Blank);
        let mut marked = zero.clone();
        marked[4096] = 1;
        assert_eq!(
            classify(&marked, &zero),
            Contents::Foreign("its first megabyte is not empty".to_owned())
        );
        assert_eq!(
            classify(&zero, &marked),
            Contents::Foreign("its last megabyte is not empty".to_owned())
        );
    }

    #[test]
    fn partition_table_for_another_sector_size_is_reported() {
        use crate::disk::gpt::Region;
        let mut disk = vec![0u8; 1 << 20];
        let table = crate::disk::partition_table::new(SectorSize::Bytes512, 1 << 20, &[]).unwrap();
        for region in table.regions(1 << 20) {
            if let Region::Write { sector, bytes } = region {
                disk[sector as usize * 512..][..bytes.len()].copy_from_slice(&bytes);
            }
        }
        let reason = "a partition table for 512-byte sectors, but its sectors have 4096 bytes";
        assert_eq!(classify(&disk, &disk, SectorSize::Bytes4096), Contents::Foreign(reason.into()));
    }
}
