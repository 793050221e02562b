//! GUID Partition Table (GPT) parser and serializer (UEFI 2.10, chapter 5), without I/O.
//!
//! The primary and backup tables have the same entries, and each has a header with its own location. [`Table::read`]
//! uses whichever is intact. [`Table::regions`] returns the writes in a power-loss-safe order: the header that
//! validates a copy comes last, and the backup is complete before the primary is touched.

use std::fmt;

use podium_init::slots::SectorSize;

/// The conventional number of partition entries.
const ENTRIES: usize = 128;
const ENTRY_BYTES: usize = 128;
const HEADER_BYTES: usize = 92;
/// Partition alignment.
const ALIGN_BYTES: u64 = 1 << 20;

/// The EFI system partition's type.
pub(crate) const ESP_TYPE: Guid =
    Guid::new(0xC12A_7328, 0xF81F, 0x11D2, [0xBA, 0x4B, 0x00, 0xA0, 0xC9, 0x3E, 0xC9, 0x3B]);
/// The type of Podium's STATE partition; the image crate writes the same.
pub(crate) const STATE_TYPE: Guid =
    Guid::new(0x706F_6469, 0x756D, 0x4E5F, [0x83, 0x74, 0x61, 0x74, 0x65, 0x00, 0x00, 0x00]);
/// Partition type of a `machine.disks` data disk. The partition name is the disk's configured name.
pub(crate) const STORAGE_TYPE: Guid =
    Guid::new(0x706F_6469, 0x756D, 0x4E5F, [0x83, 0x74, 0x6F, 0x72, 0x61, 0x67, 0x65, 0x00]);
/// The type of the BIOS boot partition, which holds GRUB.
pub(crate) const BIOS_BOOT_TYPE: Guid =
    Guid::new(0x2168_6148, 0x6449, 0x6E6F, [0x74, 0x4E, 0x65, 0x65, 0x64, 0x45, 0x46, 0x49]);
/// Human-readable name of the STATE partition.
pub(crate) const STATE_NAME: &str = "PODIUM-STATE";

/// A GUID in on-disk byte order: the first three fields are little endian.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Guid(pub(crate) [u8; 16]);

impl Guid {
    const fn new(a: u32, b: u16, c: u16, d: [u8; 8]) -> Self {
        let ([a0, a1, a2, a3], [b0, b1], [c0, c1]) =
            (a.to_le_bytes(), b.to_le_bytes(), c.to_le_bytes());
        let [d0, d1, d2, d3, d4, d5, d6, d7] = d;
        Self([a0, a1, a2, a3, b0, b1, c0, c1, d0, d1, d2, d3, d4, d5, d6, d7])
    }
}

impl fmt::Display for Guid {
    /// Writes the usual text form, in lower case.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a0, a1, a2, a3, b0, b1, c0, c1, d0, d1, node @ ..] = self.0;
        let groups = [&[a3, a2, a1, a0][..], &[b1, b0], &[c1, c0], &[d0, d1], &node];
        formatter.write_str(&groups.map(hex::encode).join("-"))
    }
}

/// One partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Partition {
    /// 1-based partition number, as in `vda2`.
    pub(crate) number: u32,
    /// Partition type GUID.
    pub(crate) kind: Guid,
    /// Unique partition GUID.
    pub(crate) id: Guid,
    /// First sector.
    pub(crate) first: u64,
    /// Last sector, inclusive.
    pub(crate) last: u64,
    /// Attribute bits.
    pub(crate) attributes: u64,
    /// The name in UTF-16, as on disk.
    pub(crate) name: Vec<u16>,
}

/// A GPT partition table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Table {
    /// The unit of all sector numbers.
    pub(crate) sector_size: SectorSize,
    /// Disk GUID.
    pub(crate) disk: Guid,
    /// Sorted by partition number.
    pub(crate) partitions: Vec<Partition>,
}

/// The copy of the partition table that was found intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableCopy {
    /// The table at the start of the disk.
    Primary,
    /// Only the table at the end of the disk is intact, so the primary must be rewritten.
    Backup,
}

