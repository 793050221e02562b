//! PE section writer: appends sections to an EFI executable to form a unified kernel image, without moving or changing
//! existing code.
//!
//! Per Microsoft's "PE Format", the section table follows the optional header and must fit in SizeOfHeaders, so the
//! stub must be linked with spare header space, as systemd's is. New sections get the next free aligned addresses, and
//! SizeOfImage grows accordingly. [`podium_init::os_image::sections`] reads them back.

use crate::bytes::{self, Truncated, align};

/// Error appending PE sections.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeError {
    #[error("the file is not a 64-bit PE executable")]
    Magic,
    /// The file ends early.
    #[error("reading the PE headers")]
    Truncated(#[from] Truncated),
    /// Names are at most eight bytes.
    #[error("section name {0:?} is longer than 8 bytes")]
    Name(String),
    /// The section table is full.
    #[error("the PE headers have space for {room} more sections, but {wanted} are needed")]
    Room {
        /// Free entries.
        room: usize,
        /// Required entries.
        wanted: usize,
    },
    /// The result would be beyond 4 GiB.
    #[error("the PE file would exceed 4 GiB")]
    Size,
}

const SECTION_HEADER_BYTES: usize = 40;
/// Initialised data, readable.
const CHARACTERISTICS: u32 = 0x4000_0040;

/// Offsets and sizes from the PE headers.
struct Layout {
    signature_offset: usize,
    section_count: usize,
    table_offset: usize,
    section_alignment: usize,
    file_alignment: usize,
    headers_bytes: usize,
}

/// Reads the COFF header and the optional header of a PE32+ file.
fn read_layout(file: &[u8]) -> Result<Layout, PeError> {
    let signature_offset = to_usize(bytes::u32_le(file, 0x3c)?);
    if !file.starts_with(b"MZ") || bytes::slice(file, signature_offset, 4)? != b"PE\0\0" {
        return Err(PeError::Magic);
    }
    let optional_header = signature_offset + 24;
    // The magic number of PE32+.
    if bytes::u16_le(file, optional_header)? != 0x20b {
        return Err(PeError::Magic);
    }
    Ok(Layout {
        signature_offset,
        section_count: usize::from(bytes::u16_le(file, signature_offset + 6)?),
        table_offset: optional_header + usize::from(bytes::u16_le(file, signature_offset + 20)?),
        section_alignment: to_usize(bytes::u32_le(file, optional_header + 32)?),
        file_alignment: to_usize(bytes::u32_le(file, optional_header + 36)?),
        headers_bytes: to_usize(bytes::u32_le(file, optional_header + 60)?),
    })
}

/// Returns the file with `sections` (name, contents) appended in order.
pub fn append(file: &[u8], sections: &[(&str, &[u8])]) -> Result<Vec<u8>, PeError> {
    let layout = read_layout(file)?;
    let table_end = layout.table_offset + layout.section_count * SECTION_HEADER_BYTES;
    let room = layout.headers_bytes.saturating_sub(table_end) / SECTION_HEADER_BYTES;
    if room < sections.len() {
        return Err(PeError::Room { room, wanted: sections.len() });
    }
    let mut out = file.to_vec();
    let mut address = end_of_image(file, &layout)?;
    for (index, (name, contents)) in sections.iter().enumerate() {
        if name.len() > 8 {
            return Err(PeError::Name((*name).to_owned()));
        }
        let virtual_address = align(address, layout.section_alignment);
        out.resize(align(out.len(), layout.file_alignment), 0);
        let header_offset = table_end + index * SECTION_HEADER_BYTES;
        let raw_bytes = align(contents.len(), layout.file_alignment);
        let mut header = [0u8; SECTION_HEADER_BYTES];
        // Name, VirtualSize, VirtualAddress, SizeOfRawData, PointerToRawData and Characteristics.
        bytes::put(&mut header, 0, name.as_bytes())?;
        bytes::put(&mut header, 8, &encode_u32(contents.len())?)?;
        bytes::put(&mut header, 12, &encode_u32(virtual_address)?)?;
        bytes::put(&mut header, 16, &encode_u32(raw_bytes)?)?;
        bytes::put(&mut header, 20, &encode_u32(out.len())?)?;
        bytes::put(&mut header, 36, &CHARACTERISTICS.to_le_bytes())?;
        bytes::put(&mut out, header_offset, &header)?;
        out.extend_from_slice(contents);
        out.resize(align(out.len(), layout.file_alignment), 0);
        address = virtual_address + contents.len();
    }
    // Update NumberOfSections in the COFF header and SizeOfImage in the optional header.
    let count = u16::try_from(layout.section_count + sections.len()).map_err(|_| PeError::Size)?;
    bytes::put(&mut out, layout.signature_offset + 6, &count.to_le_bytes())?;
    bytes::put(
        &mut out,
        layout.signature_offset + 24 + 56,
        &encode_u32(align(address, layout.section_alignment))?,
    )?;
    Ok(out)
}

