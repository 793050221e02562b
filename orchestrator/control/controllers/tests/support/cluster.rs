//! Single-threaded test cluster: the production driver and API pipeline, with fake nodes.
//!
//! [`Cluster::settle`] runs until idle. [`Cluster::turn`] performs one caller-chosen action, so that property tests can explore
//! interleavings: an API call, an event batch, a node's step on a pod, or a clock advance. [`InvariantChecker`] verifies the invariants
//! after each write.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use podium_api::User;
use podium_controllers::driver::{Action, Call, CallResult, Driver, Input, RunId};
use podium_controllers::machines::node_health::{NodeHealth, Timings};
use podium_controllers::plan::Plan;
use podium_controllers::scheduler::extenders::{ExtenderRequest, ExtenderResponse};
use podium_controllers::{Cache, Change, ObjectEvent, Settings, controllers};
use podium_types::kinds::autoscaling::metric_query::{self, MetricsRequest, MetricsResponse};
use podium_types::{Now, ObjectKey, Step};
use serde_json::Value;

use super::api::Api;
use super::cel::select_by_prefix;
use super::invariants::{Invariant, InvariantChecker};
use super::nodes::{Nodes, Task};
use super::objects;

/// A reconcile whose API calls are in progress.
struct InFlightRun {
    run: RunId,
    controller: &'static str,
    key: ObjectKey,
    calls: Vec<Call>,
    results: Vec<CallResult>,
}

/// A fake metrics server.
type Metrics = dyn Fn(&Cache, &metric_query::MetricQuery) -> metric_query::MetricResult;

/// A test cluster: the API, all controllers and fake nodes.
pub struct Cluster {
    /// The store and its API.
    pub api: Api,
    /// Pending extender requests.
    pub questions: Vec<ExtenderRequest>,
    driver: Driver,
    underway: Vec<InFlightRun>,
    undelivered: VecDeque<ObjectEvent>,
    invariants: InvariantChecker,
    nodes: Nodes,
    /// The fake metrics server; `None` while it does not respond.
    metrics: Option<Box<Metrics>>,
    /// Queries waiting for the metrics server.
    pub inquiries: Vec<MetricsRequest>,
}

/// The controller settings with `leader` as the leader.
fn settings(leader: &str) -> Settings {
    let root_ca_pem = "PEM".to_owned();
    Settings { leader: leader.to_owned(), root_ca_pem, ..Settings::default() }
}

impl Cluster {
    /// An empty cluster with all controllers.
    pub fn new() -> Self {
        Self::with(&settings(""))
    }

    /// An empty cluster with the given controller settings.
    pub fn with(settings: &Settings) -> Self {
        Self {
            api: Api::default(),
            questions: Vec::new(),
            driver: Driver::new(controllers(settings), Cache::new()),
            underway: Vec::new(),
            undelivered: VecDeque::new(),
            invariants: InvariantChecker::default(),
            nodes: Nodes::default(),
            metrics: None,
            inquiries: Vec::new(),
        }
    }

    /// Starts a new leader on node `me` from API state only, with health monitoring.
    pub fn lead(&mut self, me: &str) {
        let (timings, now) = (Timings::default(), self.now());
        let health = NodeHealth::new(timings, me, now.monotonic);
        let driver = Driver::new(controllers(&settings(me)), self.api.cache().clone());
        self.driver = driver.with_health_monitor(health, now);
        self.underway.clear();
        self.inquiries.clear();
        self.undelivered.clear();
        self.nodes.begin_to_beat(timings, now.monotonic);
        self.step(Input::Woken);
    }

    /// Starts a new leader on node `me`, as the only Raft member after a quorum recovery. Its identity key is its name.
    pub fn recover(&mut self, me: &str) {
        self.lead(me);
        self.driver.mark_lost_voters(&[me.to_owned()].into());
    }

    /// Stops or resumes a node's heartbeats and pod processing.
    pub fn silence(&mut self, node: &str, silent: bool) {
        self.nodes.silence(node, silent);
    }

    /// Sets the CPU load that the ready pods share.
    pub fn load(&mut self, milli_cpu: u64) {
        self.nodes.load_milli_cpu = milli_cpu;
    }

    /// Delivers an extender response and runs until idle.
    pub fn answer(&mut self, answer: ExtenderResponse) {
        self.step(Input::Consulted(answer));
        self.settle();
    }

