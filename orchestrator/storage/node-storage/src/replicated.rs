//! The driver `replicated.podium.dev`, and the node's loop for each volume that it has a copy of.
//!
//! ```text
//!   ReplicatedVolumes ──┐                    ┌──► the store
//!                       ├──► one task each ──┼──► a thread for each piece of work ──► podium_disks::mirror
//!   the agent's calls ──┘    around a Keeper └──► the agent, to kill pods
//! ```
//!
//! At rest a volume is a sleeping task; its writer looks at the gates twice a second. Without volumes there is one watch.
//!
//! Deliberately elsewhere: every decision (`podium_replicated_volumes`).

mod failure_detector;
mod kernel;
mod reconciler;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use futures::future::BoxFuture;
use podium_agent::{
    Agent, DriverError, NodeVolume, PublishRequest, VolumeDriver, VolumeLocation, bind_mount,
};
use podium_api::client::SharedClient;
use podium_disks::Disks;
use podium_replicated_volumes::{Identity, MountRequest, Timings};
use podium_store::StoreHandle;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_uplink::informer::{Informer, InformerEvent, objects};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::told;
pub use failure_detector::Reachability;
use reconciler::{MountWaiter, Task, TaskMessage};

/// What the loops of all volumes share.
pub struct Replicator {
    pub own: Identity,
    /// The same as in `own`.
    pub address: Ipv4Addr,
    pub timings: Timings,
    pub state: Arc<dyn StoreHandle>,
    pub client: SharedClient,
    pub disks: Arc<Disks>,
    pub absence: Arc<Reachability>,
    /// It is there before any volume is looked at.
    pub agent: OnceLock<Agent>,
    /// By the volume's handle.
    pub tasks: Mutex<BTreeMap<String, UnboundedSender<TaskMessage>>>,
}

/// The driver, as the agent sees it.
pub struct ReplicatedDriver(pub Arc<Replicator>);

impl Replicator {
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // These do not wait for the state: a node that is cut off has none, and has pods to kill.
            for handle in self.disks.open_mirrors() {
                self.tell(&handle, TaskMessage::Changed);
            }
            let prefix = ObjectKey::prefix(&resources::REPLICATED_VOLUMES, None);
            let mut follower = Informer::new(Arc::clone(&self.state), prefix);
            loop {
                let news = follower.next().await;
                if matches!(news, InformerEvent::All(_)) {
                    self.tasks().values().for_each(|task| drop(task.send(TaskMessage::Changed)));
                }
                for ((_, handle), volume) in objects::<ReplicatedVolume>(&news) {
                    let is_here =
                        volume.is_some_and(|it| it.spec.copy_on(&self.own.node).is_some());
                    if is_here || self.tasks().contains_key(&handle) {
                        self.tell(&handle, TaskMessage::Changed);
                    }
                }
            }
        })
    }

    /// Tells the task of a volume; one that has none gets it.
    fn tell(self: &Arc<Self>, handle: &str, word: TaskMessage) {
        let mut tasks = self.tasks();
        let task = tasks.entry(handle.to_owned()).or_insert_with(|| {
            let (task, words) = unbounded_channel();
            tokio::spawn(Task::new(Arc::clone(self), handle).run(words));
            task
        });
        // A task takes itself out of the table before it ends.
        drop(task.send(word));
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<String, UnboundedSender<TaskMessage>>> {
        // No holder of the lock can leave it half changed.
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ReplicatedDriver {
    /// Blocks until the wish has its answer, or the task's patience is over. Gives what pods are to see, if it was for that.
    fn wish(&self, wish: MountRequest, volume: &NodeVolume) -> Result<PathBuf, DriverError> {
        let (answer, answered) = std::sync::mpsc::channel();
        let (block, options) = (volume.block, volume.mount_options.clone());
        self.0.tell(
            &volume.place.handle,
            TaskMessage::Wish(wish, MountWaiter { block, options, answer }),
        );
        answered.recv().map_err(|_| DriverError("nobody looks after the volume".to_owned()))?
    }
}

impl VolumeDriver for ReplicatedDriver {
    /// Takes the volume from whoever has it. Nothing is put at the staging place: it would keep a volume that was fenced from being closed.
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError> {
        self.0.disks.mirror(&volume.place.handle).map_err(told)?;
        self.wish(MountRequest::Mount, volume).map(drop)
    }

    /// It may have been fenced since it was staged. The agent has just seen again that this node may have it.
    fn publish(&self, volume: &NodeVolume, to: &PublishRequest) -> Result<(), DriverError> {
        bind_mount(&self.wish(MountRequest::Mount, volume)?, &to.target, to.read_only)
    }

    /// A PersistentVolume gets its capacity when the record has it, open or not, so nothing is left to do.
    fn grow(&self, _: &NodeVolume, _: &Path) -> Result<(), DriverError> {
        Ok(())
    }

    /// It may stay open for a while, to bring copies up to date; that keeps nobody from taking it.
    fn unstage(&self, place: &VolumeLocation) -> Result<(), DriverError> {
        if self.0.disks.mirror(&place.handle).is_err() {
            // Nothing was ever opened under such a name.
            return Ok(());
        }
        let volume = NodeVolume { place: place.clone(), ..NodeVolume::default() };
        self.wish(MountRequest::Unmount, &volume).map(drop)
    }
}
