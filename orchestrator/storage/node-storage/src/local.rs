//! Local volume driver (`local.podium.dev`) for the node agent. It mounts existing volumes on the node and never creates them.

use std::path::Path;
use std::sync::Arc;

use podium_agent::{
    DriverError, NodeVolume, VolumeDriver, VolumeLocation, bind_mount, unmount_all,
};
use podium_disks::Disks;

use super::{driver_error, ensure_module};

pub struct LocalDriver(pub Arc<Disks>);

impl VolumeDriver for LocalDriver {
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError> {
        ensure_module("loop")?;
        let place = &volume.location;
        if volume.block {
            let device = self.0.attach(&place.handle).map_err(driver_error)?;
            return bind_mount(&device, &place.staged_device(), false);
        }
        let folder = self.0.mount(&place.handle, &volume.mount_options).map_err(driver_error)?;
        bind_mount(&folder, &place.staging, false)
    }

    /// No-op: a PersistentVolume's capacity is updated only after its Allotment has been expanded, whether mounted or not.
    fn expand(&self, _: &NodeVolume, _: &Path) -> Result<(), DriverError> {
        Ok(())
    }

    fn unstage(&self, place: &VolumeLocation) -> Result<(), DriverError> {
        // Unmount the staging directory first: inside a filesystem mounted there, a pod controls the device path.
        unmount_all(&place.staging)?;
        unmount_all(&place.staged_device())?;
        // Only a block volume has this mount point. If it remains, the agent reports that the staging directory is not empty.
        let _ = std::fs::remove_file(place.staged_device());
        self.0.close(&place.handle).map_err(driver_error)
    }
}
