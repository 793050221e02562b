//! The node side of volume provisioning: creates, expands and erases this node's volumes concurrently, and reports
//! their status. Each volume is requested by an Allotment, the Podium object that assigns storage to a volume of a
//! built-in driver.
//!
//! The local cache only triggers work. Every action is based on a fresh read of the Allotment from the control plane,
//! and a missing Allotment never causes an action.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use podium_agent::DriverError;
use podium_api::client::SharedClient;
use podium_controllers::volumes::volume_drivers::node_task::{self, Task};
use podium_disks::{DiskError, Disks, FileSpec};
use podium_node_common::quarantine;
use podium_store::StoreHandle;
use podium_tasks::spawn_blocking;
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::{
    Allotment, AllotmentServer, AllotmentStatus, REMOTE_PREFIX,
};
use podium_types::kinds::podium::replicated_volume::{
    ReplicatedVolume, SOURCE_PREFIX, SnapshotPhase,
};
use podium_types::time::{InstantExt as _, print_time};
use podium_types::{Machine, ObjectKey, Step};
use podium_uplink::informer::{Id, Informer, with_deletions};
use serde_json::json;
use tokio::time::Instant;

use super::{NfsDriver, capacity, driver_error};

/// Resync interval while this node has Allotments (storage requests). A resync retries failures and checks that the
/// volume files exist.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
/// Resync interval while this node has no Allotments (storage requests). A resync then only measures capacity.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Retry interval until capacity is first reported. No PVC is placed on this node before that.
const STARTUP_RETRY: Duration = Duration::from_secs(1);
/// Concurrency limit per work class; each operation uses a thread. Clones and NFS operations can be slow, so they have
/// their own slots and do not delay empty volumes.
const CONCURRENCY: usize = 4;

/// Creates, expands and erases volumes as requested by the Allotments (storage requests) that are assigned to this
/// node.
pub struct AllotmentReconciler {
    pub node: String,
    pub state: Arc<dyn StoreHandle>,
    pub client: SharedClient,
    pub disks: Arc<Disks>,
    pub nfs: Arc<NfsDriver>,
}

/// The class of a storage operation, according to what could block its thread for a long time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WorkClass {
    /// Local, and quick.
    Plain,
    /// Copies a source volume.
    Copy,
    /// Waits for an NFS server.
    Server,
}

impl WorkClass {
    fn of(allotment: &Allotment) -> Self {
        let spec = &allotment.spec;
        if !spec.is_on_node() {
            Self::Server
        } else if spec.source.is_empty() || spec.erase || allotment.status.was_created() {
            Self::Plain
        } else {
            Self::Copy
        }
    }
}

/// The result of a periodic resync.
struct Resync {
    /// The Allotments that need work.
    unsettled: Vec<Id>,
    is_capacity_reported: bool,
}