/// The first and last sectors of a disk, which contain the two tables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskEnds<'a> {
    /// At least the first 24 KiB.
    pub(crate) head: &'a [u8],
    /// At least the last 20 KiB.
    pub(crate) tail: &'a [u8],
}

impl Table {
    /// Whether a partition is STATE or that of a data disk.
    pub(crate) fn has_podium_data(&self) -> bool {
        self.partitions.iter().any(|partition| [STATE_TYPE, STORAGE_TYPE].contains(&partition.kind))
    }

    /// Parses the primary table, falling back to the backup. Also returns which was used, because the kernel reads only
    /// the primary.
    pub(crate) fn read(ends: DiskEnds<'_>, sector_size: SectorSize) -> Option<(Self, TableCopy)> {
        let offset = |sectors| offset(sector_size, sectors);
        let sector_bytes = offset(1);
        let read_head = |lba: u64, length: usize| slice(ends.head, offset(lba), length);
        let primary = parse(read_head(1, sector_bytes)?, read_head, 1, sector_size);
        if let Some(table) = primary {
            return Some((table, TableCopy::Primary));
        }
        // The backup header is the disk's last sector. It records its own sector number, and its entries precede it.
        let header_at = ends.tail.len().checked_sub(sector_bytes)?;
        let header = slice(ends.tail, header_at, sector_bytes)?;
        let header_sector = u64_at(header, 24)?;
        let read_tail = |lba: u64, length: usize| {
            let sectors_before = header_sector.checked_sub(lba)?;
            slice(ends.tail, header_at.checked_sub(offset(sectors_before))?, length)
        };
        parse(header, read_tail, header_sector, sector_size).map(|table| (table, TableCopy::Backup))
    }

    /// Returns the free space after the last partition, for a new partition or for growing STATE: its first and last
    /// sector, both aligned.
    pub(crate) fn free_end(&self, disk_bytes: u64) -> (u64, u64) {
        let size = self.sector_size;
        let align = size.sectors(ALIGN_BYTES);
        let used = self.partitions.iter().map(|partition| partition.last).max().unwrap_or(0);
        let first =
            used.saturating_add(1).max(align).checked_next_multiple_of(align).unwrap_or(u64::MAX);
        let usable = disk_bytes.saturating_sub(size.offset(self.entry_sectors().saturating_add(1)));
        let end = (usable / ALIGN_BYTES).saturating_mul(align);
        (first, end.saturating_sub(1))
    }

