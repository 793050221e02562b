//! Reconcile loop of one replicated volume: observes the kernel, gets a plan from the state machine in
//! `podium_replicated_volumes`, starts the planned operations, and reports their results.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use jiff::Timestamp;
use podium_agent::DriverError;
use podium_disks::DiskError;
use podium_replicated_volumes::{
    ClusterView, DiskOperation, IoHoldOperation, MountRequest, ObservedVolume, Plan, Record,
    StoreCall, VolumeReconciler,
};
use podium_tasks::spawn_blocking;
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::time::InstantExt as _;
use podium_types::{Now, ObjectKey, Step};
use serde_json::json;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Replicator;
use super::history::HistoryFile;
use super::kernel::MountOptions;
use crate::driver_error;

/// Timeout of a mount or unmount request from the node agent. On timeout, the agent gets the reason for the delay,
/// rechecks that the node may use the volume, and retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Retry delay after reading the kernel state fails, which can happen during teardown.
const OBSERVE_RETRY: Duration = Duration::from_millis(200);

/// The interval of an open volume's upkeep. A rollback is recognized if it loses writes that are older than this, and
/// md keeps a dirty bit for at least 5 s.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(3);
/// A volume without a write for this long has its dirty bits cleared quickly.
const IDLE_TIME: Duration = Duration::from_secs(30);

/// A message to a volume's task.
pub enum TaskMessage {
    /// The ReplicatedVolume object may have changed in the node's cache.
    Changed,
    Request(MountRequest, MountWaiter),
}

/// A caller waiting for a mount or unmount request.
pub struct MountWaiter {
    pub(super) block: bool,
    pub(super) options: Vec<String>,
    pub(super) reply: std::sync::mpsc::Sender<Result<PathBuf, DriverError>>,
}

/// The result of a finished operation.
enum Completion {
    Call(CallOutcome),
    Work(DiskOperation, Result<Option<PathBuf>, DriverError>),
    IoHold(IoHoldOperation, Result<(), DriverError>),
    Upkeep(Result<(), DriverError>),
}

/// The result of a store call.
enum CallOutcome {
    /// The stored volume afterwards; `None` if this node has no replica of it.
    Known(Option<Record>),
    Unknown,
}

/// The reconcile task of one volume.
pub(super) struct Task {
    shared: Arc<Replicator>,
    handle: Arc<str>,
    reconciler: VolumeReconciler,
    started: Instant,
    in_flight: FuturesUnordered<BoxFuture<'static, Completion>>,
    /// The waiting caller and its deadline.
    caller: Option<(MountWaiter, Instant)>,
    /// The path most recently mounted for pods.
    mounted: PathBuf,
    /// The last logged failure, kept to suppress duplicates during retries.
    failure: String,
    /// When the last upkeep ended; `None` while one is in progress.
    upkeep_at: Option<Instant>,
}

impl Task {
    pub(super) fn new(shared: Arc<Replicator>, handle: &str) -> Self {
        Self {
            reconciler: VolumeReconciler::new(shared.local_node.clone(), shared.timings),
            shared,
            handle: handle.into(),
            started: Instant::now(),
            in_flight: FuturesUnordered::new(),
            caller: None,
            mounted: PathBuf::new(),
            failure: String::new(),
            upkeep_at: Some(Instant::now()),
        }
    }

