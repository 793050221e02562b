//! Volume manager for PVC, CSI and NFS volumes (the counterpart of the kubelet's volume manager).
//!
//! ```text
//!   pod ── provide, release ──▶ VolumeManager ── task per volume ──▶ reconciler ── thread per call ──▶ VolumeDriver
//!                                 ▲                                      │
//!   PVC, PV and driver changes ───┘                                      └──▶ on-disk record; Node.status.volumesInUse
//! ```
//!
//! A pod only registers its desired volumes and waits for a limited time. [`state`] selects each volume's next step,
//! and its [`reconciler`] executes it whether or not a pod is waiting. The controllers and the driver's own controller
//! decide which node may open a volume, and provision, attach and delete it.
//!
//! # Invariants
//!
//! - A volume is staged only after reading a Node that lists it as both in use and attached. It stays listed as in use
//!   until it is unstaged. An entry without a volume is [removed](stale_entries).
//! - A volume is written to its [`record`] before it is listed, staged or published.
//! - A pod starts only after a pending expansion of its volumes has finished, or the driver has ruled it out.
//! - An unresponsive driver blocks one thread and that volume's pods, but never an async runtime thread. It delays a
//!   [shutdown](crate::shutdown) by a limited time.
//! - A running pod keeps its volumes across a process restart without contacting the API or a driver.

pub(crate) mod bind_mount;
mod csi;
pub(crate) mod driver;
mod fence;
mod fs_group;
mod host_path;
mod reconciler;
mod record;
mod resize_status;
mod source;
mod stale_entries;
mod state;
mod storage_api;
pub(crate) mod usage;
mod vol_data;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use podium_std_ext::MutexExt as _;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::{Pod, Volume};
use podium_types::time::InstantExt as _;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use crate::config::AgentConfig;
use crate::data_disks::DataDisks;
use crate::host::AgentEnv;
use crate::volumes::{PublishedVolume, PublishedVolumes};

pub(crate) use csi::CsiRegistrationError;
use driver::VolumeDriver;
use reconciler::VolumeReconciler;
use record::{MountProgress, Record, Records, VolumeId};
use source::PodContext;
pub(crate) use state::BlockReason;
use state::{Step, VolumeState};
pub use storage_api::{StorageApi, StorageError};

/// Time that a pod waits for a pending volume operation before the delay is reported. The pod's other commands are
/// blocked meanwhile.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the volume manager handles this pod volume.
pub(crate) fn serves(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some()
        || volume.ephemeral.is_some()
        || volume.csi.is_some()
        || volume.nfs.is_some()
}

pub(crate) struct VolumeManager {
    node: String,
    /// The kubelet root directory that drivers expect.
    root: PathBuf,
    data_disks: DataDisks,
    records: Records,
    env: AgentEnv,
    plugins: csi::Registry,
    table: Mutex<Table>,
    /// Signalled whenever a volume makes progress. The value is true once the node is shutting down.
    progress: watch::Sender<bool>,
    /// Channel for the UIDs of pods that should retry their volume setup.
    retries: mpsc::UnboundedSender<String>,
    node_changed: Notify,
    runtime: Handle,
}

#[derive(Default)]
struct Table {
    volumes: BTreeMap<VolumeId, Entry>,
    /// For each pod UID, the objects that were read during a failed volume lookup. A change to one of them triggers a
    /// retry.
    pending_lookups: BTreeMap<String, BTreeSet<ObjectKey>>,
    /// The names that are being removed from the Node's `volumesInUse` because they belonged to no volume.
    stale_entries: BTreeSet<String>,
}

/// A volume with a running reconciler.
struct Entry {
    volume_state: VolumeState,
    /// The objects that the reconciler has read.
    dependencies: BTreeSet<ObjectKey>,
    wake: Arc<Notify>,
    usage_cache: Arc<usage::UsageCache>,
}

/// A volume that a pod needs.
struct DesiredVolume {
    record: Record,
    /// The entries of the pod's `spec.volumes` that refer to it.
    volumes: Vec<Value>,
}

impl VolumeManager {
    pub(crate) fn new(
        config: &AgentConfig,
        env: AgentEnv,
        retries: mpsc::UnboundedSender<String>,
    ) -> Arc<Self> {
        Arc::new(Self {
            data_disks: config.data_disks.clone(),
            node: config.node_name.clone(),
            root: config.kubelet_dir.clone(),
            records: Records::new(config),
            env,
            plugins: csi::Registry::default(),
            table: Mutex::default(),
            progress: watch::Sender::new(false),
            retries,
            node_changed: Notify::new(),
            runtime: Handle::current(),
        })
    }

