//! Installation plan: the target disk and the image, with every check that is possible without writing to a disk.

use std::path::Path;

use podium_init::config::Machine;
use podium_init::hardware::{self, Drive};
use podium_init::maintenance;

use super::target::{self, TargetError};
use crate::devices::firmware;
use crate::disk::encryption::{EncryptionError, EncryptionHeader};
use crate::disk::ext4::{self, PartitionContents};
use crate::disk::gpt::STATE_TYPE;
use crate::disk::selection::{Contents, Disk};
use crate::disk::{media, scan};
use crate::modules::ModuleLoader;

/// The reason why an installation cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    #[error("the drive that this machine was started from has not appeared yet")]
    BootDriveMissing,
    #[error("the drive that this machine was started from was not found")]
    BootDriveUnreadable(#[source] scan::UnreadableDrive),
    /// `notes` has a clause for each disk that may be the intended one, but could not be considered.
    #[error("{cause}{}", .notes.iter().map(|note| format!("; {note}")).collect::<String>())]
    Target { cause: Box<TargetError>, notes: Vec<String> },
    #[error("{0} was replaced after it was confirmed")]
    Replaced(String),
    #[error("{drive} is not supported")]
    Unsupported { drive: Drive, source: scan::SectorSizeError },
    #[error("machine.state.encryption")]
    Encryption(#[source] EncryptionError),
    #[error(
        "there is no image to install: boot from the result of `podium image iso FILE`, or add `--image-file FILE` to the setup command"
    )]
    NoImage,
    #[error("{}", media::HIDDEN_BY_VENTOY)]
    HiddenByVentoy,
    #[error(transparent)]
    Spawn(std::io::Error),
}

/// The target and source of an installation.
pub(crate) struct InstallPlan {
    pub(crate) drive: Drive,
    /// Whether the disk holds data.
    pub(crate) destroys_data: bool,
    /// The path of the image, or of the medium that has it.
    pub(super) source: String,
}

/// Plans an installation. `overwrite` names a disk that the user allows to erase.
pub(crate) fn make(
    machine: &Machine,
    overwrite: Option<&str>,
    modules: &mut ModuleLoader,
) -> Result<InstallPlan, InstallError> {
    // The boot disk may already have Podium, and the config may come from installer media left in a drive.
    check_boot_drive(modules)?;
    let mut drives = scan::drives();
    drives.iter_mut().for_each(|(_, disk)| forget_empty_state(disk));
    let drive = target::choose(&drives, machine, overwrite)
        .map_err(|cause| InstallError::Target { cause: cause.into(), notes: describe_unusable() })?
        .clone();
    let destroys_data =
        drives.iter().any(|(other, disk)| *other == drive && disk.contents != Contents::Blank);
    scan::sector_size(&drive)
        .map_err(|source| InstallError::Unsupported { drive: drive.clone(), source })?;
    if let Some(encryption) = &machine.encryption {
        EncryptionHeader::new(encryption, modules).map_err(InstallError::Encryption)?;
    }
    Ok(InstallPlan { drive, destroys_data, source: find_image(modules)? })
}

fn find_image(modules: &mut ModuleLoader) -> Result<String, InstallError> {
    if Path::new(maintenance::IMAGE).exists() {
        return Ok(maintenance::IMAGE.to_owned());
    }
    match media::find(media::INSTALLER, modules) {
        Some(medium) => Ok(medium.device.display().to_string()),
        None if media::has_ventoy() => Err(InstallError::HiddenByVentoy),
        None => Err(InstallError::NoImage),
    }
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

/// Counts a disk as blank if its only partition is an empty STATE, as after the reset of a machine that ran from a
/// medium.
pub(super) fn forget_empty_state(disk: &mut Disk) {
    let Contents::Partitioned(table, _) = &disk.contents else { return };
    let [only] = table.partitions.as_slice() else { return };
    let device = scan::partition_device(&disk.path, only.number);
    if only.kind == STATE_TYPE && matches!(ext4::probe(&device), Ok(PartitionContents::Empty)) {
        disk.contents = Contents::Blank;
    }
}

/// Returns a clause for each disk that Podium cannot install to, other than its own media.
fn describe_unusable() -> Vec<String> {
    let unusable = hardware::drives().into_iter().filter(|drive| !drive.is_fixed);
    let unusable = unusable.filter(|drive| !media::is_medium_at(&drive.path));
    let unusable =
        unusable.map(|drive| format!("{drive} is not used, because it is removable or read-only"));
    unusable.chain(hardware::list_hidden_disks()).collect()
}