    /// Returns the byte offset of each partition.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = u64> {
        self.partitions.iter().map(|partition| self.sector_size.offset(partition.first))
    }

    fn entry_sectors(&self) -> u64 {
        self.sector_size.sectors((ENTRIES * ENTRY_BYTES) as u64)
    }

    /// Returns the ordered writes that store the table: the backup at the end of the disk, then the protective MBR and
    /// the primary entries, and last the primary header. The caller must sync the disk at each [`Region::Sync`].
    pub(crate) fn regions(&self, disk_bytes: u64) -> Vec<Region> {
        let disk_sectors = self.sector_size.sectors(disk_bytes);
        let entries = self.entries();
        let last_sector = disk_sectors.saturating_sub(1);
        let backup_entries_sector = last_sector.saturating_sub(self.entry_sectors());
        let mut backup = entries.clone();
        backup.extend_from_slice(&self.header(
            &entries,
            last_sector,
            1,
            backup_entries_sector,
            disk_sectors,
        ));
        vec![
            Region::Write { sector: backup_entries_sector, bytes: backup },
            Region::Sync,
            Region::Write { sector: 0, bytes: protective_mbr(self.sector_size, disk_sectors) },
            Region::Write { sector: 2, bytes: entries.clone() },
            Region::Sync,
            Region::Write {
                sector: 1,
                bytes: self.header(&entries, 1, last_sector, 2, disk_sectors),
            },
            Region::Sync,
        ]
    }

    /// Encodes the partition entry array (UEFI 2.10, 5.3.3).
    fn entries(&self) -> Vec<u8> {
        let mut bytes = vec![0u8; ENTRIES * ENTRY_BYTES];
        for partition in &self.partitions {
            let at = usize::try_from(partition.number.saturating_sub(1)).unwrap_or(usize::MAX);
            let Some(entry) = bytes.chunks_exact_mut(ENTRY_BYTES).nth(at) else { continue };
            put(entry, 0, &partition.kind.0);
            put(entry, 16, &partition.id.0);
            put(entry, 32, &partition.first.to_le_bytes());
            put(entry, 40, &partition.last.to_le_bytes());
            put(entry, 48, &partition.attributes.to_le_bytes());
            for (index, unit) in partition.name.iter().take(36).enumerate() {
                put(entry, index.saturating_mul(2).saturating_add(56), &unit.to_le_bytes());
            }
        }
        bytes
    }

    /// Encodes the GPT header (UEFI 2.10, 5.3.2) to be stored at `header_sector`, for the entry array at
    /// `entries_sector`.
    fn header(
        &self,
        entries: &[u8],
        header_sector: u64,
        other_header_sector: u64,
        entries_sector: u64,
        disk_sectors: u64,
    ) -> Vec<u8> {
        let mut header = vec![0u8; offset(self.sector_size, 1)];
        let first_usable = self.entry_sectors().saturating_add(2);
        put(&mut header, 0, b"EFI PART");
        put(&mut header, 8, &[0, 0, 1, 0]);
        put(&mut header, 12, &u32::try_from(HEADER_BYTES).unwrap_or_default().to_le_bytes());
        put(&mut header, 24, &header_sector.to_le_bytes());
        put(&mut header, 32, &other_header_sector.to_le_bytes());
        put(&mut header, 40, &first_usable.to_le_bytes());
        put(&mut header, 48, &disk_sectors.saturating_sub(first_usable).to_le_bytes());
        put(&mut header, 56, &self.disk.0);
        put(&mut header, 72, &entries_sector.to_le_bytes());
        put(&mut header, 80, &u32::try_from(ENTRIES).unwrap_or_default().to_le_bytes());
        put(&mut header, 84, &u32::try_from(ENTRY_BYTES).unwrap_or_default().to_le_bytes());
        put(&mut header, 88, &crc32(entries).to_le_bytes());
        let checksum = crc32(header.get(..HEADER_BYTES).unwrap_or_default());
        put(&mut header, 16, &checksum.to_le_bytes());
        header
    }
}

/// One step of writing a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Region {
    /// Write bytes starting at a sector.
    Write {
        /// Absolute sector number.
        sector: u64,
        /// Whole sectors.
        bytes: Vec<u8>,
    },
    /// Barrier: earlier writes must be durable before later ones start.
    Sync,
}

