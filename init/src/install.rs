//! OS installer, for a machine that booted from installer media or the network and has Podium on no disk.
//!
//! ```text
//!  no disk has STATE ── drives settle ──► select a disk ──► [`child`] writes it ──► create STATE, save config ──► reboot
//! ```
//!
//! A machine with Podium on a disk never installs, regardless of its config, so installer media left in a drive are harmless.

use std::io::Read as _;
use std::process::{ChildStderr, Command, Stdio};
use std::time::Duration;

use podium_init::config::{Install, Machine};
use podium_init::hardware::Drive;
use podium_init::maintenance;

use crate::console::{chain, info, warn};
use crate::devices::firmware;
use crate::disk::encryption::EncryptionHeader;
use crate::disk::selection::{Contents, Disk};
use crate::disk::{media, scan};
use crate::modules::ModuleLoader;

pub(crate) mod child;

/// Settle time for disks. Those behind USB and RAID controllers appear one by one, and a later one may be a better match or already have
/// Podium.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Minimum disk size: the EFI system partition, a minimal STATE and one container image.
const BYTES_MIN: u64 = 1 << 30;

/// State of the installation.
#[derive(Debug, Default)]
pub(crate) enum Installer {
    #[default]
    Idle,
    Due(Duration),
    Writing {
        pid: u32,
        disk: String,
        complaints: Option<ChildStderr>,
    },
    /// Installation failed for this reason. Retried when the drives change.
    Refused(String),
}

impl Installer {
    /// Schedules the installation for when no new drive has appeared for a while.
    pub(crate) fn schedule(&mut self, now: Duration) {
        if self.pid().is_none() {
            *self = Self::Due(now.saturating_add(SETTLE_TIME));
        }
    }

    /// Time at which to call [`Installer::begin`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        match self {
            Self::Due(at) => Some(*at),
            Self::Idle | Self::Writing { .. } | Self::Refused(_) => None,
        }
    }

    /// PID of the installer process, if running.
    pub(crate) fn pid(&self) -> Option<u32> {
        match self {
            Self::Writing { pid, .. } => Some(*pid),
            Self::Idle | Self::Due(_) | Self::Refused(_) => None,
        }
    }

    /// Starts the installer process, or logs why it cannot.
    pub(crate) fn begin(&mut self, machine: &Machine, modules: &mut ModuleLoader) {
        let started = plan(machine, modules).and_then(|(drive, source)| {
            info(&format!("installing to {drive}"));
            let mut command = Command::new("/init");
            command.args(["install", &drive.path, &source]).env_clear();
            let child = crate::spawn::spawn(command.stdin(Stdio::null()).stderr(Stdio::piped()));
            let mut child = child.map_err(|error| error.to_string())?;
            Ok(Self::Writing { pid: child.id(), disk: drive.path, complaints: child.stderr.take() })
        });
        *self = started.unwrap_or_else(Self::refused);
    }

    /// Handles the installer's exit. Returns the target disk on success.
    pub(crate) fn exited(&mut self, succeeded: bool) -> Option<String> {
        let Self::Writing { disk, complaints: stderr_pipe, .. } = std::mem::take(self) else {
            return None;
        };
        if succeeded {
            return Some(disk);
        }
        let mut message = String::new();
        let _ = stderr_pipe.map(|mut pipe| pipe.read_to_string(&mut message));
        *self = Self::refused(format!("{disk}: {}", message.trim()));
        None
    }

    fn refused(why: String) -> Self {
        let why = format!("not installed: {why}");
        warn(&why);
        Self::Refused(why)
    }
}

/// Returns the target disk and the file or medium with the image. Runs every check that is possible without writing to a disk.
pub(crate) fn plan(
    machine: &Machine,
    modules: &mut ModuleLoader,
) -> Result<(Drive, String), String> {
    let install = machine.install.as_ref().ok_or("the config has no machine.install")?;
    // The boot disk may already have Podium, and the config may come from installer media left in a drive.
    check_boot_drive(modules)?;
    let drive = choose(&scan::drives(), install)?.clone();
    scan::sector_size(&drive).map_err(|reason| format!("{drive} is not supported: {reason}"))?;
    if let Some(encryption) = &machine.encryption {
        let head = EncryptionHeader::new(encryption, modules);
        head.map_err(|error| format!("machine.state.encryption: {}", chain(&error)))?;
    }
    if std::path::Path::new(maintenance::IMAGE).exists() {
        return Ok((drive, maintenance::IMAGE.to_owned()));
    }
    let medium = media::find(media::INSTALLER, modules).ok_or(
        "there is no image to install: boot from `podium image iso`, or send it with `podium machine setup --image`",
    )?;
    Ok((drive, medium.device.display().to_string()))
}

