//! The controller driver: the loop that runs all controllers (the core of kube-controller-manager). It is a state
//! machine without I/O: the caller feeds it watch events, timer expiries and API results, and executes the actions that
//! it returns. Each reconcile of an object's key produces a *plan* of API calls, which the caller executes as one
//! *run*.
//!
//! ```text
//!            Observed{events, through}                Run{calls}
//!  watch ───────────────────────────►  ┌────────┐ ──────────────► API pipeline
//!                                      │ Driver │
//!  timer ──────── Woken ────────────►  └────────┘ ◄────────────── Finished{results}
//!                                          │ Fence                      Fenced{revision}
//!                                          ▼
//!                                   linearizable read
//! ```
//!
//! # Requirements on the caller
//!
//! - A driver lives for one leadership term. It starts from a store snapshot taken after the term began, receives every
//!   later event in order, and is dropped when leadership is lost. Calls of a dropped driver are not started, and no
//!   call is forwarded to another leader: the store commits it in this term or never.
//! - All events up to `Observed.through` have been delivered, in this batch or an earlier one.
//! - Each [`Action::Run`] gets exactly one [`Input::Finished`], with one result per call, however long that takes. A
//!   call goes through the API as the user `system:controller:<controller>`, after the call named in [`Call::after`]
//!   has succeeded; otherwise it is `Skipped`.
//! - `Unknown` marks a call that may or may not have been committed. An [`Action::Fence`] requests the revision of a
//!   linearizable read made after all unknown calls have been decided.
//! - [`Driver::next_wake`] is queried after every step, and [`Input::Woken`] is delivered at that time or later.
//! - Received heartbeats are delivered before any other input. Otherwise the health check would declare live nodes
//!   dead.
//! - Each [`Action::Measure`] gets one [`Input::Measured`], and each [`Action::FetchMetrics`] one [`Input::Found`],
//!   within seconds.
//! - [`Input::Waiting`] reports when a run starts and stops waiting for an external server.
//! - Each [`Action::Consult`] gets one [`Input::Consulted`], within the extenders' timeouts.
//! - Each [`Action::SelectDevices`] gets one [`Input::DevicesSelected`].
//!
//! # Guarantees
//!
//! - **Write barrier.** A *family* is a group of related keys, such as a Deployment and its ReplicaSets. Its keys are
//!   reconciled one at a time, and only once the cache has reached the family's last write. A stale cache therefore
//!   never repeats a plan, and two controllers never both spend a shared limit such as a Deployment's surge.
//! - A key with a failed step is retried with exponential backoff from 5 ms to 60 s, regardless of events. A successful
//!   create resets the backoff, so a Job that a quota limits to two pods is not slowed to two per minute.
//! - A write that keeps being refused is reported in Events (`refusals`).
//! - Events are recorded after their step has succeeded, and block nothing.
//! - A key is reconciled only when it is enqueued or its timer fires.
//! - A deferrable plan ([`Plan::may_wait`](crate::Plan::may_wait)) is deferred, then recomputed with all changes since.
//! - Each step computes a bounded number of plans. If more remain, [`Driver::next_wake`] is immediate, so heartbeats
//!   and responses are handled in between under any load.
//! - Keys are reconciled in FIFO order; in a long queue, availability-critical keys go first. A key that scans
//!   thousands of items is rate-limited, so it takes only a small share of the leader's time.
//! - An overloaded driver reports its [`Backlog`] and records only Warning Events.
//! - A panic in the work for one object suspends only that work (`quarantine`).
//! - The actions are a deterministic function of the inputs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_types::k8s::api::autoscaling::v2::HorizontalPodAutoscaler;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::autoscaling::metric_query::{MetricsRequest, MetricsResponse};
use podium_types::panic_containment::{Panic, contain};
use podium_types::{EventRecord, Now, ObjectKey, Severity, Step};

use crate::cache::{Cache, Change, ObjectEvent};
use crate::controller::Controller;
use crate::machines::node_health::{Heartbeat, NodeHealth, eviction_delays};
use crate::object::Typed;
use crate::plan::{Plan, Report, Verb};
use crate::scheduler::device_selectors::{self, SelectorRequest, SelectorResponse};
use crate::scheduler::extenders::{ExtenderRequest, ExtenderResponse};
use crate::workloads::autoscaler::{MetricsPoller, Summaries};

