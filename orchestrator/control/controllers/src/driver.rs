//! The loop around all controllers, as a state machine.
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
//! # What the surroundings promise
//!
//! 1. A driver lives as long as one term of this node's leadership. It is made from a snapshot of the store taken after
//!    the term began, gets every event after that snapshot in order, and is dropped when leadership is lost. No call of a
//!    dropped driver is started, and none is forwarded to another leader: the store commits it in this term or never.
//! 2. `Observed.through` is a revision of which every event has been handed over, in this batch or an earlier one.
//! 3. Each [`Action::Run`] is answered by exactly one [`Input::Finished`] with one result per call, however long it takes.
//!    A call is applied through the API as the user `system:controller:<controller>`, no earlier than the call it names in
//!    [`Call::after`] has been done, and not at all (`Skipped`) if that one was not done.
//! 4. `Unknown` is for a call that may or may not have been committed. An [`Action::Fence`] asks for a linearizable read made
//!    after everything that is unknown has been decided; its revision is the answer.
//! 5. [`Driver::next_wake`] is asked after every step, and [`Input::Woken`] is given then or later.
//! 6. Beats that have come are handed over before anything else is. A driver that looks at its nodes without having heard what
//!    they said takes the living for dead.
//! 7. Each [`Action::Measure`] is answered by one [`Input::Measured`], and each [`Action::Inquire`] by one [`Input::Found`], within seconds.
//! 8. [`Input::Waiting`] says when a run begins to wait for a server of others, and when that is over.
//! 9. Each [`Action::Consult`] is answered by one [`Input::Consulted`], within the time-outs of its extenders.
//!
//! # What the driver promises
//!
//! - **The barrier.** A family of keys is planned one at a time, and only on a world whose revision has reached that of the
//!   family's last own write. So no plan is repeated because its own result has not come back yet, and two controllers
//!   that share a bound (a Deployment's surge) never both spend it.
//! - A key whose steps did not all succeed is planned again after a delay that doubles from 5 ms to 60 s, events or not. It begins anew
//!   when something was created: a Job that a quota holds to two pods is not held to two a minute.
//! - Events are reported after what they are about has been done, and hold nothing up.
//! - A key that nothing asked for and that has no wake time is not planned.
//! - What may wait ([`Plan::may_wait`](crate::Plan::may_wait)) does, and is planned anew with all that has come since.
//! - A step makes so many plans at most; if some are left, [`Driver::next_wake`] is at once. So whoever has more to say than events
//!   (beats, answers) is heard in between, however much there is to do.
//! - Keys are planned in the order in which they were asked for; in a long queue those go first that keep alive what runs. A key whose
//!   plan goes through thousands of things rests after it, so it takes a small part of the leader's time however often it is asked for.
//! - Who is behind says so ([`Backlog`]), and records no Events but warnings meanwhile.
//! - A panic in the work for one object suspends only that work (`quarantine`).
//! - The actions are a function of the inputs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_types::event_record::ExistingEvent;
use podium_types::k8s::api::autoscaling::v2::HorizontalPodAutoscaler;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::autoscaling::metric_query::{MetricsRequest, MetricsResponse};
use podium_types::panic_containment::{Panic, contain};
use podium_types::{EventRecord, Now, ObjectKey, Severity, Step};

use crate::autoscaler::{MetricsPoller, Summaries};
use crate::cache::{Cache, Change, ObjectEvent};
use crate::controller::Controller;
use crate::node_health::{Heartbeat, NodeHealth, eviction_delay};
use crate::object::{Event, Typed};
use crate::plan::{Report, StepRef, Verb};
use crate::scheduler::extenders::{ExtenderRequest, ExtenderResponse};

mod backlog;
mod quarantine;
#[cfg(test)]
mod tests;
mod work_queue;

use backlog::BacklogPublisher;
use quarantine::Quarantine;

pub use backlog::Backlog;
pub use work_queue::{TaskKey, WorkQueue};

/// How many runs may be under way at once. Enough to fill a group commit of the store, little enough that a plan made now
/// is carried out soon.
const MOST_RUNS: usize = 64;
/// So many that wait for a webhook are not counted. Each keeps its objects in memory meanwhile.
const MOST_WAITING: usize = 512;

/// The most plans, and about the most calls, that one step makes: some milliseconds of work.
const MOST_PLANS: usize = 512;

/// A plan that goes through so many things takes milliseconds.
const BROAD: usize = 2_000;
/// For each of them its key rests so long: some times what it has taken, and a twentieth of a second for ten thousand.
const REST: Duration = Duration::from_micros(5);

