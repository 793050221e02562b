//! Data disks (`machine.disks`). Each has one partition with the configured name and is mounted under `/var/mnt`. Only
//! blank disks are formatted, unless the config asks for a wipe. An enlarged disk grows when it is mounted.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use podium_init::config::Storage;
use podium_init::hardware::Drive;

use super::ext4::{self, PartitionContents, TemplateError};
use super::gpt::{STORAGE_TYPE, Table, TableCopy};
use super::selection::{Contents, Disk, STATE_BYTES_MIN, find_grown_end};
use super::{partition_table, scan};
use crate::console::warn;
use crate::hardware_wait;

const FOLDER: &str = Storage::FOLDER;
/// Holds a marker file for each disk name ever used, so that a blank disk is not formatted in place of one that is slow
/// to appear.
const USED_NAMES_DIRECTORY: &str = "/var/lib/podium/machine/disks";

/// Error setting up a data disk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StorageError {
    #[error("both {} and {} have this name", .0.display(), .1.display())]
    DuplicateName(PathBuf, PathBuf),
    #[error("the disk that had this name is missing; a replacement disk needs a new name")]
    Missing,
    /// `hint` is empty, or says what would make a matching disk usable.
    #[error(
        "no disk has this name, and the selector matches no blank disk larger than 1 GiB{hint}"
    )]
    NoBlankDisk { hint: String },
    #[error("{drive} is not supported")]
    Unsupported { drive: Drive, source: scan::SectorSizeError },
    #[error("writing to {disk}")]
    Partition { disk: String, source: io::Error },
    #[error(transparent)]
    Probe(io::Error),
    #[error("{} does not contain an ext4 file system", .0.display())]
    Foreign(PathBuf),
    #[error("{} {}", .0.display(), ext4::ZEROED)]
    Zeroed(PathBuf),
    #[error(transparent)]
    Format(#[from] TemplateError),
    #[error("mounting {}: {cause}", .device.display())]
    Mount { device: PathBuf, cause: io::Error },
}

/// Mounts a data disk, formatting it first if needed. Idempotent. The mount point exists only while the disk is
/// mounted, so that a hostPath volume of type `Directory` cannot fill STATE instead.
pub(crate) fn mount(storage: &Storage) -> Result<(), StorageError> {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    let folder = Path::new(FOLDER).join(&storage.name);
    let device_of = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    let is_mounted =
        device_of(&folder).is_some_and(|device| Some(device) != device_of(Path::new(FOLDER)));
    if is_mounted {
        return Ok(());
    }
    let _ = fs::remove_dir(&folder);
    let device = find_or_make(storage)?;
    let is_new = match ext4::probe(&device).map_err(StorageError::Probe)? {
        PartitionContents::Ext4 => false,
        PartitionContents::Foreign => return Err(StorageError::Foreign(device)),
        PartitionContents::Zeroed => return Err(StorageError::Zeroed(device)),
        PartitionContents::Empty => {
            ext4::make(Path::new(ext4::TEMPLATE), &device)?;
            true
        }
    };
    fs::create_dir_all(USED_NAMES_DIRECTORY)
        .and_then(|()| {
            fs::File::create(Path::new(USED_NAMES_DIRECTORY).join(&storage.name))?.sync_all()
        })
        .and_then(|()| fs::create_dir_all(&folder))
        .and_then(|()| ext4::mount(&device, &folder, c"errors=remount-ro", is_new))
        .map_err(|cause| {
            let _ = fs::remove_dir(&folder);
            StorageError::Mount { device, cause }
        })
}

