//! Command executor for one pod (compare the kubelet's pod worker). Runs each command as a task and sends the result to
//! the pod state machine.
//!
//! Commands are ordered before they reach this module ([`podium_pod_lifecycle::Dispatch`]).

mod cleanup;
pub(crate) mod runtime;
pub(crate) mod spec;
mod status_reporter;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use podium_pod_lifecycle::{CommandResult, PodCommand, PodEvent, PodRecord};
use podium_shim_protocol as protocol;
use podium_std_ext::MutexExt as _;
use podium_std_ext::format_chain;
use podium_types::panic_containment::{contain, contain_future};
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinHandle};

use crate::interface::PodRef;
use crate::pods::records;
use crate::shim::Subscription;
use crate::stats::inventory::PendingSince;
use runtime::PodRuntime;
use status_reporter::StatusReporter;

const COMPONENT: &str = "kubelet";

/// Sends the results of a pod's commands to its lifecycle state machine.
#[derive(Clone)]
pub(crate) struct ResultSender {
    uid: String,
    sender: mpsc::UnboundedSender<(String, CommandResult)>,
}

impl ResultSender {
    pub(crate) fn new(
        pod: &PodRef,
        sender: mpsc::UnboundedSender<(String, CommandResult)>,
    ) -> Self {
        Self { uid: pod.uid.clone(), sender }
    }

    fn send(&self, result: CommandResult) {
        // The receiver is only dropped when the process exits.
        let _ended = self.sender.send((self.uid.clone(), result));
    }

    fn event(&self, event: PodEvent) {
        self.send(CommandResult::Event(event));
    }
}

/// Executes the commands that one pod's lifecycle state machine issues.
pub(crate) struct PodEffects {
    pub(crate) runtime: Arc<PodRuntime>,
    reporter: StatusReporter,
    start: PendingSince,
    results: ResultSender,
    /// Task that forwards shim events. Only the sandbox start and stop commands replace it, and they never run
    /// concurrently.
    listener: Mutex<Option<JoinHandle<()>>>,
    /// Whether the current shim has been told to exit.
    is_stopping: Arc<AtomicBool>,
}

impl PodEffects {
    pub(crate) fn new(runtime: Arc<PodRuntime>, results: ResultSender) -> Self {
        let gone = results.clone();
        let (host, name) = (Arc::clone(&runtime.host), runtime.name.clone());
        let reporter = StatusReporter::start(host, name, move || gone.event(PodEvent::Removed));
        let start = PendingSince::new(&runtime.pod());
        Self {
            runtime,
            reporter,
            start,
            results,
            listener: Mutex::default(),
            is_stopping: Arc::default(),
        }
    }

    /// Starts a command. Status reports and Events are forwarded synchronously to preserve their order. Other commands
    /// run in a task, which reports their event and then their completion.
    pub(crate) fn begin(self: &Arc<Self>, command: PodCommand) {
        match command {
            PodCommand::ReportStatus(status) => {
                // A panic here costs one sample of a metric.
                let _logged =
                    contain(COMPONENT, || self.start.observe(&status, &self.runtime.host));
                self.reporter.report(self.runtime.with_users(*status));
            }
            PodCommand::DeleteObject => self.reporter.delete(),
            PodCommand::Record(occurrence) => {
                self.runtime.host.env.events.record(&self.runtime.name, &occurrence);
            }
            command => {
                let effects = Arc::clone(self);
                let dispatch = command.dispatch();
                podium_tasks::spawn(async move {
                    let work = std::pin::pin!(effects.execute(command.clone()));
                    match contain_future(COMPONENT, work).await {
                        Ok(Some(event)) => effects.results.event(event),
                        Ok(None) => {}
                        Err(panic) => {
                            return effects
                                .results
                                .send(CommandResult::Panicked(Box::new(command), panic));
                        }
                    }
                    effects.results.send(CommandResult::Done(dispatch));
                });
            }
        }
    }

    async fn execute(&self, command: PodCommand) -> Option<PodEvent> {
        match command {
            PodCommand::Persist(record) => self.persist(record).await,
            PodCommand::StartSandbox => Some(self.start_sandbox().await),
            PodCommand::StopSandbox => Some(self.stop_sandbox().await),
            command => self.runtime.execute(command).await,
        }
    }

    async fn persist(&self, record: Box<PodRecord>) -> Option<PodEvent> {
        let dir = self.runtime.host.config.pod_dir(&self.runtime.name.uid);
        let written = run_blocking(move || records::write(&dir, &record)).await;
        let error = match written {
            Ok(Ok(())) => return None,
            Ok(Err(error)) => format_chain(&error),
            Err(error) => error.to_string(),
        };
        tracing::error!(pod = %self.runtime.name, error, "cannot write the pod record; will retry");
        Some(PodEvent::PersistFailed)
    }

    async fn start_sandbox(&self) -> PodEvent {
        let listening = self.listener().as_ref().is_some_and(|listener| !listener.is_finished());
        match self.runtime.start_sandbox(listening).await {
            Ok(Some((status, subscription))) => {
                self.report_containers(&status).await;
                self.listen(subscription);
                PodEvent::SandboxStarted
            }
            Ok(None) => PodEvent::SandboxStarted,
            Err(error) => PodEvent::SandboxFailed { message: error.to_string() },
        }
    }

    async fn stop_sandbox(&self) -> PodEvent {
        self.is_stopping.store(true, Ordering::Relaxed);
        match self.runtime.stop_sandbox().await {
            Ok(()) => {
                let listener = self.listener().take();
                drain(listener).await;
                PodEvent::SandboxStopped
            }
            Err(error) => PodEvent::TeardownFailed { message: error.to_string() },
        }
    }

    /// Sends the container states of an already running shim to the pod's state machine.
    async fn report_containers(&self, status: &protocol::PodStatus) {
        for container in &status.containers {
            self.results.event(self.runtime.to_event(container).await);
        }
    }

    /// Forwards shim events until the shim exits.
    pub(crate) fn listen(&self, mut subscription: Subscription) {
        let (runtime, results) = (Arc::clone(&self.runtime), self.results.clone());
        let is_stopping = Arc::clone(&self.is_stopping);
        is_stopping.store(false, Ordering::Relaxed);
        let listener = podium_tasks::spawn(async move {
            loop {
                match subscription.next_event().await {
                    Ok(protocol::Event::Changed(status)) => {
                        results.event(runtime.to_event(&status).await);
                    }
                    Ok(protocol::Event::Removed { .. }) => {}
                    Err(error) => {
                        if !is_stopping.load(Ordering::Relaxed) {
                            tracing::info!(pod = %runtime.name, error = format_chain(&error), "the pod's shim exited");
                        }
                        results.event(PodEvent::SandboxLost);
                        return;
                    }
                }
            }
        });
        *self.listener() = Some(listener);
    }

    fn listener(&self) -> MutexGuard<'_, Option<JoinHandle<()>>> {
        // Poisoning is harmless: no lock holder leaves partial updates.
        self.listener.lock_unpoisoned()
    }
}

/// Runs a command's blocking work on another thread. A panic is re-raised in the command's task, which quarantines the
/// pod.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let result = podium_tasks::spawn_blocking(|| contain(COMPONENT, work)).await?;
    Ok(result.unwrap_or_else(|panic| panic.resume()))
}

/// Waits until all events of an exited shim have been forwarded.
async fn drain(listener: Option<JoinHandle<()>>) {
    const LIMIT: Duration = Duration::from_secs(5);
    if let Some(mut listener) = listener
        && tokio::time::timeout(LIMIT, &mut listener).await.is_err()
    {
        listener.abort();
    }
}