    /// Installs a metrics server, which also answers pending queries.
    pub fn set_metrics(
        &mut self,
        metrics: impl Fn(&Cache, &metric_query::MetricQuery) -> metric_query::MetricResult + 'static,
    ) {
        self.metrics = Some(Box::new(metrics));
        std::mem::take(&mut self.inquiries)
            .into_iter()
            .for_each(|metrics_request| self.inquire(metrics_request));
    }

    fn inquire(&mut self, metrics_request: MetricsRequest) {
        let answer = |question| Some(self.metrics.as_ref()?(self.api.cache(), question));
        let Some(answers) = metrics_request.queries.iter().map(answer).collect() else {
            return self.inquiries.push(metrics_request);
        };
        let namespace = &metrics_request.autoscaler.namespace;
        let scale =
            metrics_request.target.as_ref().map(|named| self.api.scale_of(namespace, named));
        self.step(Input::Found(Box::new(MetricsResponse {
            request: metrics_request,
            scale,
            results: answers,
        })));
    }

    /// The current test time.
    pub fn now(&self) -> Now {
        self.api.now()
    }

    /// Advances the monotonic clock and the wall clock.
    pub fn pass(&self, time: Duration) {
        self.api.clock().pass(time);
    }

    /// The invariants violated so far.
    pub fn broken(&self) -> &[Invariant] {
        self.invariants.broken()
    }

    /// Enables the `maxUnavailable` check.
    pub fn check_availability(&mut self) {
        self.invariants.availability = true;
    }

    /// Makes an API call as a user. The error is the rejection message.
    pub fn call(&mut self, step: Step) -> Result<(), String> {
        match self.make(&User::admin(), step) {
            CallResult::Done { .. } => Ok(()),
            CallResult::Refused { message, .. } => Err(message),
            result => Err(format!("{result:?}")),
        }
    }

    /// Creates an object as a user, or replaces it if it exists.
    pub fn put(&mut self, object: Value) {
        let key = objects::key_of(&object);
        let step = match self.api.cache().object(&key) {
            None => Step::Create { resource: key.resource, object },
            Some(_) => Step::Update { key, subresource: None, object },
        };
        self.call(step).expect("the API takes the object");
    }

    /// Applies a merge patch to an object as a user.
    pub fn patch(&mut self, key: &ObjectKey, subresource: Option<&'static str>, patch: Value) {
        let step = Step::Patch { key: key.clone(), subresource, patch };
        self.call(step).expect("the API takes the patch");
    }

    /// Performs one of the possible next actions, selected by `choice`.
    pub fn turn(&mut self, choice: usize) {
        let kinds = [!self.undelivered.is_empty(), !self.underway.is_empty()];
        self.pass(Duration::from_millis(1));
        match choice % 8 {
            0 | 1 if kinds[0] => self.deliver(1 + (choice / 8) % self.undelivered.len()),
            2..=4 if kinds[1] => self.apply_one(choice / 8),
            5 => self.step(Input::Woken),
            _ => self.work_on(choice / 8),
        }
    }

    /// Makes the next call or, if there is none, delivers all events. Returns whether there was any work.
    pub fn advance(&mut self) -> bool {
        if !self.underway.is_empty() {
            self.apply_one(0);
        } else if !self.undelivered.is_empty() {
            self.deliver(self.undelivered.len());
        } else {
            return false;
        }
        true
    }

    /// Delivers watch events, makes API calls and lets the nodes act, oldest work first, until nothing is left to do.
    pub fn settle(&mut self) {
        self.run(true);
    }

    /// As [`Cluster::settle`], but the nodes do nothing.
    pub fn settle_controllers(&mut self) {
        self.run(false);
    }

    /// As [`Cluster::settle`], and then advances the clock by `time`, settling again at each timer.
    pub fn settle_for(&mut self, time: Duration) {
        let end = self.now().monotonic + time;
        self.settle();
        while let Some(at) = self.next_wake().filter(|at| *at <= end) {
            self.pass(at.saturating_sub(self.now().monotonic));
            let beats = self.nodes.beat(self.api.cache(), self.now().monotonic);
            beats.into_iter().for_each(|beat| self.step(Input::Heartbeat(beat)));
            self.step(Input::Woken);
            self.settle();
        }
        self.pass(end.saturating_sub(self.now().monotonic));
    }

