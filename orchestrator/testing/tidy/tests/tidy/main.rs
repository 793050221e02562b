//! Repository checks.

mod architecture;
mod dependencies;
mod docs;
