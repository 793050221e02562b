//! Quarantine: when reconciling an object causes a panic, the controller stops reconciling that object, reports it in
//! Events, and retries later.
//!
//! ```text
//!   panic ──► Waiting ── the object changes, or the back-off ends ──► Due ──► Trying ──► released
//!                ▲                                                              │
//!                └──────────────────────────── panic ───────────────────────────┘
//! ```
//!
//! Only the work that panicked is suspended; other controllers, such as the garbage collector, still process the
//! object. The quarantine is not persisted: a new leader hits the same panic and quarantines the object again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use podium_types::kind::resources;
use podium_types::panic_containment::{
    PANICKED, Panic, QuarantineToken, RESUMED, RESUMED_MESSAGE, RETRY_INTERVAL, contain,
};
use podium_types::{EventRecord, Now, ObjectKey, Severity};

use super::{Action, Driver, TaskKey, record};
use crate::cache::Change;
use crate::machines::leader_lease;
use crate::plan::Plan;
use crate::pod::Pod;
use crate::scheduler;

/// The first back-off; it doubles up to [`RETRY_INTERVAL`]. Short, because a panic may depend on a transient state.
const FIRST_DELAY: Duration = Duration::from_secs(1);

/// The work that panicked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Decoding or indexing. The cache retries at the object's next event.
    Cache,
    /// An HPA's evaluation. The metrics poller retries in each round.
    Metrics,
    /// The `keys_for` method of the controller with this index.
    Keys(usize),
    /// A reconcile or one of its API calls. The work queue key is suspended.
    Plan(TaskKey),
    /// The scheduling of one pod. The scheduling cycle continues without that pod.
    Batch(TaskKey),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    Waiting {
        until: Duration,
    },
    #[default]
    Due,
    Trying,
}

#[derive(Default)]
struct Entry {
    state: State,
    delay: Duration,
    _counted: QuarantineToken,
}

/// The objects that are not reconciled because they caused a panic in this leadership term. Normally empty, so it has
/// no indexes.
#[derive(Default)]
pub(super) struct Quarantine {
    entries: BTreeMap<(ObjectKey, Stage), Entry>,
    events: Vec<EventRecord>,
    /// The monotonic time of the current step.
    pub(super) now: Duration,
}

impl Stage {
    fn task(&self) -> Option<&TaskKey> {
        match self {
            Self::Plan(task) | Self::Batch(task) => Some(task),
            Self::Cache | Self::Metrics | Self::Keys(_) => None,
        }
    }
}

impl Entry {
    fn retry_at(&self) -> Option<Duration> {
        if let State::Waiting { until } = self.state { Some(until) } else { None }
    }
}

impl Quarantine {
    pub(super) fn next_retry(&self) -> Option<Duration> {
        self.entries.values().filter_map(Entry::retry_at).min()
    }

    /// Ends the back-off of an object that has changed or is gone.
    pub(super) fn changed(&mut self, key: &ObjectKey) {
        for ((object, stage), entry) in &mut self.entries {
            if object == key || stage.task().is_some_and(|task| task.key == *key) {
                entry.state = State::Waiting { until: Duration::ZERO };
            }
        }
    }

    /// Returns whether a task may be reconciled now. Marks its quarantine entries that are due as being retried.
    fn admit(&mut self, task: &TaskKey) -> bool {
        let mut is_suspended = false;
        let mut is_due = false;
        for ((_, stage), entry) in &mut self.entries {
            if stage.task() == Some(task) && entry.state == State::Due {
                entry.state = State::Trying;
                is_due = true;
            }
            is_suspended |= matches!(stage, Stage::Plan(suspended) if suspended == task)
                && entry.retry_at().is_some();
        }
        is_due || !is_suspended
    }

    fn select(&self, predicate: impl Fn(&Stage, &Entry) -> bool) -> Vec<(ObjectKey, Stage)> {
        let selected = self.entries.iter().filter(|((_, stage), entry)| predicate(stage, entry));
        selected.map(|(id, _)| id.clone()).collect()
    }
}

impl Driver {
    /// Queues the keys that a change affects, for all controllers.
    pub(super) fn enqueue(&mut self, change: &Change) {
        for controller in 0..self.controllers.len() {
            if let Err(panic) = self.enqueue_for(controller, change) {
                self.suspend((*change.key).clone(), Stage::Keys(controller), &panic);
            }
        }
    }

    fn enqueue_for(&mut self, index: usize, change: &Change) -> Result<(), Panic> {
        let controller = &self.controllers[index];
        for key in contain(controller.name(), || controller.keys_for(&self.cache, change))? {
            self.queue.push(TaskKey { controller: index, key });
        }
        Ok(())
    }

    /// Reconciles a task, and returns its plan and the number of items scanned. Returns `None` if the task is suspended
    /// or panics.
    pub(super) fn plan(&mut self, task: &TaskKey, now: Now) -> Option<(Plan, usize)> {
        if !self.quarantine.admit(task) {
            return None;
        }
        let controller = &self.controllers[task.controller];
        let cache = &self.cache;
        let planned = contain(controller.name(), || {
            cache.require_dependents(&task.key);
            (controller.plan(cache, &task.key, now), controller.scan_size(cache, &task.key))
        });
        match &planned {
            Ok((plan, _)) if plan.steps.is_empty() => self.release_retried(task),
            Ok(_) => {}
            Err(panic) => self.quarantine_culprit(task, panic),
        }
        planned.ok()
    }