mod backlog;
mod calls;
mod lost_nodes;
mod quarantine;
mod refusals;
#[cfg(test)]
mod tests;
mod work_queue;

use backlog::BacklogPublisher;
use calls::{is_done, link_prerequisites, record};
use quarantine::Quarantine;
use refusals::{Refusals, Write};

pub use backlog::Backlog;
pub use work_queue::{TaskKey, WorkQueue};

/// The most reconciles whose API calls are in flight: enough to fill a group commit of the store, few enough that a new
/// plan is applied soon.
const MAX_RUNS: usize = 64;
/// The most reconciles that may wait for a webhook without counting towards the concurrency limit. Each keeps its
/// objects in memory.
const MAX_WAITING: usize = 512;

/// The most reconciles, and roughly the most API calls, that one driver step plans: a few milliseconds of work.
const MAX_PLANS: usize = 512;

/// The number of scanned items at which a reconcile takes milliseconds and its key is rate-limited.
const LARGE_SCAN: usize = 2_000;
/// Cooldown per scanned item: several times the scan's cost, or 50 ms for 10,000 items.
const COOLDOWN_PER_ITEM: Duration = Duration::from_micros(5);

/// The most Normal Events per reconcile and object, as in Kubernetes.
const MAX_EVENTS_PER_OBJECT: usize = 25;

/// Multiplier for deferral times under overload, when making progress matters more than reporting it.
const OVERLOAD_DEFER_FACTOR: u32 = 10;

/// Identifies one [`Action::Run`]: the API calls of one reconcile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(pub u64);

/// An event that the caller passes to the reconcile loop.
#[derive(Debug, Clone)]
pub enum Input {
    /// Events of the store's watch, in order.
    Observed {
        /// The watch events, which may be none.
        events: Vec<ObjectEvent>,
        /// All events up to this revision have been delivered.
        through: u64,
    },
    /// All API calls of one reconcile have finished.
    Finished {
        run: RunId,
        /// One result per call.
        results: Vec<CallResult>,
    },
    /// A reconcile has started or stopped waiting for an external server, such as a webhook. While waiting it does not
    /// count towards the concurrency limit, since it puts no load on the store.
    Waiting {
        run: RunId,
        /// Whether the run is now waiting.
        waits: bool,
    },
    /// The response to [`Action::Fence`].
    Fenced {
        run: RunId,
        /// The revision that was read.
        revision: u64,
    },
    /// The scheduler extenders' response to [`Action::Consult`].
    Consulted(ExtenderResponse),
    /// The response to [`Action::SelectDevices`].
    DevicesSelected(SelectorResponse),
    /// A node heartbeat. It is only recorded, so it is very cheap.
    Heartbeat(Heartbeat),
    /// The nodes' usage statistics in response to [`Action::Measure`], omitting nodes that did not respond.
    Measured(Summaries),
    /// An HPA's metrics and target scale, in response to [`Action::FetchMetrics`].
    Found(Box<MetricsResponse>),
    /// The timer from [`Driver::next_wake`] has fired.
    Woken,
}

/// The outcome of one API call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallResult {
    /// The call was committed or was a no-op.
    Done {
        /// The revision of the write, or the object's revision for a no-op.
        revision: u64,
    },
    /// The API server rejected the call (conflict, gone, exists, forbidden, invalid) and wrote nothing.
    Refused {
        /// The message of the API's Status.
        message: String,
        is_not_found: bool,
    },
    /// A batch of pod bindings in which some pods were rejected and the rest were bound.
    Partly {
        /// The revision of the last binding; 0 if all were rejected.
        revision: u64,
        /// The indexes of the rejected pods.
        refused: BTreeSet<usize>,
    },
    /// The call may have been committed, or may still be.
    Unknown,
    /// The API panicked. As with `Unknown`, the call may have been committed.
    Panicked(Panic),
    /// The call was not made because its prerequisite did not succeed.
    Skipped,
}

/// One API call of a reconcile, with its prerequisite.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    pub step: Step,
    /// The index of a call in the same run that must succeed first.
    pub after: Option<usize>,
}

