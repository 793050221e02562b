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
const LENGTH_AT: usize = 8;
const WORK_AT: usize = 16;
const POINTER_BYTES: usize = 8;
/// Size of `Elf64_Rela`: offset, type and addend (the pointer's target).
const RELOCATION_BYTES: usize = 24;
const TARGET_AT: usize = 16;

/// An entry in the boot phase table.
pub(super) struct Phase {
    pub(super) name: String,
    /// File offset of the phase function.
    pub(super) code: usize,
}

/// Returns all boot phases in order.
pub(super) fn of(init: &[u8]) -> anyhow::Result<Vec<Phase>> {
    let text = elf::section_range(init, ".text")?;
    let pointers = read_pointers(init)?;
    let row = |at: usize| {
        let length = usize::try_from(bytes::u64_le(init, at + LENGTH_AT).ok()?).ok()?;
        let name = str::from_utf8(bytes::slice(init, *pointers.get(&at)?, length).ok()?).ok()?;
        let code = *pointers.get(&(at + WORK_AT)).filter(|code| text.contains(code))?;
        Some(Phase { name: name.to_owned(), code })
    };
    let first = pointers.keys().find(|at| row(**at).is_some_and(|phase| phase.name == FIRST));
    let first = *first.context("boot phase table not found in the init binary")?;
    let mut phases: Vec<Phase> = (first..).step_by(ROW_BYTES).map_while(row).collect();
    let last = phases.iter().position(|phase| phase.name == LAST);
    let last = last.context("the boot phase table has an unexpected layout")?;
    phases.truncate(last + 1);
    Ok(phases)
}

/// Maps the file offset of each possible pointer to that of its target. A packed relocation (RELR) leaves the target's address in place,
/// and an ordinary one (RELA) has it as its addend.
fn read_pointers(init: &[u8]) -> anyhow::Result<BTreeMap<usize, usize>> {
    let follow = |at: usize| elf::offset_of_address(init, bytes::u64_le(init, at).ok()?);
    let words = elf::section_range(init, ".data.rel.ro")?.step_by(POINTER_BYTES);
    let in_place = words.filter_map(|at| Some((at, follow(at)?)));
    let relocations = elf::section_range(init, ".rela.dyn")?.step_by(RELOCATION_BYTES);
    let relocated = relocations.filter_map(|at| follow(at).zip(follow(at + TARGET_AT)));
    Ok(in_place.chain(relocated).collect())
}
