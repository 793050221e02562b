//! STATE partition setup: writes the partition table, and creates, mounts and grows the machine's persistent file
//! system.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use podium_init::config::Machine;
use podium_init::protocol::{StateStatus, WipeScope};
use podium_init::{hardware, native};
use podium_std_ext::format_chain;

use super::encryption::{self, EncryptionError, EncryptionHeader, Secret};
use super::ext4::{self, PartitionContents, TemplateError};
use super::gpt::{STATE_NAME, STATE_TYPE};
use super::selection::{
    Contents, Decision, Disk, DiskPreference, StateLocation, decide, has_several_states,
};
use super::{partition_table, scan};
use crate::boot_origin::find_boot_disk;
use crate::console::warn;
use crate::devices::firmware;
use crate::modules::ModuleLoader;

pub(crate) const MOUNT_POINT: &str = "/var";
/// ext4 mount options for errors and a full disk.
///
/// - `errors=remount-ro`: the node reports a damaged file system instead of damaging it further.
/// - `resuid`: by default the reserved blocks are available to root, and so to every container. An unused UID restricts
///   them to processes with CAP_SYS_RESOURCE, which are the node's own. Even if volumes fill the disk, the log and
///   records can be written and a pod can be deleted.
const OPTIONS: &std::ffi::CStr = c"errors=remount-ro,resuid=4294967294";
/// The name of a native machine's STATE in its status. It has no device node.
const PROVIDED_DEVICE: &str = "disk.raw";

/// Directories that other components expect on STATE.
const DIRECTORIES: &[&str] = &[
    "lib",
    "lib/podium",
    "lib/podium/raft",
    "lib/podium/identity",
    "lib/podium/images",
    "lib/podium/pods",
    "lib/podium/machine",
    "log",
    "log/pods",
    "tmp",
];

/// Error setting up the selected STATE partition.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateError {
    /// The partition table could not be written.
    #[error("writing the partition table of {disk}")]
    Table {
        disk: String,
        #[source]
        source: io::Error,
    },
    /// The partition could not be read.
    #[error("reading {device}")]
    Probe {
        device: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The partition holds unrecognized data.
    #[error("{0} has the type of STATE but holds no ext4 file system; it is left alone")]
    Foreign(PathBuf),
    #[error("{0} {zeroed}; to discard it, replace the disk or write the disk image again", zeroed = ext4::ZEROED)]
    Zeroed(PathBuf),
    #[error("creating the file system on {device}")]
    Make {
        device: PathBuf,
        #[source]
        source: TemplateError,
    },
    /// The file system could not be mounted.
    #[error("mounting {device} on /var")]
    Mount {
        device: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Encrypting or unlocking the partition failed.
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
}

/// Error accepting an unlock secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnlockError {
    #[error("STATE is not locked")]
    NotLocked,
    #[error("this is not the recovery key that STATE was made for")]
    WrongKey,
}

/// Setup state of the STATE partition.
#[derive(Debug, Default)]
pub(crate) struct StatePartition {
    status: StateStatus,
    /// The drives present at the first scan.
    first_drives: Option<Vec<String>>,
    /// The drives present at the latest scan.
    latest_drives: Option<Vec<String>>,
    location: Option<StateLocation>,
    /// Unlock secret supplied by the administrator.
    secret: Option<Secret>,
    is_empty: bool,
    is_ambiguous: bool,
}

impl StatePartition {
    /// Reads the disks, and records which drives are present.
    pub(crate) fn scan(&mut self) -> Vec<Disk> {
        let drives = list_drives();
        self.first_drives.get_or_insert_with(|| drives.clone());
        self.latest_drives = Some(drives);
        let disks = scan::disks();
        self.is_ambiguous = has_several_states(&disks);
        disks
    }

    /// Records why this boot uses no STATE.
    pub(crate) fn decline(&mut self, reason: String) {
        self.status = StateStatus::Refused { reason };
    }

    /// Selects and mounts STATE among the disks of the last scan. Creates it only if there is a config, which determines
    /// its location and encryption.
    pub(crate) fn mount(
        &mut self,
        disks: &[Disk],
        machine: Option<&Machine>,
        configured_disk: Option<&str>,
        modules: &mut ModuleLoader,
    ) {
        if self.is_mounted() {
            return;
        }
        if native::is_native() {
            // The host provides the directory.
            self.status = provided();
            return;
        }
        let has_late_disk = self.first_drives != self.latest_drives;
        let booted = find_boot_disk(disks, modules).map(|disk| disk.path.as_str());
        self.is_ambiguous &= configured_disk.or(booted).is_none();
        let mounted =
            match decide(disks, DiskPreference { named: configured_disk, booted, has_late_disk }) {
                Decision::Refuse { reason } => Ok(StateStatus::Refused { reason }),
                Decision::Make { .. } if machine.is_none() => Ok(refused(NOT_CREATED)),
                Decision::Make { disk } => {
                    make_table(disks, &disk).and_then(|()| self.open(disk, 1, machine, modules))
                }
                Decision::Use { disk, partition, grow_to, repair } => {
                    complete_bios_loader(disks, &disk);
                    let table = match grow_to.is_some() || repair {
                        true => rewrite_table(disks, &disk, partition, grow_to),
                        false => Ok(()),
                    };
                    table.and_then(|()| self.open(disk, partition, machine, modules))
                }
            };
        self.status = mounted.unwrap_or_else(|error| refused(&format_chain(&error)));
    }