/// So many Events tell what one run has done to one object, as in Kubernetes. Nobody reads that the 400th pod was created too.
const MOST_TOLD: usize = 25;

/// What may wait does so many times as long while the leader is behind: numbers on the move matter less than moving them.
const PATIENCE_BEHIND: u32 = 10;

/// Names one [`Action::Run`] of a driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(pub u64);

/// What the surroundings tell the driver.
#[derive(Debug, Clone)]
pub enum Input {
    /// Events of the store's watch, in order.
    Observed {
        /// The events; may be empty.
        events: Vec<ObjectEvent>,
        /// All events up to this revision have now been handed over.
        through: u64,
    },
    /// A run has ended.
    Finished {
        /// Which.
        run: RunId,
        /// One for each of its calls.
        results: Vec<CallResult>,
    },
    /// A run waits for a server of others, or does so no more. Meanwhile it takes no other's place: it gives the store nothing to do.
    Waiting {
        /// Which.
        run: RunId,
        /// Whether it does.
        waits: bool,
    },
    /// The answer to [`Action::Fence`].
    Fenced {
        /// Whose.
        run: RunId,
        /// The revision that was read.
        revision: u64,
    },
    /// The answer to [`Action::Consult`].
    Consulted(ExtenderResponse),
    /// A node says that it lives. This is noted and nothing else is done, so it costs next to nothing.
    Heard(Heartbeat),
    /// The answer to [`Action::Measure`], without the nodes that gave none.
    Measured(Summaries),
    /// The answer to [`Action::Inquire`].
    Found(Box<MetricsResponse>),
    /// The time of [`Driver::next_wake`] has come.
    Woken,
}

/// How one call ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallResult {
    /// It has been committed, or there was nothing to change.
    Done {
        /// The revision that wrote it; for a call that changed nothing, the object's.
        revision: u64,
    },
    /// The API refused it, whatever the reason (conflict, gone, exists, forbidden, invalid), and nothing was written.
    Refused {
        /// The message of the API's Status.
        message: String,
    },
    /// Of a Bind: some pods were refused, the others are bound.
    Partly {
        /// The revision that bound the last of them; 0 if all were refused.
        revision: u64,
        /// The places of those that were refused.
        refused: BTreeSet<usize>,
    },
    /// It may have been committed, or may yet be.
    Unknown,
    /// The API panicked. As with `Unknown`, the call may have been committed.
    Panicked(Panic),
    /// It was not made, because the call it comes after was not done.
    Skipped,
}

/// One call of the API.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    /// What to do.
    pub step: Step,
    /// Index of a call in the same run that has to be done before.
    pub after: Option<usize>,
}

/// What the surroundings have to do.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Make these calls and answer with [`Input::Finished`].
    Run {
        /// Its name in the answer.
        run: RunId,
        /// Which controller asks.
        controller: &'static str,
        /// What it is about.
        key: ObjectKey,
        /// The calls.
        calls: Vec<Call>,
    },
    /// Ask extenders of the scheduler about a pod.
    Consult(ExtenderRequest),
    /// Make these calls, which do not depend on each other; nobody waits for their outcome.
    Report(Vec<Step>),
    /// Answer with [`Input::Fenced`].
    Fence {
        /// Its name in the answer.
        run: RunId,
    },
    /// Ask these nodes what their pods use.
    Measure(BTreeSet<Arc<str>>),
    /// Find out what an autoscaler has to know beside that.
    Inquire(Box<MetricsRequest>),
    /// Tell the log: an object does not fit its kind, and typed controllers do not see it.
    Unreadable {
        /// The object.
        key: ObjectKey,
        /// What does not fit.
        reason: String,
    },
}

