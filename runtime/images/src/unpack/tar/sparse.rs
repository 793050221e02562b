//! Sparse files in GNU tar's four encodings: the old GNU header, and pax versions 0.0, 0.1 and 1.0.

use std::io::Read;
use std::ops::Range;

use tar::Header;

use super::{Archive, BLOCK, number, numeric_field};

/// Maximum count of numbers in a sparse map, which bounds its memory at 16 MiB. Go's `archive/tar` accepts fewer.
const NUMBERS_MAX: usize = 2 << 20;
/// The width of a number in a sparse map of the old GNU format.
const FIELD_BYTES: usize = 12;

/// The sparse map of an entry, as far as it has been read. Methods return `None` for a malformed map.
#[derive(Default)]
pub(super) struct Sparse {
    pub(super) name: Option<Vec<u8>>,
    /// The size including holes.
    size: Option<u64>,
    /// The extents of the file, as alternating offsets and lengths.
    numbers: Vec<u64>,
    major_version: u64,
}

impl Sparse {
    /// Reads the pax record `GNU.sparse.<key>`.
    pub(super) fn record(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        match key {
            b"name" => self.name = Some(value.to_vec()),
            b"size" | b"realsize" => self.size = Some(number(value)?),
            b"major" => self.major_version = number(value)?,
            b"offset" | b"numbytes" | b"map" => {
                value.split(|byte| *byte == b',').try_for_each(|text| self.push(number(text)?))?;
            }
            _ => {}
        }
        Some(())
    }

    /// Reads the map in an old GNU header and in the extension blocks that follow it.
    pub(super) fn old_gnu(header: &Header, source: &mut impl Read) -> Option<Self> {
        let size = numeric_field(&header.as_gnu()?.realsize)?;
        let mut sparse = Self { size: Some(size), ..Self::default() };
        let mut block = *header.as_bytes();
        // The bytes of `block` that hold the map. The next byte says whether an extension block follows.
        let mut map = 386..482;
        loop {
            let is_extended = block[map.end] != 0;
            for field in block[map].chunks(FIELD_BYTES).take_while(|field| field[0] != 0) {
                sparse.push(numeric_field(field)?)?;
            }
            if !is_extended {
                return Some(sparse);
            }
            source.read_exact(&mut block).ok()?;
            map = 0..504;
        }
    }

    /// Returns the size of the file, and the ranges of it that the entry's remaining content fills. `None` if the map
    /// is invalid.
    pub(super) fn layout(
        mut self,
        archive: &mut Archive<impl Read>,
    ) -> Option<(u64, Vec<Range<u64>>)> {
        match self.major_version {
            0 => {}
            1 => self.read_leading_map(archive)?,
            _ => return None,
        }
        let size = self.size?;
        let mut extents = Vec::new();
        let mut end = 0;
        let mut stored_bytes = 0_u64;
        for pair in self.numbers.chunks(2) {
            let &[offset, length] = pair else { return None };
            let new_end = offset.checked_add(length)?;
            if offset < end || new_end > size {
                return None;
            }
            end = new_end;
            stored_bytes = stored_bytes.saturating_add(length);
            extents.push(offset..end);
        }
        (stored_bytes == archive.content).then_some((size, extents))
    }

    /// Reads a sparse map of format 1.0, in which the content starts with the count of extents and the map: one number
    /// per line, padded to whole blocks.
    fn read_leading_map(&mut self, content: &mut impl Read) -> Option<()> {
        let mut expected_numbers = None;
        let mut value = 0_u64;
        loop {
            let mut block = [0; BLOCK];
            content.read_exact(&mut block).ok()?;
            for byte in block {
                if byte != b'\n' {
                    let digit = char::from(byte).to_digit(10)?;
                    value = value.checked_mul(10)?.checked_add(digit.into())?;
                    continue;
                }
                match expected_numbers {
                    None => expected_numbers = Some(value.checked_mul(2)?),
                    Some(_) => self.push(value)?,
                }
                if expected_numbers == Some(self.numbers.len() as u64) {
                    return Some(());
                }
                value = 0;
            }
        }
    }

    fn push(&mut self, number: u64) -> Option<()> {
        (self.numbers.len() < NUMBERS_MAX).then(|| self.numbers.push(number))
    }
}
