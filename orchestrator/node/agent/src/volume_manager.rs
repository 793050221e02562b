//! Volumes that are not a pod's own: those of claims, of CSI drivers, and of NFS servers.
//!
//! ```text
//!   pod ── provide, release ──▶ Claims ── one task for each volume ──▶ keeper ── a thread for each call ──▶ VolumeDriver
//!                                 ▲                                      │
//!   claims, volumes, drivers ── notice                                   └──▶ the record; Node.status.volumesInUse
//! ```
//!
//! A pod only says what it wants, and waits for a while. What comes next for a volume is decided in [`state`] and done by its
//! [`reconciler`], which goes on whether or not anybody waits. Deliberately elsewhere: which node may open a volume, and making,
//! attaching and deleting it (the controllers, and the driver's own).
//!
//! # Invariants
//!
//! - A volume is staged only after a Node has been read that lists it both as in use and as attached. It stays listed as in use until
//!   it is unstaged.
//! - Nothing is listed, staged or published that is not on [`record`] before.
//! - A driver that does not answer holds one thread and the pods of that volume: no thread of the runtime, and no shutdown.
//! - A pod that runs keeps its volumes across a restart of this program without a word from the API or a driver.
//! - Without such volumes and drivers there is one idle task, which waits for a driver's socket.

pub(crate) mod bind_mount;
mod csi;
pub(crate) mod driver;
mod fence;
mod fs_group;
mod host_path;
mod reconciler;
mod record;
mod source;
mod state;
mod storage_api;
pub(crate) mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::{Pod, Volume};
use podium_types::time::InstantExt as _;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use crate::config::AgentConfig;
use crate::host::AgentEnv;
use crate::volumes::{PublishedVolume, PublishedVolumes};

use driver::VolumeDriver;
use reconciler::VolumeReconciler;
use record::{MountProgress, Record, Records, VolumeId};
use source::PodContext;
pub(crate) use state::BlockReason;
use state::{Step, VolumeState};
pub use storage_api::{StorageApi, StorageError};

/// How long a pod waits for what is under way before it says so. Its other commands wait as long.
const PATIENCE: Duration = Duration::from_secs(10);

/// Whether a pod's volume is one of these.
pub(crate) fn serves(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some()
        || volume.ephemeral.is_some()
        || volume.csi.is_some()
        || volume.nfs.is_some()
}

/// See the module.
pub(crate) struct VolumeManager {
    node: String,
    /// What drivers know as kubelet's folder.
    root: PathBuf,
    records: Records,
    env: AgentEnv,
    plugins: csi::Registry,
    table: Mutex<Table>,
    /// Turns whenever a volume has come further; true once the node goes down.
    progress: watch::Sender<bool>,
    /// Takes the uids of pods that are to ask again.
    nudges: mpsc::UnboundedSender<String>,
    runtime: Handle,
}

#[derive(Default)]
struct Table {
    volumes: BTreeMap<VolumeId, Entry>,
    /// By uid, the objects that a pod has looked at without finding its volumes.
    seekers: BTreeMap<String, BTreeSet<ObjectKey>>,
}

/// A volume that has a keeper.
struct Entry {
    standing: VolumeState,
    /// The objects that its keeper has looked at.
    looked_at: BTreeSet<ObjectKey>,
    wake: Arc<Notify>,
    gauge: Arc<usage::UsageCache>,
}

