//! `Plan`, the result of one reconcile: the API calls (steps) that a controller wants to make, and the Events to
//! record.
//!
//! If the API server rejects one step, the other steps still run, and the object is reconciled again with a newer
//! cache.

use std::collections::BTreeSet;
use std::time::Duration;

use podium_types::{EventRecord, Step};

use crate::scheduler::device_selectors::Selectors;
use crate::scheduler::extenders::ExtenderWork;

/// The result of reconciling one key: API calls, Events and a requeue delay.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// The API calls to make. Steps that name the same object are applied in this order, and a later one is dropped if
    /// an earlier one failed; steps on different objects are independent and may overlap.
    pub steps: Vec<Step>,
    /// Events to record, fire-and-forget.
    pub reports: Vec<Report>,
    /// Requeue the key after this delay, even without a change.
    pub wake_after: Option<Duration>,
    /// How long the steps may be deferred, measured from when they were first planned; the key is then reconciled
    /// again. With a delay of 500 ms, a counter that changes 1,000 times per second is written twice per second.
    pub may_wait: Option<Duration>,
    /// Asynchronous requests to scheduler extenders.
    pub extender_requests: Option<Box<ExtenderWork>>,
    /// The device selectors of pending pods. The driver requests their missing results.
    pub device_selectors: BTreeSet<Selectors>,
}

/// An Event to record, and the step of the plan on whose outcome it depends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The Kubernetes Event to record.
    pub event: EventRecord,
    /// The step that must succeed first. With `None`, the Event is recorded immediately.
    pub after_step: Option<StepRef>,
}

/// A reference to one step of a plan, or to one pod of a step that binds several pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepRef {
    /// The step's index in the plan.
    pub step: usize,
    /// The pod's index within a step that binds several pods; otherwise 0.
    pub pod_index: usize,
}

/// The kind of a step, without its arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is the step of that name")]
pub enum Verb {
    Create,
    Update,
    Patch,
    Delete,
    Evict,
    Bind,
}

impl From<&Step> for Verb {
    fn from(step: &Step) -> Self {
        match step {
            Step::Create { .. } => Self::Create,
            Step::Update { .. } => Self::Update,
            Step::Patch { .. } => Self::Patch,
            Step::Delete { .. } => Self::Delete,
            Step::Evict { .. } => Self::Evict,
            Step::Bind { .. } => Self::Bind,
        }
    }
}

impl Plan {
    /// An empty plan: there is nothing to do until an object changes.
    #[must_use]
    pub fn nothing() -> Self {
        Self::default()
    }

    /// A plan with these steps and no Events.
    #[must_use]
    pub fn from_steps(steps: Vec<Step>) -> Self {
        Self { steps, ..Self::default() }
    }

    /// An empty plan that requeues after `after`.
    #[must_use]
    pub fn wait(after: Duration) -> Self {
        Self { wake_after: Some(after), ..Self::default() }
    }

    /// Whether the plan has no steps and no Events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty() && self.reports.is_empty()
    }

    /// Adds a step and returns its index. The plan is no longer deferrable.
    pub fn push(&mut self, step: Step) -> usize {
        self.may_wait = None;
        self.steps.push(step);
        self.steps.len() - 1
    }

    /// Adds a step, and an Event to record once it succeeds.
    pub fn push_with_event(&mut self, step: Step, event: EventRecord) {
        let step = self.push(step);
        self.reports.push(Report { event, after_step: Some(StepRef { step, pod_index: 0 }) });
    }

    /// Requeues no later than `after`.
    pub fn wake(&mut self, after: Duration) {
        self.wake_after = Some(self.wake_after.map_or(after, |before| before.min(after)));
    }
}
