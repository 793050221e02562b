//! OS installer, for a machine that booted from installer media or the network and has Podium on no disk.
//!
//! ```text
//!  no disk has STATE ── drives settle ──► select a disk ──► [`child`] writes it ──► create STATE, save config ──► reboot
//! ```
//!
//! A machine with Podium on a disk never installs, regardless of its config, so installer media left in a drive are
//! harmless.

use std::io::Read as _;
use std::process::{ChildStderr, Command, Stdio};
use std::time::Duration;

use podium_init::config::{Install, Machine};
use podium_init::hardware::Drive;
use podium_init::maintenance;
use podium_std_ext::format_chain;

use crate::console::{info, warn};
use crate::devices::firmware;
use crate::disk::encryption::{EncryptionHeader, VaultError};
use crate::disk::selection::{Contents, Disk};
use crate::disk::{media, scan};
use crate::modules::ModuleLoader;

pub(crate) mod child;

/// Settle time for disks. Those behind USB and RAID controllers appear one by one, and a later one may be a better
/// match or already have Podium.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Minimum disk size: the EFI system partition, a minimal STATE and one container image.
const BYTES_MIN: u64 = 1 << 30;

/// The reason why an installation cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    #[error("the config has no machine.install")]
    NotConfigured,
    #[error("the drive that this machine was started from has not appeared yet")]
    BootDriveMissing,
    #[error("the drive that this machine was started from was not found")]
    BootDriveUnreadable(#[source] scan::UnreadableDrive),
    #[error("machine.install.disk matches no disk of 1 GiB or more; the machine has {}", format_drives(.0))]
    NoMatch(Vec<Drive>),
    #[error("{drive} holds data ({contents}); `machine.install.wipe: true` destroys it")]
    NotBlank { drive: Drive, contents: String },
    #[error("machine.install.disk matches several disks, and all hold data; name one of {}", format_drives(.0))]
    SeveralMatches(Vec<Drive>),
    #[error("{drive} is not supported")]
    Unsupported { drive: Drive, source: scan::SectorSizeError },
    #[error("machine.state.encryption")]
    Encryption(#[source] VaultError),
    #[error(
        "there is no image to install: boot from `podium image iso`, or send it with `podium machine setup --image`"
    )]
    NoImage,
    #[error(transparent)]
    Spawn(std::io::Error),
}

/// The target and source of an installation.
pub(crate) struct InstallPlan {
    pub(crate) drive: Drive,
    /// The path of the image, or of the medium that has it.
    source: String,
}

/// State of the installation.
#[derive(Debug, Default)]
pub(crate) enum Installer {
    #[default]
    Idle,
    Due(Duration),
    Writing {
        pid: u32,
        disk: String,
        stderr: Option<ChildStderr>,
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
        *self = Self::spawn(machine, modules)
            .unwrap_or_else(|error| Self::refuse(&format_chain(&error)));
    }

    fn spawn(machine: &Machine, modules: &mut ModuleLoader) -> Result<Self, InstallError> {
        let InstallPlan { drive, source } = plan(machine, modules)?;
        info(&format!("installing to {drive}"));
        let mut command = Command::new("/init");
        command.args(["install", &drive.path, &source]).env_clear();
        command.stdin(Stdio::null()).stderr(Stdio::piped());
        let mut child = crate::spawn::spawn(&mut command).map_err(InstallError::Spawn)?;
        Ok(Self::Writing { pid: child.id(), disk: drive.path, stderr: child.stderr.take() })
    }

    /// Handles the installer's exit. Returns the target disk on success.
    pub(crate) fn exited(&mut self, succeeded: bool) -> Option<String> {
        let Self::Writing { disk, stderr, .. } = std::mem::take(self) else {
            return None;
        };
        if succeeded {
            return Some(disk);
        }
        let mut message = String::new();
        if let Some(mut stderr) = stderr {
            let _ = stderr.read_to_string(&mut message);
        }
        *self = Self::refuse(&format!("{disk}: {}", message.trim()));
        None
    }

    fn refuse(reason: &str) -> Self {
        let message = format!("not installed: {reason}");
        warn(&message);
        Self::Refused(message)
    }
}

/// Returns the target disk and the file or medium with the image. Runs every check that is possible without writing to
/// a disk.
pub(crate) fn plan(
    machine: &Machine,
    modules: &mut ModuleLoader,
) -> Result<InstallPlan, InstallError> {
    let install = machine.install.as_ref().ok_or(InstallError::NotConfigured)?;
    // The boot disk may already have Podium, and the config may come from installer media left in a drive.
    check_boot_drive(modules)?;
    let drive = choose(&scan::drives(), install)?.clone();
    scan::sector_size(&drive)
        .map_err(|source| InstallError::Unsupported { drive: drive.clone(), source })?;
    if let Some(encryption) = &machine.encryption {
        EncryptionHeader::new(encryption, modules).map_err(InstallError::Encryption)?;
    }
    if std::path::Path::new(maintenance::IMAGE).exists() {
        return Ok(InstallPlan { drive, source: maintenance::IMAGE.to_owned() });
    }
    let medium = media::find(media::INSTALLER, modules).ok_or(InstallError::NoImage)?;
    Ok(InstallPlan { drive, source: medium.device.display().to_string() })
}

/// Checks that the boot disk has appeared, unless the machine booted from installer media or the network.
pub(crate) fn check_boot_drive(modules: &mut ModuleLoader) -> Result<(), InstallError> {
    if !firmware::has_boot_manager(modules) {
        return Ok(());
    }
    let Some(id) = firmware::loader_partition(modules) else { return Ok(()) };
    match scan::find_partition(&id) {
        Ok(Some(_)) => Ok(()),
        Ok(None) => Err(InstallError::BootDriveMissing),
        Err(error) => Err(InstallError::BootDriveUnreadable(error)),
    }
}

/// Selects the smallest matching blank disk, leaving larger ones for data. A non-blank disk is selected only if wiping
/// is enabled and it is the only match.
fn choose<'a>(drives: &'a [(Drive, Disk)], install: &Install) -> Result<&'a Drive, InstallError> {
    let is_match =
        |(drive, _): &&(Drive, Disk)| drive.bytes >= BYTES_MIN && install.disk.selects(drive);
    let matching: Vec<_> = drives.iter().filter(is_match).collect();
    let blank = matching.iter().filter(|(_, disk)| disk.contents == Contents::Blank);
    if let Some((drive, _)) = blank.min_by_key(|(drive, _)| drive.bytes) {
        return Ok(drive);
    }
    match matching.as_slice() {
        [] => Err(InstallError::NoMatch(drives.iter().map(|(drive, _)| drive.clone()).collect())),
        [(drive, _)] if install.wipe => Ok(drive),
        [(drive, disk)] => Err(InstallError::NotBlank {
            drive: drive.clone(),
            contents: disk.contents.describe().to_owned(),
        }),
        several => Err(InstallError::SeveralMatches(
            several.iter().map(|(drive, _)| drive.clone()).collect(),
        )),
    }
}

fn format_drives(drives: &[Drive]) -> String {
    let descriptions: Vec<String> = drives.iter().map(ToString::to_string).collect();
    if descriptions.is_empty() { "none".to_owned() } else { descriptions.join(", ") }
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
        let chosen = choose(&drives, &Install { disk, wipe, ..Install::default() });
        chosen.map(|drive| drive.path.clone()).map_err(|error| error.to_string())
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
