//! Writes partition tables, and takes them away.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::gpt::{Guid, Partition, Region, SECTOR, Table};
use super::{ioctl, scan};

/// A partition that is to be made: its type, its name, and its sectors unless it has all that is left.
pub(crate) type PartitionSpec<'a> = (Guid, &'a str, Option<u64>);

/// A table of these, one behind the other, with ids that nobody has.
pub(crate) fn new(disk_sectors: u64, wanted: &[PartitionSpec<'_>]) -> Table {
    let mut table = Table { disk: random_guid(), partitions: Vec::new() };
    for (number, (kind, name, sectors)) in (1..).zip(wanted) {
        let (first, end) = table.free_end(disk_sectors);
        table.partitions.push(Partition {
            number,
            kind: *kind,
            id: random_guid(),
            first,
            last: sectors.map_or(end, |sectors| first.saturating_add(sectors).saturating_sub(1)),
            attributes: 0,
            name: name.encode_utf16().collect(),
        });
    }
    table
}

/// Writes both copies, and has the kernel read them.
pub(crate) fn write(path: &str, table: &Table, disk_sectors: u64) -> io::Result<()> {
    let disk = File::options().read(true).write(true).open(path)?;
    for region in table.regions(disk_sectors) {
        match region {
            Region::Write { sector, bytes } => {
                disk.write_all_at(&bytes, sector.saturating_mul(SECTOR))?;
            }
            Region::Sync => disk.sync_all()?,
        }
    }
    ioctl::reread_partitions(&disk)
}

/// Makes a disk or a partition blank by the rule of [`super::selection`]. What is between its ends stays, and nothing leads to it.
pub(crate) fn blank(device: &Path) -> io::Result<()> {
    zero(device, scan::bytes_of(device).saturating_sub(scan::END_BYTES), scan::END_BYTES)?;
    zero(device, 0, scan::END_BYTES)
}

/// Writes zeroes, for good.
pub(crate) fn zero(device: &Path, at: u64, bytes: u64) -> io::Result<()> {
    let file = File::options().write(true).open(device)?;
    file.write_all_at(&vec![0; usize::try_from(bytes).map_err(io::Error::other)?], at)?;
    file.sync_all()
}

/// A version-4 GUID.
fn random_guid() -> Guid {
    let mut bytes = [0u8; 16];
    let _ = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
    let [_, _, _, _, _, _, _, version, variant, ..] = &mut bytes;
    *version = *version & 0x0f | 0x40;
    *variant = *variant & 0x3f | 0x80;
    Guid(bytes)
}
