//! The disks of `machine.disks`: each is one partition with the disk's name, mounted below `/var/mnt`. Only a blank disk becomes one.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use podium_init::config::Storage;

use super::ext4::{self, PartitionContents};
use super::gpt::{SECTOR, STORAGE_TYPE};
use super::selection::{Contents, Disk, STATE_SECTORS_MIN};
use super::{partition_table, scan};
use crate::console::chain;
use crate::hardware_wait;

const FOLDER: &str = Storage::FOLDER;
/// Has a file for each name that a disk has had. That disk may be late, and no empty one is to stand in for it.
const KNOWN: &str = "/var/lib/podium/machine/disks";

/// Mounts one, after it is made if there is none; nothing happens if it is mounted. The folder is there only then, so that a volume
/// of the type `Directory` does not fill STATE instead.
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
        PartitionContents::Foreign => return Err(format!("{} holds no ext4", device.display())),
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
            return Err("the disk of this name is not there; a new one needs another".to_owned());
        }
        (None, _) => {}
    }
    let (_, disk) = drives
        .iter()
        .filter(|(_, disk)| {
            disk.contents == Contents::Blank && disk.sectors > STATE_SECTORS_MIN * 2
        })
        .find(|(drive, _)| storage.disk.means(drive))
        .ok_or("no disk has this name, and no blank one of more than 1 GiB is meant")?;
    let new = partition_table::new(disk.sectors, &[(STORAGE_TYPE, &storage.name, None)]);
    let start =
        new.partitions.first().map_or(0, |partition| partition.first.saturating_mul(SECTOR));
    partition_table::zero(Path::new(&disk.path), start, scan::END_BYTES)
        .and_then(|()| partition_table::write(&disk.path, &new, disk.sectors))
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
