//! Executes the disk and kernel operations that the replicated volume reconciler has planned, by calling
//! `podium_disks`. All calls block, and none makes decisions.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_agent::DriverError;
use podium_disks::FileSpec;
use podium_disks::replicated::{self, MODULES, MirroredVolume, ReplicaLocation, Resync};
use podium_replicated_volumes::{
    DiskOperation, IoHoldOperation, ObservedVolume, OpenVolume, RaidMember, RaidMemberState,
};
use podium_types::kinds::podium::replicated_volume::export::NfsExport;
use podium_types::kinds::podium::replicated_volume::{CopyOffer, REPLICATED_DRIVER};

use super::Replicator;
use super::reconciler::key;
use crate::{SharedVolumes, driver_error, ensure_module};

/// The directory with a marker file for each raw block volume that pods may be using. The kernel shows such use only
/// for filesystem volumes.
const PUBLISHED_DEVICES_DIR: &str = "/run/podium/given-devices";
/// The duration of one step in the initial copy of data to a replica (seeding). A mount or a snapshot may have to wait
/// this long during a rebuild.
const SEED_STEP: Duration = Duration::from_millis(500);

/// The volume mode and mount options requested for pods.
#[derive(Debug, Clone, Default)]
pub(super) struct MountOptions {
    pub(super) block: bool,
    pub(super) options: Vec<String>,
    /// The export to serve once the volume is mounted.
    pub(super) export: Option<NfsExport>,
}

impl Replicator {
    /// Reads the volume's state from the kernel. A raw block volume counts as mounted while its device is published.
    pub(super) fn observe(&self, handle: &str) -> Result<ObservedVolume, DriverError> {
        let observed =
            self.disks.mirror(handle).and_then(|mirror| mirror.observe()).map_err(driver_error)?;
        let open = observed.open.map(|open| OpenVolume {
            raid_slots: open.width as usize,
            bytes: open.bytes,
            mounted: open.mounted || Path::new(PUBLISHED_DEVICES_DIR).join(handle).exists(),
            raid_members: open
                .legs
                .into_iter()
                .map(|(id, member)| (id, convert_member(member)))
                .collect(),
        });
        Ok(ObservedVolume {
            bytes: observed.bytes,
            export_name: observed.offer,
            open_volume: open,
            has_nfs_server: self.shared_volumes.has_server(handle),
        })
    }

    /// Runs a disk operation. For [`DiskOperation::Mount`], returns the mount directory or the device.
    pub(super) fn run_disk_operation(
        &self,
        handle: &str,
        operation: &DiskOperation,
        mount_options: &MountOptions,
    ) -> Result<Option<PathBuf>, DriverError> {
        let disks = &self.disks;
        let mirror = disks.mirror(handle).map_err(driver_error)?;
        prepare(handle, operation)?;
        match operation {
            DiskOperation::Open { .. } => self.shared_volumes.end_fence(handle),
            DiskOperation::Unmount | DiskOperation::Close => {
                self.shared_volumes.stop_server(handle)?;
            }
            _ => {}
        }
        let plain = FileSpec {
            name: handle,
            bytes: 0,
            block: false,
            snapshot: false,
            copy: false,
            disk: "",
            source: "",
        };
        let result = match operation {
            DiskOperation::Make { bytes, block, disk, source } => {
                let (bytes, block) = (*bytes, *block);
                disks.make(&FileSpec { bytes, block, copy: true, disk, source, ..plain }).map(drop)
            }
            DiskOperation::CopyOut { name, block } => disks.begin_snapshot(&FileSpec {
                name,
                block: *block,
                snapshot: true,
                source: handle,
                ..plain
            }),
            DiskOperation::Enlarge(bytes) => disks.grow(handle, *bytes).map(drop),
            DiskOperation::Reserve(bytes) => {
                disks.reserve_growth(handle, bytes.unwrap_or_default())
            }
            DiskOperation::Erase => disks.erase(handle),
            DiskOperation::Export => mirror.offer(self.address, &generate_export_name()),
            DiskOperation::Fence => mirror.fence(),
            DiskOperation::Open { own, width } => mirror.open(*own, *width as u32),
            DiskOperation::Join { leg, offer, whole } => {
                let location = match offer {
                    Some(offer) => self.replica_location(offer)?,
                    None => ReplicaLocation::Own,
                };
                let resync = if *whole { Resync::Whole } else { Resync::Partial };
                mirror.join(*leg, &location, resync)
            }
            DiskOperation::Seed(leg) => mirror.seed(*leg, SEED_STEP),
            DiskOperation::SetWidth(width) => mirror.set_width(*width as u32),
            DiskOperation::Grow(bytes) => mirror.grow(*bytes),
            DiskOperation::Freeze => mirror.freeze(),
            DiskOperation::Thaw => mirror.thaw(),
            DiskOperation::Mount => return self.mount(&mirror, handle, mount_options).map(Some),
            DiskOperation::Unmount => mirror.unmount(),
            DiskOperation::Close => mirror.close(),
        };
        result.map(|()| None).map_err(driver_error)
    }