/// An I/O operation that the reconcile loop asks its caller to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Make these calls and answer with [`Input::Finished`].
    Run {
        /// The ID to return in the response.
        run: RunId,
        /// The requesting controller.
        controller: &'static str,
        /// The key being reconciled.
        key: ObjectKey,
        calls: Vec<Call>,
    },
    /// Query the scheduler extenders about a pod.
    Consult(ExtenderRequest),
    /// Evaluate CEL device selectors.
    SelectDevices(SelectorRequest),
    /// Make these independent calls, fire-and-forget.
    Report(Vec<Step>),
    /// Perform a linearizable read and respond with [`Input::Fenced`].
    Fence {
        /// The ID to return in the response.
        run: RunId,
    },
    /// Fetch pod resource usage from these nodes.
    Measure(BTreeSet<Arc<str>>),
    /// Fetch an HPA's custom metrics and target scale.
    FetchMetrics(Box<MetricsRequest>),
    /// Log that an object failed to decode as its kind and is invisible to typed controllers.
    Unreadable {
        key: ObjectKey,
        /// The decoding error.
        reason: String,
    },
}

struct Run {
    task: TaskKey,
    writes: Vec<Write>,
    /// Kubernetes Events to record once their API calls succeed.
    reports: Vec<Report>,
    revision: u64,
    outcome: Outcome,
    wake_after: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Done,
    Failed,
    Panicked,
}

/// The reconcile loop for all controllers.
pub struct Driver {
    cache: Cache,
    controllers: Vec<Box<dyn Controller>>,
    queue: WorkQueue,
    runs: BTreeMap<RunId, Run>,
    /// The reconciles that are waiting for an external server, such as a webhook.
    waiting: BTreeSet<RunId>,
    last_run: u64,
    /// Whether the last step left keys unreconciled.
    interrupted: bool,
    /// The node health monitor, if enabled.
    health: Option<NodeHealth>,
    metrics_poller: MetricsPoller,
    backlog_publisher: BacklogPublisher,
    quarantine: Quarantine,
    refusals: Refusals,
    /// The number of dropped Events.
    dropped_events: u64,
}

impl Driver {
    /// Creates a driver that reconciles every object in the cache `cache` as if it were new.
    #[must_use]
    pub fn new(controllers: Vec<Box<dyn Controller>>, cache: Cache) -> Self {
        let mut driver = Self::resume(controllers, cache);
        for object in driver.cache.objects().cloned().collect::<Vec<_>>() {
            driver.enqueue(&Change::added(object));
        }
        driver
    }

    /// Creates a driver for a cache that is already reconciled, so that only later changes cause work.
    #[must_use]
    pub fn resume(controllers: Vec<Box<dyn Controller>>, cache: Cache) -> Self {
        let urgent = (0..controllers.len()).filter(|index| controllers[*index].is_high_priority());
        let queue = WorkQueue::with_urgent(urgent);
        let mut driver = Self {
            cache,
            controllers,
            queue,
            runs: BTreeMap::new(),
            waiting: BTreeSet::new(),
            last_run: 0,
            interrupted: false,
            health: None,
            metrics_poller: MetricsPoller::default(),
            backlog_publisher: BacklogPublisher::default(),
            quarantine: Quarantine::default(),
            refusals: Refusals::default(),
            dropped_events: 0,
        };
        driver.queue.record_cache_revision(driver.cache.revision());
        driver
    }

    /// Enables node health monitoring.
    #[must_use]
    pub fn with_health_monitor(mut self, mut health: NodeHealth, now: Now) -> Self {
        health.set_eviction_delays(eviction_delays(&self.cache));
        self.health = Some(health);
        let nodes: Vec<_> = self.cache.all::<Node>().map(|(_, node)| Arc::clone(node)).collect();
        for node in nodes {
            let name = node.metadata.name.clone().unwrap_or_default();
            self.observe_node(&name, Some(&node), now.monotonic);
        }
        self
    }

    /// The node health monitor, if enabled.
    #[must_use]
    pub fn health(&self) -> Option<&NodeHealth> {
        self.health.as_ref()
    }

    /// The controller cache.
    #[must_use]
    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Whether the controllers have converged: nothing is running, queued or backing off.
    #[must_use]
    pub fn idle(&self) -> bool {
        self.runs.is_empty() && self.queue.idle()
    }

    /// The size and age of the pending work.
    #[must_use]
    pub fn backlog(&self, now: Now) -> Backlog {
        Backlog::measure(&self.cache, &self.queue, self.dropped_events, now)
    }

