//! Suite for copy-on-write snapshots of volumes in use. `make suite ONLY=volume-snapshots` runs it.

mod database;
mod pause;
