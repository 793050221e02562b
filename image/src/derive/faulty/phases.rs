//! Locator for the boot phase table (`init/src/boot.rs`) in the stripped `init` binary.
//!
//! The table is in `.data.rel.ro`. Its pointers give the location of each phase's name and code.

use std::collections::BTreeMap;

use anyhow::Context as _;

use crate::{bytes, elf};

/// Names of the first and the last phase in the table. Another table may follow directly.
const FIRST: &str = "root";
const LAST: &str = "seal";
/// A table entry has four words: name pointer, name length, phase function and delegation function.
const ROW_BYTES: usize = 32;
const LENGTH_OFFSET: usize = 8;
const FUNCTION_OFFSET: usize = 16;
const POINTER_BYTES: usize = 8;
/// Size of `Elf64_Rela`: offset, type and addend (the pointer's target).
const RELOCATION_BYTES: usize = 24;
const TARGET_OFFSET: usize = 16;

/// An entry in the boot phase table.
pub(super) struct Phase {
    pub(super) name: String,
    /// File offset of the phase function.
    pub(super) code: usize,
}

/// Returns all boot phases in order.
pub(super) fn read(init: &[u8]) -> anyhow::Result<Vec<Phase>> {
    let text = elf::section_range(init, ".text")?;
    let pointers = read_pointers(init)?;
    let read_row = |offset: usize| {
        let length = usize::try_from(bytes::u64_le(init, offset + LENGTH_OFFSET).ok()?).ok()?;
        let name =
            str::from_utf8(bytes::slice(init, *pointers.get(&offset)?, length).ok()?).ok()?;
        let code = *pointers.get(&(offset + FUNCTION_OFFSET)).filter(|code| text.contains(code))?;
        Some(Phase { name: name.to_owned(), code })
    };
    let first =
        pointers.keys().find(|offset| read_row(**offset).is_some_and(|phase| phase.name == FIRST));
    let first = *first.context("boot phase table not found in the init binary")?;
    let mut phases: Vec<Phase> = (first..).step_by(ROW_BYTES).map_while(read_row).collect();
    let last = phases.iter().position(|phase| phase.name == LAST);
    let last = last.context("the boot phase table has an unexpected layout")?;
    phases.truncate(last + 1);
    Ok(phases)
}

/// Maps the file offset of each possible pointer to that of its target. A packed relocation (RELR) leaves the target's
/// address in place, and an ordinary one (RELA) has it as its addend.
fn read_pointers(init: &[u8]) -> anyhow::Result<BTreeMap<usize, usize>> {
    let follow = |offset: usize| elf::offset_of_address(init, bytes::u64_le(init, offset).ok()?);
    let words = elf::section_range(init, ".data.rel.ro")?.step_by(POINTER_BYTES);
    let in_place = words.filter_map(|offset| Some((offset, follow(offset)?)));
    let relocations = elf::section_range(init, ".rela.dyn")?.step_by(RELOCATION_BYTES);
    let relocated =
        relocations.filter_map(|offset| follow(offset).zip(follow(offset + TARGET_OFFSET)));
    Ok(in_place.chain(relocated).collect())
}