    pub(crate) fn status(&self) -> &StateStatus {
        &self.status
    }

    pub(crate) fn is_mounted(&self) -> bool {
        matches!(self.status, StateStatus::Mounted { .. })
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        matches!(
            self.status,
            StateStatus::Mounted { encrypted: true, .. } | StateStatus::Locked { .. }
        )
    }

    /// The selected partition, even if it could not be mounted.
    pub(crate) fn location(&self) -> Option<&StateLocation> {
        self.location.as_ref()
    }

    /// Whether several disks have STATE, and nothing says which is this machine's.
    pub(crate) fn is_ambiguous(&self) -> bool {
        self.is_ambiguous
    }

    /// Whether STATE is empty and waits for a config.
    pub(crate) fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// Returns true if STATE is unavailable, and a new drive may hold STATE or a config. The search for a config precedes
    /// the scan, so it may have missed a drive that the scan has seen.
    pub(crate) fn should_retry(&self, lacks_config: bool) -> bool {
        let has_new_drives =
            || self.latest_drives.as_ref().is_none_or(|latest| *latest != list_drives());
        matches!(self.status, StateStatus::Refused { .. }) && (lacks_config || has_new_drives())
    }

    /// Verifies and stores the unlock secret for the next [`StatePartition::mount`].
    pub(crate) fn unlock(&mut self, secret: [u8; 32]) -> Result<(), UnlockError> {
        let (StateStatus::Locked { .. }, Some(location)) = (&self.status, &self.location) else {
            return Err(UnlockError::NotLocked);
        };
        let secret = Secret(secret);
        // An unreadable header verifies no secret.
        let header = EncryptionHeader::read(&location.partition).ok().flatten();
        if !header.is_some_and(|header| header.verifies(&secret)) {
            return Err(UnlockError::WrongKey);
        }
        self.secret = Some(secret);
        Ok(())
    }

    /// Returns the devices to wipe for a reset, in order.
    pub(crate) fn devices(&self, wipe: WipeScope) -> Vec<PathBuf> {
        if native::is_native() {
            return vec![PROVIDED_DEVICE.into()];
        }
        self.location.as_ref().map(|location| location.list_devices(wipe)).unwrap_or_default()
    }

    /// Opens and mounts a partition. Declining to use it yields a [`StateStatus`], not an error.
    fn open(
        &mut self,
        disk: String,
        number: u32,
        machine: Option<&Machine>,
        modules: &mut ModuleLoader,
    ) -> Result<StateStatus, StateError> {
        let device = scan::partition_device(&disk, number);
        self.location = Some(StateLocation { disk, partition: device.clone() });
        let unreadable = |source| StateError::Probe { device: device.clone(), source };
        if let Some(header) = EncryptionHeader::read(&device).map_err(unreadable)? {
            return self.open_encrypted(&device, header, modules);
        }
        let contents = ext4::probe(&device).map_err(unreadable)?;
        self.is_empty = contents == PartitionContents::Empty && machine.is_none();
        match (contents, machine) {
            (PartitionContents::Ext4, _) => mount(&device, &device, false),
            (PartitionContents::Foreign, _) => Err(StateError::Foreign(device)),
            (PartitionContents::Zeroed, _) => Err(StateError::Zeroed(device)),
            (PartitionContents::Empty, None) => Ok(refused(NOT_CREATED)),
            (PartitionContents::Empty, Some(Machine { encryption: None, .. })) => {
                make_file_system(&device)?;
                mount(&device, &device, true)
            }
            (PartitionContents::Empty, Some(Machine { encryption: Some(encryption), .. })) => {
                let (header, secret) = EncryptionHeader::new(encryption, modules)?;
                let decrypted = encryption::open(&device, &secret, modules)?;
                make_file_system(&decrypted)?;
                // Write the header last. Until then the partition counts as empty and is recreated after a power loss.
                header.write(&device)?;
                mount(&device, &decrypted, true)
            }
        }
    }

