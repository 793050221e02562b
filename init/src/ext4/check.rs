//! Runs e2fsck on a file system for which the kernel has recorded an error.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use super::SUPERBLOCK_AT;

pub const E2FSCK: &str = "/usr/sbin/e2fsck";
/// The offset of `s_magic` in the superblock. `s_state` follows it.
const MAGIC_AT: u64 = 0x38;
const ERROR_STATE: u8 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repair {
    /// Only repairs that lose no data.
    Safe,
    /// All repairs. Files without a directory move to `lost+found`.
    All,
}

/// Whether the superblock records an error. One that is recorded only in the journal shows after the next mount.
pub fn has_errors(device: &Path) -> io::Result<bool> {
    let mut fields = [0; 4];
    File::open(device)?.read_exact_at(&mut fields, SUPERBLOCK_AT + MAGIC_AT)?;
    Ok(matches!(fields, [0x53, 0xEF, state, _] if state & ERROR_STATE != 0))
}

/// Repairs an unmounted file system. e2fsck's report goes to the caller's output, which is the machine's log.
pub fn repair(device: &Path, repair: Repair) -> io::Result<()> {
    let mode = if repair == Repair::All { "-y" } else { "-p" };
    let status =
        Command::new(E2FSCK).args(["-f", mode]).arg(device).stdin(Stdio::null()).status()?;
    // The two lowest bits report successful repairs.
    match status.code() {
        Some(0..=3) => Ok(()),
        _ => Err(io::Error::other(format!(
            "e2fsck ended with {status}; the machine's log has its report"
        ))),
    }
}
