//! Volume fencing: immediately cuts a node's pods off from a volume because another node may have taken it over. It never calls the API or
//! waits for a pod.

use super::VolumeManager;
use super::bind_mount::unmount_all;
use super::driver::DriverError;
use super::record::{MountProgress, VolumeId};

impl VolumeManager {
    /// Calls `end` with the UID of each pod that uses the volume, then releases it from them. A container that starts later must request
    /// the volume again, and never sees an empty directory instead. Blocks.
    pub(crate) fn fence(
        &self,
        (driver, handle): (&str, &str),
        end: impl Fn(&str) -> Result<(), DriverError>,
    ) -> Result<(), DriverError> {
        let id = VolumeId { driver: driver.to_owned(), handle: handle.to_owned() };
        let recorded = || self.records.scan().into_iter().map(|it| it.0).find(|it| it.id == id);
        let known = self.table().volumes.get(&id).map(|it| it.volume_state.record.clone());
        // Only the on-disk record exists until the first pod list arrives, which never happens on a partitioned node.
        let Some(record) = known.or_else(recorded) else { return Ok(()) };
        record.users.keys().try_for_each(|uid| end(uid))?;
        let mut table = self.table();
        if let Some(entry) = table.volumes.get_mut(&id) {
            record.users.keys().for_each(|uid| entry.volume_state.release(uid));
            entry.wake.notify_one();
            return Ok(());
        }
        self.records.write_progress(&id, &MountProgress::default())?;
        record.users.values().try_for_each(|user| unmount_all(&user.target))
    }
}