/// Returns the partition of a data disk, creating it on a matching disk if the name has never been used.
fn find_or_make(storage: &Storage) -> Result<PathBuf, StorageError> {
    let drives = scan::drives();
    let mut partitions = drives.iter().filter_map(|(_, disk)| find_partition(disk, &storage.name));
    match (partitions.next(), partitions.next()) {
        (Some(first), Some(second)) => {
            return Err(StorageError::DuplicateName(first.device(), second.device()));
        }
        (Some(partition), None) => {
            partition.update_table();
            return Ok(partition.device());
        }
        (None, _) if Path::new(USED_NAMES_DIRECTORY).join(&storage.name).exists() => {
            return Err(StorageError::Missing);
        }
        (None, _) => {}
    }
    let (drive, disk) = choose(&drives, storage)?;
    scan::sector_size(drive)
        .map_err(|source| StorageError::Unsupported { drive: drive.clone(), source })?;
    make_partition(disk, &storage.name)
        .map_err(|source| StorageError::Partition { disk: disk.path.clone(), source })?;
    Ok(scan::partition_device(&disk.path, 1))
}

/// Selects the first matching blank disk. Another disk is selected only if wiping is enabled and it is the only match.
fn choose<'a>(
    drives: &'a [(Drive, Disk)],
    storage: &Storage,
) -> Result<&'a (Drive, Disk), StorageError> {
    let is_match = |(drive, disk): &&(Drive, Disk)| {
        disk.bytes > STATE_BYTES_MIN * 2
            && storage.disk.selects(drive)
            && !disk.may_hold_podium_data()
    };
    let matching: Vec<_> = drives.iter().filter(is_match).collect();
    if let Some(blank) = matching.iter().find(|(_, disk)| disk.contents == Contents::Blank) {
        return Ok(blank);
    }
    let hint = match matching.as_slice() {
        [only] if storage.wipe => return Ok(only),
        [] => String::new(),
        [(drive, disk)] => {
            format!(
                ": {drive} is not blank ({}); `wipe: true` destroys its contents",
                disk.contents.describe()
            )
        }
        several => {
            let names: Vec<String> = several.iter().map(|(drive, _)| drive.to_string()).collect();
            format!(": `wipe` needs a selector that matches only one of {}", names.join(", "))
        }
    };
    Err(StorageError::NoBlankDisk { hint })
}

fn make_partition(disk: &Disk, name: &str) -> io::Result<()> {
    let path = Path::new(&disk.path);
    // An exclusive open fails with EBUSY if the disk or one of its partitions is mounted, or belongs to RAID or the
    // device mapper.
    let exclusive = rustix::fs::OFlags::EXCL.bits().cast_signed();
    drop(fs::File::options().read(true).custom_flags(exclusive).open(path)?);
    let new = partition_table::new(disk.sector_size, disk.bytes, &[(STORAGE_TYPE, name, None)])?;
    partition_table::blank(path)?;
    for start in new.offsets() {
        partition_table::zero(path, start, scan::END_BYTES)?;
        partition_table::mark_unformatted(path, start)?;
    }
    partition_table::write(&disk.path, &new, disk.bytes)
}

/// An existing data partition and the disk that it is on.
struct DataPartition<'a> {
    disk: &'a Disk,
    table: &'a Table,
    /// The copy of the table that is intact.
    copy: TableCopy,
    number: u32,
}

impl DataPartition<'_> {
    fn device(&self) -> PathBuf {
        scan::partition_device(&self.disk.path, self.number)
    }

    /// Returns the table to write if the disk was enlarged, or if an earlier write of the table was interrupted.
    fn plan_table(&self) -> Option<Table> {
        let grown_end = find_grown_end(self.table, self.number, self.disk.bytes);
        if grown_end.is_none() && self.copy == TableCopy::Primary {
            return None;
        }
        let mut table = self.table.clone();
        let partition = table.partitions.iter_mut().find(|it| it.number == self.number)?;
        partition.last = grown_end.unwrap_or(partition.last);
        Some(table)
    }

    /// Writes [`Self::plan_table`]. After a failure, the partition can still be mounted with its old size.
    fn update_table(&self) {
        let Disk { path, bytes, .. } = self.disk;
        if let Some(table) = self.plan_table()
            && let Err(error) = partition_table::write(path, &table, *bytes)
        {
            warn(&format!("cannot update the partition table of {path}: {error}"));
        }
    }
}

