//! FAT directory entry codec ("FAT32 File System Specification", chapters 6 and 7), without I/O.
//!
//! A file has a short (8.3) entry, which points to its data. Long name entries of 13 characters each precede it, in
//! reverse order. Without them readers show the short alias, so they are written together with the short entry and
//! removed after it.

use std::ops::Range;

/// A raw directory entry.
pub(super) type Entry = [u8; 32];
/// First-byte markers for a free entry and for the end of the directory.
pub(super) const FREE: u8 = 0xE5;
pub(super) const END: u8 = 0;

const LONG: u8 = 0x0F;
const LABEL: u8 = 0x08;
const FOLDER: u8 = 0x10;
const ARCHIVE: u8 = 0x20;
/// Flag in the first byte of the entry with the last part of a long name.
const LAST: u8 = 0x40;
/// Maximum number of long name entries. No Podium file has a longer name.
const LONG_ENTRIES_MAX: u8 = 20;
/// 1 January 1980. Slot timestamps are unused.
const DATE: [u8; 2] = [0x21, 0];

/// Type of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    File,
    Folder,
    /// The volume label or a dot entry, which matters only because it occupies space.
    Other,
}

/// A decoded directory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Name {
    /// The long name, or the short alias if there is none.
    pub(super) text: String,
    /// Indexes of the raw entries. The last is the short entry.
    pub(super) entries: Range<usize>,
    pub(super) alias: [u8; 11],
    pub(super) kind: Kind,
    /// The first cluster; 0 if there is none.
    pub(super) first_cluster: u32,
    pub(super) bytes: u32,
}

impl Name {
    /// Index of the short entry, whose presence makes the file exist.
    pub(super) fn short_entry_index(&self) -> usize {
        self.entries.end.saturating_sub(1)
    }
}

/// Decodes all entries of a directory.
pub(super) fn names(entries: &[Entry]) -> Vec<Name> {
    let mut names = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let first_byte = byte(entry, 0);
        let attributes = byte(entry, 11);
        if first_byte == END {
            break;
        }
        if first_byte == FREE || attributes & LONG == LONG {
            continue;
        }
        let mut alias = [0; 11];
        alias.iter_mut().zip(entry).for_each(|(to, from)| *to = *from);
        let (first_index, text) = long_name(entries, index, checksum(&alias))
            .unwrap_or_else(|| (index, short_name(&alias)));
        let kind = match attributes {
            _ if first_byte == b'.' || attributes & LABEL != 0 => Kind::Other,
            _ if attributes & FOLDER != 0 => Kind::Folder,
            _ => Kind::File,
        };
        names.push(Name {
            text,
            entries: first_index..index.saturating_add(1),
            alias,
            kind,
            first_cluster: split_u32(entry, 20, 26),
            bytes: split_u32(entry, 30, 28),
        });
    }
    names
}

/// Decodes the VFAT long name that precedes the short entry at `short_index`. Returns the index of its first entry and
/// the name, or `None` if an entry is missing or has another checksum.
fn long_name(entries: &[Entry], short_index: usize, alias_checksum: u8) -> Option<(usize, String)> {
    let mut units = Vec::new();
    for ordinal in 1..=LONG_ENTRIES_MAX {
        let at = short_index.checked_sub(usize::from(ordinal))?;
        let entry = entries.get(at)?;
        let order = byte(entry, 0);
        if byte(entry, 11) != LONG || byte(entry, 13) != alias_checksum || order & !LAST != ordinal
        {
            return None;
        }
        units.extend(char_offsets().map(|offset| short(entry, offset)));
        if order & LAST != 0 {
            let length = units.iter().position(|unit| *unit == 0).unwrap_or(units.len());
            units.truncate(length);
            return Some((at, String::from_utf16_lossy(&units)));
        }
    }
    None
}

/// Byte offsets of the 13 characters in a long name entry.
fn char_offsets() -> impl Iterator<Item = usize> {
    (1..11).chain(14..26).chain(28..32).step_by(2)
}

fn short_name(alias: &[u8; 11]) -> String {
    let text = String::from_utf8_lossy(alias).into_owned();
    let (name, ending) = text.split_at_checked(8).unwrap_or((&text, ""));
    match ending.trim_end() {
        "" => name.trim_end().to_owned(),
        ending => format!("{}.{ending}", name.trim_end()),
    }
}