/// Parses a GPT header (UEFI 2.10, 5.3.2) and its entries. `read_entries` returns the bytes at a sector, given their
/// length. Returns `None` unless both checksums match.
fn parse<'a>(
    header: &[u8],
    read_entries: impl Fn(u64, usize) -> Option<&'a [u8]>,
    header_sector: u64,
    sector_size: SectorSize,
) -> Option<Table> {
    if !header.starts_with(b"EFI PART") || u64_at(header, 24)? != header_sector {
        return None;
    }
    let size = usize::try_from(u32_at(header, 12)?).ok()?;
    let mut checksummed =
        slice(header, 0, size.clamp(HEADER_BYTES, offset(sector_size, 1)))?.to_vec();
    put(&mut checksummed, 16, &[0; 4]);
    if crc32(&checksummed) != u32_at(header, 16)? {
        return None;
    }
    let count = usize::try_from(u32_at(header, 80)?).ok()?;
    let entry_bytes = usize::try_from(u32_at(header, 84)?).ok()?;
    if entry_bytes < ENTRY_BYTES || count.checked_mul(entry_bytes)? > ENTRIES * ENTRY_BYTES {
        return None;
    }
    let bytes = read_entries(u64_at(header, 72)?, count.saturating_mul(entry_bytes))?;
    if crc32(bytes) != u32_at(header, 88)? {
        return None;
    }
    let disk = Guid(slice(header, 56, 16)?.try_into().ok()?);
    let mut partitions = Vec::new();
    for (index, entry) in bytes.chunks_exact(entry_bytes).enumerate() {
        let kind = Guid(slice(entry, 0, 16)?.try_into().ok()?);
        if kind != Guid::default() {
            partitions.push(Partition {
                number: u32::try_from(index.saturating_add(1)).ok()?,
                kind,
                id: Guid(slice(entry, 16, 16)?.try_into().ok()?),
                first: u64_at(entry, 32)?,
                last: u64_at(entry, 40)?,
                attributes: u64_at(entry, 48)?,
                name: slice(entry, 56, 72)?
                    .as_chunks::<2>()
                    .0
                    .iter()
                    .map(|unit| u16::from_le_bytes(*unit))
                    .collect(),
            });
        }
    }
    Some(Table { sector_size, disk, partitions })
}

/// Builds the protective MBR, whose single partition covers the disk so that legacy tools leave it alone.
fn protective_mbr(sector_size: SectorSize, disk_sectors: u64) -> Vec<u8> {
    let mut sector = vec![0u8; offset(sector_size, 1)];
    let length = u32::try_from(disk_sectors.saturating_sub(1)).unwrap_or(u32::MAX);
    put(&mut sector, 446, &[0, 0, 2, 0, 0xEE, 0xFF, 0xFF, 0xFF, 1, 0, 0, 0]);
    put(&mut sector, 458, &length.to_le_bytes());
    put(&mut sector, 510, &[0x55, 0xAA]);
    sector
}

fn offset(sector_size: SectorSize, sectors: u64) -> usize {
    usize::try_from(sector_size.offset(sectors)).unwrap_or(usize::MAX)
}

fn slice(bytes: &[u8], at: usize, length: usize) -> Option<&[u8]> {
    bytes.get(at..at.checked_add(length)?)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    slice(bytes, at, 8)?.try_into().ok().map(u64::from_le_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    slice(bytes, at, 4)?.try_into().ok().map(u32::from_le_bytes)
}

fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes.iter_mut().skip(at).zip(value).for_each(|(to, from)| *to = *from);
}