/// Returns the disk's data partition with this name.
fn find_partition<'a>(disk: &'a Disk, name: &str) -> Option<DataPartition<'a>> {
    let Contents::Partitioned(table, copy) = &disk.contents else { return None };
    let partition = table.partitions.iter().find(|partition| {
        let partition_name = String::from_utf16_lossy(&partition.name);
        partition.kind == STORAGE_TYPE && partition_name.trim_end_matches('\0') == name
    })?;
    Some(DataPartition { disk, table, copy: *copy, number: partition.number })
}

#[cfg(test)]
mod tests {
    use podium_init::config::DriveMatch;
    use podium_init::slots::SectorSize;

    use super::*;
    use crate::disk::gpt::{ESP_TYPE, STATE_TYPE};

    #[test]
    fn data_disk_is_overwritten_only_with_wipe_and_unique_match() {
        let (bytes, sector_size) = (8 << 30, SectorSize::Bytes512);
        let table = |kind| {
            let table = partition_table::new(sector_size, bytes, &[(kind, "other", None)]).unwrap();
            Contents::Partitioned(table, TableCopy::Primary)
        };
        let drives = [
            ("used-state", table(STATE_TYPE)),
            ("used-data", table(STORAGE_TYPE)),
            ("used-random", Contents::Foreign("noise".into())),
            ("used-windows", table(ESP_TYPE)),
            ("blank", Contents::Blank),
        ];
        let drives = drives.map(|(path, contents)| {
            let drive = Drive { path: path.into(), bytes, ..Drive::default() };
            (drive, Disk { path: path.into(), bytes, sector_size, contents })
        });
        let chosen = |path: &str, wipe| {
            let disk = DriveMatch { path: Some(path.to_owned()), ..DriveMatch::default() };
            let storage = Storage { name: "data".into(), disk, volumes: false, wipe };
            choose(&drives, &storage)
                .map(|(_, disk)| disk.path.as_str())
                .map_err(|error| error.to_string())
        };
        assert_eq!(chosen("*", true), Ok("blank"));
        assert_eq!(chosen("*random", true), Ok("used-random"));
        assert_eq!(chosen("*windows", true), Ok("used-windows"));
        for (path, wipe, ending) in [
            ("*random", false, "is not blank (noise); `wipe: true` destroys its contents"),
            ("used-*", true, "only one of used-random (8.6 GB, hdd), used-windows (8.6 GB, hdd)"),
            ("*state", true, "no blank disk larger than 1 GiB"),
            ("*data", true, "no blank disk larger than 1 GiB"),
        ] {
            let refusal = chosen(path, wipe).expect_err(path);
            assert!(refusal.ends_with(ending), "{refusal}");
        }
    }

    #[test]
    fn table_is_rewritten_only_to_grow_the_last_partition_or_to_repair_it() {
        let sector_size = SectorSize::Bytes512;
        let partitions = [(STORAGE_TYPE, "first", Some(1 << 30)), (STORAGE_TYPE, "last", None)];
        let table = partition_table::new(sector_size, 4 << 30, &partitions).unwrap();
        let plan = |name, bytes, copy| {
            let contents = Contents::Partitioned(table.clone(), copy);
            let disk = Disk { path: "/dev/vdb".into(), bytes, sector_size, contents };
            find_partition(&disk, name).unwrap().plan_table()
        };
        assert_eq!(plan("last", 4 << 30, TableCopy::Primary), None);
        assert_eq!(plan("first", 8 << 30, TableCopy::Primary), None);
        assert_eq!(plan("last", 4 << 30, TableCopy::Backup).as_ref(), Some(&table));
        let mut grown = table.clone();
        grown.partitions[1].last += sector_size.sectors(4 << 30);
        assert_eq!(plan("last", 8 << 30, TableCopy::Primary), Some(grown));
    }
}