    /// The monotonic time at which to deliver [`Input::Woken`].
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        if self.interrupted {
            return Some(Duration::ZERO);
        }
        let check_health = self.health.as_ref().and_then(NodeHealth::next_check);
        [
            self.queue.next_wake(),
            check_health,
            self.metrics_poller.next_round(&self.cache),
            self.backlog_publisher.next_check(),
            self.quarantine.next_retry(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Processes one input and returns the actions to perform.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Action> {
        let mut actions = Vec::new();
        self.queue.set_time(now.monotonic);
        self.quarantine.now = now.monotonic;
        match input {
            Input::Observed { events, through } => {
                self.observe(&events, through, now.monotonic, &mut actions);
            }
            Input::Finished { run, results } => self.finish(now, run, &results, &mut actions),
            Input::Waiting { run, waits } => {
                if waits && self.runs.contains_key(&run) {
                    self.waiting.insert(run);
                } else {
                    self.waiting.remove(&run);
                }
            }
            Input::Fenced { run, revision } => self.fenced(now, run, revision),
            Input::Consulted(response) => {
                self.cache.extender_pods.record_response(response, now.monotonic);
                enqueue_keys(&self.controllers, &mut self.queue, |controller| {
                    controller.keys_for_answer()
                });
            }
            Input::DevicesSelected(response) => {
                self.cache.selectors.record(response, now.monotonic);
                enqueue_keys(&self.controllers, &mut self.queue, |controller| {
                    controller.keys_for_answer()
                });
            }
            Input::Heartbeat(heartbeat) => {
                if let Some(health) = &mut self.health {
                    health.record_heartbeat(heartbeat, now.monotonic);
                }
                return actions;
            }
            Input::Measured(summaries) => self.record_usage(summaries, now),
            Input::Found(response) => self.record_metrics(*response, now),
            Input::Woken => {}
        }
        if let Some((nodes, inquiries)) = self.metrics_poller.begin(&self.cache, now) {
            actions.push(Action::Measure(nodes));
            actions.extend(inquiries.into_iter().map(Box::new).map(Action::FetchMetrics));
        }
        self.check_health(now.monotonic);
        self.queue.wake(now.monotonic);
        self.retry_quarantined();
        self.start_runs(now, &mut actions);
        actions.extend(self.report_quarantined(now));
        let backlog_updates = self.backlog_publisher.check(&self.cache, &self.backlog(now), now);
        if !backlog_updates.is_empty() {
            actions.push(Action::Report(backlog_updates));
        }
        actions
    }

    /// Checks node health if a check is due.
    fn check_health(&mut self, now: Duration) {
        let Some(health) = &mut self.health else { return };
        if health.next_check().is_none_or(|at| now < at) {
            return;
        }
        health.set_eviction_delays(eviction_delays(&self.cache));
        for name in health.reassess(now) {
            self.health_changed(&name);
        }
    }

    fn observe_node(&mut self, name: &str, node: Option<&Node>, now: Duration) {
        if self.health.as_mut().is_some_and(|health| health.observe(name, node, now)) {
            self.health_changed(name);
        }
    }

    /// Stores a node's changed health and enqueues the affected keys.
    fn health_changed(&mut self, name: &str) {
        let assessment = self.health.as_ref().and_then(|health| health.assessment(name));
        self.cache.set_node_health(name, assessment);
        enqueue_keys(&self.controllers, &mut self.queue, |controller| {
            controller.keys_for_assessment(name)
        });
    }

    fn record_usage(&mut self, summaries: Summaries, now: Now) {
        self.cache.recommendations =
            self.metrics_poller.record_summaries(&self.cache, summaries, now);
        for (key, _) in self.cache.all::<HorizontalPodAutoscaler>() {
            enqueue_keys(&self.controllers, &mut self.queue, |controller| {
                controller.keys_for_advice(key)
            });
        }
    }

    fn record_metrics(&mut self, response: MetricsResponse, now: Now) {
        let key = response.request.autoscaler.clone();
        if let Some((uid, advice)) =
            self.metrics_poller.record_query_result(&self.cache, response, now)
        {
            self.cache.recommendations.insert(uid, advice);
            enqueue_keys(&self.controllers, &mut self.queue, |controller| {
                controller.keys_for_advice(&key)
            });
        }
    }

    /// Applies watch events to the cache, and enqueues the keys that they affect.
    fn observe(
        &mut self,
        events: &[ObjectEvent],
        through: u64,
        now: Duration,
        actions: &mut Vec<Action>,
    ) {
        for event in events {
            let Some(change) = self.cache.apply(event) else { continue };
            if change.key.resource == Node::RESOURCE {
                let node = change.after::<Node>().map(|node| &**node);
                self.observe_node(&change.key.name, node, now);
            }
            if let Some(reason) =
                change.after.as_ref().and_then(|object| object.decode_error.as_ref())
            {
                let key = event.key.clone();
                let reason = reason.to_string();
                actions.push(Action::Unreadable { key, reason });
            }
            self.quarantine.changed(&change.key);
            self.enqueue(&change);
        }
        self.cache.mark_applied(through);
        self.queue.record_cache_revision(self.cache.revision());
    }

    /// Reconciles queued keys until the queue is empty, or the limit of concurrent runs or of plans per step is
    /// reached.
    fn start_runs(&mut self, now: Now, actions: &mut Vec<Action>) {
        let mut work_done = 0;
        self.interrupted = false;
        while self.runs.len() < MAX_RUNS + self.waiting.len().min(MAX_WAITING) {
            if work_done >= MAX_PLANS {
                self.interrupted = self.queue.has_queued();
                return;
            }
            let controllers = &self.controllers;
            let cache = &self.cache;
            let family_of = |task: &TaskKey| {
                let controller = &controllers[task.controller];
                contain(controller.name(), || controller.family(cache, &task.key))
                    .unwrap_or_else(|_| task.key.clone())
            };
            let Some(task) = self.queue.start(family_of) else { return };
            let (mut plan, scan_size) = self.plan(&task, now).unwrap_or_default();
            // `cases` holds the state of the scheduler extender queries.
            if let Some(requests) = plan.extender_requests.take() {
                actions.extend(
                    self.cache.extender_pods.apply(*requests).into_iter().map(Action::Consult),
                );
            }
            let requests =
                device_selectors::requests(&mut self.cache, &plan.device_selectors, now.monotonic);
            actions.extend(requests.into_iter().map(Action::SelectDevices));
            work_done += 1 + plan.steps.len();
            if scan_size >= LARGE_SCAN {
                self.queue.cool_down(
                    &task,
                    COOLDOWN_PER_ITEM.saturating_mul(scan_size.try_into().unwrap_or(u32::MAX)),
                );
                work_done = MAX_PLANS;
            }
            if plan.steps.is_empty() {
                actions.extend(self.refusals.clear(&self.cache, &task, now));
            }
            if plan.is_empty() {
                self.queue.done(now.monotonic, &task, 0, plan.wake_after);
                continue;
            }
            if let Some(deferral) = plan.may_wait.map(|usual| self.scale_deferral(usual, now))
                && self.queue.defer(now.monotonic, &task, deferral, plan.wake_after)
            {
                continue;
            }
            self.start_run(task, plan, now, actions);
        }
    }

    /// Emits a plan's unconditional Events, and starts its API calls as one run. Without calls, the task is done.
    fn start_run(&mut self, task: TaskKey, plan: Plan, now: Now, actions: &mut Vec<Action>) {
        let controller = self.controllers[task.controller].name();
        let (unconditional, reports): (Vec<_>, Vec<_>) =
            plan.reports.into_iter().partition(|report| report.after_step.is_none());
        self.emit_events(unconditional.iter().map(|report| &report.event), now, actions);
        let writes = plan.steps.iter().map(Write::from).collect();
        let calls = link_prerequisites(plan.steps);
        let wake_after = plan.wake_after;
        if calls.is_empty() {
            self.queue.done(now.monotonic, &task, 0, wake_after);
            return;
        }
        self.last_run = self.last_run.saturating_add(1);
        let run = RunId(self.last_run);
        actions.push(Action::Run { run, controller, key: task.key.clone(), calls });
        let outcome = Outcome::Done;
        self.runs.insert(run, Run { task, writes, reports, revision: 0, outcome, wake_after });
    }

    fn scale_deferral(&self, usual: Duration, now: Now) -> Duration {
        if self.backlog(now).is_overloaded() {
            usual.saturating_mul(OVERLOAD_DEFER_FACTOR)
        } else {
            usual
        }
    }

    /// Records the results of a run's calls, and emits its Events. The run is closed, unless a call's outcome is
    /// unknown and needs a fence first.
    fn finish(&mut self, now: Now, id: RunId, results: &[CallResult], actions: &mut Vec<Action>) {
        let Some(run) = self.runs.get_mut(&id) else { return };
        let mut needs_fence = false;
        let mut events = Vec::new();
        let mut panics = Vec::new();
        for (index, Write { verb, .. }) in run.writes.iter().enumerate() {
            match results.get(index).unwrap_or(&CallResult::Unknown) {
                CallResult::Done { revision } => {
                    run.revision = run.revision.max(*revision);
                    if *verb == Verb::Create {
                        self.queue.reset_backoff(&run.task);
                    }
                }
                CallResult::Partly { revision, .. } => {
                    run.revision = run.revision.max(*revision);
                    run.outcome = Outcome::Failed;
                }
                CallResult::Unknown => {
                    needs_fence = true;
                    run.outcome = Outcome::Failed;
                }
                // Someone else has deleted the object. The cache shows that before the retry.
                CallResult::Refused { is_not_found: true, .. } if *verb == Verb::Delete => {
                    run.outcome = Outcome::Failed;
                }
                CallResult::Refused { message, .. } => {
                    run.outcome = Outcome::Failed;
                    let controller = &self.controllers[run.task.controller];
                    let refused = || controller.refused(&self.cache, &run.task.key, *verb, message);
                    events.extend(contain(controller.name(), refused).ok().flatten());
                }
                CallResult::Panicked(panic) => panics.push(panic),
                CallResult::Skipped => {}
            }
        }
        let controller = &self.controllers[run.task.controller];
        actions.extend(self.refusals.observe(&self.cache, controller.name(), run, results, now));
        let rejection_step = events.first().and_then(|first| {
            contain(controller.name(), || controller.record_rejection(&self.cache, first, now))
                .ok()?
        });
        actions.extend(rejection_step.map(|step| Action::Report(vec![step])));
        let reports = std::mem::take(&mut run.reports).into_iter();
        let reports = reports.filter(|report| {
            report.after_step.is_some_and(|reference| is_done(reference, results))
        });
        events.extend(reports.map(|report| report.event));
        if !panics.is_empty() {
            needs_fence = true;
            run.outcome = Outcome::Panicked;
        }
        let task = run.task.clone();
        panics.dedup();
        for panic in panics {
            self.quarantine_culprit(&task, panic);
        }
        self.release_retried(&task);
        self.emit_events(events.iter(), now, actions);
        if needs_fence {
            actions.push(Action::Fence { run: id });
        } else {
            self.close(now, id);
        }
    }

    /// Records Events, subject to the per-object and overload limits.
    fn emit_events<'a>(
        &mut self,
        events: impl Iterator<Item = &'a EventRecord>,
        now: Now,
        actions: &mut Vec<Action>,
    ) {
        let limit = if self.backlog(now).is_overloaded() { 0 } else { MAX_EVENTS_PER_OBJECT };
        let mut calls = Vec::new();
        let mut counts_by_object = BTreeMap::<&str, usize>::new();
        for event in events {
            let count = counts_by_object.entry(&event.regarding.uid).or_default();
            *count += 1;
            if *count <= limit || event.severity == Severity::Warning {
                calls.push(record(&self.cache, event, now));
            } else {
                self.dropped_events = self.dropped_events.saturating_add(1);
            }
        }
        if !calls.is_empty() {
            actions.push(Action::Report(calls));
        }
    }

    fn fenced(&mut self, now: Now, id: RunId, revision: u64) {
        if let Some(run) = self.runs.get_mut(&id) {
            run.revision = run.revision.max(revision);
            self.close(now, id);
        }
    }

    fn close(&mut self, now: Now, id: RunId) {
        let Some(run) = self.runs.remove(&id) else { return };
        self.waiting.remove(&id);
        match run.outcome {
            // After a panic the quarantine handles the backoff, which ends when the object changes.
            Outcome::Done | Outcome::Panicked => {
                self.queue.done(now.monotonic, &run.task, run.revision, run.wake_after);
            }
            Outcome::Failed => self.queue.failed(now.monotonic, &run.task, run.revision),
        }
    }
}

fn enqueue_keys(
    controllers: &[Box<dyn Controller>],
    queue: &mut WorkQueue,
    keys: impl Fn(&dyn Controller) -> Vec<ObjectKey>,
) {
    for (index, controller) in controllers.iter().enumerate() {
        for key in keys(&**controller) {
            queue.push(TaskKey { controller: index, key });
        }
    }
}
