//! Local volume driver (`local.podium.dev`) for the node agent. It mounts existing volumes on the node and never
//! creates them.

use std::path::Path;
use std::sync::Arc;

use podium_agent::{
    DriverError, NodeVolume, VolumeDriver, VolumeLocation, bind_mount, unmount_all,
};
use podium_disks::Disks;
use podium_types::ObjectKey;
use podium_types::kind::resources;

use super::{RepairReporter, driver_error, ensure_module};

pub struct LocalDriver {
    pub disks: Arc<Disks>,
    pub repairs: RepairReporter,
}

impl VolumeDriver for LocalDriver {
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError> {
        ensure_module("loop")?;
        let location = &volume.location;
        if volume.block {
            let device = self.disks.attach(&location.handle).map_err(driver_error)?;
            return bind_mount(&device, &location.staged_device(), false);
        }
        let key = ObjectKey::new(resources::ALLOTMENTS, "", location.handle.as_str());
        let mount = || self.disks.mount(&location.handle, &volume.mount_options);
        let directory = self.repairs.mount(key, mount).map_err(driver_error)?;
        bind_mount(&directory, &location.staging, false)
    }

    /// No-op: a PersistentVolume's capacity is updated only after its storage (the Allotment) has been expanded,
    /// whether or not it is mounted.
    fn expand(&self, _: &NodeVolume, _: &Path) -> Result<(), DriverError> {
        Ok(())
    }

    fn unstage(&self, location: &VolumeLocation) -> Result<(), DriverError> {
        // Unmount the staging directory first: inside a filesystem mounted there, a pod controls the device path.
        unmount_all(&location.staging)?;
        unmount_all(&location.staged_device())?;
        // Only a block volume has this mount point. If it remains, the agent reports that the staging directory is not
        // empty.
        let _ = std::fs::remove_file(location.staged_device());
        self.disks.close(&location.handle).map_err(driver_error)
    }
}
