//! The loop of one volume: observe, let the keeper plan, begin that, and tell it what has ended.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use jiff::Timestamp;
use podium_agent::DriverError;
use podium_replicated_volumes::{
    ClusterView, DiskOperation, IoHoldOperation, MountRequest, Plan, Record, StoreCall,
    VolumeReconciler,
};
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::time::InstantExt as _;
use podium_types::{Now, ObjectKey, Step};
use serde_json::json;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::Replicator;
use super::kernel::MountOptions;

/// A call of the agent is told after this why it has to wait, and comes again: having looked anew whether the node may have the volume.
const PATIENCE: Duration = Duration::from_secs(20);
/// After a look at the kernel has failed, as one can while something is being taken down.
const AGAIN: Duration = Duration::from_millis(200);

/// What a task is told.
pub enum TaskMessage {
    /// The node's part of the state may have something else of the volume.
    Changed,
    Wish(MountRequest, MountWaiter),
}

/// Who waits for a wish.
pub struct MountWaiter {
    pub(super) block: bool,
    pub(super) options: Vec<String>,
    pub(super) answer: std::sync::mpsc::Sender<Result<PathBuf, DriverError>>,
}

/// What has ended.
enum Completion {
    /// Nothing if it is not known what the store has.
    Call(Option<Option<Record>>),
    Work(DiskOperation, Result<Option<PathBuf>, DriverError>),
    Gate(IoHoldOperation, Result<(), DriverError>),
}

/// See the module.
pub(super) struct Task {
    shared: Arc<Replicator>,
    handle: Arc<str>,
    keeper: VolumeReconciler,
    began: Instant,
    under_way: FuturesUnordered<BoxFuture<'static, Completion>>,
    /// With the end of its patience.
    caller: Option<(MountWaiter, Instant)>,
    /// What was last mounted for pods.
    mounted: PathBuf,
    /// The last failure that was logged; what fails is tried again and again.
    failure: String,
}

impl Task {
    pub(super) fn new(shared: Arc<Replicator>, handle: &str) -> Self {
        Self {
            keeper: VolumeReconciler::new(shared.own.clone(), shared.timings),
            shared,
            handle: handle.into(),
            began: Instant::now(),
            under_way: FuturesUnordered::new(),
            caller: None,
            mounted: PathBuf::new(),
            failure: String::new(),
        }
    }