struct Run {
    task: TaskKey,
    verbs: Vec<Verb>,
    /// What to tell when the step that it is about is done.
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

/// The loop around all controllers.
pub struct Driver {
    world: Cache,
    controllers: Vec<Box<dyn Controller>>,
    queue: WorkQueue,
    runs: BTreeMap<RunId, Run>,
    /// Those of them that wait for a server of others.
    waiting: BTreeSet<RunId>,
    last_run: u64,
    /// The last step has left plans to be made.
    interrupted: bool,
    /// Who lives, if anybody is to judge that.
    health: Option<NodeHealth>,
    meter: MetricsPoller,
    bulletin: BacklogPublisher,
    quarantine: Quarantine,
    /// How many Events were left out.
    untold: u64,
}

impl Driver {
    /// Starts from a snapshot: every object in `world` counts as new.
    #[must_use]
    pub fn new(controllers: Vec<Box<dyn Controller>>, world: Cache) -> Self {
        let urgent = (0..controllers.len()).filter(|index| controllers[*index].keeps_alive());
        let queue = WorkQueue::with_urgent(urgent);
        let mut driver = Self {
            world,
            controllers,
            queue,
            runs: BTreeMap::new(),
            waiting: BTreeSet::new(),
            last_run: 0,
            interrupted: false,
            health: None,
            meter: MetricsPoller::default(),
            bulletin: BacklogPublisher::default(),
            quarantine: Quarantine::default(),
            untold: 0,
        };
        driver.queue.reached(driver.world.revision());
        for object in driver.world.objects().cloned().collect::<Vec<_>>() {
            driver.enqueue(&Change::added(object));
        }
        driver
    }

    /// Judges from now on which nodes live.
    #[must_use]
    pub fn judging(mut self, mut health: NodeHealth, now: Now) -> Self {
        health.set_eviction_delay(eviction_delay(&self.world));
        self.health = Some(health);
        let nodes: Vec<_> = self.world.all::<Node>().map(|(_, node)| Arc::clone(node)).collect();
        for node in nodes {
            let name = node.metadata.name.clone().unwrap_or_default();
            self.observe_node(&name, Some(&node), now.monotonic);
        }
        self
    }

    /// The table of those who are heard, if this driver judges.
    #[must_use]
    pub fn health(&self) -> Option<&NodeHealth> {
        self.health.as_ref()
    }

    /// What is known.
    #[must_use]
    pub fn world(&self) -> &Cache {
        &self.world
    }

    /// Whether the world is as the controllers want it: nothing is under way, waits, or backs off after a failure.
    #[must_use]
    pub fn idle(&self) -> bool {
        self.runs.is_empty() && self.queue.idle()
    }

    /// What waits, and for how long it has.
    #[must_use]
    pub fn backlog(&self, now: Now) -> Backlog {
        Backlog::of(&self.world, &self.queue, self.untold, now)
    }

    /// When to give [`Input::Woken`], on the monotonic clock.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        if self.interrupted {
            return Some(Duration::ZERO);
        }
        let look = self.health.as_ref().and_then(NodeHealth::next_look);
        [
            self.queue.next_wake(),
            look,
            self.meter.next_round(&self.world),
            self.bulletin.next_look(),
            self.quarantine.next_retry(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Takes in what happened and says what to do now.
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
            Input::Consulted(answer) => {
                self.world.cases.hear(answer, now.monotonic);
                ask(&self.controllers, &mut self.queue, |it| it.keys_for_answer());
            }
            Input::Heard(beat) => {
                if let Some(health) = &mut self.health {
                    health.hear(beat, now.monotonic);
                }
                return actions;
            }
            Input::Measured(summaries) => self.measured(summaries, now),
            Input::Found(findings) => self.found(*findings, now),
            Input::Woken => {}
        }
        if let Some((nodes, inquiries)) = self.meter.begin(&self.world, now) {
            actions.push(Action::Measure(nodes));
            actions.extend(inquiries.into_iter().map(Box::new).map(Action::Inquire));
        }
        self.look(now.monotonic);
        self.queue.wake(now.monotonic);
        self.retry_quarantined();
        self.start_runs(now, &mut actions);
        actions.extend(self.report_quarantined(now));
        let notes = self.bulletin.look(&self.world, &self.backlog(now), now);
        actions.extend((!notes.is_empty()).then_some(Action::Report(notes)));
        actions
    }

    /// Judges the nodes, if it is time to.
    fn look(&mut self, now: Duration) {
        let Some(health) = &mut self.health else { return };
        if health.next_look().is_none_or(|at| now < at) {
            return;
        }
        health.set_eviction_delay(eviction_delay(&self.world));
        for name in health.look(now) {
            self.judged(&name);
        }
    }

    fn observe_node(&mut self, name: &str, node: Option<&Node>, now: Duration) {
        if self.health.as_mut().is_some_and(|health| health.observe(name, node, now)) {
            self.judged(name);
        }
    }

    /// A node's judgement is another: whoever acts on it plans anew.
    fn judged(&mut self, name: &str) {
        let judgement = self.health.as_ref().and_then(|health| health.judgement(name));
        self.world.judge(name, judgement);
        ask(&self.controllers, &mut self.queue, |it| it.keys_for_judgement(name));
    }

