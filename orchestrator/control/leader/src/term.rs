//! The controller manager's event loop, which runs for as long as this machine stays the Raft leader (one term). Passes
//! watch events and timer expiries to the controllers' reconcile loop (the driver), and executes the API calls that it
//! requests.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc::{self, UnboundedReceiver, UnboundedSender};
use futures::future::{BoxFuture, Fuse, join, join_all, pending};
use futures::stream::{BoxStream, FuturesUnordered, Peekable};
use futures::{FutureExt, StreamExt, select_biased};
use podium_api::host_traits::yield_now;
use podium_api::panics::COMPONENT;
use podium_api::{Pipeline, Status, User, bootstrap, scaling, step_executor};
use podium_controllers::driver::{Action, Call, CallResult, Driver, Input, RunId};
use podium_controllers::workloads::autoscaler::Summaries;
use podium_controllers::{Cache, ObjectEvent, controllers};
use podium_store::{LeaderState, StoreHandle, View, Watch, WatchError, WatchEvent};
use podium_types::kinds::autoscaling::metric_query::{MetricsRequest, MetricsResponse};
use podium_types::panic_containment::contain_future;
use podium_types::{ObjectKey, Step};

use crate::planted_bugs::{self, Bug};
use crate::scheduler_metrics::SchedulingCycle;
use crate::term_store::TermStore;
use crate::voters::{TermVoters, list_member_keys};
use crate::{
    ControllerManager, LeaderEnv, RETRY_DELAY, device_selectors, eviction_delay, extenders,
    external_calls, policy_status,
};

/// The store prefix of API objects.
const ROOT: &str = "/registry/";

/// Maximum watch events per driver step: a few milliseconds of work, after which heartbeats and responses are handled.
const MAX_EVENTS_PER_STEP: usize = 256;

/// Maximum concurrent node stats requests. Each uses a connection.
const MAX_STATS_REQUESTS: usize = 64;

/// A sweep of an empty trash reads only the keys of volumes, and writes nothing.
const TRASH_SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The output of an in-flight action; `None` for fire-and-forget work.
type TaskResult = Option<Input>;

/// The state of one leadership term.
pub(crate) struct Term<'a> {
    environment: &'a Arc<dyn LeaderEnv>,
    pipeline: Pipeline,
    driver: Driver,
    voters: Option<TermVoters>,
    watch: Watch,
    inputs: Peekable<BoxStream<'static, Input>>,
    /// The driver's in-flight actions.
    in_flight: FuturesUnordered<BoxFuture<'static, TaskResult>>,
    /// The channel on which reconciles report that they are waiting for an external server, such as a webhook.
    wait_sender: UnboundedSender<Input>,
    wait_receiver: UnboundedReceiver<Input>,
    /// Completes when the term ends or the API server addresses change.
    ended: Fuse<BoxFuture<'static, ()>>,
}

enum TermEvent {
    Ended,
    Completed(TaskResult),
    InputReady,
    Watched(Result<Arc<WatchEvent>, WatchError>),
    Woken,
}

impl<'a> Term<'a> {
    /// Bootstraps the default objects and builds a driver from the committed state. Fails on a store error.
    pub(crate) async fn begin(
        manager: &ControllerManager,
        environment: &'a Arc<dyn LeaderEnv>,
        leader_state: LeaderState,
    ) -> Result<Self, Status> {
        let store: Arc<dyn StoreHandle> =
            Arc::new(TermStore::new(Arc::clone(&manager.store), leader_state.term));
        let pipeline = manager.pipeline.clone().with_store(Arc::clone(&store));
        let servers = environment.servers();
        eviction_delay::publish(&pipeline, &manager.settings).await?;
        bootstrap::ensure(&pipeline, &servers, manager.port).await?;
        pipeline.barrier().await?;
        let to_status = |error| Status::from_store(&error);
        let view = store.read().await.map_err(to_status)?;
        let watch = store.watch(ROOT, view.revision()).map_err(to_status)?;
        let deposed = store.standing_other_than(leader_state).map(drop).boxed();
        let servers_changed = environment.servers_other_than(servers);
        let ended = async move { drop(futures::future::select(deposed, servers_changed).await) };
        let driver = Driver::new(controllers(&manager.settings), build_cache(&view));
        let mut driver = environment.prepare(driver, pipeline.now());
        let was_recovered = podium_store::era(leader_state.term) > 0;
        if was_recovered {
            driver.mark_lost_voters(&list_member_keys(&manager.store.status().membership));
        }
        let now = pipeline.now().monotonic;
        let (wait_sender, wait_receiver) = mpsc::unbounded();
        Ok(Self {
            environment,
            pipeline,
            driver,
            voters: manager.voter_manager.clone().map(|voters| TermVoters::new(voters, now)),
            watch,
            inputs: environment.inputs().peekable(),
            in_flight: FuturesUnordered::new(),
            wait_sender,
            wait_receiver,
            ended: ended.boxed().fuse(),
        })
    }