    /// Resumes from the on-disk records, and releases the volumes of pods that are not known.
    pub(crate) fn recover(self: &Arc<Self>, is_known: impl Fn(&str) -> bool) {
        // Lock first, so that no volume is fenced between reading its record and creating its entry.
        let mut table = self.table();
        let scan = self.records.scan();
        for (record, progress) in scan.records {
            let orphans: Vec<String> =
                record.users.keys().filter(|uid| !is_known(uid)).cloned().collect();
            let entry = self.entry(&mut table, record, progress);
            orphans.iter().for_each(|uid| entry.volume_state.release(uid));
        }
        // The volume of an unreadable record may still be staged.
        if scan.is_complete {
            podium_tasks::spawn(Arc::clone(self).remove_stale_entries());
        }
    }

    /// Requests all managed volumes of a pod and waits for them with a timeout. The caller retries on error.
    pub(crate) async fn provide(
        self: &Arc<Self>,
        pod: &Pod,
    ) -> Result<PublishedVolumes, BlockReason> {
        let requester = PodContext::new(pod);
        if requester.volumes.is_empty() {
            return Ok(PublishedVolumes::new());
        }
        let uid = &requester.pod.uid;
        let mut desired: BTreeMap<VolumeId, DesiredVolume> = BTreeMap::new();
        for volume in &requester.volumes {
            let record = self.locate(&requester, volume)?;
            let entry = desired
                .entry(record.id.clone())
                .or_insert(DesiredVolume { record, volumes: Vec::new() });
            entry.volumes.push(volume.clone());
        }
        {
            let mut table = self.table();
            table.pending_lookups.remove(uid);
            for DesiredVolume { record, volumes } in desired.into_values() {
                let entry = self.entry(&mut table, record, MountProgress::default());
                entry
                    .volume_state
                    .add_requester(PodContext { volumes, ..requester.clone() }, Instant::now());
                entry.wake.notify_one();
            }
        }
        self.wait(&Step::Publish(uid.clone())).await?;
        Ok(self
            .table()
            .volumes
            .values()
            .flat_map(|entry| list_published(&entry.volume_state, uid))
            .collect())
    }

    /// Releases all managed volumes of a pod whose processes have exited, and waits with a timeout. The caller retries
    /// on error.
    pub(crate) async fn release(&self, uid: &str) -> Result<(), BlockReason> {
        {
            let mut table = self.table();
            table.pending_lookups.remove(uid);
            for entry in table.volumes.values_mut() {
                entry.volume_state.release(uid);
                entry.wake.notify_one();
            }
        }
        self.wait(&Step::Unpublish(uid.to_owned())).await
    }

    pub(crate) fn handle_change(&self, key: &ObjectKey) {
        if *key == storage_api::node_key(&self.node) {
            self.node_changed.notify_one();
        }
        self.wake_readers(key);
    }

    /// Wakes the reconcilers and pods that have read an object.
    fn wake_readers(&self, key: &ObjectKey) {
        let mut table = self.table();
        for entry in table.volumes.values_mut().filter(|entry| entry.dependencies.contains(key)) {
            entry.volume_state.dependency_changed(Instant::now());
            entry.wake.notify_one();
        }
        for (uid, _) in table.pending_lookups.iter().filter(|(_, keys)| keys.contains(key)) {
            self.request_retry(uid);
        }
    }

    /// Stops all pods from waiting for their volumes, because the node is shutting down.
    pub(crate) fn stop(&self) {
        self.progress.send_replace(true);
    }

    /// Returns the UIDs of the pods that use a persistent volume of a CSI driver.
    pub(crate) fn list_csi_users(&self) -> BTreeSet<String> {
        let table = self.table();
        let records = table.volumes.values().map(|entry| &entry.volume_state.record);
        let of_csi = records.filter(|record| self.is_persistent_csi(record));
        of_csi.flat_map(|record| record.users.keys().cloned()).collect()
    }

    /// Unpublishes and unstages the persistent CSI volumes of pods that have stopped for node shutdown, and waits for
    /// that without a timeout. The pods request them again in the next boot.
    pub(crate) async fn unmount_csi_volumes(&self, uids: &BTreeSet<String>) {
        let mut progress = self.progress.subscribe();
        for entry in self.table().volumes.values_mut() {
            if self.is_persistent_csi(&entry.volume_state.record) {
                uids.iter().for_each(|uid| entry.volume_state.release(uid));
                entry.wake.notify_one();
            }
        }
        let is_pending = |entry: &Entry| {
            let record = &entry.volume_state.record;
            let is_published = record.users.keys().any(|uid| uids.contains(uid));
            let awaits_unstaging = record.staged && entry.volume_state.is_unused();
            self.is_persistent_csi(record) && (is_published || awaits_unstaging)
        };
        while self.table().volumes.values().any(is_pending) {
            // `self` owns the sender.
            let _never_closed = progress.changed().await;
        }
    }

