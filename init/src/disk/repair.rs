//! Repair of STATE and data disks when they are mounted.
//!
//! They get only the repairs of `e2fsck -p`. A full repair can leave a file system empty, and using it would then
//! overwrite the data.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use podium_init::ext4::{self, CheckError, REPAIR_LOG, Repair};
use podium_std_ext::format_chain;

use crate::console::warn;
use crate::hardware_wait;

/// Undo files are in memory until their file system is mounted.
const UNDO_DIRECTORY: &str = "/run/podium";

struct Attempt {
    undo: PathBuf,
    result: Result<(), CheckError>,
}

/// Calls `mount`, with a repair if the file system has a recorded error or the kernel refuses it.
pub(super) fn mount_repairing(
    device: &Path,
    mount_point: &Path,
    mount: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    // The kernel replays the journal first: unlike e2fsck, it keeps one that it cannot replay.
    let refusal = match mount() {
        Ok(()) if ext4::has_errors(device)? => {
            rustix::mount::unmount(mount_point, rustix::mount::UnmountFlags::empty())?;
            None
        }
        Err(error) if ext4::is_damage(&error) => Some(error),
        mounted => return mounted,
    };
    if let Some(error) = &refusal {
        ext4::check_journal(device, error).map_err(io::Error::other)?;
    }
    let mut attempt = repair(device);
    let mounted = match refusal {
        Some(error) if attempt.result.is_err() => Err(error),
        // A recorded error does not stop the boot: the machine could not be inspected, and the store verifies its own
        // files.
        Some(_) | None => mount(),
    };
    if mounted.is_ok()
        && let Err(error) = attempt.move_undo_file(mount_point)
    {
        warn(&format!("cannot save {}: {error}", attempt.undo.display()));
    }
    if let Err(error) = attempt.report(mount_point) {
        warn(&format!("cannot write {REPAIR_LOG}: {error}"));
    }
    mounted
}

fn repair(device: &Path) -> Attempt {
    let _wait = hardware_wait::begin(hardware_wait::GROW_TIMEOUT);
    warn(&format!("the file system on {} has errors; running e2fsck", device.display()));
    let milliseconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    let undo = Path::new(UNDO_DIRECTORY).join(format!("{milliseconds}.e2undo"));
    let created = fs::create_dir_all(UNDO_DIRECTORY).map_err(CheckError::Run);
    let result = created.and_then(|()| ext4::repair(device, Repair::Safe, &undo));
    Attempt { undo, result }
}

impl Attempt {
    fn move_undo_file(&mut self, mount_point: &Path) -> io::Result<()> {
        if !self.undo.exists() {
            return Ok(());
        }
        let saved = mount_point.join(self.undo.file_name().unwrap_or_default());
        fs::copy(&self.undo, &saved)?;
        File::open(&saved)?.sync_all()?;
        fs::remove_file(std::mem::replace(&mut self.undo, saved))
    }

    fn report(&self, mount_point: &Path) -> io::Result<()> {
        let subject = mount_point.display();
        let mut message = match &self.result {
            Ok(()) => format!("e2fsck repaired the file system of {subject}"),
            Err(error) => {
                format!("cannot repair the file system of {subject}: {}", format_chain(error))
            }
        };
        if self.undo.exists() {
            message = format!("{message}; the undo file is {}", self.undo.display());
        }
        warn(&message);
        writeln!(File::options().create(true).append(true).open(REPAIR_LOG)?, "{message}")
    }
}
