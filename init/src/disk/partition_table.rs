//! Partition table I/O: creates, writes and erases GPTs on block devices.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use podium_init::slots::{SectorSize, grub};

use super::gpt::{BIOS_BOOT_TYPE, Guid, Partition, Region, Table};
use super::{ioctl, scan};

/// Boot code for a disk without a boot loader. The protective MBR has a boot signature, so a BIOS starts it: `int 0x18`
/// continues with the next boot device (BIOS Boot Specification 1.01, 6.7), and a loop around `hlt` follows.
const NEXT_DEVICE_CODE: [u8; 5] = [0xcd, 0x18, 0xf4, 0xeb, 0xfd];
/// The second entry of the protective MBR, which is active and has no type. Some BIOSes boot only a disk with an active
/// entry, and some UEFI firmware rejects a disk whose protective entry is the active one.
const ACTIVE_ENTRY: [u8; 16] = [0x80, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1, 0, 0, 0];
const ACTIVE_ENTRY_OFFSET: usize = 462;

/// A partition to create: type, name, and size in bytes (`None` for all remaining space).
pub(crate) type PartitionSpec<'a> = (Guid, &'a str, Option<u64>);

/// Builds a table with consecutive partitions and random GUIDs.
pub(crate) fn new(
    sector_size: SectorSize,
    disk_bytes: u64,
    partitions: &[PartitionSpec<'_>],
) -> io::Result<Table> {
    let mut table = Table { sector_size, disk: generate_guid()?, partitions: Vec::new() };
    for (number, (kind, name, bytes)) in (1..).zip(partitions) {
        let sectors = bytes.map(|bytes| sector_size.sectors(bytes));
        let (first, end) = table.free_end(disk_bytes);
        table.partitions.push(Partition {
            number,
            kind: *kind,
            id: generate_guid()?,
            first,
            last: sectors.map_or(end, |sectors| first.saturating_add(sectors).saturating_sub(1)),
            attributes: 0,
            name: name.encode_utf16().collect(),
        });
    }
    Ok(table)
}

/// Adds the BIOS boot partition, if this image has a loader for it. BIOS boots only from disks with 512-byte sectors.
pub(crate) fn add_bios_partition(table: &mut Table) -> io::Result<()> {
    if table.sector_size != SectorSize::Bytes512 || !Path::new(grub::DISK_LOADER).exists() {
        return Ok(());
    }
    let last_number = table.partitions.last().map_or(0, |partition| partition.number);
    table.partitions.push(Partition {
        number: last_number.saturating_add(1),
        kind: BIOS_BOOT_TYPE,
        id: generate_guid()?,
        first: grub::CORE_FIRST_SECTOR,
        last: grub::CORE_LAST_SECTOR,
        attributes: 0,
        name: grub::CORE_PARTITION_NAME.encode_utf16().collect(),
    });
    Ok(())
}

/// Completes the first sector for a BIOS. Writes GRUB to a disk that has its partition but no boot code: after an
/// installation, or after release 0.3.0 has rewritten the table. Any other disk returns to the BIOS.
pub(crate) fn complete_bios_loader(path: &str, table: &Table, is_bios: bool) -> io::Result<()> {
    let open = || File::options().write(true).open(path);
    let sector = read_first_sector(&File::open(path)?)?;
    match (has_boot_code(&sector), has_bios_partition(table)) {
        (true, _) => {}
        (false, true) => grub::write_loader(&open()?, &std::fs::read(grub::DISK_LOADER)?)?,
        (false, false) => write_synced(&open()?, &NEXT_DEVICE_CODE, 0)?,
    }
    if is_bios && has_bios_partition(table) && second_entry(&sector) == Some(&[0; 16]) {
        write_synced(&open()?, &ACTIVE_ENTRY, ACTIVE_ENTRY_OFFSET as u64)?;
    }
    Ok(())
}

fn has_bios_partition(table: &Table) -> bool {
    let expected = (BIOS_BOOT_TYPE, grub::CORE_FIRST_SECTOR, grub::CORE_LAST_SECTOR);
    let mut partitions = table.partitions.iter();
    partitions.any(|partition| (partition.kind, partition.first, partition.last) == expected)
}

fn read_first_sector(disk: &File) -> io::Result<[u8; 512]> {
    let mut sector = [0; 512];
    disk.read_exact_at(&mut sector, 0).map(|()| sector)
}

fn has_boot_code(sector: &[u8]) -> bool {
    sector.iter().take(grub::BOOT_CODE_BYTES).any(|byte| *byte != 0)
}

fn second_entry(sector: &[u8]) -> Option<&[u8; 16]> {
    sector.get(ACTIVE_ENTRY_OFFSET..)?.first_chunk()
}

fn write_synced(disk: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    disk.write_all_at(bytes, offset)?;
    disk.sync_data()
}

/// Returns the first sector for a new table: its protective MBR, with the boot code and the active entry of the old one.
fn merge_first_sector(old: &[u8], mut new: Vec<u8>, table: &Table) -> Vec<u8> {
    let mut keep = |offset: usize, bytes: &[u8]| {
        new.iter_mut().skip(offset).zip(bytes).for_each(|(to, from)| *to = *from);
    };
    if has_boot_code(old) {
        keep(0, old.get(..grub::BOOT_CODE_BYTES).unwrap_or_default());
    } else if !has_bios_partition(table) {
        keep(0, &NEXT_DEVICE_CODE);
    }
    if second_entry(old) == Some(&ACTIVE_ENTRY) {
        keep(ACTIVE_ENTRY_OFFSET, &ACTIVE_ENTRY);
    }
    new
}

/// Writes the primary and backup tables and makes the kernel reread them.
pub(crate) fn write(path: &str, table: &Table, disk_bytes: u64) -> io::Result<()> {
    let disk = File::options().read(true).write(true).open(path)?;
    for region in table.regions(disk_bytes) {
        match region {
            Region::Write { sector: 0, bytes } => {
                let sector = merge_first_sector(&read_first_sector(&disk)?, bytes, table);
                disk.write_all_at(&sector, 0)?;
            }
            Region::Write { sector, bytes } => {
                disk.write_all_at(&bytes, table.sector_size.offset(sector))?;
            }
            Region::Sync => disk.sync_all()?,
        }
    }
    reread_partitions(&disk)
}

/// Retries while a partition is open, because the block device manager reads each device that was written to.
fn reread_partitions(disk: &File) -> io::Result<()> {
    const BUSY_TIMEOUT: Duration = Duration::from_secs(3);
    let began = Instant::now();
    loop {
        match ioctl::reread_partitions(disk) {
            Err(error)
                if error.kind() == io::ErrorKind::ResourceBusy
                    && began.elapsed() < BUSY_TIMEOUT =>
            {
                std::thread::sleep(Duration::from_millis(20));
            }
            result => return result,
        }
    }
}

/// Zeroes both ends of a disk or partition, so that [`super::selection`] treats it as blank. The data in between is
/// left unreferenced but not erased.
pub(crate) fn blank(device: &Path) -> io::Result<()> {
    zero(device, scan::bytes_of(device).saturating_sub(scan::END_BYTES), scan::END_BYTES)?;
    zero(device, 0, scan::END_BYTES)
}

/// Allows the partition at this offset to be formatted. Zeros alone may also be damage.
pub(crate) fn mark_unformatted(device: &Path, offset: u64) -> io::Result<()> {
    let file = File::options().write(true).open(device)?;
    file.write_all_at(podium_init::ext4::UNFORMATTED, offset)?;
    file.sync_all()
}

/// Wipes a device for a reset.
pub(crate) fn wipe(device: &Path) -> io::Result<()> {
    blank(device)?;
    if scan::is_partition(device) {
        mark_unformatted(device, 0)?;
    }
    Ok(())
}

/// Writes zeros and syncs them.
pub(crate) fn zero(device: &Path, at: u64, bytes: u64) -> io::Result<()> {
    let file = File::options().write(true).open(device)?;
    file.write_all_at(&vec![0; usize::try_from(bytes).map_err(io::Error::other)?], at)?;
    file.sync_all()
}

/// Generates a version-4 GUID.
fn generate_guid() -> io::Result<Guid> {
    let mut bytes = [0u8; 16];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
    let [_, _, _, _, _, _, _, version, variant, ..] = &mut bytes;
    *version = *version & 0x0f | 0x40;
    *variant = *variant & 0x3f | 0x80;
    Ok(Guid(bytes))
}

#[cfg(test)]
mod tests {
    use super::super::gpt::STORAGE_TYPE;
    use super::*;

    fn table() -> Table {
        new(SectorSize::Bytes512, 1 << 30, &[(STORAGE_TYPE, "data", None)]).unwrap()
    }

    #[test]
    fn disk_without_a_loader_returns_to_the_bios() {
        let sector = merge_first_sector(&[0; 512], vec![0; 512], &table());
        assert!(sector.starts_with(&[0xcd, 0x18]));

        let disk = tempfile::NamedTempFile::new().unwrap();
        disk.as_file().set_len(1 << 20).unwrap();
        complete_bios_loader(disk.path().to_str().unwrap(), &table(), true).unwrap();
        assert_eq!(read_first_sector(disk.as_file()).unwrap(), *sector);
    }

    #[test]
    fn only_a_bios_marks_the_disk_active_and_a_new_table_keeps_that() {
        let mut table = table();
        let (first, last) = (grub::CORE_FIRST_SECTOR, grub::CORE_LAST_SECTOR);
        table.partitions[0] =
            Partition { kind: BIOS_BOOT_TYPE, first, last, ..table.partitions[0].clone() };
        let disk = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&disk, [[7; 440].as_slice(), &[0; 72]].concat()).unwrap();
        for is_bios in [false, true] {
            complete_bios_loader(disk.path().to_str().unwrap(), &table, is_bios).unwrap();
            let sector = read_first_sector(disk.as_file()).unwrap();
            assert_eq!((sector[0], sector[462] == 0x80), (7, is_bios));
            assert_eq!(merge_first_sector(&sector, vec![0; 512], &table), sector);
        }
    }
}
