//! Data disks (`machine.disks`). Each has one partition with the configured name and is mounted under `/var/mnt`. Only blank disks are
//! formatted.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use podium_init::config::Storage;

use super::ext4::{self, PartitionContents};
use super::gpt::STORAGE_TYPE;
use super::selection::{Contents, Disk, STATE_BYTES_MIN};
use super::{partition_table, scan};
use crate::console::chain;
use crate::hardware_wait;

const FOLDER: &str = Storage::FOLDER;
/// Holds a marker file for each disk name ever used, so that a blank disk is not formatted in place of one that is slow to appear.
const KNOWN: &str = "/var/lib/podium/machine/disks";

/// Mounts a data disk, formatting it first if needed. Idempotent. The mount point exists only while the disk is mounted, so that a hostPath
/// volume of type `Directory` cannot fill STATE instead.
pub(crate) fn mount(storage: &Storage) -> Result<(), String> {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    let folder = Path::new(FOLDER).join(&storage.name);
    let device_of = |path: &Path| fs::metadata(path).map(|it| it.dev()).ok();
    if device_of(&folder).is_some_and(|own| Some(own) != device_of(Path::new(FOLDER))) {
        return Ok(());
    }
    let _ = fs::remove_dir(&folder);
    let device = find_or_make(storage)?;
    let made = match ext4::probe(&device).map_err(|error| error.to_string())? {
        PartitionContents::Ext4 => false,
        PartitionContents::Foreign => {
            return Err(format!("{} does not contain an ext4 file system", device.display()));
        }
        PartitionContents::Empty => {
            ext4::make(Path::new(ext4::TEMPLATE), &device).map_err(|error| chain(&error))?;
            true
        }
    };
    fs::create_dir_all(KNOWN)
        .and_then(|()| fs::File::create(Path::new(KNOWN).join(&storage.name))?.sync_all())
        .and_then(|()| fs::create_dir_all(&folder))
        .and_then(|()| ext4::mount(&device, &folder, c"errors=remount-ro", made))
        .map_err(|error| {
            let _ = fs::remove_dir(&folder);
            format!("mounting {}: {error}", device.display())
        })
}

fn find_or_make(storage: &Storage) -> Result<PathBuf, String> {
    let drives = scan::drives();
    let mut named = drives.iter().filter_map(|(_, disk)| partition(disk, &storage.name));
    match (named.next(), named.next()) {
        (Some(one), Some(other)) => {
            return Err(format!("both {} and {} have this name", one.display(), other.display()));
        }
        (Some(device), None) => return Ok(device),
        (None, _) if Path::new(KNOWN).join(&storage.name).exists() => {
            return Err(
                "the disk that had this name is missing; a replacement disk needs a new name"
                    .to_owned(),
            );
        }
        (None, _) => {}
    }
    let (_, disk) = drives
        .iter()
        .filter(|(_, disk)| disk.contents == Contents::Blank && disk.bytes > STATE_BYTES_MIN * 2)
        .find(|(drive, _)| storage.disk.selects(drive))
        .ok_or("no disk has this name, and the selector matches no blank disk larger than 1 GiB")?;
    let new =
        partition_table::new(disk.sector_size, disk.bytes, &[(STORAGE_TYPE, &storage.name, None)]);
    let start = new.offsets().next().unwrap_or_default();
    partition_table::zero(Path::new(&disk.path), start, scan::END_BYTES)
        .and_then(|()| partition_table::write(&disk.path, &new, disk.bytes))
        .map_err(|error| format!("writing to {}: {error}", disk.path))?;
    Ok(scan::partition_device(&disk.path, 1))
}

fn partition(disk: &Disk, name: &str) -> Option<PathBuf> {
    let Contents::Partitioned(table, _) = &disk.contents else { return None };
    let ours = table.partitions.iter().find(|partition| {
        let called = String::from_utf16_lossy(&partition.name);
        partition.kind == STORAGE_TYPE && called.trim_end_matches('\0') == name
    })?;
    Some(scan::partition_device(&disk.path, ours.number))
}
