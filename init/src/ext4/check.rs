//! Detection of damage in an ext4 file system, and its repair with e2fsck. e2fsck's report goes to the machine's log.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::{Command, ExitStatus};

use rustix::io::Errno;

use super::{BLOCK_BYTES, SUPERBLOCK_AT};

pub const E2FSCK: &str = "/usr/sbin/e2fsck";
/// One line for each repair of STATE or a data disk during this boot. The node turns them into Events.
pub const REPAIR_LOG: &str = "/run/podium/disk-repairs";
/// The first block of the second block group. A file system of up to 128 MiB has no backup superblock.
const BACKUP_SUPERBLOCK: u64 = 32768;
/// The offset of `s_mtime`, the time of the last mount, in the superblock.
const MOUNT_TIME_AT: u64 = 0x2c;
/// Linux's error number for a corrupted file system.
const EUCLEAN: i32 = 117;
/// Exit codes of e2fsck(8).
const UNCORRECTED: i32 = 4;
const OPERATIONAL_ERROR: i32 = 8;
const USAGE_ERROR: i32 = 16;
/// An e2fsck.conf(5) that accepts a missing `lost+found`, which volumes lack on purpose.
const WITHOUT_LOST_AND_FOUND: &str = "[problems]\n0x030003 = {\nno_ok = true\n}\n";
/// An e2fsck.conf(5) with which `-p` stops instead of clearing a journal: for a bad journal inode or superblock, and
/// for either mismatch between the journal and the file system's features.
const KEEP_JOURNAL: &str = "[problems]\n0x00000f = {\npreen_ok = false\n}\n0x000015 = {\npreen_ok = false\n}\n\
0x000016 = {\npreen_ok = false\n}\n0x000017 = {\npreen_ok = false\n}\n";
/// The offset of `s_magic` in the superblock. `s_state` follows it.
const MAGIC_AT: u64 = 0x38;
const ERROR_STATE: u8 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repair {
    /// The repairs of `e2fsck -p`. A journal that may hold writes is kept: see also [`check_journal`].
    Safe,
    /// All repairs. Files without a directory move to `lost+found`.
    All,
}

#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("cannot run e2fsck")]
    Run(#[from] io::Error),
    #[error("e2fsck ended with {0}; the machine's log has its report")]
    Failed(ExitStatus),
    #[error(
        "the kernel cannot replay the journal, and a repair may discard the synced writes in it"
    )]
    Journal,
}

