//! GRUB's core image for BIOS (the counterpart of `grub-mkimage -O i386-pc`, which Debian builds only for Linux hosts).
//!
//! ```text
//! diskboot.img | lzma_decompress.img | LZMA of: kernel.img's segment, a header, the modules in load order, the prefix
//! ```

use std::io::Read as _;

use anyhow::{Context as _, Result};
use liblzma::read::XzEncoder;
use liblzma::stream::{Filters, LzmaOptions, Stream};

use super::SECTOR_BYTES;
use crate::bytes::{put, slice, u32_le};
use crate::deb::Tree;

/// The modules for the drives, and for the commands in the script.
const MODULES: &str = "biosdisk part_gpt fat iso9660 normal echo linux loadenv loopback minicmd probe regexp sleep test";
const ELF_RECORD: u32 = 0;
const PREFIX_RECORD: u32 = 3;
const HEADER_BYTES: u32 = 12;
/// In the decompressor: the lengths of its input and output.
const COMPRESSED_LENGTH_OFFSET: usize = 8;
const PLAIN_LENGTH_OFFSET: usize = 12;
/// In the first sector: the address and the sector count of the rest.
const REST_ADDRESS_OFFSET: usize = 500;
const REST_COUNT_OFFSET: usize = 508;

/// Builds a core image that runs `PREFIX/grub.cfg`, and that will be stored from `first_sector` on.
pub(super) fn build(files: &Tree, prefix: &str, first_sector: u64) -> Result<Vec<u8>> {
    let dependencies = std::str::from_utf8(read(files, "moddep.lst")?)?;
    let mut modules = Vec::new();
    for module in MODULES.split(' ') {
        add_with_dependencies(module, dependencies, &mut modules)?;
    }
    let mut records = Vec::new();
    for module in modules {
        records.extend(encode_record(ELF_RECORD, read(files, &format!("{module}.mod"))?)?);
    }
    records.extend(encode_record(PREFIX_RECORD, format!("{prefix}\0").as_bytes())?);
    let total_bytes = HEADER_BYTES + u32::try_from(records.len())?;
    let kernel = read_segment(read(files, "kernel.img")?)?;
    let plain =
        [kernel, b"mimg", &HEADER_BYTES.to_le_bytes(), &total_bytes.to_le_bytes(), &records]
            .concat();
    let compressed = compress(&plain)?;

    let mut rest = read(files, "lzma_decompress.img")?.to_vec();
    put(&mut rest, COMPRESSED_LENGTH_OFFSET, &u32::try_from(compressed.len())?.to_le_bytes())?;
    put(&mut rest, PLAIN_LENGTH_OFFSET, &u32::try_from(plain.len())?.to_le_bytes())?;
    rest.extend(compressed);
    rest.resize(rest.len().next_multiple_of(SECTOR_BYTES), 0);

    let mut image = read(files, "diskboot.img")?.to_vec();
    put(&mut image, REST_ADDRESS_OFFSET, &(first_sector + 1).to_le_bytes())?;
    put(&mut image, REST_COUNT_OFFSET, &u16::try_from(rest.len() / SECTOR_BYTES)?.to_le_bytes())?;
    image.extend(rest);
    Ok(image)
}

pub(super) fn read<'a>(files: &'a Tree, name: &str) -> Result<&'a [u8]> {
    Ok(files.get(name).with_context(|| format!("GRUB's package has no {name}"))?)
}

/// `dependencies` has a line `MODULE: DEPENDENCY…` for each module.
fn add_with_dependencies<'a>(
    module: &'a str,
    dependencies: &'a str,
    modules: &mut Vec<&'a str>,
) -> Result<()> {
    if modules.contains(&module) {
        return Ok(());
    }
    let direct = dependencies.lines().find_map(|line| line.strip_prefix(module)?.strip_prefix(':'));
    let direct = direct.with_context(|| format!("GRUB has no module {module}"))?;
    for dependency in direct.split_whitespace() {
        add_with_dependencies(dependency, dependencies, modules)?;
    }
    modules.push(module);
    Ok(())
}

fn encode_record(kind: u32, contents: &[u8]) -> Result<Vec<u8>> {
    let length = 8 + contents.len().next_multiple_of(4);
    let mut record =
        [&kind.to_le_bytes(), &u32::try_from(length)?.to_le_bytes(), contents].concat();
    record.resize(length, 0);
    Ok(record)
}

/// Returns the file contents of the first segment of a 32-bit ELF executable.
fn read_segment(executable: &[u8]) -> Result<&[u8]> {
    let read_field = |offset| anyhow::Ok(usize::try_from(u32_le(executable, offset)?)?);
    let program_header = read_field(0x1c)?;
    Ok(slice(executable, read_field(program_header + 4)?, read_field(program_header + 16)?)?)
}

/// GRUB's decompressor has LZMA's default parameters built in, and expects no header.
fn compress(plain: &[u8]) -> Result<Vec<u8>> {
    let stream = Stream::new_raw_encoder(Filters::new().lzma1(&LzmaOptions::new_preset(6)?))?;
    let mut compressed = Vec::new();
    XzEncoder::new_stream(plain, stream).read_to_end(&mut compressed)?;
    Ok(compressed)
}