    pub(super) async fn run(mut self, mut words: UnboundedReceiver<TaskMessage>) {
        loop {
            while let Ok(word) = words.try_recv() {
                self.hear(word);
            }
            let pause = self.look().await;
            self.answer();
            if self.keeper.is_done() && self.under_way.is_empty() && self.retire(&words) {
                return;
            }
            tokio::select! {
                Some(word) = words.recv() => self.hear(word),
                Some(end) = self.under_way.next() => self.note(end),
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Leaves the table, unless a word has come.
    fn retire(&self, words: &UnboundedReceiver<TaskMessage>) -> bool {
        let mut tasks = self.shared.tasks();
        words.is_empty() && tasks.remove(&*self.handle).is_some()
    }

    fn hear(&mut self, word: TaskMessage) {
        match word {
            TaskMessage::Changed => self.keeper.hear(self.shared.local(&self.handle)),
            TaskMessage::Wish(wish, caller) => {
                self.keeper.wish(Some(wish));
                self.caller = Some((caller, Instant::now().saturating_add(PATIENCE)));
            }
        }
    }

    /// Gives how long to rest.
    async fn look(&mut self) -> Duration {
        let (shared, handle) = (Arc::clone(&self.shared), Arc::clone(&self.handle));
        let seen = spawn_blocking(move || shared.observe(&handle)).await;
        let seen = match seen.unwrap_or_else(|error| Err(DriverError(error.to_string()))) {
            Ok(seen) => seen,
            Err(error) => {
                self.complain(format!("it cannot be looked at: {error}"));
                return AGAIN;
            }
        };
        let absence = &self.shared.absence;
        let patience = self.shared.timings.patience.saturating_add(absence.eviction_grace());
        self.keeper.set_patience(patience);
        let is_away = |node: &str| absence.is_away(node);
        let around = ClusterView { is_cut_off: &|| absence.is_cut_off(), is_away: &is_away };
        let now = Now { monotonic: self.began.elapsed(), wall: Timestamp::now() };
        let plan = self.keeper.plan(&seen, around, now);
        self.begin(plan)
    }

    fn begin(&mut self, Plan { call, work, gate, pause }: Plan) -> Duration {
        let share = || (Arc::clone(&self.shared), Arc::clone(&self.handle));
        if let Some(call) = call {
            let (shared, handle) = share();
            self.under_way.push(Box::pin(async move {
                let answer = tokio::time::timeout(shared.timings.call, shared.call(&handle, call));
                Completion::Call(answer.await.ok().flatten())
            }));
        }
        if let Some(work) = work {
            let ((shared, handle), given) = (share(), work.clone());
            let mounting =
                self.caller.as_ref().map_or_else(MountOptions::default, |(caller, _)| {
                    MountOptions { block: caller.block, options: caller.options.clone() }
                });
            let outcome = apart(move || shared.work(&handle, &given, &mounting));
            self.under_way.push(outcome.map(|outcome| Completion::Work(work, outcome)).boxed());
        }
        if let Some(work) = gate {
            let ((shared, handle), given) = (share(), work.clone());
            let outcome = apart(move || shared.work_on_gate(&handle, &given));
            self.under_way.push(outcome.map(|outcome| Completion::Gate(work, outcome)).boxed());
        }
        pause
    }

    fn note(&mut self, end: Completion) {
        let now = self.began.elapsed();
        match end {
            Completion::Call(Some(record)) => self.keeper.answered(record, now),
            Completion::Call(None) => self.keeper.unanswered(now),
            // A rebuild has too many steps to log; its progress is in the volume's status.
            Completion::Work(DiskOperation::Seed(_), Ok(_)) => self.keeper.worked(Ok(()), now),
            Completion::Work(work, outcome) => {
                self.log(&work.to_string(), outcome.as_ref().err());
                if let Ok(Some(path)) = &outcome {
                    self.mounted.clone_from(path);
                }
                self.keeper.worked(outcome.map(drop).map_err(|error| error.0), now);
            }
            Completion::Gate(work, outcome) => {
                self.log(&work.to_string(), outcome.as_ref().err());
                self.keeper.gate_worked(outcome.is_ok(), now);
            }
        }
    }

    fn log(&mut self, step: &str, error: Option<&DriverError>) {
        match error {
            Some(error) => self.complain(format!("cannot {step}: {error}")),
            None => {
                tracing::info!(volume = &*self.handle, step, "a step of a replicated volume");
            }
        }
    }

    fn complain(&mut self, failure: String) {
        if failure != self.failure {
            tracing::warn!(volume = &*self.handle, "{failure}");
            self.failure = failure;
        }
    }

    fn answer(&mut self) {
        let is_late = self.caller.as_ref().is_some_and(|(_, until)| *until <= Instant::now());
        let answer = self.keeper.answer().or_else(|| is_late.then(|| Err(self.keeper.waits_for())));
        let Some(answer) = answer else { return };
        self.keeper.wish(None);
        if let Some((caller, _)) = self.caller.take() {
            // Its thread waits for nothing else.
            drop(caller.answer.send(answer.map(|()| self.mounted.clone()).map_err(DriverError)));
        }
    }
}

impl Replicator {
    /// What the node's own part of the state has of a volume that it has a copy of.
    fn local(&self, handle: &str) -> Option<Record> {
        let stored = self.state.local().get(&key(handle).storage_key()).cloned()?;
        self.record(stored.mod_revision.0, serde_json::from_slice(&stored.value).ok()?)
    }

    fn record(&self, revision: u64, mut volume: ReplicatedVolume) -> Option<Record> {
        volume.spec.copy_on(&self.own.node)?;
        volume.metadata.managed_fields = None;
        Some(Record { revision, volume: Arc::new(volume) })
    }

    /// Gives what the store has after the call, if that is known.
    async fn call(&self, handle: &str, call: StoreCall) -> Option<Option<Record>> {
        let key = key(handle);
        if let StoreCall::Commit(Record { revision, volume }, status) = call {
            let mut object = json!({
                "apiVersion": "podium.dev/v1", "kind": "ReplicatedVolume",
                "metadata": volume.metadata, "spec": volume.spec, "status": status,
            });
            object["metadata"]["resourceVersion"] = revision.to_string().into();
            let update = Step::Update { key: key.clone(), subresource: Some("status"), object };
            match self.client.call(update).await {
                Err(refusal) if refusal.may_pass() => return None,
                Err(refusal) if !refusal.is("Conflict") && !refusal.is("NotFound") => {
                    tracing::warn!(volume = handle, %refusal, "a change of the record is refused");
                }
                Ok(_) | Err(_) => {}
            }
        }
        // A refusal has other reasons too, and pods are killed for "no copy": the node's own part of the state has to agree.
        let is_gone = || self.local(handle).is_none().then_some(None);
        match self.client.get(&key).await {
            Ok(Some(object)) => {
                let volume: ReplicatedVolume = serde_json::from_value(object).ok()?;
                Some(self.record(volume.metadata.resource_version.as_ref()?.parse().ok()?, volume))
            }
            Ok(None) => Some(None),
            Err(refusal) if refusal.is("Forbidden") && self.knows_state() => is_gone(),
            Err(_) => None,
        }
    }

    fn knows_state(&self) -> bool {
        self.state.local().revision().0 > 0
    }
}

fn key(handle: &str) -> ObjectKey {
    ObjectKey::new(resources::REPLICATED_VOLUMES, "", handle)
}

/// Does what may block for as long as a gate holds on a thread that nobody else needs.
fn apart<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DriverError> + Send + 'static,
) -> impl Future<Output = Result<T, DriverError>> {
    let (tell, told) = oneshot::channel();
    let thread = std::thread::Builder::new().name("mirror".to_owned());
    // The agent begins tasks when it ends pods.
    let runtime = tokio::runtime::Handle::current();
    let work = move || {
        let _inside = runtime.enter();
        drop(tell.send(work()));
    };
    let started = thread.spawn(work).map(drop);
    async move {
        started.map_err(|error| DriverError(format!("cannot start a thread: {error}")))?;
        told.await.map_err(|_| DriverError("its thread has crashed".to_owned()))?
    }
}