impl VolumeManager {
    pub(crate) fn new(
        config: &AgentConfig,
        env: AgentEnv,
        nudges: mpsc::UnboundedSender<String>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: config.node_name.clone(),
            root: config.kubelet_dir.clone(),
            records: Records::of(config),
            env,
            plugins: csi::Registry::default(),
            table: Mutex::default(),
            progress: watch::Sender::new(false),
            nudges,
            runtime: Handle::current(),
        })
    }

    /// Makes the folders that drivers expect, and lets them register from now on.
    pub(crate) fn open(self: &Arc<Self>) -> io::Result<()> {
        for folder in [csi::SOCKETS, "plugins", "pods"] {
            std::fs::create_dir_all(self.root.join(folder))?;
        }
        csi::watch(self)
    }

    /// Goes on with what is on record. Pods that are not `known` will never ask, and lose what they have.
    pub(crate) fn take_over(self: &Arc<Self>, known: impl Fn(&str) -> bool) {
        // Locked first, so that no volume is fenced between the reading of its record and its entry.
        let mut table = self.table();
        for (record, done) in self.records.scan() {
            let strangers: Vec<String> =
                record.users.keys().filter(|uid| !known(uid)).cloned().collect();
            let entry = self.entry(&mut table, record, done);
            strangers.iter().for_each(|uid| entry.standing.release(uid));
        }
    }

    /// Asks for all such volumes of a pod, and waits a while for them. To be repeated after an error.
    pub(crate) async fn provide(
        self: &Arc<Self>,
        pod: &Pod,
    ) -> Result<PublishedVolumes, BlockReason> {
        let asker = PodContext::of(pod);
        if asker.volumes.is_empty() {
            return Ok(PublishedVolumes::new());
        }
        let uid = &asker.pod.uid;
        let mut wanted: BTreeMap<VolumeId, (Record, Vec<Value>)> = BTreeMap::new();
        for volume in &asker.volumes {
            let record = self.locate(&asker, volume)?;
            wanted.entry(record.id.clone()).or_insert((record, Vec::new())).1.push(volume.clone());
        }
        {
            let mut table = self.table();
            table.seekers.remove(uid);
            for (record, volumes) in wanted.into_values() {
                let entry = self.entry(&mut table, record, MountProgress::default());
                entry.standing.want(PodContext { volumes, ..asker.clone() }, Instant::now());
                entry.wake.notify_one();
            }
        }
        self.wait(&Step::Publish(uid.clone())).await?;
        Ok(self.table().volumes.values().flat_map(|it| published(&it.standing, uid)).collect())
    }

    /// Takes all such volumes from a pod whose processes are dead, and waits a while for that. To be repeated after an error.
    pub(crate) async fn release(&self, uid: &str) -> Result<(), String> {
        {
            let mut table = self.table();
            table.seekers.remove(uid);
            for entry in table.volumes.values_mut() {
                entry.standing.release(uid);
                entry.wake.notify_one();
            }
        }
        self.wait(&Step::Unpublish(uid.to_owned())).await.map_err(BlockReason::into_message)
    }

    /// An object is new, changed or gone: whoever has looked at it looks again.
    pub(crate) fn notice(&self, key: &ObjectKey) {
        let mut table = self.table();
        for entry in table.volumes.values_mut().filter(|it| it.looked_at.contains(key)) {
            entry.standing.notice(Instant::now());
            entry.wake.notify_one();
        }
        for (uid, _) in table.seekers.iter().filter(|(_, keys)| keys.contains(key)) {
            self.nudge(uid);
        }
    }

    /// The node goes down: no pod waits any more.
    pub(crate) fn stop(&self) {
        self.progress.send_replace(true);
    }

    /// Which volume a pod means by one of its own: the one that it has, or the one that its objects say.
    fn locate(&self, asker: &PodContext, volume: &Value) -> Result<Record, BlockReason> {
        let (uid, name) = (&asker.pod.uid, source::name_of(volume));
        let has = |record: &&Record| {
            record.users.get(uid).is_some_and(|user| user.names.iter().any(|it| it == name))
        };
        let held = self.table().volumes.values().map(|it| &it.standing.record).find(has).cloned();
        if let Some(record) = held {
            return Ok(record);
        }
        let get = |key: &ObjectKey| {
            // Noted first, so that no change falls between the two.
            self.table().seekers.entry(uid.clone()).or_default().insert(key.clone());
            self.env.storage.view(key)
        };
        let found = source::find(&asker.pod, volume, &get);
        let found =
            found.map_err(|why| BlockReason::from(why).during("MountVolume.SetUp", name))?;
        Ok(found.record(&self.root))
    }

    /// The entry of a volume; one that has none gets it, and a keeper.
    fn entry<'a>(
        self: &Arc<Self>,
        table: &'a mut Table,
        record: Record,
        done: MountProgress,
    ) -> &'a mut Entry {
        table.volumes.entry(record.id.clone()).or_insert_with_key(|id| {
            let wake = Arc::new(Notify::new());
            tokio::spawn(
                VolumeReconciler::new(Arc::clone(self), id.clone()).run(Arc::clone(&wake)),
            );
            let looked_at = BTreeSet::from([storage_api::driver_key(&id.driver)]);
            Entry {
                standing: VolumeState::new(record, done),
                looked_at,
                wake,
                gauge: Arc::default(),
            }
        })
    }

    /// Waits until no volume needs this step any more, one has failed at it, or patience is over.
    async fn wait(&self, step: &Step) -> Result<(), BlockReason> {
        let obstacles = || -> Vec<BlockReason> {
            self.table().volumes.values().filter_map(|it| it.standing.obstacle(step)).collect()
        };
        let mut progress = self.progress.subscribe();
        let deadline = Instant::now().saturating_add(PATIENCE);
        loop {
            let is_over = *progress.borrow_and_update() || Instant::now() >= deadline;
            match obstacles().into_iter().max() {
                None => return Ok(()),
                Some(worst) if is_over || worst.is_failure() => return Err(worst),
                Some(_) => drop(tokio::time::timeout_at(deadline, progress.changed()).await),
            }
        }
    }

    /// The driver of this name, if it is part of the node or has registered.
    fn driver(&self, name: &str) -> Option<Arc<dyn VolumeDriver>> {
        let registered = || self.plugins.find(name).map(|it| it as Arc<dyn VolumeDriver>);
        self.built_in(name).or_else(registered)
    }

    fn built_in(&self, name: &str) -> Option<Arc<dyn VolumeDriver>> {
        if name == host_path::DRIVER {
            return Some(Arc::new(host_path::PathDriver));
        }
        self.env.drivers.get(name).cloned()
    }

    fn nudge(&self, uid: &str) {
        // Who listens ends with the program.
        let _ended = self.nudges.send(uid.to_owned());
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // No holder of the lock can leave it half changed.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A volume under each of the names that a pod has for it.
fn published(standing: &VolumeState, uid: &str) -> Vec<(String, PublishedVolume)> {
    let (Some(asker), Some(user)) = (standing.wanted.get(uid), standing.record.users.get(uid))
    else {
        return Vec::new();
    };
    let one = |volume: &Value| {
        let read_only = user.read_only || source::is_read_only(volume);
        let (path, block) = (user.target.clone(), standing.record.block);
        (
            source::name_of(volume).to_owned(),
            PublishedVolume { path, read_only, block, ..PublishedVolume::default() },
        )
    };
    asker.volumes.iter().map(one).collect()
}