    fn measured(&mut self, summaries: Summaries, now: Now) {
        self.world.advice = self.meter.measured(&self.world, summaries, now);
        for (key, _) in self.world.all::<HorizontalPodAutoscaler>() {
            ask(&self.controllers, &mut self.queue, |it| it.keys_for_advice(key));
        }
    }

    fn found(&mut self, findings: MetricsResponse, now: Now) {
        let key = findings.inquiry.autoscaler.clone();
        if let Some((uid, advice)) = self.meter.found(&self.world, findings, now) {
            self.world.advice.insert(uid, advice);
            ask(&self.controllers, &mut self.queue, |it| it.keys_for_advice(&key));
        }
    }

    fn observe(
        &mut self,
        events: &[ObjectEvent],
        through: u64,
        now: Duration,
        actions: &mut Vec<Action>,
    ) {
        for event in events {
            let Some(change) = self.world.apply(event) else { continue };
            if change.key.resource == Node::RESOURCE {
                let node = change.after::<Node>().map(|node| &**node);
                self.observe_node(&change.key.name, node, now);
            }
            if let Some(reason) = change.after.as_ref().and_then(|object| object.defect.as_ref()) {
                let (key, reason) = (event.key.clone(), reason.to_string());
                actions.push(Action::Unreadable { key, reason });
            }
            self.quarantine.changed(&change.key);
            self.enqueue(&change);
        }
        self.world.complete(through);
        self.queue.reached(self.world.revision());
    }

    fn start_runs(&mut self, now: Now, actions: &mut Vec<Action>) {
        let mut plans = 0;
        self.interrupted = false;
        while self.runs.len() < MOST_RUNS + self.waiting.len().min(MOST_WAITING) {
            if plans >= MOST_PLANS {
                self.interrupted = self.queue.has_queued();
                return;
            }
            let (controllers, world) = (&self.controllers, &self.world);
            let family = |task: &TaskKey| {
                let it = &controllers[task.controller];
                contain(it.name(), || it.family(world, &task.key))
                    .unwrap_or_else(|_| task.key.clone())
            };
            let Some(task) = self.queue.start(family) else { return };
            let (mut plan, breadth) = self.plan(&task, now).unwrap_or_default();
            if let Some(errands) = plan.errands.take() {
                actions.extend(self.world.cases.note(*errands).into_iter().map(Action::Consult));
            }
            plans += 1 + plan.steps.len();
            if breadth >= BROAD {
                self.queue.rest(&task, REST.saturating_mul(breadth.try_into().unwrap_or(u32::MAX)));
                plans = MOST_PLANS;
            }
            if plan.is_empty() {
                self.queue.done(now.monotonic, &task, 0, plan.wake_after);
                continue;
            }
            let patience = |usual: Duration| {
                if self.backlog(now).is_pressing() {
                    usual.saturating_mul(PATIENCE_BEHIND)
                } else {
                    usual
                }
            };
            if let Some(patience) = plan.may_wait.map(patience)
                && self.queue.put_off(now.monotonic, &task, patience, plan.wake_after)
            {
                continue;
            }
            let name = self.controllers[task.controller].name();
            let (at_once, reports): (Vec<_>, Vec<_>) =
                plan.reports.into_iter().partition(|report| report.of.is_none());
            self.tell(at_once.iter().map(|report| &report.notice), now, actions);
            let verbs = plan.steps.iter().map(Verb::from).collect();
            let (calls, wake_after) = (in_order(plan.steps), plan.wake_after);
            if calls.is_empty() {
                self.queue.done(now.monotonic, &task, 0, wake_after);
                continue;
            }
            self.last_run = self.last_run.saturating_add(1);
            let run = RunId(self.last_run);
            actions.push(Action::Run { run, controller: name, key: task.key.clone(), calls });
            let outcome = Outcome::Done;
            self.runs.insert(run, Run { task, verbs, reports, revision: 0, outcome, wake_after });
        }
    }

