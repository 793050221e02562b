//! Which key is planned next: a queue with delays, back-off and barriers, as a state machine without a clock.
//!
//! ```text
//!           ask, wake                start                    done
//!   idle ──────────────► queued ──────────────► running ──────────────► idle
//!                        ▲ ▲  │ family is busy or  │ │ failed, or asked meanwhile
//!                        │ │  ▼ world is behind    │ ▼
//!                        │ parked                  │ delayed / queued
//!                        │                         ▼
//!                        └───── ask, wake ─────── put off: what it wants may wait
//! ```
//!
//! Keys are planned in the order in which they were asked for, except that a parked key lets others pass. A key that is
//! asked for while it runs is queued again when it ends; one that is asked for while it backs off waits that out, and so does one that
//! rests. Only in a long queue do urgent keys go before the others; among themselves they keep their order too.
//!
//! Every call costs as much as it changes, however many keys and families there are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::ObjectKey;

/// The first delay after a failure: a conflict is over as soon as the watch has delivered what it was about.
const FIRST_DELAY: Duration = Duration::from_millis(5);
/// The longest delay: a refusal that lasts (a quota, an admission rule) is looked at again about once a minute.
const LONGEST_DELAY: Duration = Duration::from_secs(60);

/// A queue is long from so many keys on: more than one step of the driver plans.
const LONG: usize = 512;
/// Added to the place of each key that does not go before the others.
const BEHIND_URGENT: u64 = 1 << 63;

/// One key of one controller.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskKey {
    /// Index of the controller.
    pub controller: usize,
    /// The key.
    pub key: ObjectKey,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum State {
    /// Nothing asked for it; its timer may.
    #[default]
    Idle,
    /// In `queued` at this place.
    Queued { place: u64 },
    /// In the parked set of a family; goes back to its place.
    Parked { place: u64 },
    /// Being planned and applied.
    Running { family: ObjectKey, asked: bool },
    /// Backing off, or resting; its timer ends that.
    Delayed,
    /// There is something to do that may wait; its timer ends that, and whatever asks for it.
    PutOff,
}

#[derive(Debug, Clone, Default)]
struct Task {
    state: State,
    failures: u32,
    timer: Option<Duration>,
    /// Since when it has put something off.
    put_off_at: Option<Duration>,
    /// When it was last queued.
    queued_at: Duration,
}

#[derive(Debug, Clone, Default)]
struct ControllerTasks {
    running: bool,
    /// The world has to have reached this revision before the next plan.
    barrier: u64,
    parked: BTreeSet<TaskKey>,
}

/// The keys that wait, run and sleep.
#[derive(Debug, Clone, Default)]
pub struct WorkQueue {
    tasks: BTreeMap<TaskKey, Task>,
    queued: BTreeMap<u64, TaskKey>,
    timers: BTreeSet<(Duration, TaskKey)>,
    /// Only families that run or wait for their barrier.
    families: BTreeMap<ObjectKey, ControllerTasks>,
    /// Those that wait, by their barrier.
    barriers: BTreeSet<(u64, ObjectKey)>,
    last_place: u64,
    /// How many tasks are not [`State::Idle`].
    restless: usize,
    /// What the world has reached.
    revision: u64,
    /// The controllers whose keys are urgent.
    urgent: BTreeSet<usize>,
    /// Keys that are not to be planned before this time; few.
    rests: BTreeMap<TaskKey, Duration>,
    /// The time, as it was last told.
    now: Duration,
}

impl WorkQueue {
    /// One in which the keys of these controllers are urgent.
    pub fn with_urgent(controllers: impl IntoIterator<Item = usize>) -> Self {
        Self { urgent: controllers.into_iter().collect(), ..Self::default() }
    }

    /// It is this time: what is asked for from now on has waited since. So has what was before anybody said the time.
    pub fn set_time(&mut self, now: Duration) {
        if self.now.is_zero() && !now.is_zero() {
            self.tasks.values_mut().for_each(|task| task.queued_at = now);
        }
        self.now = now;
        self.rests.retain(|_, until| *until > now);
    }

