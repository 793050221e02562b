//! The properties of GPT and MBR partition tables and of their entries, with the names that blkid gives them.

use std::io;

use podium_init::slots::SectorSize;

use super::description::{Description, encode};
use super::reader::Reader;
use crate::disk::gpt::{DiskEnds, Table};
use crate::disk::scan::TABLE_BYTES;

const MBR_DISK_ID: u64 = 440;
const MBR_ENTRIES: u64 = 446;
const MBR_ENTRY_BYTES: usize = 16;
const MBR_SIGNATURE: u64 = 510;
/// The partition type of a GPT's protective MBR.
const PROTECTIVE_TYPE: u8 = 0xee;

/// Describes a disk's table and, if there is a `partition_number`, that entry.
pub(super) fn describe(
    disk: &Reader,
    sector_bytes: u64,
    partition_number: Option<u32>,
) -> io::Result<Description> {
    // As for the kernel, a GPT without its protective MBR is only a remnant.
    if !disk.has(MBR_SIGNATURE, &[0x55, 0xaa])? {
        return Ok(Description::default());
    }
    let entries = disk.read(MBR_ENTRIES, 4 * MBR_ENTRY_BYTES)?;
    let (entries, _) = entries.as_chunks::<MBR_ENTRY_BYTES>();
    if !entries.iter().any(|[_, _, _, _, kind, ..]| *kind == PROTECTIVE_TYPE) {
        return Ok(describe_mbr(disk.read_u32(MBR_DISK_ID)?, entries, partition_number));
    }
    let head = disk.read(0, TABLE_BYTES as usize)?;
    let tail = disk.read(disk.bytes.saturating_sub(TABLE_BYTES), TABLE_BYTES as usize)?;
    let ends = DiskEnds { head: &head, tail: &tail };
    match SectorSize::from_bytes(sector_bytes).and_then(|size| Table::read(ends, size)) {
        Some((table, _)) => Ok(describe_gpt(&table, partition_number)),
        None => Ok(describe_table("PMBR", "")),
    }
}

fn describe_table(scheme: &str, id: &str) -> Description {
    let mut description = Description::default();
    description.set("ID_PART_TABLE_TYPE", scheme);
    description.set("ID_PART_TABLE_UUID", id);
    description
}

fn describe_entry(scheme: &str, number: u32, id: &str) -> Description {
    let mut description = Description::default();
    description.set("ID_PART_ENTRY_SCHEME", scheme);
    description.set("ID_PART_ENTRY_NUMBER", number.to_string());
    description.set("ID_PART_ENTRY_UUID", id);
    description.add_link("disk/by-partuuid", id);
    description
}

fn describe_gpt(table: &Table, partition_number: Option<u32>) -> Description {
    let mut description = describe_table("gpt", &table.disk.to_string());
    let partition = table.partitions.iter().find(|it| Some(it.number) == partition_number);
    if let Some(partition) = partition {
        description.merge(describe_entry("gpt", partition.number, &partition.id.to_string()));
        description.set("ID_PART_ENTRY_TYPE", partition.kind.to_string());
        let units = partition.name.split(|unit| *unit == 0).next().unwrap_or_default();
        let name = String::from_utf16_lossy(units);
        description.set("ID_PART_ENTRY_NAME", encode(name.as_bytes()));
    }
    description
}

fn describe_mbr(
    disk_id: u32,
    entries: &[[u8; MBR_ENTRY_BYTES]],
    partition_number: Option<u32>,
) -> Description {
    // Other boot sectors have the same signature, but code in place of the entries' boot flags.
    if !entries.iter().all(|[flag, ..]| [0, 0x80].contains(flag)) {
        return Description::default();
    }
    let id = (disk_id != 0).then(|| format!("{disk_id:08x}"));
    let mut description = describe_table("dos", id.as_deref().unwrap_or_default());
    if let Some(number) = partition_number {
        let entry_id = id.map(|id| format!("{id}-{number:02x}")).unwrap_or_default();
        description.merge(describe_entry("dos", number, &entry_id));
        // The type of a logical partition is in another sector.
        if let Some([_, _, _, _, kind, ..]) = entries.get((number as usize).wrapping_sub(1)) {
            description.set("ID_PART_ENTRY_TYPE", format!("{kind:#x}"));
        }
    }
    description
}
