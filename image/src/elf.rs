//! Minimal parser for 64-bit little-endian ELF files: finds sections by name and maps virtual addresses to file
//! offsets.

use std::ops::Range;

use podium_init::Architecture;

use crate::bytes::{self, Truncated};

/// Error looking up an ELF section.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ElfError {
    #[error("the file is not a 64-bit little-endian ELF file")]
    Magic,
    /// The file ends early or an offset points outside it.
    #[error("reading the ELF headers")]
    Truncated(#[from] Truncated),
    #[error("the file has no section {0}")]
    NoSection(String),
    /// The file is for another CPU.
    #[error("the file is for {}, but the image is for {image}", found.map_or("an unsupported CPU", Architecture::name))]
    Architecture { found: Option<Architecture>, image: Architecture },
}

/// Checks that a binary or kernel module can run in an image for this architecture.
pub fn check_architecture(file: &[u8], image: Architecture) -> Result<(), ElfError> {
    if !file.starts_with(b"\x7fELF\x02\x01") {
        return Err(ElfError::Magic);
    }
    let found = Architecture::from_elf_machine(bytes::u16_le(file, 0x12)?);
    if found == Some(image) { Ok(()) } else { Err(ElfError::Architecture { found, image }) }
}

/// Returns the contents of the section `name`.
pub fn section<'a>(file: &'a [u8], name: &str) -> Result<&'a [u8], ElfError> {
    let Range { start, end } = section_range(file, name)?;
    Ok(bytes::slice(file, start, end - start)?)
}

/// Returns the byte range of a section within the file.
pub fn section_range(file: &[u8], name: &str) -> Result<Range<usize>, ElfError> {
    if !file.starts_with(b"\x7fELF\x02\x01") {
        return Err(ElfError::Magic);
    }
    let read_size = |offset| {
        bytes::u64_le(file, offset).map(|value| usize::try_from(value).unwrap_or(usize::MAX))
    };
    let table_offset = read_size(0x28)?;
    let entry_bytes = usize::from(bytes::u16_le(file, 0x3a)?);
    let count = usize::from(bytes::u16_le(file, 0x3c)?);
    let names_index = usize::from(bytes::u16_le(file, 0x3e)?);
    let header_offset =
        |index: usize| table_offset.saturating_add(index.saturating_mul(entry_bytes));
    let contents_range = |header: usize| -> Result<Range<usize>, Truncated> {
        let start = read_size(header.saturating_add(0x18))?;
        let length = read_size(header.saturating_add(0x20))?;
        bytes::slice(file, start, length).map(|_| start..start + length)
    };
    let names = file.get(contents_range(header_offset(names_index))?).unwrap_or_default();
    for header in (0..count).map(header_offset) {
        let name_offset = usize::try_from(bytes::u32_le(file, header)?).unwrap_or(usize::MAX);
        let text = names.get(name_offset..).unwrap_or_default();
        if text.strip_prefix(name.as_bytes()).is_some_and(|rest| rest.first() == Some(&0)) {
            return Ok(contents_range(header)?);
        }
    }
    Err(ElfError::NoSection(name.to_owned()))
}

/// Maps a virtual address to a file offset. Returns `None` for zero-initialized memory.
pub fn offset_of_address(file: &[u8], address: u64) -> Option<usize> {
    let table = usize::try_from(bytes::u64_le(file, 0x20).ok()?).ok()?;
    let entry_bytes = usize::from(bytes::u16_le(file, 0x36).ok()?);
    let count = usize::from(bytes::u16_le(file, 0x38).ok()?);
    (0..count).find_map(|index| {
        let segment = file.get(table.checked_add(index * entry_bytes)?..)?;
        let file_offset = bytes::u64_le(segment, 0x08).ok()?;
        let start_address = bytes::u64_le(segment, 0x10).ok()?;
        let length = bytes::u64_le(segment, 0x20).ok()?;
        let offset_in_segment =
            address.checked_sub(start_address).filter(|offset| *offset < length)?;
        usize::try_from(file_offset.checked_add(offset_in_segment)?).ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_binary_has_text_section_and_no_modinfo() {
        let program = std::fs::read(std::env::current_exe().expect("a path")).expect("readable");
        assert!(!section(&program, ".text").expect("code").is_empty());
        assert_eq!(section(&program, ".modinfo"), Err(ElfError::NoSection(".modinfo".to_owned())));
    }

    #[test]
    fn entry_point_maps_into_text_section() {
        let program = std::fs::read(std::env::current_exe().expect("a path")).expect("readable");
        let entry = bytes::u64_le(&program, 0x18).expect("an address");
        let begins = offset_of_address(&program, entry).expect("in the file");
        assert!(section_range(&program, ".text").expect("code").contains(&begins));
        assert_eq!(offset_of_address(&program, u64::MAX), None);
    }

    #[test]
    fn binary_of_another_architecture_is_rejected() {
        let header = [&b"\x7fELF\x02\x01"[..], &[0; 12], &[183, 0]].concat();
        assert_eq!(check_architecture(&header, Architecture::Arm64), Ok(()));
        let error = check_architecture(&header, Architecture::Amd64).expect_err("arm64");
        assert_eq!(error.to_string(), "the file is for arm64, but the image is for amd64");
        assert_eq!(check_architecture(b"#!/bin/sh", Architecture::Amd64), Err(ElfError::Magic));
    }

    #[test]
    fn malformed_elf_is_rejected() {
        assert_eq!(section(b"#!/bin/sh", ".text"), Err(ElfError::Magic));
        let mut header = b"\x7fELF\x02\x01".to_vec();
        header.resize(64, 0xff);
        assert!(matches!(section(&header, ".text"), Err(ElfError::Truncated(_))));
    }
}