    /// Runs until the term ends or the controllers must restart.
    pub(crate) async fn run(&mut self) {
        self.in_flight
            .push(sweep_trash(self.pipeline.clone(), Arc::clone(self.environment)).boxed());
        let policies = policy_status::run(self.pipeline.clone(), Arc::clone(self.environment));
        self.in_flight.push(policies.map(|()| None).boxed());
        self.step(Input::Woken);
        self.environment.backlog(self.driver.backlog(self.pipeline.now()));
        loop {
            let event = self.next().await;
            let skips_inputs = planted_bugs::active(Bug::BeatsWaitBehindWork)
                && !matches!(event, TermEvent::InputReady);
            if !skips_inputs && !self.drain_inputs().await {
                return;
            }
            let input = match event {
                TermEvent::Ended => return,
                TermEvent::InputReady | TermEvent::Completed(None) => continue,
                TermEvent::Completed(Some(input)) => input,
                TermEvent::Woken => Input::Woken,
                TermEvent::Watched(Ok(event)) => self.batch_events(event),
                TermEvent::Watched(Err(error)) => {
                    tracing::info!(%error, "watch ended; restarting the controllers");
                    return;
                }
            };
            let amount = self.step(input);
            self.environment.backlog(self.driver.backlog(self.pipeline.now()));
            self.reconcile_voters();
            self.environment.working(amount).await;
        }
    }

    /// Drains external inputs before any other work, so that a busy leader does not declare nodes dead while their
    /// heartbeats are queued. Returns `false` if the stream has ended.
    async fn drain_inputs(&mut self) -> bool {
        loop {
            // An executor's cooperative budget can make a non-empty stream look empty once, so yield and check again.
            yield_now().await;
            let mut has_received = false;
            while let Some(item) = self.inputs.next().now_or_never() {
                let Some(input) = item else { return false };
                self.step(input);
                has_received = true;
            }
            if !has_received {
                return true;
            }
        }
    }

    /// Waits for the next event. External inputs have the lowest priority, so that they cannot starve other sources;
    /// [`Term::drain_inputs`] drains them anyway.
    async fn next(&mut self) -> TermEvent {
        let now = self.pipeline.now().monotonic;
        let next_voter_reconcile =
            self.voters.as_ref().and_then(|voters| voters.next_reconcile(self.driver.cache()));
        let timer = match self.driver.next_wake().into_iter().chain(next_voter_reconcile).min() {
            Some(deadline) => self.environment.sleep(deadline.saturating_sub(now)),
            None => pending().boxed(),
        };
        let mut woken = timer.fuse();
        let in_flight = &mut self.in_flight;
        let completed = async move {
            match in_flight.next().await {
                Some(result) => result,
                None => pending().await,
            }
        };
        let mut completed = std::pin::pin!(completed.fuse());
        let mut watched = std::pin::pin!(self.watch.next().fuse());
        let mut inputs = Pin::new(&mut self.inputs).peek();
        select_biased! {
            () = &mut self.ended => TermEvent::Ended,
            result = completed => TermEvent::Completed(result),
            input = self.wait_receiver.next() => TermEvent::Completed(input),
            event = watched => TermEvent::Watched(event),
            () = woken => TermEvent::Woken,
            _ = inputs => TermEvent::InputReady,
        }
    }

    /// Batches a watch event with those already queued behind it.
    fn batch_events(&mut self, first: Arc<WatchEvent>) -> Input {
        let mut events: Vec<ObjectEvent> = to_object_event(&first).into_iter().collect();
        while events.len() < MAX_EVENTS_PER_STEP {
            match self.watch.next().now_or_never() {
                Some(Ok(event)) => events.extend(to_object_event(&event)),
                // An error is returned again by the next call.
                Some(Err(_)) | None => break,
            }
        }
        Input::Observed { events, through: self.watch.progress().0 }
    }

    /// Starts a Raft membership change if one is due.
    fn reconcile_voters(&mut self) {
        let Some(voters) = &mut self.voters else { return };
        if let Some(change) = voters.reconcile(self.driver.cache(), &self.pipeline) {
            self.in_flight.push(change.map(|()| None).boxed());
        }
    }

    /// Passes an input to the controllers' driver, and starts the actions that it returns. Returns the amount of work
    /// done: the number of input items and actions.
    fn step(&mut self, input: Input) -> usize {
        let input_items = match &input {
            Input::Observed { events, .. } => events.len(),
            Input::Finished { results, .. } => results.len(),
            Input::Measured(summaries) => summaries.len(),
            Input::Found(findings) => findings.results.len(),
            Input::Fenced { .. }
            | Input::Waiting { .. }
            | Input::Consulted(_)
            | Input::DevicesSelected(_)
            | Input::Heartbeat(_)
            | Input::Woken => 0,
        };
        let now = self.pipeline.now();
        let actions = self.driver.step(now, input);
        let amount = input_items + actions.len();
        for action in actions {
            self.act(action, now.monotonic);
        }
        self.environment.at_rest(self.driver.idle());
        amount
    }