    /// Reconciles one volume after each message, completed operation or delay, until it has nothing more to do on this
    /// node.
    pub(super) async fn run(mut self, mut messages: UnboundedReceiver<TaskMessage>) {
        let (mut history_file, history) = HistoryFile::open(&self.handle).await;
        self.reconciler = self.reconciler.with_history(history);
        loop {
            while let Ok(message) = messages.try_recv() {
                self.handle_message(message);
            }
            let delay = self.reconcile(&mut history_file).await;
            self.reply_to_caller();
            if self.reconciler.is_done() && self.in_flight.is_empty() && self.retire(&messages) {
                return;
            }
            tokio::select! {
                Some(message) = messages.recv() => self.handle_message(message),
                Some(completion) = self.in_flight.next() => self.handle_completion(completion),
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    /// Removes the task from the task map, unless a message is pending.
    fn retire(&self, messages: &UnboundedReceiver<TaskMessage>) -> bool {
        let mut tasks = self.shared.tasks();
        messages.is_empty() && tasks.remove(&*self.handle).is_some()
    }

    fn handle_message(&mut self, message: TaskMessage) {
        match message {
            TaskMessage::Changed => {
                self.reconciler.observe_cached(self.shared.read_cached(&self.handle));
            }
            TaskMessage::Request(request, caller) => {
                self.reconciler.request(Some(request));
                self.caller = Some((caller, Instant::now().saturating_add(REQUEST_TIMEOUT)));
            }
        }
    }

    /// Runs one reconcile pass and returns the delay until the next.
    async fn reconcile(&mut self, history_file: &mut HistoryFile) -> Duration {
        let (shared, handle) = (Arc::clone(&self.shared), Arc::clone(&self.handle));
        let observed = spawn_blocking(move || shared.observe(&handle)).await;
        let observed =
            match observed.unwrap_or_else(|error| Err(DriverError::new(error.to_string()))) {
                Ok(observed) => observed,
                Err(error) => {
                    self.warn_once(format!("cannot read the volume's kernel state: {error}"));
                    return OBSERVE_RETRY;
                }
            };
        let plan = self.plan(&observed);
        history_file.save(self.reconciler.history().cloned()).await;
        if observed.open_volume.is_some() {
            self.start_upkeep();
        }
        self.start_operations(plan)
    }

    /// Updates the rate limit, advances the generation and lets md clear dirty bits, if that is due.
    fn start_upkeep(&mut self) {
        if self.upkeep_at.take_if(|time| time.elapsed() >= UPKEEP_INTERVAL).is_none() {
            return;
        }
        let disks = Arc::clone(&self.shared.disks);
        let handle = Arc::clone(&self.handle);
        let upkeep = move || {
            let volume = disks.mirror(&handle).map_err(driver_error)?;
            volume.limit_resync_rate().map_err(driver_error)?;
            volume.advance_generation().map_err(driver_error)?;
            match volume.clean_bitmap(IDLE_TIME) {
                // The volume was closed meanwhile.
                Err(DiskError::Closed(_)) => Ok(()),
                cleaned => cleaned.map_err(driver_error),
            }
        };
        self.in_flight.push(run_on_thread(upkeep).map(Completion::Upkeep).boxed());
    }

    fn plan(&mut self, observed: &ObservedVolume) -> Plan {
        let reachability = &self.shared.reachability;
        let max_hold = self.shared.timings.max_hold.saturating_add(reachability.eviction_grace());
        self.reconciler.set_max_hold(max_hold);
        let is_down = |node: &str| reachability.is_down(node);
        let cluster =
            ClusterView { is_partitioned: &|| reachability.is_partitioned(), is_down: &is_down };
        let now = Now { monotonic: self.started.elapsed(), wall: Timestamp::now() };
        self.reconciler.plan(observed, cluster, now)
    }

    /// Starts the plan's store call, disk operation and I/O hold operation concurrently. Returns the delay until the
    /// next reconcile pass.
    fn start_operations(
        &mut self,
        Plan { store_call: call, disk_operation: work, io_hold, requeue_after: pause }: Plan,
    ) -> Duration {
        let clone_context = || (Arc::clone(&self.shared), Arc::clone(&self.handle));
        if let Some(call) = call {
            let (shared, handle) = clone_context();
            self.in_flight.push(Box::pin(async move {
                let outcome = tokio::time::timeout(
                    shared.timings.store_call_timeout,
                    shared.call(&handle, call),
                );
                Completion::Call(outcome.await.unwrap_or(CallOutcome::Unknown))
            }));
        }
        if let Some(operation) = work {
            let (shared, handle) = clone_context();
            let for_thread = operation.clone();
            let options = self.mount_options();
            let outcome =
                run_on_thread(move || shared.run_disk_operation(&handle, &for_thread, &options));
            self.in_flight
                .push(outcome.map(|outcome| Completion::Work(operation, outcome)).boxed());
        }
        if let Some(operation) = io_hold {
            let (shared, handle) = clone_context();
            let for_thread = operation.clone();
            let outcome = run_on_thread(move || shared.run_io_hold_operation(&handle, &for_thread));
            self.in_flight
                .push(outcome.map(|outcome| Completion::IoHold(operation, outcome)).boxed());
        }
        pause
    }

    fn mount_options(&self) -> MountOptions {
        let export = self.reconciler.served_export().cloned();
        match (&export, &self.caller) {
            (Some(served), _) => {
                MountOptions { block: false, options: served.mount_options.clone(), export }
            }
            (None, Some((caller, _))) => {
                MountOptions { block: caller.block, options: caller.options.clone(), export }
            }
            (None, None) => MountOptions::default(),
        }
    }

    /// Logs the result of a completed operation, and passes it to the volume's state machine.
    fn handle_completion(&mut self, completion: Completion) {
        let now = self.started.elapsed();
        match completion {
            Completion::Call(CallOutcome::Known(record)) => {
                self.reconciler.store_call_completed(record, now);
            }
            Completion::Call(CallOutcome::Unknown) => self.reconciler.store_call_failed(now),
            // A rebuild has too many steps to log; its progress is in the volume's status.
            Completion::Work(DiskOperation::Seed(_), Ok(_)) => {
                self.reconciler.disk_operation_completed(Ok(()), now);
            }
            Completion::Upkeep(outcome) => {
                self.upkeep_at = Some(Instant::now());
                if let Err(error) = outcome {
                    self.warn_once(format!("cannot update the replicas' headers: {error}"));
                }
            }
            Completion::Work(operation, outcome) => {
                // A join can reveal that the other replica has writes which this machine lost in a rollback.
                if let DiskOperation::Join { leg, .. } = operation
                    && let Ok(volume) = self.shared.disks.mirror(&self.handle)
                    && volume.is_replica_newer(leg)
                {
                    self.reconciler.report_newer_replica(leg);
                }
                self.log(&operation.to_string(), outcome.as_ref().err());
                if let Ok(Some(path)) = &outcome {
                    self.mounted.clone_from(path);
                }
                self.reconciler.disk_operation_completed(
                    outcome.map(drop).map_err(|error| error.message),
                    now,
                );
            }
            Completion::IoHold(operation, outcome) => {
                self.log(&operation.to_string(), outcome.as_ref().err());
                self.reconciler.io_hold_operation_completed(outcome.is_ok(), now);
            }
        }
    }

    fn log(&mut self, step: &str, error: Option<&DriverError>) {
        match error {
            Some(error) => self.warn_once(format!("cannot {step}: {error}")),
            None => {
                tracing::info!(
                    volume = &*self.handle,
                    step,
                    "replicated volume operation completed"
                );
            }
        }
    }

    fn warn_once(&mut self, failure: String) {
        if failure != self.failure {
            tracing::warn!(volume = &*self.handle, "{failure}");
            self.failure = failure;
        }
    }

    /// Replies to the mount request once it has a result or has timed out.
    fn reply_to_caller(&mut self) {
        let is_late = self.caller.as_ref().is_some_and(|(_, deadline)| *deadline <= Instant::now());
        let result = match self.reconciler.take_mount_result() {
            Some(result) => result,
            None if is_late => Err(self.reconciler.wait_reason()),
            None => return,
        };
        self.reconciler.request(None);
        if let Some((caller, _)) = self.caller.take() {
            // The caller's thread is blocked on this reply.
            drop(
                caller.reply.send(result.map(|()| self.mounted.clone()).map_err(DriverError::new)),
            );
        }
    }
}

impl Replicator {
    /// Returns the volume from the node's cache, if the node has a replica of it.
    pub(super) fn read_cached(&self, handle: &str) -> Option<Record> {
        let stored = self.state.local().get(&key(handle).storage_key()).cloned()?;
        self.record(stored.mod_revision.0, serde_json::from_slice(&stored.value).ok()?)
    }

    fn record(&self, revision: u64, mut volume: ReplicatedVolume) -> Option<Record> {
        volume.spec.copy_on(&self.local_node.node)?;
        volume.metadata.managed_fields = None;
        Some(Record { revision, volume: Arc::new(volume) })
    }

    /// Makes a store call and returns the stored volume afterwards, if known.
    async fn call(&self, handle: &str, call: StoreCall) -> CallOutcome {
        let key = key(handle);
        if let StoreCall::Commit(Record { revision, volume }, status) = call {
            let mut object = json!({
                "apiVersion": "podium.dev/v1", "kind": "ReplicatedVolume",
                "metadata": volume.metadata, "spec": volume.spec, "status": status,
            });
            object["metadata"]["resourceVersion"] = revision.to_string().into();
            let update = Step::Update { key: key.clone(), subresource: Some("status"), object };
            match self.client.call(update).await {
                Err(error) if error.is_transient() => return CallOutcome::Unknown,
                Err(error) if !error.is("Conflict") && !error.is("NotFound") => {
                    tracing::warn!(volume = handle, refusal = %error, "ReplicatedVolume status update was rejected");
                }
                Ok(_) | Err(_) => {}
            }
        }
        match self.client.get(&key).await {
            Ok(Some(object)) => match decode_volume(object) {
                Some((revision, volume)) => CallOutcome::Known(self.record(revision, volume)),
                None => CallOutcome::Unknown,
            },
            Ok(None) => CallOutcome::Known(None),
            // Forbidden can have other causes, and concluding that the replica is gone kills pods. The node's cache
            // must therefore agree.
            Err(error)
                if error.is("Forbidden")
                    && self.knows_state()
                    && self.read_cached(handle).is_none() =>
            {
                CallOutcome::Known(None)
            }
            Err(_) => CallOutcome::Unknown,
        }
    }

    fn knows_state(&self) -> bool {
        self.state.local().revision().0 > 0
    }
}

/// Returns the volume with its revision.
fn decode_volume(object: serde_json::Value) -> Option<(u64, ReplicatedVolume)> {
    let volume: ReplicatedVolume = serde_json::from_value(object).ok()?;
    Some((volume.metadata.resource_version.as_ref()?.parse().ok()?, volume))
}

pub(super) fn key(handle: &str) -> ObjectKey {
    ObjectKey::new(resources::REPLICATED_VOLUMES, "", handle)
}

/// Runs work on a dedicated thread, because it may block for as long as the volume's I/O is suspended.
fn run_on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DriverError> + Send + 'static,
) -> impl Future<Output = Result<T, DriverError>> {
    let (sender, receiver) = oneshot::channel();
    let thread = std::thread::Builder::new().name("mirror".to_owned());
    // The agent spawns tasks when it kills pods.
    let runtime = tokio::runtime::Handle::current();
    let work = move || {
        let _inside = runtime.enter();
        drop(sender.send(work()));
    };
    let started = thread.spawn(work).map(drop);
    async move {
        started.map_err(|error| DriverError::new(format!("cannot start a thread: {error}")))?;
        receiver
            .await
            .map_err(|_| DriverError::new("the operation's thread panicked".to_owned()))?
    }
}
