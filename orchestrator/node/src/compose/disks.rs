//! The drivers of volumes that are part of the node.

use std::sync::Arc;

use podium_agent::{Agent, BuiltInDrivers, VolumeDriver};
use podium_disks::{Disks, Layout};
use podium_init::config::Storage;
use podium_types::kinds::podium::allotment::{LOCAL_DRIVER, NFS_DRIVER};

use super::Parts;
use crate::disks::{FOLDER, Keeper, LocalDriver, NfsDriver};

impl Parts {
    /// Gives the drivers for the agent, and what starts their own work once there is one.
    pub(super) fn disks(&self) -> (BuiltInDrivers, impl FnOnce(&Agent) + Send + use<>) {
        let given = self.config.machine.disks.iter().filter(|disk| disk.volumes);
        let disks = Arc::new(Disks::new(Layout {
            state: FOLDER.into(),
            others: Storage::FOLDER.into(),
            given: given.map(|disk| disk.name.clone()).collect(),
            templates: podium_init::ext4::TEMPLATES.into(),
        }));
        let nfs = Arc::new(NfsDriver::new(Arc::clone(&self.state)));
        let drivers = BuiltInDrivers::from([
            (
                LOCAL_DRIVER.into(),
                Arc::new(LocalDriver(Arc::clone(&disks))) as Arc<dyn VolumeDriver>,
            ),
            (NFS_DRIVER.into(), Arc::clone(&nfs) as Arc<dyn VolumeDriver>),
        ]);
        let keeper = Arc::new(Keeper {
            node: self.name.clone(),
            state: Arc::clone(&self.state),
            client: Arc::clone(&self.client),
            disks,
            nfs: Arc::clone(&nfs),
        });
        (drivers, move |agent: &Agent| {
            tokio::spawn(keeper.run());
            tokio::spawn(nfs.release_overdue(agent.clone()));
        })
    }
}