    /// Starts an action of the controllers as a future in `in_flight`, whose output is the input to feed back to them,
    /// if any. `planned` is the start time of the step that produced the action.
    fn act(&self, action: Action, planned: Duration) {
        let pipeline = self.pipeline.clone();
        let future = match action {
            Action::Run { run, controller, calls, .. } => {
                let pipeline =
                    external_calls::with_wait_tracking(pipeline, run, self.wait_sender.clone());
                let cycle = SchedulingCycle::of(controller, &calls);
                let environment = Arc::clone(self.environment);
                async move {
                    let user = User::system(&format!("controller:{controller}"));
                    let results = call_in_order(&pipeline, &user, calls).await;
                    if let Some(cycle) = cycle {
                        let time = pipeline.now().monotonic.saturating_sub(planned);
                        environment.scheduled(cycle.finish(&results, time));
                    }
                    Some(Input::Finished { run, results })
                }
                .boxed()
            }
            Action::Report(steps) => async move {
                // A lost Event is not worth a retry.
                let _ = step_executor::execute_all(
                    &pipeline,
                    &User::system("controller:events"),
                    steps,
                )
                .await;
                None
            }
            .boxed(),
            Action::Consult(request) => {
                extenders::send(pipeline, request).map(Input::Consulted).map(Some).boxed()
            }
            Action::SelectDevices(request) => device_selectors::evaluate(pipeline, request)
                .map(Input::DevicesSelected)
                .map(Some)
                .boxed(),
            Action::Fence { run } => {
                fence(pipeline, Arc::clone(self.environment), run).map(Some).boxed()
            }
            Action::Measure(nodes) => {
                measure(Arc::clone(self.environment), nodes).map(Some).boxed()
            }
            Action::FetchMetrics(request) => {
                query_metrics(pipeline, Arc::clone(self.environment), *request).map(Some).boxed()
            }
            Action::Unreadable { key, reason } => {
                return self.environment.unreadable(&key, &reason);
            }
        };
        self.in_flight.push(future);
    }
}

/// Makes the API calls of one reconcile in dependency order. Independent calls are made together.
pub fn execute_calls<'a>(
    pipeline: &'a Pipeline,
    user: &'a User,
    calls: Vec<Call>,
) -> BoxFuture<'a, Vec<CallResult>> {
    call_in_order(pipeline, user, calls).boxed()
}

/// Makes the API calls in rounds, each call after the one that it depends on, and skips it unless that one has
/// succeeded. Returns the results in the order of `calls`.
async fn call_in_order(pipeline: &Pipeline, user: &User, calls: Vec<Call>) -> Vec<CallResult> {
    let mut results: Vec<Option<CallResult>> = vec![None; calls.len()];
    let mut waiting: Vec<(usize, Call)> = calls.into_iter().enumerate().collect();
    while !waiting.is_empty() {
        let mut due = Vec::new();
        let mut skipped = Vec::new();
        let mut later = Vec::new();
        for (index, call) in waiting {
            let Some(dependency) = call.after else {
                due.push((index, call.step));
                continue;
            };
            match &results[dependency] {
                Some(CallResult::Done { .. }) => due.push((index, call.step)),
                Some(_) => skipped.push((index, CallResult::Skipped)),
                None => later.push((index, call)),
            }
        }
        for (index, result) in call_together(pipeline, user, due).await.into_iter().chain(skipped) {
            results[index] = Some(result);
        }
        waiting = later;
    }
    results.into_iter().flatten().collect()
}

/// Makes independent API calls concurrently. Each step comes with an index, which is returned with its result. A Bind
/// is one transaction with a result per pod. A panic becomes the result of its call.
async fn call_together(
    pipeline: &Pipeline,
    user: &User,
    steps: Vec<(usize, Step)>,
) -> Vec<(usize, CallResult)> {
    let mut binds = Vec::new();
    let mut others = Vec::new();
    let mut other_indexes = Vec::new();
    for (index, step) in steps {
        if let Step::Bind { pods } = step {
            binds.push((index, pods));
        } else {
            other_indexes.push(index);
            others.push(step);
        }
    }
    let bind = async {
        let mut results = Vec::with_capacity(binds.len());
        for (index, pods) in binds {
            let result = contain_future(COMPONENT, pipeline.bind_all(user, &pods).boxed()).await;
            results.push((index, result.map_or_else(CallResult::Panicked, combine_bind_results)));
        }
        results
    };
    let (mut results, other_results) =
        join(bind, step_executor::make_all_contained(pipeline, user, others)).await;
    let other_results =
        other_results.into_iter().map(|result| result.map_or_else(CallResult::Panicked, result_of));
    results.extend(other_indexes.into_iter().zip(other_results));
    results
}