    /// The non-empty plans of a full resync. After convergence, any such plan was missed by `keys_for` or is not idempotent.
    pub fn unfinished(&self) -> BTreeMap<String, Plan> {
        let cache = self.driver.cache();
        let mut unfinished = BTreeMap::new();
        for controller in controllers(&settings("")) {
            for object in cache.objects() {
                let change = Change {
                    key: object.key.clone(),
                    revision: object.revision,
                    before: None,
                    after: Some(object.clone()),
                };
                for key in controller.keys_for(cache, &change) {
                    let plan = controller.plan(cache, &key, self.now());
                    if !plan.is_empty() {
                        unfinished.insert(format!("{} {key}", controller.name()), plan);
                    }
                }
            }
        }
        unfinished
    }

    fn next_wake(&self) -> Option<Duration> {
        [self.driver.next_wake(), self.nodes.next_beat()].into_iter().flatten().min()
    }

    fn run(&mut self, with_nodes: bool) {
        for _ in 0..200_000 {
            if self.advance() {
                continue;
            }
            let tasks = if with_nodes { self.nodes.tasks(self.api.cache()) } else { Vec::new() };
            if !tasks.is_empty() {
                tasks.iter().for_each(|task| self.work(task));
            } else if self.driver.idle() {
                return;
            } else {
                self.pass(Duration::from_millis(10));
                self.step(Input::Woken);
            }
        }
        panic!("the cluster does not settle");
    }

    /// Delivers the next `count` watch events in order. A revision is complete once its last event is delivered.
    fn deliver(&mut self, count: usize) {
        let events = self.undelivered.drain(..count).collect();
        let next = self.undelivered.front().map(|event| event.revision - 1);
        let through = next.unwrap_or_else(|| self.api.cache().revision());
        self.step(Input::Observed { events, through });
    }

    fn step(&mut self, input: Input) {
        for action in self.driver.step(self.now(), input) {
            match action {
                Action::Run { run, controller, key, calls } => {
                    self.invariants.asked((controller, &key), &calls, self.api.cache());
                    let results = Vec::with_capacity(calls.len());
                    self.underway.push(InFlightRun { run, controller, key, calls, results });
                }
                Action::Report(steps) => {
                    self.api.report(&User::system("controller:events"), steps);
                    self.undelivered.extend(self.api.take_events());
                }
                Action::Measure(nodes) => {
                    self.step(Input::Measured(self.nodes.measure(self.api.cache(), nodes)));
                }
                Action::SelectDevices(request) => {
                    self.step(Input::DevicesSelected(select_by_prefix(request)));
                }
                Action::Consult(question) => self.questions.push(question),
                Action::FetchMetrics(metrics_request) => self.inquire(*metrics_request),
                Action::Fence { .. } => panic!("the outcome of every call is known"),
                Action::Unreadable { key, reason } => panic!("{key} is unreadable: {reason}"),
            }
        }
    }

    /// Makes the next API call of the reconcile that `which` selects.
    fn apply_one(&mut self, which: usize) {
        let index = which % self.underway.len();
        let run = &self.underway[index];
        if let Some(call) = run.calls.get(run.results.len()).cloned() {
            let is_done = |after: usize| matches!(run.results[after], CallResult::Done { .. });
            let result = if call.after.is_none_or(is_done) {
                let user = User::system(&format!("controller:{}", run.controller));
                self.make(&user, call.step)
            } else {
                CallResult::Skipped
            };
            self.underway[index].results.push(result);
        }
        if self.underway[index].results.len() >= self.underway[index].calls.len() {
            let InFlightRun { run, controller, key, calls, results } = self.underway.remove(index);
            let done = |result: &CallResult| matches!(result, CallResult::Done { .. });
            let done = calls.into_iter().zip(&results).filter(|(_, result)| done(result));
            self.invariants.done(controller, key, done.map(|(call, _)| call.step).collect());
            self.step(Input::Finished { run, results });
        }
    }

    fn make(&mut self, user: &User, step: Step) -> CallResult {
        let before = self.invariants.before(&step, self.api.cache());
        let result = self.api.make(user, step.clone());
        self.invariants.after(&step, &before, self.api.cache());
        self.undelivered.extend(self.api.take_events());
        result
    }

    /// Advances one pod on its node: starts it, marks it ready, or terminates it.
    fn work_on(&mut self, which: usize) {
        let tasks = self.nodes.tasks(self.api.cache());
        if let Some(task) = tasks.get(which % tasks.len().max(1)) {
            self.work(task);
        }
    }

    fn work(&mut self, task: &Task) {
        let step = self.nodes.step(task, self.now());
        let result = self.make(&User::node(&task.node, None), step);
        assert!(matches!(result, CallResult::Done { .. }), "{} may not: {result:?}", task.node);
    }
}