    /// Decrypts and mounts STATE, with the secret that the recovery key has yielded, or else with the one sealed in the
    /// header. Returns [`StateStatus::Locked`] if unsealing fails.
    fn open_encrypted(
        &mut self,
        device: &Path,
        mut header: EncryptionHeader,
        modules: &mut ModuleLoader,
    ) -> Result<StateStatus, StateError> {
        let secret = match self.secret.take() {
            Some(secret) => {
                if let Err(error) = header.reseal(&secret) {
                    warn(&format!(
                        "cannot reseal the STATE key, so the next boot will also need the recovery key: {}",
                        format_chain(&error)
                    ));
                }
                secret
            }
            None => match header.unseal() {
                Ok(secret) => secret,
                Err(error) => {
                    return Ok(StateStatus::Locked {
                        reason: format_chain(&error),
                        challenge: header.challenge,
                    });
                }
            },
        };
        // The secret has verified this header, so it may replace a copy that is damaged, old or missing.
        if let Err(error) = header.write(device) {
            warn(&format_chain(&error));
        }
        mount(device, &encryption::open(device, &secret, modules)?, false)
    }
}

const NOT_CREATED: &str = "it will be created once the machine has a config";

fn refused(reason: &str) -> StateStatus {
    StateStatus::Refused { reason: reason.to_owned() }
}

fn list_drives() -> Vec<String> {
    hardware::drives().into_iter().map(|drive| drive.path).collect()
}

fn make_file_system(device: &Path) -> Result<(), StateError> {
    ext4::make(Path::new(ext4::TEMPLATE), device)
        .map_err(|source| StateError::Make { device: device.to_owned(), source })
}

/// Mounts STATE. `device` is the partition itself or its dm-crypt device.
fn mount(partition: &Path, device: &Path, made: bool) -> Result<StateStatus, StateError> {
    let folder = Path::new(MOUNT_POINT);
    ext4::mount(device, folder, OPTIONS, made)
        .map_err(|source| StateError::Mount { device: partition.to_owned(), source })?;
    create_directories();
    Ok(StateStatus::Mounted {
        device: partition.display().to_string(),
        size_bytes: scan::bytes_of(partition),
        made,
        encrypted: device != partition,
    })
}

/// The STATE that the native provider has mounted.
fn provided() -> StateStatus {
    let made = !Path::new(MOUNT_POINT).join("lib").exists();
    create_directories();
    let size_bytes = rustix::fs::statvfs(MOUNT_POINT)
        .map_or(0, |statistics| statistics.f_blocks.saturating_mul(statistics.f_frsize));
    StateStatus::Mounted { device: PROVIDED_DEVICE.to_owned(), size_bytes, made, encrypted: false }
}

fn create_directories() {
    for name in DIRECTORIES {
        // A full disk must not stop the machine. The component that needs the directory reports the error.
        let _ = fs::create_dir_all(Path::new(MOUNT_POINT).join(name));
    }
}

fn make_table(disks: &[Disk], path: &str) -> Result<(), StateError> {
    let Some(disk) = disks.iter().find(|disk| disk.path == path) else { return Ok(()) };
    let to_error = |source| StateError::Table { disk: path.to_owned(), source };
    let new = partition_table::new(disk.sector_size, disk.bytes, &[(STATE_TYPE, STATE_NAME, None)])
        .map_err(to_error)?;
    let start = new.offsets().next().unwrap_or_default();
    partition_table::mark_unformatted(Path::new(path), start)
        .and_then(|()| partition_table::write(path, &new, disk.bytes))
        .map_err(to_error)
}

/// A failure affects only later boots by BIOS, so it does not stop this one.
fn complete_bios_loader(disks: &[Disk], path: &str) {
    let Some(disk) = disks.iter().find(|disk| disk.path == path) else { return };
    let Contents::Partitioned(table, _) = &disk.contents else { return };
    if let Err(error) = partition_table::complete_bios_loader(path, table, !firmware::is_uefi()) {
        warn(&format!("cannot write GRUB to {path}, so it does not boot by BIOS: {error}"));
    }
}

/// Writes both copies of a disk's table, with STATE ending at `last` if it is to grow.
fn rewrite_table(
    disks: &[Disk],
    path: &str,
    number: u32,
    last: Option<u64>,
) -> Result<(), StateError> {
    let Some(disk) = disks.iter().find(|disk| disk.path == path) else { return Ok(()) };
    let Contents::Partitioned(table, _) = &disk.contents else { return Ok(()) };
    let mut new = table.clone();
    for partition in &mut new.partitions {
        if partition.number == number {
            partition.last = last.unwrap_or(partition.last);
        }
    }
    partition_table::write(path, &new, disk.bytes)
        .map_err(|source| StateError::Table { disk: path.to_owned(), source })
}