fn result_of(result: Result<u64, Status>) -> CallResult {
    match result {
        Ok(revision) => CallResult::Done { revision },
        Err(status) if status.outcome_unknown => CallResult::Unknown,
        Err(status) => {
            CallResult::Refused { is_not_found: status.is_not_found(), message: status.message }
        }
    }
}

/// Combines the result of each pod, a revision or a rejection, into the result of a Bind. One unknown outcome makes the
/// whole unknown.
fn combine_bind_results(results: Result<Vec<Result<u64, Status>>, Status>) -> CallResult {
    let results = match results {
        Ok(results) => results,
        Err(status) => return result_of(Err(status)),
    };
    let mut last_revision = 0;
    let mut refused = BTreeSet::new();
    for (index, result) in results.into_iter().enumerate() {
        match result {
            Ok(revision) => last_revision = last_revision.max(revision),
            Err(status) if status.outcome_unknown => return CallResult::Unknown,
            Err(_) => drop(refused.insert(index)),
        }
    }
    if refused.is_empty() {
        CallResult::Done { revision: last_revision }
    } else {
        CallResult::Partly { revision: last_revision, refused }
    }
}

/// Commits a barrier write, which is ordered after all earlier proposals of the term. Retries until the term ends.
async fn fence(pipeline: Pipeline, environment: Arc<dyn LeaderEnv>, run: RunId) -> Input {
    loop {
        match pipeline.barrier().await {
            Ok(revision) => return Input::Fenced { run, revision },
            Err(status) => {
                tracing::debug!(
                    message = status.message,
                    "the barrier (no-op) write for the controllers failed; retrying"
                );
            }
        }
        environment.sleep(RETRY_DELAY).await;
    }
}

async fn sweep_trash(pipeline: Pipeline, environment: Arc<dyn LeaderEnv>) -> TaskResult {
    let mut timers = podium_api::pipeline::TrashTimers::default();
    loop {
        environment.sleep(TRASH_SWEEP_INTERVAL).await;
        if let Err(status) = pipeline.sweep_trash(&mut timers).await {
            tracing::warn!(message = status.message, "cannot sweep the trash; retrying");
        }
    }
}

/// Fetches pod resource usage from nodes.
async fn measure(environment: Arc<dyn LeaderEnv>, nodes: BTreeSet<Arc<str>>) -> Input {
    let mut requests = Vec::with_capacity(nodes.len());
    for node in nodes {
        requests.push(environment.measure(&node).map(|summary| Some((node, summary?))).boxed());
    }
    let mut responses = futures::stream::iter(requests).buffer_unordered(MAX_STATS_REQUESTS);
    let mut summaries = Summaries::new();
    while let Some(response) = responses.next().await {
        summaries.extend(response);
    }
    Input::Measured(summaries)
}

/// Runs one HPA's queries. The scale is read last, so that it is fresh.
async fn query_metrics(
    pipeline: Pipeline,
    environment: Arc<dyn LeaderEnv>,
    metrics_request: MetricsRequest,
) -> Input {
    let namespace = &metrics_request.autoscaler.namespace;
    let mut pending_results = Vec::with_capacity(metrics_request.queries.len());
    for query in &metrics_request.queries {
        pending_results.push(environment.read_metric(namespace, query));
    }
    let results = join_all(pending_results).await;
    let scale = match &metrics_request.target {
        Some(target) => {
            let read = scaling::scale_of(&pipeline, namespace, target).boxed();
            let result = contain_future(COMPONENT, read).await;
            Some(result.unwrap_or_else(|panic| Err(panic.to_string())))
        }
        None => None,
    };
    Input::Found(Box::new(MetricsResponse { request: metrics_request, scale, results }))
}

/// Builds a controller cache from a view of the store.
#[must_use]
pub fn build_cache(view: &View) -> Cache {
    let mut cache = Cache::new();
    for record in view.range(ROOT) {
        if let Some(key) = ObjectKey::parse(&record.key) {
            cache.apply(&ObjectEvent::shared(key, record.mod_revision.0, record.value.clone()));
        }
    }
    cache.mark_applied(view.revision().0);
    cache
}

/// Converts a watch event of the store. Returns `None` if its key is not that of an API object.
#[must_use]
pub fn to_object_event(event: &WatchEvent) -> Option<ObjectEvent> {
    let key = ObjectKey::parse(&event.key)?;
    Some(match &event.record {
        Some(record) => ObjectEvent::shared(key, event.revision.0, record.value.clone()),
        None => ObjectEvent::delete(key, event.revision.0),
    })
}