    /// An inline volume has no staging path. Unpublishing it would delete its data.
    fn is_persistent_csi(&self, record: &Record) -> bool {
        record.staging.is_some() && self.built_in(&record.id.driver).is_none()
    }

    /// Resolves a volume in a pod spec to its record: the one that the pod already uses, or else a new one built from
    /// the API objects.
    fn locate(&self, requester: &PodContext, volume: &Value) -> Result<Record, BlockReason> {
        let (uid, name) = (&requester.pod.uid, source::name_of(volume));
        let is_used_by_pod = |record: &&Record| {
            record
                .users
                .get(uid)
                .is_some_and(|user| user.names.iter().any(|recorded| recorded == name))
        };
        let in_use = self
            .table()
            .volumes
            .values()
            .map(|entry| &entry.volume_state.record)
            .find(is_used_by_pod)
            .cloned();
        if let Some(record) = in_use {
            return Ok(record);
        }
        let watch_and_get = |key: &ObjectKey| {
            // Register before reading, so that no change is missed.
            self.table().pending_lookups.entry(uid.clone()).or_default().insert(key.clone());
            self.env.storage.view(key)
        };
        let source = source::find(&requester.pod, volume, &watch_and_get);
        let source = source
            .map_err(|error| BlockReason::from_error(error).during("MountVolume.SetUp", name))?;
        Ok(source.record(&self.root))
    }

    /// Returns a volume's entry. Creates the entry and its reconciler if needed.
    fn entry<'a>(
        self: &Arc<Self>,
        table: &'a mut Table,
        record: Record,
        done: MountProgress,
    ) -> &'a mut Entry {
        table.volumes.entry(record.id.clone()).or_insert_with_key(|id| {
            let wake = Arc::new(Notify::new());
            let reconcile =
                VolumeReconciler::new(Arc::clone(self), id.clone()).run(Arc::clone(&wake));
            let progress = self.progress.clone();
            podium_tasks::spawn(async move {
                reconcile.await;
                // A shutdown waits for the volume's teardown.
                progress.send_modify(|_| {});
            });
            let dependencies = BTreeSet::from([storage_api::driver_key(&id.driver)]);
            Entry {
                volume_state: VolumeState::new(record, done),
                dependencies,
                wake,
                usage_cache: Arc::default(),
            }
        })
    }

    /// Waits until this operation is complete for all volumes, fails, or times out.
    async fn wait(&self, step: &Step) -> Result<(), BlockReason> {
        let block_reasons = || -> Vec<BlockReason> {
            self.table()
                .volumes
                .values()
                .filter_map(|entry| entry.volume_state.block_reason(step))
                .collect()
        };
        let mut progress = self.progress.subscribe();
        let deadline = Instant::now().saturating_add(WAIT_TIMEOUT);
        loop {
            let must_stop_waiting = *progress.borrow_and_update() || Instant::now() >= deadline;
            match block_reasons().into_iter().max() {
                None => return Ok(()),
                Some(worst) if must_stop_waiting || worst.is_failure() => return Err(worst),
                Some(_) => drop(tokio::time::timeout_at(deadline, progress.changed()).await),
            }
        }
    }

    /// Looks up a built-in or registered driver by name.
    fn driver(&self, name: &str) -> Option<Arc<dyn VolumeDriver>> {
        let registered = || self.plugins.find(name).map(|plugin| plugin as Arc<dyn VolumeDriver>);
        self.built_in(name).or_else(registered)
    }

    fn built_in(&self, name: &str) -> Option<Arc<dyn VolumeDriver>> {
        if name == host_path::DRIVER {
            return Some(Arc::new(host_path::PathDriver(self.data_disks.clone())));
        }
        self.env.drivers.get(name).cloned()
    }

    fn request_retry(&self, uid: &str) {
        // The receiver is only dropped when the process exits.
        let _ended = self.retries.send(uid.to_owned());
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // Poisoning is harmless: no lock holder leaves partial updates.
        self.table.lock_unpoisoned()
    }
}

/// Returns a pod's published volume, once for each name under which the pod spec refers to it.
fn list_published(volume_state: &VolumeState, uid: &str) -> Vec<(String, PublishedVolume)> {
    let (Some(requester), Some(user)) =
        (volume_state.requesters.get(uid), volume_state.record.users.get(uid))
    else {
        return Vec::new();
    };
    let to_published = |volume: &Value| {
        let read_only = user.read_only || source::is_read_only(volume);
        let (path, block) = (user.target.clone(), volume_state.record.block);
        (
            source::name_of(volume).to_owned(),
            PublishedVolume { path, read_only, block, ..PublishedVolume::default() },
        )
    };
    requester.volumes.iter().map(to_published).collect()
}