/// Bitwise IEEE 802.3 CRC-32. A lookup table is not worthwhile for 16 kB twice per boot.
fn crc32(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0u32, |sum, byte| {
        (0..8).fold(sum ^ u32::from(*byte), |sum, _| {
            (sum >> 1) ^ (0xEDB8_8320 & 0u32.wrapping_sub(sum & 1))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK_BYTES: u64 = 1 << 30;
    const MIB: u64 = 1 << 20;

    fn table(sector_size: SectorSize) -> Table {
        let partition = |number, kind, start: u64, end: u64| Partition {
            number,
            kind,
            id: Guid([u8::try_from(number).expect("small"); 16]),
            first: sector_size.sectors(start * MIB),
            last: sector_size.sectors(end * MIB) - 1,
            attributes: 0,
            name: {
                let mut name: Vec<u16> = "PODIUM".encode_utf16().collect();
                name.resize(36, 0);
                name
            },
        };
        Table {
            sector_size,
            disk: Guid([9; 16]),
            partitions: vec![partition(1, ESP_TYPE, 1, 129), partition(2, STATE_TYPE, 129, 641)],
        }
    }

    /// Returns the disk's first and last MiB after the first `steps` writes.
    fn written(table: &Table, steps: usize) -> (Vec<u8>, Vec<u8>) {
        let mut head = vec![0u8; 1 << 20];
        let mut tail = vec![0u8; 1 << 20];
        for region in table.regions(DISK_BYTES).into_iter().take(steps) {
            if let Region::Write { sector, bytes } = region {
                let at = offset(table.sector_size, sector);
                put(if at < 1 << 20 { &mut head } else { &mut tail }, at % (1 << 20), &bytes);
            }
        }
        (head, tail)
    }

    #[test]
    fn partition_table_round_trips_only_with_its_sector_size() {
        for size in SectorSize::ALL {
            let (head, tail) = written(&table(size), usize::MAX);
            for read_as in SectorSize::ALL {
                assert_eq!(
                    Table::read(DiskEnds { head: &head, tail: &tail }, read_as),
                    (read_as == size).then(|| (table(size), TableCopy::Primary))
                );
            }
        }
    }

    #[test]
    fn read_falls_back_to_backup_if_primary_is_corrupt() {
        for size in SectorSize::ALL {
            let (mut head, tail) = written(&table(size), usize::MAX);
            put(&mut head, offset(size, 1) + 20, &[1]);
            put(&mut head, offset(size, 2), &[1]);
            assert_eq!(
                Table::read(DiskEnds { head: &head, tail: &tail }, size),
                Some((table(size), TableCopy::Backup))
            );
        }
    }

    #[test]
    fn table_survives_power_loss_between_any_two_writes() {
        for size in SectorSize::ALL {
            for steps in 1..=table(size).regions(DISK_BYTES).len() {
                let (head, tail) = written(&table(size), steps);
                let found = Table::read(DiskEnds { head: &head, tail: &tail }, size);
                assert_eq!(found.map(|(table, _)| table), Some(table(size)), "after {steps} steps");
            }
        }
    }

    #[test]
    fn blank_disk_has_no_table() {
        let zero = vec![0u8; 1 << 20];
        for size in SectorSize::ALL {
            assert_eq!(Table::read(DiskEnds { head: &zero, tail: &zero }, size), None);
        }
    }

    #[test]
    fn table_is_readable_by_fdisk() {
        use std::os::unix::fs::FileExt as _;
        for size in SectorSize::ALL {
            let file = tempfile::NamedTempFile::new().expect("a file");
            file.as_file().set_len(DISK_BYTES).expect("sized");
            for region in table(size).regions(DISK_BYTES) {
                if let Region::Write { sector, bytes } = region {
                    file.as_file().write_all_at(&bytes, size.offset(sector)).expect("written");
                }
            }
            let output = std::process::Command::new("sh")
                .args(["-c", r#"printf 'v\np\nq\n' | fdisk -b "$0" "$1""#, &size.to_string()])
                .arg(file.path())
                .output()
                .expect("fdisk runs");
            assert_eq!(String::from_utf8_lossy(&output.stderr), "");
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(report.contains("No errors detected"), "{report}");
            assert!(report.contains("128M EFI System"), "{report}");
        }
    }

    #[test]
    fn free_space_is_aligned_and_excludes_backup_table() {
        for size in SectorSize::ALL {
            let in_bytes = |(first, last)| (size.offset(first), size.offset(last + 1));
            assert_eq!(in_bytes(table(size).free_end(DISK_BYTES)), (641 * MIB, 1023 * MIB));
            let empty = Table { partitions: Vec::new(), ..table(size) };
            let backup_bytes = 16 * 1024 + size.bytes();
            assert_eq!(in_bytes(empty.free_end(DISK_BYTES + backup_bytes)), (MIB, DISK_BYTES));
            let shorter = DISK_BYTES + backup_bytes - size.bytes();
            assert_eq!(in_bytes(empty.free_end(shorter)), (MIB, 1023 * MIB));
        }
    }

    #[test]
    fn crc32_matches_check_value() {
        assert_eq!(crc32(b"123456789"), 0xCBF4_3926);
    }

    #[test]
    fn partition_ending_at_the_largest_sector_leaves_no_free_space() {
        let mut table = table(SectorSize::Bytes512);
        table.partitions[1].last = u64::MAX;
        let (first, last) = table.free_end(DISK_BYTES);
        assert!(first > last);
    }
}
