//! Locator for the boot phase table (`init/src/boot.rs`) in the stripped `init` binary.
//!
//! The table's pointers are filled in from ELF relocations at startup, so the relocations reveal the location of each phase's name and
//! code.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};

use crate::{bytes, elf};

/// Name of the first phase in the table.
const FIRST: &str = "root";
/// A table entry has four words: name pointer, name length, phase function and delegation function.
const ROW_BYTES: usize = 32;
const LENGTH_AT: usize = 8;
const WORK_AT: usize = 16;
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
    let pointer = |relocation: &[u8]| {
        let place = |at| elf::offset_of_address(init, bytes::u64_le(relocation, at).ok()?);
        place(0).zip(place(TARGET_AT))
    };
    let relocations = elf::section(init, ".rela.dyn")?.chunks_exact(RELOCATION_BYTES);
    let pointers: BTreeMap<usize, usize> = relocations.filter_map(pointer).collect();
    let row = |at: usize| {
        let length = usize::try_from(bytes::u64_le(init, at + LENGTH_AT).ok()?).ok()?;
        let name = str::from_utf8(bytes::slice(init, *pointers.get(&at)?, length).ok()?).ok()?;
        let code = *pointers.get(&(at + WORK_AT)).filter(|code| text.contains(code))?;
        Some(Phase { name: name.to_owned(), code })
    };
    let first = pointers.keys().find(|at| row(**at).is_some_and(|phase| phase.name == FIRST));
    let first = *first.context("boot phase table not found in the init binary")?;
    let mut phases: Vec<Phase> = Vec::new();
    // Stop at the first duplicate: the table of phases that are rerun may follow directly.
    for phase in (first..).step_by(ROW_BYTES).map_while(row) {
        if phases.iter().any(|known| known.name == phase.name) {
            break;
        }
        phases.push(phase);
    }
    ensure!(phases.len() > 1, "the boot phase table has an unexpected layout");
    Ok(phases)
}
