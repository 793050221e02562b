//! Volume fencing: immediately cuts a node's pods off from a volume because another node may have taken it over. It
//! never calls the API or waits for a pod.

use super::VolumeManager;
use super::bind_mount::unmount_all;
use super::driver::DriverError;
use super::record::{MountProgress, VolumeId};

impl VolumeManager {
    /// Revokes a volume from its pods (fencing): calls `stop_pod` with the UID of each pod that uses it, then releases
    /// it. A container that starts later must request the volume again, and never sees an empty directory instead.
    /// Blocks.
    pub(crate) fn fence(
        &self,
        driver: &str,
        handle: &str,
        stop_pod: impl Fn(&str) -> Result<(), DriverError>,
    ) -> Result<(), DriverError> {
        let id = VolumeId { driver: driver.to_owned(), handle: handle.to_owned() };
        let in_memory =
            self.table().volumes.get(&id).map(|entry| entry.volume_state.record.clone());
        // Only the on-disk record exists until the first pod list arrives, which never happens on a partitioned node.
        let record = if in_memory.is_some() { in_memory } else { self.records.find(&id)? };
        let Some(record) = record else { return Ok(()) };
        record.users.keys().try_for_each(|uid| stop_pod(uid))?;
        let mut table = self.table();
        if let Some(entry) = table.volumes.get_mut(&id) {
            record.users.keys().for_each(|uid| entry.volume_state.release(uid));
            entry.wake.notify_one();
            return Ok(());
        }
        // The volume has no reconciler, so unmount it here.
        self.records.write_progress(&id, &MountProgress::default())?;
        record.users.values().try_for_each(|user| unmount_all(&user.target))
    }
}
