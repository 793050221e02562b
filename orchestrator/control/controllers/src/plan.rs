//! What a controller wants done: a list of steps, each of them one call of the API, and what to tell about them.
//!
//! A step that is refused does not stop the others; the key is planned again on a newer world.

use std::time::Duration;

use podium_types::{EventRecord, Step};

use crate::scheduler::extenders::ExtenderWork;

/// What to do about one key, and when to look again.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// Calls to make. Steps that name the same object are applied in this order, and a later one is dropped if an earlier
    /// one failed; steps on different objects are independent and may overlap.
    pub steps: Vec<Step>,
    /// What to tell the user. Nobody waits for it.
    pub reports: Vec<Report>,
    /// Plan this key again after this long, even if no event asks for it.
    pub wake_after: Option<Duration>,
    /// The steps are worth no hurry: they may be left undone for so long since they were first wanted, and be planned anew then. So a
    /// number that changes a thousand times a second is written twice.
    pub may_wait: Option<Duration>,
    /// What extenders are to be asked. Nothing waits for it.
    pub errands: Option<Box<ExtenderWork>>,
}

/// A notice, and what it depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// What to tell.
    pub notice: EventRecord,
    /// What it tells of; nothing is told if that failed. Without it, it is told at once.
    pub of: Option<StepRef>,
}

/// A step of a plan, or one pod of a Bind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepRef {
    /// Index of the step.
    pub step: usize,
    /// Of a Bind, the place of the pod in it; otherwise 0.
    pub place: usize,
}

/// What a step does, without with what.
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
    /// Nothing to do until something changes.
    #[must_use]
    pub fn nothing() -> Self {
        Self::default()
    }

    /// These steps, and nothing to tell.
    #[must_use]
    pub fn of(steps: Vec<Step>) -> Self {
        Self { steps, ..Self::default() }
    }

    /// Nothing to do now, but to look again after so long.
    #[must_use]
    pub fn wait(after: Duration) -> Self {
        Self { wake_after: Some(after), ..Self::default() }
    }

    /// Whether there is nothing to do or to tell now.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty() && self.reports.is_empty()
    }

    /// Adds a step and gives its index. Nothing may wait any more.
    pub fn push(&mut self, step: Step) -> usize {
        self.may_wait = None;
        self.steps.push(step);
        self.steps.len() - 1
    }

    /// Adds a step, and what to tell once it is done.
    pub fn push_told(&mut self, step: Step, notice: EventRecord) {
        let step = self.push(step);
        self.reports.push(Report { notice, of: Some(StepRef { step, place: 0 }) });
    }

    /// Looks again after `after` at the latest.
    pub fn wake(&mut self, after: Duration) {
        self.wake_after = Some(self.wake_after.map_or(after, |before| before.min(after)));
    }
}
