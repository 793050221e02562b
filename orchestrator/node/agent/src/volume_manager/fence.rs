//! Taking a volume from its pods at once, because another node may have it. None of this asks the API or waits for a pod.

use super::VolumeManager;
use super::bind_mount::unmount_all;
use super::driver::DriverError;
use super::record::{MountProgress, VolumeId};

impl VolumeManager {
    /// Calls `end` with the uid of each pod that has the volume, and then takes it from them: a container that starts later must ask
    /// for it anew, and never finds an empty folder in its place. Blocks.
    pub(crate) fn fence(
        &self,
        (driver, handle): (&str, &str),
        end: impl Fn(&str) -> Result<(), DriverError>,
    ) -> Result<(), DriverError> {
        let id = VolumeId { driver: driver.to_owned(), handle: handle.to_owned() };
        let recorded = || self.records.scan().into_iter().map(|it| it.0).find(|it| it.id == id);
        let known = self.table().volumes.get(&id).map(|it| it.standing.record.clone());
        // Until the node has heard of its pods, which one that is cut off never does, only the disk knows.
        let Some(record) = known.or_else(recorded) else { return Ok(()) };
        record.users.keys().try_for_each(|uid| end(uid))?;
        let mut table = self.table();
        if let Some(entry) = table.volumes.get_mut(&id) {
            record.users.keys().for_each(|uid| entry.standing.release(uid));
            entry.wake.notify_one();
            return Ok(());
        }
        self.records.write_done(&id, &MountProgress::default())?;
        record.users.values().try_for_each(|user| unmount_all(&user.target))
    }
}
