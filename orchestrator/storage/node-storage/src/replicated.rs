//! Replicated volume driver (`replicated.podium.dev`), with one reconcile task for each volume that has a replica on
//! this node.
//!
//! ```text
//! ReplicatedVolumes ──┐                      ┌──► the store
//! agent calls ────────┴──► task per volume ──┴──► thread per operation ──► disk operations, or pod kills via the agent
//! ```
//!
//! An idle volume costs one sleeping task, and its primary (the node that writes to it) checks twice a second whether
//! I/O is held, that is, queued because a replica has failed.
//!
//! All decisions are made in `podium_replicated_volumes`.

mod comparison;
mod failure_detector;
mod history;
mod kernel;
mod reconciler;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use futures::future::BoxFuture;
use podium_agent::{
    Agent, DriverError, NodeVolume, PublishRequest, VolumeDriver, VolumeLocation, bind_mount,
};
use podium_api::client::SharedClient;
use podium_disks::Disks;
use podium_replicated_volumes::{Identity, MountRequest, Timings};
use podium_std_ext::MutexExt as _;
use podium_store::StoreHandle;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_uplink::informer::{Informer, InformerEvent, objects};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::{RepairReporter, SharedVolumes, driver_error};
pub use failure_detector::Reachability;
pub use history::{mark_store_rolled_back, read_history};
use reconciler::{MountWaiter, Task, TaskMessage};

/// The state shared by all volume tasks.
pub struct Replicator {
    pub local_node: Identity,
    /// The parsed form of the address in `local_node`.
    pub address: Ipv4Addr,
    pub timings: Timings,
    pub state: Arc<dyn StoreHandle>,
    pub client: SharedClient,
    pub disks: Arc<Disks>,
    pub repairs: RepairReporter,
    pub reachability: Arc<Reachability>,
    pub shared_volumes: Arc<SharedVolumes>,
    /// The node agent. Set before any volume is reconciled.
    pub agent: OnceLock<Agent>,
    /// The channel to each volume's reconcile task, by volume handle.
    pub tasks: Mutex<BTreeMap<String, UnboundedSender<TaskMessage>>>,
}

/// The agent's volume driver for replicated volumes.
pub struct ReplicatedDriver(pub Arc<Replicator>);

impl Replicator {
    /// Watches the ReplicatedVolumes forever, and notifies the task of each changed volume that has a replica or a task
    /// on this node.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // Open volumes must not wait for cluster state: a partitioned node has none, but may have to kill pods.
            for handle in self.disks.open_mirrors() {
                self.notify(&handle, TaskMessage::Changed);
            }
            let prefix = ObjectKey::prefix(&resources::REPLICATED_VOLUMES, None);
            let mut informer = Informer::new(Arc::clone(&self.state), prefix);
            loop {
                let event = informer.next().await;
                let is_complete = matches!(event, InformerEvent::All(_));
                if is_complete {
                    self.tasks().values().for_each(|task| drop(task.send(TaskMessage::Changed)));
                }
                let volumes = objects::<ReplicatedVolume>(&event);
                let exports = volumes.iter().map(|((_, handle), volume)| {
                    (handle.as_str(), volume.as_ref().and_then(|it| it.spec.export.as_ref()))
                });
                self.shared_volumes.observe(exports, is_complete);
                for ((_, handle), volume) in volumes {
                    let is_here = volume
                        .is_some_and(|volume| volume.spec.copy_on(&self.local_node.node).is_some());
                    if is_here || self.tasks().contains_key(&handle) {
                        self.notify(&handle, TaskMessage::Changed);
                    }
                }
            }
        })
    }

    /// Sends a message to a volume's task, starting the task if necessary.
    fn notify(self: &Arc<Self>, handle: &str, message: TaskMessage) {
        let mut tasks = self.tasks();
        let task = tasks.entry(handle.to_owned()).or_insert_with(|| {
            let (task, messages) = unbounded_channel();
            podium_tasks::spawn(Task::new(Arc::clone(self), handle).run(messages));
            task
        });
        // The send cannot fail: a task removes itself from the map before it exits.
        drop(task.send(message));
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<String, UnboundedSender<TaskMessage>>> {
        // Lock poisoning is harmless: no holder can leave the map inconsistent.
        self.tasks.lock_unpoisoned()
    }
}

impl ReplicatedDriver {
    /// Blocks until the request completes or times out. For a mount, returns the path to expose to pods.
    fn request(&self, request: MountRequest, volume: &NodeVolume) -> Result<PathBuf, DriverError> {
        let (reply, replies) = std::sync::mpsc::channel();
        let waiter =
            MountWaiter { block: volume.block, options: volume.mount_options.clone(), reply };
        self.0.notify(&volume.location.handle, TaskMessage::Request(request, waiter));
        replies.recv().map_err(|_| {
            DriverError::new("the volume's reconciler dropped the request".to_owned())
        })?
    }
}

impl VolumeDriver for ReplicatedDriver {
    /// Takes the volume over from its current primary node. Nothing is mounted at the staging path, because such a
    /// mount would keep the volume from being closed after it is fenced. A shared volume is mounted there over NFS
    /// instead, even on its primary.
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError> {
        self.0.disks.mirror(&volume.location.handle).map_err(driver_error)?;
        if self.0.shared_volumes.is_shared(volume) {
            return self.0.shared_volumes.mount(volume);
        }
        self.request(MountRequest::Mount, volume).map(drop)
    }

    /// Requests the mount again, since the volume may have been fenced after staging. The agent has just rechecked that
    /// this node may use it.
    fn publish(&self, volume: &NodeVolume, request: &PublishRequest) -> Result<(), DriverError> {
        self.0.disks.mirror(&volume.location.handle).map_err(driver_error)?;
        let source = if SharedVolumes::is_client(&volume.location.handle) {
            self.0.shared_volumes.mount(volume)?;
            volume.location.staging.clone()
        } else {
            self.request(MountRequest::Mount, volume)?
        };
        bind_mount(&source, &request.target, request.read_only)
    }

    /// No-op: a PersistentVolume's capacity is updated only after the ReplicatedVolume has been expanded, whether or
    /// not the volume is open.
    fn expand(&self, _: &NodeVolume, _: &Path) -> Result<(), DriverError> {
        Ok(())
    }

    /// Releases the volume. It may stay open on this node for a while to resync replicas, which does not keep another
    /// node from taking it over.
    fn unstage(&self, location: &VolumeLocation) -> Result<(), DriverError> {
        if self.0.disks.mirror(&location.handle).is_err() {
            // No volume was ever opened under this handle.
            return Ok(());
        }
        if SharedVolumes::is_client(&location.handle) {
            return self.0.shared_volumes.unmount(location);
        }
        let volume = NodeVolume { location: location.clone(), ..NodeVolume::default() };
        self.request(MountRequest::Unmount, &volume).map(drop)
    }
}