impl AllotmentReconciler {
    /// Reconciles this node's Allotments (local volume allocations) forever, when they change and in periodic resyncs.
    /// Each has at most one reconcile running, and each `WorkClass` at most `CONCURRENCY`.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let prefix = ObjectKey::prefix(&resources::ALLOTMENTS, None);
            let mut informer = Informer::new(Arc::clone(&self.state), prefix);
            let mut assigned: BTreeMap<Id, Allotment> = BTreeMap::new();
            let mut due = BTreeSet::<Id>::new();
            let mut running = BTreeMap::<Id, WorkClass>::new();
            let mut work = FuturesUnordered::new();
            let mut resyncs = FuturesUnordered::new();
            let mut next_resync = Instant::now();
            loop {
                tokio::select! {
                    event = informer.next() => {
                        for (id, allotment) in with_deletions::<Allotment>(&event, assigned.keys()) {
                            let previous = assigned.remove(&id);
                            let current = allotment.filter(|allotment| allotment.spec.node_name == self.node);
                            let Some(current) = current else { continue };
                            if previous.is_none_or(|previous| needs_reconcile(&previous, &current)) {
                                due.insert(id.clone());
                            }
                            assigned.insert(id, current);
                            next_resync = next_resync.min(Instant::now().saturating_add(RESYNC_INTERVAL));
                        }
                    }
                    () = tokio::time::sleep_until(next_resync), if resyncs.is_empty() => {
                        resyncs.push(Arc::clone(&self).resync(assigned.clone()));
                    }
                    Some(Resync { unsettled, is_capacity_reported }) = resyncs.next() => {
                        due.extend(unsettled);
                        let interval = if assigned.is_empty() { IDLE_INTERVAL } else { RESYNC_INTERVAL };
                        let delay = if is_capacity_reported { interval } else { STARTUP_RETRY };
                        next_resync = Instant::now().saturating_add(delay);
                    }
                    Some(id) = work.next() => drop(running.remove(&id)),
                }
                // Start the due reconciles that may run now. The others stay due.
                due.retain(|id| {
                    let Some(class) = assigned.get(id).map(WorkClass::of) else { return false };
                    let is_full =
                        running.values().filter(|other| **other == class).count() >= CONCURRENCY;
                    if is_full || running.contains_key(id) {
                        return true;
                    }
                    running.insert(id.clone(), class);
                    work.push(Arc::clone(&self).reconcile_logged(id.clone()));
                    false
                });
            }
        })
    }

    /// Checks this node's Allotments (storage requests) and reports its capacity.
    async fn resync(self: Arc<Self>, assigned: BTreeMap<Id, Allotment>) -> Resync {
        let reconciler = Arc::clone(&self);
        let unsettled = spawn_blocking(move || {
            reconciler.maintain_disks();
            let unsettled =
                assigned.into_iter().filter(|(_, allotment)| reconciler.task(allotment).is_some());
            unsettled.map(|(id, _)| id).collect()
        });
        // After a panic, the next resync finds the Allotments.
        let unsettled = unsettled.await.unwrap_or_default();
        Resync { unsettled, is_capacity_reported: self.report_capacity().await.is_ok() }
    }

    /// Restores reserved space and drops the leftovers of restores and snapshots. Blocks.
    fn maintain_disks(&self) {
        if let Err(error) = self.disks.reallocate_holes() {
            tracing::warn!(
                "cannot restore a volume's reserved disk space: {}",
                driver_error(error)
            );
        }
        if let Err(error) = self.disks.remove_abandoned_imports() {
            tracing::warn!(
                "cannot remove the file of an abandoned restore: {}",
                driver_error(error)
            );
        }
        // An Allotment can be erased while its source is being captured.
        let view = self.state.local();
        self.disks.retain_begun_snapshots(|name| {
            view.get(&ObjectKey::new(resources::ALLOTMENTS, "", name).storage_key()).is_some()
        });
    }

    async fn reconcile_logged(self: Arc<Self>, id: Id) -> Id {
        if let Err(error) = self.reconcile(&id.1).await {
            tracing::debug!(allotment = id.1, "cannot reconcile Allotment, will retry: {error:#}");
        }
        id
    }

    /// Performs the pending disk work of the named Allotment (a local volume allocation), if it belongs to this node,
    /// and reports the node's capacity and the new status.
    async fn reconcile(self: &Arc<Self>, name: &str) -> anyhow::Result<()> {
        let key = ObjectKey::new(resources::ALLOTMENTS, "", name);
        let Some(stored) = self.client.get(&key).await? else { return Ok(()) };
        let allotment: Allotment = serde_json::from_value(stored)?;
        if allotment.spec.node_name != self.node {
            return Ok(());
        }
        let reconciler = Arc::clone(self);
        let uid = allotment.metadata.uid.clone();
        let object = key.clone();
        // The result is `None` if the work has panicked, or if the status is unchanged.
        let work =
            move || quarantine::attempt("local-volumes", object, || reconciler.execute(&allotment));
        let Some(status) = spawn_blocking(work).await?.flatten() else {
            return Ok(());
        };
        // Report capacity first, so that a rejected PVC is not placed here again based on stale capacity.
        let reported = self.report_capacity().await;
        let patch = json!({"metadata": {"uid": uid}, "status": status});
        self.client.call(Step::Patch { key, subresource: Some("status"), patch }).await?;
        reported
    }

    /// Returns the work that an Allotment (storage request) needs. A file on an unreadable disk does not count as
    /// missing.
    fn task(&self, allotment: &Allotment) -> Option<Task> {
        let name = allotment.metadata.name.as_deref().unwrap_or_default();
        let is_missing = allotment.spec.is_on_node() && matches!(self.disks.size(name), Ok(None));
        let task = node_task::task(allotment, !is_missing)?;
        if allotment.spec.source.starts_with(REMOTE_PREFIX) && task == Task::Create && is_missing {
            return None;
        }
        // The reconciler of a replicated source begins the snapshot once its replica is ready.
        if let Some(source) = allotment.spec.source.strip_prefix(SOURCE_PREFIX)
            && task == Task::Create
            && is_missing
            && !self.is_reported_taken(source, name)
        {
            return None;
        }
        Some(task)
    }

    /// Whether this node has reported that it has captured a replicated volume for the named snapshot.
    fn is_reported_taken(&self, source: &str, snapshot: &str) -> bool {
        let key = ObjectKey::new(resources::REPLICATED_VOLUMES, "", source).storage_key();
        let view = self.state.local();
        let volume = view.get(&key).and_then(|record| serde_json::from_slice(&record.value).ok());
        let Some(ReplicatedVolume { spec, status, .. }) = volume else { return false };
        let request = spec.snapshot.filter(|request| request.name == snapshot);
        let report = request.and_then(|request| status.copy(request.copy).snapshot.as_ref());
        report.is_some_and(|report| report.name == snapshot && report.phase == SnapshotPhase::Taken)
    }

    /// Creates the file of a volume or snapshot, and returns the new status. Blocks.
    fn create(&self, spec: &FileSpec<'_>, before: &AllotmentStatus) -> AllotmentStatus {
        let report = |result| node_task::next_status(before, Task::Create, result);
        // A snapshot of a replicated volume can only be finished from a capture that has begun, or from its file.
        let is_lost = spec.source.starts_with(SOURCE_PREFIX)
            && !self.disks.has_begun_snapshot(spec.name)
            && matches!(self.disks.size(spec.name), Ok(None));
        if is_lost {
            return report(Err(
                "the copy was interrupted, and the snapshot will be taken again".to_owned()
            ));
        }
        match self.disks.make(spec) {
            Ok(bytes) if spec.snapshot => {
                // Without it, the snapshot's time is that of this report.
                let time = self.disks.read_capture_time(spec.name).ok();
                let captured_at =
                    time.and_then(|time| Timestamp::try_from(time).ok()).map(print_time);
                AllotmentStatus { captured_at, ..report(Ok(bytes)) }
            }
            Err(error) if is_final(&error, spec) => {
                let message = format!(
                    "{}; this is not retried, so delete it and create it again",
                    driver_error(error)
                );
                AllotmentStatus { failed: true, ..report(Err(message)) }
            }
            result => report(result.map_err(|error| driver_error(error).message)),
        }
    }

    /// Performs the pending work and returns the status if it changed. Blocks.
    fn execute(&self, allotment: &Allotment) -> Option<AllotmentStatus> {
        let task = self.task(allotment)?;
        let spec = &allotment.spec;
        let name = allotment.metadata.name.as_deref().unwrap_or_default();
        let file_spec = FileSpec {
            name,
            bytes: spec.bytes,
            block: spec.block,
            snapshot: spec.snapshot,
            copy: false,
            disk: &spec.disk,
            source: &spec.source,
        };
        let bytes = spec.bytes;
        let result = match (task, &spec.nfs) {
            (Task::MarkLost | Task::MarkFound, _) | (Task::Grow, Some(_)) => Ok(bytes),
            (Task::Create | Task::Erase, Some(server)) => {
                self.execute_on_server(server, name, task).map(|()| bytes)
            }
            (Task::Create, None) => {
                let status = self.create(&file_spec, &allotment.status);
                return (status != allotment.status).then_some(status);
            }
            (Task::Grow, None) => self.disks.grow(name, bytes).map_err(driver_error),
            (Task::Erase, None) => self.disks.erase(name).map(|()| 0).map_err(driver_error),
        };
        let status =
            node_task::next_status(&allotment.status, task, result.map_err(|error| error.message));
        (status != allotment.status).then_some(status)
    }

    fn execute_on_server(
        &self,
        nfs: &AllotmentServer,
        name: &str,
        task: Task,
    ) -> Result<(), DriverError> {
        let export = self.nfs.export(&nfs.server, nfs.share.clone(), vec![nfs.options.clone()])?;
        if task == Task::Erase {
            self.nfs.client.erase_folder(&export, name).map_err(driver_error)
        } else {
            self.nfs.client.make_folder(&export, name).map_err(driver_error)
        }
    }

    /// Measures the disks' capacity, and updates `status.room` of this node's Machine if the value to report has
    /// changed.
    async fn report_capacity(&self) -> anyhow::Result<()> {
        let disks = Arc::clone(&self.disks);
        let measured = spawn_blocking(move || disks.room()).await?;
        let key = ObjectKey::new(resources::MACHINES, "", self.node.clone());
        let stored = self.state.local().get(&key.storage_key()).cloned();
        let stored = stored.context("this node's Machine object does not exist yet")?;
        let machine: Machine = serde_json::from_slice(&stored.value)?;
        let reported = machine.status.unwrap_or_default().room;
        let current = capacity::to_report(&reported, measured);
        if current != reported {
            let patch =
                json!({"metadata": {"uid": machine.metadata.uid}, "status": {"room": current}});
            self.client.call(Step::Patch { key, subresource: Some("status"), patch }).await?;
        }
        Ok(())
    }
}

fn needs_reconcile(previous: &Allotment, current: &Allotment) -> bool {
    previous.metadata.uid != current.metadata.uid || previous.spec != current.spec
}

/// Whether another attempt would pause and read the source again, most likely with the same result.
fn is_final(error: &DiskError, spec: &FileSpec<'_>) -> bool {
    match error {
        DiskError::SnapshotOverflow { .. } => true,
        DiskError::NoRoom { .. } | DiskError::Io { .. } => spec.snapshot,
        _ => false,
    }
}