/// The inverse of [`append`]: returns the file without the section `name`, all later sections and any signature.
pub fn truncate(file: &[u8], name: &str) -> Result<Vec<u8>, PeError> {
    let mut layout = read_layout(file)?;
    let header = |index: usize| layout.table_offset + index * SECTION_HEADER_BYTES;
    let padded = format!("{name:\0<8}");
    let is_named = |index: &usize| bytes::slice(file, header(*index), 8) == Ok(padded.as_bytes());
    let Some(kept) = (0..layout.section_count).find(is_named) else { return Ok(file.to_vec()) };
    // The section's PointerToRawData.
    let end = to_usize(bytes::u32_le(file, header(kept) + 20)?);
    let mut out = bytes::slice(file, 0, end)?.to_vec();
    // Clear the removed section headers, and update NumberOfSections.
    bytes::put(&mut out, header(kept), &vec![0; header(layout.section_count) - header(kept)])?;
    bytes::put(&mut out, layout.signature_offset + 6, &encode_u32(kept)?[..2])?;
    // The certificate table is the fifth data directory.
    if layout.signature_offset + 24 + 152 <= layout.table_offset {
        bytes::put(&mut out, layout.signature_offset + 24 + 144, &[0; 8])?;
    }
    layout.section_count = kept;
    // Update SizeOfImage.
    let size = align(end_of_image(file, &layout)?, layout.section_alignment);
    bytes::put(&mut out, layout.signature_offset + 24 + 56, &encode_u32(size)?)?;
    Ok(out)
}

fn end_of_image(file: &[u8], layout: &Layout) -> Result<usize, PeError> {
    let mut end = layout.headers_bytes;
    for index in 0..layout.section_count {
        let header_offset = layout.table_offset + index * SECTION_HEADER_BYTES;
        end = end.max(
            to_usize(bytes::u32_le(file, header_offset + 8)?)
                .saturating_add(to_usize(bytes::u32_le(file, header_offset + 12)?)),
        );
    }
    Ok(end)
}

fn to_usize(value: u32) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

fn encode_u32(value: usize) -> Result<[u8; 4], PeError> {
    u32::try_from(value).map(u32::to_le_bytes).map_err(|_| PeError::Size)
}

#[cfg(test)]
mod tests {
    use podium_init::os_image::{HEAD_BYTES, sections};

    use super::*;

    const STUB: &str = "/usr/lib/systemd/boot/efi/linuxx64.efi.stub";

    /// The smallest headers that [`append`] accepts, with one section of code.
    fn program(headers_bytes: u32) -> Vec<u8> {
        let mut file = vec![0u8; 0x600];
        let mut put = |at: usize, value: &[u8]| bytes::put(&mut file, at, value).expect("inside");
        put(0, b"MZ");
        put(0x3c, &0x80u32.to_le_bytes());
        put(0x80, b"PE\0\0");
        put(0x86, &1u16.to_le_bytes());
        put(0x94, &112u16.to_le_bytes());
        put(0x98, &0x20bu16.to_le_bytes());
        put(0x98 + 32, &0x1000u32.to_le_bytes());
        put(0x98 + 36, &0x200u32.to_le_bytes());
        put(0x98 + 60, &headers_bytes.to_le_bytes());
        put(0x108, b".text\0\0\0");
        put(0x108 + 8, &0x1234u32.to_le_bytes());
        put(0x108 + 12, &0x1000u32.to_le_bytes());
        put(0x108 + 16, &0x200u32.to_le_bytes());
        put(0x108 + 20, &0x400u32.to_le_bytes());
        file
    }

    #[test]
    fn appended_sections_do_not_overlap_and_read_back() {
        let extended =
            append(&program(0x400), &[(".a", b"first"), (".b", &[7; 5000]), (".c", b"")])
                .expect("room");
        let found = sections(&extended).expect("headers");
        let summary: Vec<_> =
            found.iter().map(|one| (one.name.as_str(), one.address, one.length)).collect();
        assert_eq!(
            summary,
            [(".text", 0x1000, 0x200), (".a", 0x3000, 5), (".b", 0x4000, 5000), (".c", 0x6000, 0)]
        );
        assert_eq!(bytes::u32_le(&extended, 0x98 + 56), Ok(0x6000));
        assert_eq!(extended.len() % 0x200, 0);
    }

    #[test]
    fn append_fails_when_section_table_is_full() {
        assert_eq!(
            append(&program(0x140), &[(".a", b"")]),
            Err(PeError::Room { room: 0, wanted: 1 })
        );
        assert_eq!(
            append(&program(0x400), &[(".ninechars", b"")]),
            Err(PeError::Name(".ninechars".to_owned()))
        );
    }

    #[test]
    fn systemd_stub_has_space_for_uki_sections() {
        let stub = std::fs::read(STUB).expect("systemd-boot-efi is installed");
        let names = [".podium", ".cmdline", ".uname", ".initrd", ".linux", ".osrel"];
        let uki = append(&stub, &names.map(|name| (name, name.as_bytes()))).expect("room");
        let again = append(&truncate(&uki, ".podium").expect("a stub"), &[(".a", b"a")]);
        assert!(again == append(&stub, &[(".a", b"a")]));
        let found = sections(&uki).expect("headers");
        assert_eq!(found.len(), sections(&stub).expect("headers").len() + names.len());
        let first = found.iter().find(|section| section.name == ".podium").expect("it is there");
        // The manifest lists every driver, which takes several kilobytes.
        assert!(first.offset + 64 * 1024 < HEAD_BYTES, "the stub has grown: {first:?}");
    }
}
