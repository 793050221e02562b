//! Partition table I/O: creates, writes and erases GPTs on block devices.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use podium_init::slots::{SectorSize, grub};

use super::gpt::{BIOS_BOOT_TYPE, Guid, Partition, Region, Table};
use super::{ioctl, scan};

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

/// Writes GRUB to a disk that has its partition but no boot code: after an installation, or after release 0.3.0 has
/// rewritten the table.
pub(crate) fn complete_bios_loader(path: &str, table: &Table) -> io::Result<()> {
    let expected = (BIOS_BOOT_TYPE, grub::CORE_FIRST_SECTOR, grub::CORE_LAST_SECTOR);
    let mut partitions = table.partitions.iter();
    if !partitions.any(|partition| (partition.kind, partition.first, partition.last) == expected) {
        return Ok(());
    }
    let mut code = [0; grub::BOOT_CODE_BYTES];
    File::open(path)?.read_exact_at(&mut code, 0)?;
    if code.iter().any(|byte| *byte != 0) {
        return Ok(());
    }
    let loader = std::fs::read(grub::DISK_LOADER)?;
    grub::write_loader(&File::options().write(true).open(path)?, &loader)
}

/// Writes the primary and backup tables and makes the kernel reread them. Keeps the boot code in the first sector.
pub(crate) fn write(path: &str, table: &Table, disk_bytes: u64) -> io::Result<()> {
    let disk = File::options().read(true).write(true).open(path)?;
    for region in table.regions(disk_bytes) {
        match region {
            Region::Write { sector: 0, bytes } => {
                let protective_mbr = bytes.get(grub::BOOT_CODE_BYTES..).unwrap_or_default();
                disk.write_all_at(protective_mbr, grub::BOOT_CODE_BYTES as u64)?;
            }
            Region::Write { sector, bytes } => {
                disk.write_all_at(&bytes, table.sector_size.offset(sector))?;
            }
            Region::Sync => disk.sync_all()?,
        }
    }
    ioctl::reread_partitions(&disk)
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
