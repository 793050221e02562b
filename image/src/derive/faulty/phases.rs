//! Where the phases of a boot are in `init`, which has no symbols.
//!
//! They are a table there (`init/src/boot.rs`). Its pointers are filled in when the program starts, from relocations: so these tell where
//! the name of each phase is, and where its code.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};

use crate::{bytes, elf};

/// The phase that the table begins with.
const FIRST: &str = "root";
/// A row is four words: the name, its length, the work, and what hands it over.
const ROW_BYTES: usize = 32;
const LENGTH_AT: usize = 8;
const WORK_AT: usize = 16;
/// `Elf64_Rela`: which word, how, and what it is to point to.
const RELOCATION_BYTES: usize = 24;
const TARGET_AT: usize = 16;

/// A row of the table.
pub(super) struct Phase {
    pub(super) name: String,
    /// Where in the file its work begins.
    pub(super) code: usize,
}

/// All of them, in order.
pub(super) fn of(init: &[u8]) -> anyhow::Result<Vec<Phase>> {
    let text = elf::place(init, ".text")?;
    let pointer = |relocation: &[u8]| {
        let place = |at| elf::place_of_address(init, bytes::u64_le(relocation, at).ok()?);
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
    let first = *first.context("no table of phases is found")?;
    let mut phases: Vec<Phase> = Vec::new();
    // Behind it may lie another table, of phases that are run once more.
    for phase in (first..).step_by(ROW_BYTES).map_while(row) {
        if phases.iter().any(|known| known.name == phase.name) {
            break;
        }
        phases.push(phase);
    }
    ensure!(phases.len() > 1, "the table of phases has another form");
    Ok(phases)
}