    /// Returns the device of a block volume. Otherwise mounts the file system, and serves it if it is shared.
    fn mount(
        &self,
        mirror: &MirroredVolume<'_>,
        handle: &str,
        MountOptions { block, options, export }: &MountOptions,
    ) -> Result<PathBuf, DriverError> {
        if *block {
            return publish(mirror, handle);
        }
        let root =
            self.repairs.mount(key(handle), || mirror.mount(options)).map_err(driver_error)?;
        if let Some(export) = export {
            self.shared_volumes.start_server(handle, &root, export)?;
        }
        Ok(root)
    }

    /// Runs an operation that resolves I/O which is queued for a failed replica: reconnects or drops RAID members, or
    /// kills the volume's pods.
    pub(super) fn run_io_hold_operation(
        &self,
        handle: &str,
        operation: &IoHoldOperation,
    ) -> Result<(), DriverError> {
        let mirror = self.disks.mirror(handle).map_err(driver_error)?;
        match operation {
            IoHoldOperation::Reconnect(replica, export) => {
                mirror.heal(*replica, &self.replica_location(export)?).map_err(driver_error)
            }
            IoHoldOperation::DropMember(replica) => mirror.give_up(*replica).map_err(driver_error),
            IoHoldOperation::Abandon => mirror.abandon().map_err(driver_error),
            IoHoldOperation::Kill(reason) => {
                self.shared_volumes.fence_server(handle)?;
                if SharedVolumes::is_client(handle) {
                    return Ok(());
                }
                let agent = self.agent.get();
                let agent = agent.ok_or_else(|| {
                    DriverError::new(
                        "cannot stop the volume's pods: the node agent has not started".to_owned(),
                    )
                })?;
                agent.fence(REPLICATED_DRIVER, handle, reason)
            }
        }
    }

    fn replica_location(&self, offer: &CopyOffer) -> Result<ReplicaLocation, DriverError> {
        let address = offer.address.parse();
        let address = address.map_err(|_| {
            DriverError::new(format!("replica address {:?} is not valid", offer.address))
        })?;
        Ok(ReplicaLocation::Offered {
            address,
            offer: offer.name.clone(),
            keep_alive_timeout: self.timings.replica_timeout,
        })
    }
}

/// Loads the kernel modules that the operation needs, and withdraws a published device that it would invalidate.
fn prepare(handle: &str, operation: &DiskOperation) -> Result<(), DriverError> {
    if matches!(operation, DiskOperation::Export | DiskOperation::Open { .. }) {
        MODULES.into_iter().try_for_each(ensure_module)?;
    }
    if matches!(
        operation,
        DiskOperation::Open { .. } | DiskOperation::Unmount | DiskOperation::Close
    ) {
        unpublish(handle)?;
    }
    Ok(())
}

fn convert_member(member: replicated::RaidMember) -> RaidMember {
    let state = match member.state {
        replicated::RaidMemberState::Held => RaidMemberState::Held,
        replicated::RaidMemberState::Syncing { left_bytes } => {
            RaidMemberState::Syncing { left_bytes }
        }
        replicated::RaidMemberState::Seeding { left_bytes } => {
            RaidMemberState::Seeding { left_bytes }
        }
        replicated::RaidMemberState::InSync => RaidMemberState::InSync,
        replicated::RaidMemberState::Damaged => RaidMemberState::Damaged,
        replicated::RaidMemberState::Failed => RaidMemberState::Failed,
    };
    RaidMember {
        export_name: member.offer,
        connected: member.connected,
        state,
        completions: member.completions,
    }
}

/// Generates a random name for a replica export. The name is the export's only access credential.
fn generate_export_name() -> String {
    format!("{:032x}", podium_std_ext::draw_unique())
}

fn publish(mirror: &MirroredVolume<'_>, handle: &str) -> Result<PathBuf, DriverError> {
    let device = mirror.device().map_err(driver_error)?;
    let marker = Path::new(PUBLISHED_DEVICES_DIR).join(handle);
    let marked = fs::create_dir_all(PUBLISHED_DEVICES_DIR).and_then(|()| fs::write(&marker, ""));
    marked.map(|()| device).map_err(DriverError::from_io("write", &marker))
}

fn unpublish(handle: &str) -> Result<(), DriverError> {
    let marker = Path::new(PUBLISHED_DEVICES_DIR).join(handle);
    match fs::remove_file(&marker) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(DriverError::from_io("remove", &marker)),
    }
}