/// Whether a mount may have failed because of damage, which the kernel does not record. An invalid mount option also
/// gives `EINVAL`.
#[must_use]
pub fn is_damage(error: &io::Error) -> bool {
    let codes = [EUCLEAN, Errno::BADMSG.raw_os_error(), Errno::INVAL.raw_os_error()];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

/// Whether the device has the backup superblock of a file system that has been mounted, as opposed to that of a
/// template.
pub fn has_backup_superblock(device: &Path) -> io::Result<bool> {
    let mut fields = [0; 14];
    let offset = BACKUP_SUPERBLOCK * BLOCK_BYTES + MOUNT_TIME_AT;
    File::open(device)?.read_exact_at(&mut fields, offset)?;
    Ok(fields.ends_with(&[0x53, 0xEF]) && !fields.starts_with(&[0; 4]))
}

/// Whether the superblock records an error. One that is recorded only in the journal shows after the next mount.
pub fn has_errors(device: &Path) -> io::Result<bool> {
    let mut fields = [0; 4];
    File::open(device)?.read_exact_at(&mut fields, SUPERBLOCK_AT + MAGIC_AT)?;
    Ok(matches!(fields, [0x53, 0xEF, state, _] if state & ERROR_STATE != 0))
}

/// Fails if a refused mount points to damage in a journal that needs recovery. Even `e2fsck -p` drops damaged
/// transactions. `EUCLEAN` comes from the group descriptors or an inode instead.
pub fn check_journal(device: &Path, refusal: &io::Error) -> Result<(), CheckError> {
    if read_journal_state(device)? == JournalState::NeedsRecovery
        && refusal.raw_os_error() != Some(EUCLEAN)
    {
        return Err(CheckError::Journal);
    }
    Ok(())
}

#[derive(PartialEq, Eq)]
enum JournalState {
    Empty,
    NeedsRecovery,
    /// The superblock is damaged.
    Unknown,
}

fn read_journal_state(device: &Path) -> io::Result<JournalState> {
    const INCOMPATIBLE_FEATURES_AT: u64 = 0x60;
    const NEEDS_RECOVERY: u8 = 4;
    let mut fields = [0; (INCOMPATIBLE_FEATURES_AT - MAGIC_AT + 1) as usize];
    File::open(device)?.read_exact_at(&mut fields, SUPERBLOCK_AT + MAGIC_AT)?;
    Ok(match fields {
        [0x53, 0xEF, .., features] if features & NEEDS_RECOVERY != 0 => JournalState::NeedsRecovery,
        [0x53, 0xEF, ..] => JournalState::Empty,
        _ => JournalState::Unknown,
    })
}

/// Repairs an unmounted file system. The new file `undo` receives the blocks that are overwritten, in the format of
/// e2undo(8). It is removed if nothing was overwritten.
pub fn repair(device: &Path, repair: Repair, undo: &Path) -> Result<(), CheckError> {
    let mode = if repair == Repair::All { "-y" } else { "-p" };
    let config = if read_journal_state(device)? == JournalState::Empty { "" } else { KEEP_JOURNAL };
    let run = |arguments: &[&str]| run_with_undo(device, arguments, config, undo);
    let mut status = run(&[mode])?;
    if status.code() == Some(OPERATIONAL_ERROR) && !undo.exists() {
        // With `-p` or an undo file, e2fsck does not fall back to the backup superblock by itself.
        let superblock = BACKUP_SUPERBLOCK.to_string();
        let block_bytes = BLOCK_BYTES.to_string();
        status = run(&[mode, "-b", &superblock, "-B", &block_bytes])?;
        // The kernel's backups say that the journal needs recovery. e2fsck recovers it, writes the first superblock,
        // and then gives up.
        if status.code() == Some(OPERATIONAL_ERROR | UNCORRECTED) {
            status = run(&[mode])?;
        }
    }
    match status.code() {
        Some(code) if code < UNCORRECTED => Ok(()),
        _ => Err(CheckError::Failed(status)),
    }
}

/// Replays the journal, and returns whether the file system then needs no repair.
pub fn is_intact(device: &Path) -> Result<bool, CheckError> {
    for (arguments, config) in
        [(["-p", "-Ejournal_only"], KEEP_JOURNAL), (["-f", "-n"], WITHOUT_LOST_AND_FOUND)]
    {
        let status = run_e2fsck(Command::new(E2FSCK).args(arguments).arg(device), config)?;
        match status.code() {
            Some(0) => {}
            // An unreadable superblock is an operational error.
            Some(code) if code < USAGE_ERROR => return Ok(false),
            _ => return Err(CheckError::Failed(status)),
        }
    }
    Ok(true)
}

/// Runs a forced e2fsck with the e2fsck.conf(5) text `config`, saving overwritten blocks in the file `undo`.
fn run_with_undo(
    device: &Path,
    arguments: &[&str],
    config: &str,
    undo: &Path,
) -> io::Result<ExitStatus> {
    let status = run_e2fsck(
        Command::new(E2FSCK).args(arguments).args(["-f", "-z"]).args([undo, device]),
        config,
    )?;
    // An empty undo file consists of its header, and e2fsck cannot open it again.
    if fs::metadata(undo).is_ok_and(|file| file.blocks() <= BLOCK_BYTES / 512) {
        fs::remove_file(undo)?;
    }
    Ok(status)
}

/// Passes `config` through a pipe, because no file system may be writable.
fn run_e2fsck(command: &mut Command, config: &str) -> io::Result<ExitStatus> {
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(config.as_bytes())?;
    drop(writer);
    command.env("E2FSCK_CONFIG", "/proc/self/fd/0").stdin(reader).status()
}