/// Encodes the directory entries of a file: its VFAT long name in parts of 13 UTF-16 units, last part first, and then
/// the short entry with the 8.3 `alias`.
pub(super) fn compose(text: &str, alias: &[u8; 11], first_cluster: u32, bytes: u32) -> Vec<Entry> {
    let alias_checksum = checksum(alias);
    let units: Vec<u16> = text.encode_utf16().collect();
    let parts = units.chunks(13);
    let count = parts.len();
    let mut entries = Vec::new();
    for (index, part) in parts.enumerate().rev() {
        let mut entry = [0; 32];
        let last = if index.saturating_add(1) == count { LAST } else { 0 };
        let order = u8::try_from(index.saturating_add(1)).unwrap_or(LONG_ENTRIES_MAX) | last;
        put(&mut entry, 0, &[order]);
        put(&mut entry, 11, &[LONG]);
        put(&mut entry, 13, &[alias_checksum]);
        // The name ends with one NUL, followed by 0xFFFF padding.
        let units = part.iter().copied().chain([0]).chain(std::iter::repeat(u16::MAX));
        for (offset, unit) in char_offsets().zip(units) {
            put(&mut entry, offset, &unit.to_le_bytes());
        }
        entries.push(entry);
    }
    let mut entry = [0; 32];
    put(&mut entry, 0, alias);
    put(&mut entry, 11, &[ARCHIVE]);
    // The dates of creation, last access and last write.
    for offset in [16, 18, 24] {
        put(&mut entry, offset, &DATE);
    }
    set_target(&mut entry, first_cluster, bytes);
    entries.push(entry);
    entries
}

/// Sets an entry's first cluster and file size.
pub(super) fn set_target(entry: &mut Entry, first_cluster: u32, bytes: u32) {
    let [low, second, third, high] = first_cluster.to_le_bytes();
    put(entry, 20, &[third, high]);
    put(entry, 26, &[low, second]);
    put(entry, 28, &bytes.to_le_bytes());
}

/// Returns an unused short name of the form `PODIUM~N.EFI`.
pub(super) fn free_alias(others: &[Name]) -> Option<[u8; 11]> {
    (b'1'..=b'9')
        .map(|number| {
            let mut alias = *b"PODIUM~0EFI";
            alias.iter_mut().skip(7).take(1).for_each(|byte| *byte = number);
            alias
        })
        .find(|alias| others.iter().all(|other| other.alias != *alias))
}

/// Short name checksum, stored in each of its long name entries.
fn checksum(alias: &[u8; 11]) -> u8 {
    alias.iter().fold(0_u8, |sum, byte| sum.rotate_right(1).wrapping_add(*byte))
}

fn byte(entry: &Entry, at: usize) -> u8 {
    entry.get(at).copied().unwrap_or_default()
}

fn short(entry: &Entry, at: usize) -> u16 {
    u16::from_le_bytes([byte(entry, at), byte(entry, at.saturating_add(1))])
}

/// Reads a u32 whose high and low halves are at these offsets.
fn split_u32(entry: &Entry, high: usize, low: usize) -> u32 {
    (u32::from(short(entry, high)) << 16) | u32::from(short(entry, low))
}

fn put(entry: &mut Entry, at: usize, value: &[u8]) {
    entry.iter_mut().skip(at).zip(value).for_each(|(to, from)| *to = *from);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_entry_round_trips() {
        for text in ["podium-0.1.0.efi", "podium-65535.0.10+3-0.efi", "thirteen.long"] {
            let entries = compose(text, b"PODIUM~1EFI", 0x12_3456, 7_000_000);
            let name = Name {
                text: text.to_owned(),
                entries: 0..entries.len(),
                alias: *b"PODIUM~1EFI",
                kind: Kind::File,
                first_cluster: 0x12_3456,
                bytes: 7_000_000,
            };
            assert_eq!(names(&entries), [name]);
        }
    }

    #[test]
    fn missing_long_name_falls_back_to_short_name() {
        let mut entries = compose("podium-0.1.0.efi", b"PODIUM~1EFI", 5, 1);
        put(&mut entries[1], 0, &[FREE]);
        let found = names(&entries);
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].text.as_str(), &found[0].entries), ("PODIUM~1.EFI", &(2..3)));
    }

    #[test]
    fn boot_counter_does_not_change_entry_count() {
        for name in ["podium-0.1.0.efi", "podium-0.1.0+0-0.efi", "podium2-65535.0.10+3-0.efi"] {
            assert_eq!(compose(name, b"PODIUM~1EFI", 5, 1).len(), 3, "{name}");
        }
    }
}
