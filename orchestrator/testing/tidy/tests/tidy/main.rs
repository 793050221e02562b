//! Repository checks.

mod architecture;
mod dependencies;
mod docs;
mod module_cycles;