    /// Quarantines the object for which a task's plan or call panicked. The scheduler skips a pending pod and
    /// continues; any other task is suspended.
    pub(super) fn quarantine_culprit(&mut self, task: &TaskKey, panic: &Panic) {
        let object = panic.culprit.as_deref().unwrap_or(&task.key).clone();
        let can_skip = self.controllers[task.controller].name() == scheduler::NAME
            && self.cache.get::<Pod>(&object).is_some_and(|pod| !pod.bound())
            // A pod that panics although it is skipped would make the scheduler spin.
            && !self.cache.quarantined_pods.iter().any(|pod| *pod.key == object);
        if can_skip {
            self.suspend(object, Stage::Batch(task.clone()), panic);
            self.skip_pods();
            self.queue.push(task.clone());
        } else {
            self.suspend(object, Stage::Plan(task.clone()), panic);
        }
    }

    /// Ends the quarantine of the objects that this task has retried without a panic.
    pub(super) fn release_retried(&mut self, task: &TaskKey) {
        let tried = |stage: &Stage, entry: &Entry| {
            entry.state == State::Trying && stage.task() == Some(task)
        };
        for (object, stage) in self.quarantine.select(tried) {
            self.release(object, stage);
        }
    }

    /// Retries the quarantined objects that are due, and quarantines those that newly panicked in the cache or the HPA
    /// metrics poller.
    pub(super) fn retry_quarantined(&mut self) {
        let now = self.quarantine.now;
        let mut due =
            self.quarantine.select(|_, entry| entry.retry_at().is_some_and(|at| at <= now));
        let cache_panics = self.cache.undecodable.keys().map(|key| (key.clone(), Stage::Cache));
        let metrics_panics =
            self.metrics_poller.panics.keys().map(|key| (key.clone(), Stage::Metrics));
        due.extend(
            cache_panics
                .chain(metrics_panics)
                .filter(|id| !self.quarantine.entries.contains_key(id)),
        );
        for (object, stage) in due {
            let current = self.cache.object(&object).cloned();
            let panic = match &stage {
                Stage::Cache => self.cache.undecodable.get(&object).cloned(),
                Stage::Metrics if current.is_none() => {
                    self.metrics_poller.panics.remove(&object);
                    None
                }
                Stage::Metrics => self.metrics_poller.panics.get(&object).cloned(),
                Stage::Keys(controller) => current.and_then(|current| {
                    self.enqueue_for(*controller, &Change::added(current)).err()
                }),
                Stage::Plan(task) | Stage::Batch(task) => {
                    self.queue.push(task.clone());
                    self.quarantine.entries.entry((object, stage)).or_default().state = State::Due;
                    continue;
                }
            };
            match panic {
                Some(panic) => self.suspend(object, stage, &panic),
                None => self.release(object, stage),
            }
        }
        self.skip_pods();
    }

    /// Records the Events of this step, even while the leader is overloaded.
    pub(super) fn report_quarantined(&mut self, now: Now) -> Option<Action> {
        let events = std::mem::take(&mut self.quarantine.events);
        let steps = events.iter().map(|event| record(&self.cache, event, now));
        (!events.is_empty()).then(|| Action::Report(steps.collect()))
    }

    fn skip_pods(&mut self) {
        let skipped = self
            .quarantine
            .select(|stage, entry| matches!(stage, Stage::Batch(_)) && entry.retry_at().is_some());
        let pods = skipped.iter().filter_map(|(key, _)| self.cache.get::<Pod>(key));
        self.cache.quarantined_pods = pods.map(Arc::clone).collect();
    }

    fn suspend(&mut self, object: ObjectKey, stage: Stage, panic: &Panic) {
        self.announce(&object, &stage, (Severity::Warning, PANICKED), panic.event_message());
        let entry = self.quarantine.entries.entry((object, stage)).or_default();
        entry.delay = entry.delay.saturating_mul(2).clamp(FIRST_DELAY, RETRY_INTERVAL);
        entry.state = State::Waiting { until: self.quarantine.now.saturating_add(entry.delay) };
    }

    fn release(&mut self, object: ObjectKey, stage: Stage) {
        self.announce(&object, &stage, (Severity::Normal, RESUMED), RESUMED_MESSAGE.to_owned());
        self.quarantine.entries.remove(&(object, stage));
    }

    /// Queues an Event that reports the start or the end of an object's quarantine.
    fn announce(
        &mut self,
        key: &ObjectKey,
        stage: &Stage,
        (severity, reason): (Severity, &str),
        message: String,
    ) {
        let component = match stage {
            Stage::Cache => "controller-cache",
            Stage::Metrics => "horizontal-pod-autoscaler",
            Stage::Keys(controller) => self.controllers[*controller].name(),
            Stage::Plan(task) | Stage::Batch(task) => self.controllers[task.controller].name(),
        };
        // A key without a name stands for a whole kind.
        let key = if key.name.is_empty() { &leader_lease::key() } else { key };
        // An Event about an Event could panic in turn, without end.
        if key.resource != resources::EVENTS
            && let Some(object) = self.cache.object(key)
        {
            self.quarantine.events.push(object.build_event(component, severity, reason, message));
        }
    }
}
