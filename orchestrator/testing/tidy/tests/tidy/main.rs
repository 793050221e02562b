//! Repository checks.

mod architecture;
mod dependencies;
mod docs;
mod field_names;
mod module_cycles;
mod release_parts;
mod remedies;