    /// The key is not planned again for so long, whatever asks for it.
    pub fn rest(&mut self, task: &TaskKey, span: Duration) {
        self.rests.insert(task.clone(), self.now.saturating_add(span));
    }

    /// How many keys wait for nothing but their turn.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.queued.len()
    }

    /// For how long the oldest of them has.
    #[must_use]
    pub fn longest_wait(&self) -> Duration {
        let firsts = [0, BEHIND_URGENT].map(|from| self.queued.range(from..).next());
        let firsts = firsts.into_iter().flatten().filter_map(|(_, task)| self.tasks.get(task));
        firsts.map(|task| self.now.saturating_sub(task.queued_at)).max().unwrap_or_default()
    }

    /// Something has changed for this key.
    pub fn ask(&mut self, task: TaskKey) {
        let entry = self.tasks.entry(task.clone()).or_default();
        match &mut entry.state {
            State::Idle | State::PutOff => self.enqueue(task),
            State::Running { asked, .. } => *asked = true,
            State::Queued { .. } | State::Parked { .. } | State::Delayed => {}
        }
    }

    /// Queues every key whose time has come.
    pub fn wake(&mut self, now: Duration) {
        while self.timers.first().is_some_and(|(at, _)| *at <= now) {
            let Some((_, task)) = self.timers.pop_first() else { return };
            let Some(entry) = self.tasks.get_mut(&task) else { continue };
            entry.timer = None;
            match &mut entry.state {
                State::Idle | State::Delayed | State::PutOff => self.enqueue(task),
                State::Running { asked, .. } => *asked = true,
                State::Queued { .. } | State::Parked { .. } => {}
            }
        }
    }

    /// When [`WorkQueue::wake`] has something to do.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Whether no key waits to be planned, runs, backs off, or has put anything off.
    #[must_use]
    pub fn idle(&self) -> bool {
        self.restless == 0
    }

    /// The world has reached this revision: parked keys whose barrier that is may go on.
    pub fn reached(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
        while self.barriers.first().is_some_and(|(barrier, _)| *barrier <= self.revision) {
            if let Some((_, name)) = self.barriers.pop_first() {
                self.release(&name);
            }
        }
    }

    /// The next key to plan. It runs until [`WorkQueue::done`], [`WorkQueue::failed`] or [`WorkQueue::put_off`].
    pub fn start(&mut self, family_of: impl Fn(&TaskKey) -> ObjectKey) -> Option<TaskKey> {
        while let Some((place, task)) = self.queued.pop_first() {
            if let Some(&until) = self.rests.get(&task) {
                self.enter(&task, State::Delayed);
                self.set_timer(&task, until);
                continue;
            }
            let name = family_of(&task);
            let family = self.families.entry(name.clone()).or_default();
            if family.running || family.barrier > self.revision {
                family.parked.insert(task.clone());
                self.enter(&task, State::Parked { place });
                continue;
            }
            family.running = true;
            self.enter(&task, State::Running { family: name, asked: false });
            return Some(task);
        }
        None
    }

    /// Whether [`WorkQueue::start`] has a key to try.
    #[must_use]
    pub fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// The key's plan has been applied, its last write at `revision` (0: it wrote nothing).
    pub fn done(
        &mut self,
        now: Duration,
        task: &TaskKey,
        revision: u64,
        wake_after: Option<Duration>,
    ) {
        let Some(asked) = self.leave(task, revision) else { return };
        if let Some(entry) = self.tasks.get_mut(task) {
            entry.failures = 0;
            entry.put_off_at = None;
        }
        match wake_after {
            Some(after) => self.set_timer(task, now.saturating_add(after)),
            None => self.clear_timer(task),
        }
        if asked {
            self.enqueue(task.clone());
        } else if wake_after.is_none() {
            self.tasks.remove(task);
        }
    }

    /// The key has got on, so its earlier failures do not count.
    pub fn forgive(&mut self, task: &TaskKey) {
        if let Some(entry) = self.tasks.get_mut(task) {
            entry.failures = 0;
        }
    }

    /// Some of the key's steps were not done; what was written last was at `revision` (0: nothing).
    pub fn failed(&mut self, now: Duration, task: &TaskKey, revision: u64) {
        if self.leave(task, revision).is_none() {
            return;
        }
        let Some(entry) = self.tasks.get_mut(task) else { return };
        let delay = FIRST_DELAY.saturating_mul(1 << entry.failures.min(20)).min(LONGEST_DELAY);
        entry.failures = entry.failures.saturating_add(1);
        self.enter(task, State::Delayed);
        self.set_timer(task, now.saturating_add(delay));
    }

    /// What the key wants done may wait for `patience` since it first did. Gives whether that is not over: then the key has ended, and
    /// is planned again when something changes, after `wake_after`, or when it is over.
    pub fn put_off(
        &mut self,
        now: Duration,
        task: &TaskKey,
        patience: Duration,
        wake_after: Option<Duration>,
    ) -> bool {
        let Some(entry) = self.tasks.get_mut(task) else { return false };
        let until = entry.put_off_at.get_or_insert(now).saturating_add(patience);
        if now >= until || self.leave(task, 0).is_none() {
            return false;
        }
        self.enter(task, State::PutOff);
        let wake = wake_after.map(|after| now.saturating_add(after));
        self.set_timer(task, wake.map_or(until, |wake| wake.min(until)));
        true
    }

    /// Ends a run; says whether the key was asked for meanwhile, `None` if it did not run.
    fn leave(&mut self, task: &TaskKey, revision: u64) -> Option<bool> {
        let State::Running { family: name, asked } = &self.tasks.get(task)?.state else {
            return None;
        };
        let (name, asked) = (name.clone(), *asked);
        self.enter(task, State::Idle);
        let family = self.families.entry(name.clone()).or_default();
        family.running = false;
        family.barrier = family.barrier.max(revision);
        if family.barrier > self.revision {
            self.barriers.insert((family.barrier, name));
        } else {
            self.release(&name);
        }
        Some(asked)
    }

    /// Forgets a family that neither runs nor waits, and queues its parked keys at their old places.
    fn release(&mut self, name: &ObjectKey) {
        let parked = self.families.remove(name).map(|family| family.parked).unwrap_or_default();
        for task in parked {
            let state = self.tasks.get(&task).map(|entry| &entry.state);
            if let Some(State::Parked { place }) = state {
                let place = *place;
                self.enter(&task, State::Queued { place });
                self.queued.insert(place, task);
            }
        }
    }

    fn enqueue(&mut self, task: TaskKey) {
        self.last_place = self.last_place.saturating_add(1);
        let goes_first = self.queued.len() >= LONG && self.urgent.contains(&task.controller);
        let place = self.last_place.saturating_add(if goes_first { 0 } else { BEHIND_URGENT });
        if let Some(entry) = self.tasks.get_mut(&task) {
            entry.queued_at = self.now;
        }
        self.enter(&task, State::Queued { place });
        self.queued.insert(place, task);
    }

    /// The one way from a state to the next.
    fn enter(&mut self, task: &TaskKey, state: State) {
        let Some(entry) = self.tasks.get_mut(task) else { return };
        self.restless += usize::from(state != State::Idle);
        self.restless -= usize::from(entry.state != State::Idle);
        entry.state = state;
    }

    fn set_timer(&mut self, task: &TaskKey, at: Duration) {
        self.clear_timer(task);
        if let Some(entry) = self.tasks.get_mut(task) {
            entry.timer = Some(at);
            self.timers.insert((at, task.clone()));
        }
    }

    fn clear_timer(&mut self, task: &TaskKey) {
        if let Some(at) = self.tasks.get_mut(task).and_then(|entry| entry.timer.take()) {
            self.timers.remove(&(at, task.clone()));
        }
    }
}
