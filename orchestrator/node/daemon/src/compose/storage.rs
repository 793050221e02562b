//! Startup of the built-in volume drivers.

use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};

use podium_agent::{Agent, BuiltInDrivers, DataDisks, VolumeDriver};
use podium_disks::{Disks, Layout};
use podium_init::config::{MachineConfig, Storage};
use podium_node_storage::{
    AllotmentReconciler, LocalDriver, NfsDriver, NodeSettings, Reachability, RepairReporter,
    ReplicatedDriver, Replicator, SharedVolumes, VOLUMES_DIR,
};
use podium_replicated_volumes::{Identity, Timings};
use podium_types::kinds::podium::allotment::{LOCAL_DRIVER, NFS_DRIVER};
use podium_types::kinds::podium::replicated_volume::REPLICATED_DRIVER;

use super::NodeContext;

/// Creates the handle for this machine's disks without accessing them.
pub(super) fn open(config: &MachineConfig) -> Arc<Disks> {
    let given = config.machine.disks.iter().filter(|disk| disk.volumes);
    let mut disks = build_disks(given.map(|disk| disk.name.clone()).collect());
    if let Some(mib_per_second) = config.machine.rebuild_mib_per_second {
        disks = disks.with_rebuild_rate(mib_per_second);
    }
    Arc::new(if config.machine.witness { disks.without_volumes() } else { disks })
}

pub(super) fn list_data_disks(config: &MachineConfig) -> DataDisks {
    let names = config.machine.disks.iter().map(|disk| &disk.name);
    DataDisks(names.map(|name| Path::new(Storage::FOLDER).join(name)).collect())
}

/// `given` names the disks that take new volumes.
pub(crate) fn open_disks(given: Vec<String>) -> Arc<Disks> {
    Arc::new(build_disks(given))
}

fn build_disks(given: Vec<String>) -> Disks {
    podium_node_storage::open_disks(Layout {
        run: "/run/podium/mirrors".into(),
        state: VOLUMES_DIR.into(),
        others: Storage::FOLDER.into(),
        given,
        templates: podium_init::ext4::TEMPLATES.into(),
    })
}

impl NodeContext {
    /// Returns the drivers for the agent, and a closure that starts their background tasks once the agent exists.
    pub(super) fn build_volume_drivers(
        &self,
    ) -> (BuiltInDrivers, impl FnOnce(&Agent) + Send + use<>) {
        let disks = Arc::clone(&self.disks);
        let nfs = Arc::new(NfsDriver::new(Arc::clone(&self.state)));
        let repairs = RepairReporter {
            node: self.name.clone(),
            state: Arc::clone(&self.state),
            client: Arc::clone(&self.client),
            disks: Arc::clone(&disks),
            runtime: tokio::runtime::Handle::current(),
        };
        let local = Arc::new(LocalDriver { disks: Arc::clone(&disks), repairs: repairs.clone() });
        let settings = NodeSettings {
            name: self.name.clone(),
            address: self.ranges.node,
            factor: self.config.timings.factor.max(1),
        };
        let shared = Arc::new(SharedVolumes::new(settings, Arc::clone(&nfs)));
        let replicator = self.replicator(Arc::clone(&disks), repairs.clone(), Arc::clone(&shared));
        let replicator = Arc::new(replicator);
        let replicated = Arc::new(ReplicatedDriver(Arc::clone(&replicator)));
        let drivers = BuiltInDrivers::from([
            (LOCAL_DRIVER.into(), local as Arc<dyn VolumeDriver>),
            (NFS_DRIVER.into(), Arc::clone(&nfs) as Arc<dyn VolumeDriver>),
            (REPLICATED_DRIVER.into(), replicated as Arc<dyn VolumeDriver>),
        ]);
        let reconciler = Arc::new(AllotmentReconciler {
            node: self.name.clone(),
            state: Arc::clone(&self.state),
            client: Arc::clone(&self.client),
            disks,
            nfs: Arc::clone(&nfs),
        });
        (drivers, move |agent: &Agent| {
            podium_tasks::spawn(reconciler.run());
            podium_tasks::spawn(repairs.report_disk_repairs());
            podium_tasks::spawn(nfs.release_overdue(agent.clone()));
            replicator.agent.get_or_init(|| agent.clone());
            podium_tasks::spawn(Arc::clone(&replicator).compare_replicas());
            podium_tasks::spawn(replicator.run());
            podium_tasks::spawn(shared.run());
        })
    }

    fn replicator(
        &self,
        disks: Arc<Disks>,
        repairs: RepairReporter,
        shared_volumes: Arc<SharedVolumes>,
    ) -> Replicator {
        let address = self.ranges.node;
        Replicator {
            local_node: Identity {
                node: self.name.clone(),
                boot: self.machine_status.boot_id.clone(),
                address: address.to_string(),
            },
            address,
            timings: Timings::default().scaled(self.config.timings.factor.max(1)),
            state: Arc::clone(&self.state),
            reachability: Arc::new(Reachability::new(
                Arc::clone(&self.state),
                Arc::clone(&self.client),
                self.directory.clone(),
                Arc::clone(&self.heartbeats),
            )),
            client: Arc::clone(&self.client),
            disks,
            repairs,
            shared_volumes,
            agent: OnceLock::new(),
            tasks: Mutex::default(),
        }
    }
}