/// Checks that the boot disk has appeared, unless the machine booted from installer media or the network.
pub(crate) fn check_boot_drive(modules: &mut ModuleLoader) -> Result<(), String> {
    let from =
        firmware::has_boot_manager(modules).then(|| firmware::loader_partition(modules)).flatten();
    let Some(id) = from else { return Ok(()) };
    match scan::find_partition(&id) {
        Ok(Some(_)) => Ok(()),
        Ok(None) => {
            Err("the drive that this machine was started from has not appeared yet".to_owned())
        }
        Err(error) => {
            Err(format!("the drive that this machine was started from was not found: {error}"))
        }
    }
}

/// Selects the smallest matching blank disk, leaving larger ones for data. A non-blank disk is selected only if wiping is enabled and it is
/// the only match.
fn choose<'a>(drives: &'a [(Drive, Disk)], install: &Install) -> Result<&'a Drive, String> {
    let is_match =
        |(drive, _): &&(Drive, Disk)| drive.bytes >= BYTES_MIN && install.disk.selects(drive);
    let matching: Vec<_> = drives.iter().filter(is_match).collect();
    let blank = matching.iter().filter(|(_, disk)| disk.contents == Contents::Blank);
    if let Some((drive, _)) = blank.min_by_key(|(drive, _)| drive.bytes) {
        return Ok(drive);
    }
    let list = |drives: Vec<&(Drive, Disk)>| {
        let all: Vec<String> = drives.iter().map(|(drive, _)| drive.to_string()).collect();
        if all.is_empty() { "none".to_owned() } else { all.join(", ") }
    };
    match matching.as_slice() {
        [] => Err(format!(
            "machine.install.disk matches no disk of 1 GiB or more; the machine has {}",
            list(drives.iter().collect())
        )),
        [(drive, _)] if install.wipe => Ok(drive),
        [(drive, disk)] => {
            let what = disk.contents.describe();
            Err(format!("{drive} holds data ({what}); `machine.install.wipe: true` destroys it"))
        }
        _ => Err(format!(
            "machine.install.disk matches several disks, and all hold data; name one of {}",
            list(matching)
        )),
    }
}

#[cfg(test)]
mod tests {
    use podium_init::config::DriveMatch;
    use podium_init::slots::SectorSize;

    use super::*;

    fn chosen(disks: &[(&str, u64, bool)], path: &str, wipe: bool) -> Result<String, String> {
        let disk = |(path, gibibytes, is_blank): &(&str, u64, bool)| {
            let contents =
                if *is_blank { Contents::Blank } else { Contents::Foreign("XFS".into()) };
            let drive = Drive { path: (*path).into(), bytes: gibibytes << 30, ..Drive::default() };
            let (bytes, sector_size) = (drive.bytes, SectorSize::Bytes512);
            (drive, Disk { path: (*path).into(), bytes, sector_size, contents })
        };
        let drives: Vec<_> = disks.iter().map(disk).collect();
        let disk = DriveMatch { path: Some(path.to_owned()), ..DriveMatch::default() };
        choose(&drives, &Install { disk, wipe, image: None }).map(|drive| drive.path.clone())
    }

    #[test]
    fn installer_overwrites_data_only_with_wipe_and_unique_match() {
        let disks =
            [("a", 0, true), ("b", 8, false), ("c", 900, true), ("d", 9, true), ("e", 9, false)];
        assert_eq!(chosen(&disks, "*", false), Ok("d".into()));
        assert_eq!(chosen(&disks, "*", true), Ok("d".into()), "a blank one comes first");
        assert_eq!(chosen(&disks, "b", true), Ok("b".into()));
        for (path, wipe, message) in [
            ("b", false, "b (8.6 GB, hdd) holds data (XFS); `machine.install.wipe: true`"),
            ("[be]", true, "machine.install.disk matches several disks"),
            (
                "a",
                true,
                "machine.install.disk matches no disk of 1 GiB or more; the machine has a (",
            ),
        ] {
            let refusal = chosen(&disks, path, wipe).expect_err(path);
            assert!(refusal.starts_with(message), "{refusal}");
        }
    }
}