    fn finish(&mut self, now: Now, id: RunId, results: &[CallResult], actions: &mut Vec<Action>) {
        let Some(run) = self.runs.get_mut(&id) else { return };
        let mut fence = false;
        let (mut notices, mut panics) = (Vec::new(), Vec::new());
        for (index, verb) in run.verbs.iter().enumerate() {
            match results.get(index).unwrap_or(&CallResult::Unknown) {
                CallResult::Done { revision } => {
                    run.revision = run.revision.max(*revision);
                    if *verb == Verb::Create {
                        self.queue.forgive(&run.task);
                    }
                }
                CallResult::Partly { revision, .. } => {
                    run.revision = run.revision.max(*revision);
                    run.outcome = Outcome::Failed;
                }
                CallResult::Unknown => {
                    fence = true;
                    run.outcome = Outcome::Failed;
                }
                CallResult::Refused { message } => {
                    run.outcome = Outcome::Failed;
                    let controller = &self.controllers[run.task.controller];
                    let refused = || controller.refused(&self.world, &run.task.key, *verb, message);
                    notices.extend(contain(controller.name(), refused).ok().flatten());
                }
                CallResult::Panicked(panic) => panics.push(panic),
                CallResult::Skipped => {}
            }
        }
        let controller = &self.controllers[run.task.controller];
        let note = notices.first().and_then(|first| {
            contain(controller.name(), || controller.hindered(&self.world, first, now)).ok()?
        });
        actions.extend(note.map(|step| Action::Report(vec![step])));
        let reports = std::mem::take(&mut run.reports).into_iter();
        let reports = reports.filter(|report| report.of.is_some_and(|deed| is_done(deed, results)));
        notices.extend(reports.map(|report| report.notice));
        if !panics.is_empty() {
            (fence, run.outcome) = (true, Outcome::Panicked);
        }
        let task = run.task.clone();
        panics.dedup();
        for panic in panics {
            self.panicked(&task, panic);
        }
        self.survived(&task);
        self.tell(notices.iter(), now, actions);
        if fence {
            actions.push(Action::Fence { run: id });
        } else {
            self.close(now, id);
        }
    }

    /// Has notices recorded as Events, as far as they are worth it.
    fn tell<'a>(
        &mut self,
        notices: impl Iterator<Item = &'a EventRecord>,
        now: Now,
        actions: &mut Vec<Action>,
    ) {
        let most = if self.backlog(now).is_pressing() { 0 } else { MOST_TOLD };
        let (mut calls, mut told) = (Vec::new(), BTreeMap::<&str, usize>::new());
        for notice in notices {
            let told = told.entry(&notice.regarding.uid).or_default();
            *told += 1;
            if *told <= most || notice.severity == Severity::Warning {
                calls.push(record(&self.world, notice, now));
            } else {
                self.untold = self.untold.saturating_add(1);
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
            // After a panic the quarantine has the back-off, which a change of the object ends.
            Outcome::Done | Outcome::Panicked => {
                self.queue.done(now.monotonic, &run.task, run.revision, run.wake_after);
            }
            Outcome::Failed => self.queue.failed(now.monotonic, &run.task, run.revision),
        }
    }
}

fn ask(
    controllers: &[Box<dyn Controller>],
    queue: &mut WorkQueue,
    keys: impl Fn(&dyn Controller) -> Vec<ObjectKey>,
) {
    for (index, controller) in controllers.iter().enumerate() {
        for key in keys(&**controller) {
            queue.ask(TaskKey { controller: index, key });
        }
    }
}

/// Whether a step, or the pod of a Bind, was done.
fn is_done(deed: StepRef, results: &[CallResult]) -> bool {
    match results.get(deed.step) {
        Some(CallResult::Done { .. }) => true,
        Some(CallResult::Partly { refused, .. }) => !refused.contains(&deed.place),
        Some(
            CallResult::Refused { .. }
            | CallResult::Unknown
            | CallResult::Skipped
            | CallResult::Panicked(_),
        )
        | None => false,
    }
}

/// The call that records a notice as an Event.
fn record(world: &Cache, notice: &EventRecord, now: Now) -> Step {
    let known = world.object(&notice.key()).and_then(|object| {
        let count = Event::of(&object.view)?.count;
        Some(ExistingEvent { uid: object.uid().to_owned(), count })
    });
    notice.record(known.as_ref(), now)
}

/// Calls come after those before them on the same object.
fn in_order(steps: Vec<Step>) -> Vec<Call> {
    let mut last: BTreeMap<ObjectKey, usize> = BTreeMap::new();
    let call = |(index, step): (usize, Step)| {
        let after = match &step {
            Step::Update { key, .. }
            | Step::Patch { key, .. }
            | Step::Delete { key, .. }
            | Step::Evict { pod: key, .. } => last.insert(key.clone(), index),
            Step::Create { .. } | Step::Bind { .. } => None,
        };
        Call { step, after }
    };
    steps.into_iter().enumerate().map(call).collect()
}
