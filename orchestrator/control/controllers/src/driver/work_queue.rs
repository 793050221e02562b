//! The controllers' work queue (the counterpart of client-go's workqueue), with delays and backoff. It is a state
//! machine that reads no clock.
//!
//! Related keys, such as a Deployment and its ReplicaSets, form a *family*. A key is *parked* while another key of its
//! family is running, or until the cache shows the family's last write. A key that changes its family, as a ReplicaSet
//! does when it is adopted, first waits for its own last write.
//!
//! ```text
//!           add, timer               start                    done
//!   idle ──────────────► queued ──────────────► running ──────────────► idle
//!                        ▲ ▲  │ family is busy or  │ │ failed, or added meanwhile
//!                        │ │  ▼ cache is behind    │ ▼
//!                        │ parked                  │ delayed / queued
//!                        │                         ▼
//!                        └───── add, timer ────── deferred
//! ```
//!
//! Keys run in FIFO order, except that a parked key lets others pass. A key added while running is requeued when it
//! finishes; one added during a backoff or cooldown waits that out. Urgent keys go first only in a long queue, and keep
//! their relative order.
//!
//! The cost of each operation is proportional to what it changes, not to the number of keys and families.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::ObjectKey;

/// The initial backoff. A conflict resolves as soon as the watch delivers the conflicting write.
const FIRST_DELAY: Duration = Duration::from_millis(5);
/// The maximum backoff: a persistent rejection (quota, admission) is retried about once a minute.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// The queue length at which urgent keys go first: more than the driver reconciles in one step.
const LONG_QUEUE_LEN: usize = 512;
/// An offset added to the queue position of every non-urgent key, so that it sorts after the urgent ones.
const BEHIND_URGENT: u64 = 1 << 63;

/// An entry of the work queue: a controller and the key of the object to reconcile.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskKey {
    /// The controller's index in the driver's list.
    pub controller: usize,
    pub key: ObjectKey,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum State {
    /// Not queued, although a timer may be set.
    #[default]
    Idle,
    /// In `queued` at this position.
    Queued { position: u64 },
    /// Waiting until a related key has finished or the cache shows its writes. The key then returns to this queue
    /// position.
    Parked { position: u64 },
    /// Being planned and applied. `dirty` is set if the key was enqueued again meanwhile.
    Running { family: ObjectKey, dirty: bool },
    /// In backoff or cooldown until its timer fires.
    Delayed,
    /// Has deferred work; requeued by its timer or by a change.
    Deferred,
}

#[derive(Debug, Clone, Default)]
struct Task {
    state: State,
    failures: u32,
    timer: Option<Duration>,
    /// The time at which the task first deferred its work.
    deferred_at: Option<Duration>,
    /// The time at which the task was last queued.
    queued_at: Duration,
}

#[derive(Debug, Clone, Default)]
struct Family {
    running: bool,
    /// The revision that the cache must reach before the next plan.
    barrier: u64,
    /// The key whose write the family waits for.
    writer: Option<TaskKey>,
    parked: BTreeSet<TaskKey>,
}

/// The work queue of all controllers.
#[derive(Debug, Clone, Default)]
pub struct WorkQueue {
    tasks: BTreeMap<TaskKey, Task>,
    queued: BTreeMap<u64, TaskKey>,
    timers: BTreeSet<(Duration, TaskKey)>,
    /// The families (groups of keys that run one at a time) that are running, or waiting for the cache to show their
    /// last write.
    families: BTreeMap<ObjectKey, Family>,
    /// The groups of related keys that wait for the cache, ordered by the revision that it must reach.
    barriers: BTreeSet<(u64, ObjectKey)>,
    /// The keys whose last write the cache does not show yet, with the family in which they made it.
    writers: BTreeMap<TaskKey, ObjectKey>,
    last_position: u64,
    /// The number of tasks that are not [`State::Idle`].
    non_idle: usize,
    /// The cache's revision.
    revision: u64,
    /// The controllers whose keys are urgent.
    urgent: BTreeSet<usize>,
    /// The end times of active cooldowns; normally few.
    cooldowns: BTreeMap<TaskKey, Duration>,
    /// The time last set by the caller.
    now: Duration,
}

impl WorkQueue {
    /// Creates a queue in which these controllers' keys are urgent.
    pub fn with_urgent(controllers: impl IntoIterator<Item = usize>) -> Self {
        Self { urgent: controllers.into_iter().collect(), ..Self::default() }
    }

    /// Sets the current time, from which newly queued keys' waits are measured. The first call also stamps keys already
    /// queued.
    pub fn set_time(&mut self, now: Duration) {
        if self.now.is_zero() && !now.is_zero() {
            self.tasks.values_mut().for_each(|task| task.queued_at = now);
        }
        self.now = now;
        self.cooldowns.retain(|_, until| *until > now);
    }

    /// Starts a cooldown: the key is not reconciled for `span`, even if enqueued.
    pub fn cool_down(&mut self, task: &TaskKey, span: Duration) {
        self.cooldowns.insert(task.clone(), self.now.saturating_add(span));
    }

    /// The number of keys that are ready to run.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.queued.len()
    }

    /// The wait time of the oldest queued key.
    #[must_use]
    pub fn longest_wait(&self) -> Duration {
        let firsts = [0, BEHIND_URGENT].map(|from| self.queued.range(from..).next());
        let firsts = firsts.into_iter().flatten().filter_map(|(_, task)| self.tasks.get(task));
        firsts.map(|task| self.now.saturating_sub(task.queued_at)).max().unwrap_or_default()
    }

    /// Enqueues a key.
    pub fn push(&mut self, task: TaskKey) {
        let entry = self.tasks.entry(task.clone()).or_default();
        match &mut entry.state {
            State::Idle | State::Deferred => self.enqueue(task),
            State::Running { dirty, .. } => *dirty = true,
            State::Queued { .. } | State::Parked { .. } | State::Delayed => {}
        }
    }

    /// Enqueues every key whose timer has expired.
    pub fn wake(&mut self, now: Duration) {
        while self.timers.first().is_some_and(|(at, _)| *at <= now) {
            let Some((_, task)) = self.timers.pop_first() else { return };
            let Some(entry) = self.tasks.get_mut(&task) else { continue };
            entry.timer = None;
            match &mut entry.state {
                State::Idle | State::Delayed | State::Deferred => self.enqueue(task),
                State::Running { dirty, .. } => *dirty = true,
                State::Queued { .. } | State::Parked { .. } => {}
            }
        }
    }

    /// The next time at which [`WorkQueue::wake`] has work.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Whether no key is queued, running, backing off or deferred.
    #[must_use]
    pub fn idle(&self) -> bool {
        self.non_idle == 0
    }

    /// Records the revision that the cache has reached, and releases the keys that were waiting for the cache to show
    /// an earlier write.
    pub fn record_cache_revision(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
        while self.barriers.first().is_some_and(|(barrier, _)| *barrier <= self.revision) {
            if let Some((_, name)) = self.barriers.pop_first() {
                self.release(&name);
            }
        }
    }

    /// Takes the next key to reconcile, skipping those in a cooldown and parking those whose family (group of related
    /// keys) is busy or not yet visible in the cache. The key counts as running until [`WorkQueue::done`],
    /// [`WorkQueue::failed`] or [`WorkQueue::defer`] is called.
    pub fn start(&mut self, family_of: impl Fn(&TaskKey) -> ObjectKey) -> Option<TaskKey> {
        while let Some((position, task)) = self.queued.pop_first() {
            if let Some(&until) = self.cooldowns.get(&task) {
                self.set_state(&task, State::Delayed);
                self.set_timer(&task, until);
                continue;
            }
            let family_key = self.writers.get(&task).cloned().unwrap_or_else(|| family_of(&task));
            let family = self.families.entry(family_key.clone()).or_default();
            if family.running || family.barrier > self.revision {
                family.parked.insert(task.clone());
                self.set_state(&task, State::Parked { position });
                continue;
            }
            family.running = true;
            self.set_state(&task, State::Running { family: family_key, dirty: false });
            return Some(task);
        }
        None
    }

    /// Whether [`WorkQueue::start`] has a key to try.
    #[must_use]
    pub fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Completes a key whose plan was applied. `revision` is that of its last write, or 0 for none.
    pub fn done(
        &mut self,
        now: Duration,
        task: &TaskKey,
        revision: u64,
        wake_after: Option<Duration>,
    ) {
        let Some(dirty) = self.end_run(task, revision) else { return };
        if let Some(entry) = self.tasks.get_mut(task) {
            entry.failures = 0;
            entry.deferred_at = None;
        }
        match wake_after {
            Some(after) => self.set_timer(task, now.saturating_add(after)),
            None => self.clear_timer(task),
        }
        if dirty {
            self.enqueue(task.clone());
        } else if wake_after.is_none() {
            self.tasks.remove(task);
        }
    }

    /// Resets a key's backoff after it has made progress.
    pub fn reset_backoff(&mut self, task: &TaskKey) {
        if let Some(entry) = self.tasks.get_mut(task) {
            entry.failures = 0;
        }
    }

    /// Backs off a key with failed steps. `revision` is that of its last write, or 0 for none.
    pub fn failed(&mut self, now: Duration, task: &TaskKey, revision: u64) {
        if self.end_run(task, revision).is_none() {
            return;
        }
        let Some(entry) = self.tasks.get_mut(task) else { return };
        let delay = FIRST_DELAY.saturating_mul(1 << entry.failures.min(20)).min(MAX_DELAY);
        entry.failures = entry.failures.saturating_add(1);
        self.set_state(task, State::Delayed);
        self.set_timer(task, now.saturating_add(delay));
    }

    /// Postpones a key's work, for at most `max_deferral` since it was first postponed. Returns `false` if that time
    /// has already passed. Otherwise the key stops running, and is requeued on a change, after `wake_after`, or when
    /// `max_deferral` runs out.
    pub fn defer(
        &mut self,
        now: Duration,
        task: &TaskKey,
        max_deferral: Duration,
        wake_after: Option<Duration>,
    ) -> bool {
        let Some(entry) = self.tasks.get_mut(task) else { return false };
        let until = entry.deferred_at.get_or_insert(now).saturating_add(max_deferral);
        if now >= until || self.end_run(task, 0).is_none() {
            return false;
        }
        self.set_state(task, State::Deferred);
        let wake = wake_after.map(|after| now.saturating_add(after));
        self.set_timer(task, wake.map_or(until, |wake| wake.min(until)));
        true
    }

    /// Marks a running key as idle. Its family stays blocked until the cache reaches `revision`, that of the run's last
    /// write. Returns whether the key was enqueued again meanwhile, or `None` if it was not running.
    fn end_run(&mut self, task: &TaskKey, revision: u64) -> Option<bool> {
        let State::Running { family: family_key, dirty } = &self.tasks.get(task)?.state else {
            return None;
        };
        let family_key = family_key.clone();
        let dirty = *dirty;
        self.set_state(task, State::Idle);
        let family = self.families.entry(family_key.clone()).or_default();
        family.running = false;
        family.barrier = family.barrier.max(revision);
        if family.barrier > self.revision {
            family.writer = Some(task.clone());
            self.writers.insert(task.clone(), family_key.clone());
            self.barriers.insert((family.barrier, family_key));
        } else {
            self.release(&family_key);
        }
        Some(dirty)
    }

    /// Drops a family (a group of keys that run one at a time) that is neither running nor waiting for the cache, and
    /// requeues its waiting keys at their old positions.
    fn release(&mut self, name: &ObjectKey) {
        let Some(family) = self.families.remove(name) else { return };
        if let Some(writer) = &family.writer {
            self.writers.remove(writer);
        }
        for task in family.parked {
            let state = self.tasks.get(&task).map(|entry| &entry.state);
            if let Some(State::Parked { position }) = state {
                let position = *position;
                self.set_state(&task, State::Queued { position });
                self.queued.insert(position, task);
            }
        }
    }

    fn enqueue(&mut self, task: TaskKey) {
        self.last_position = self.last_position.saturating_add(1);
        let goes_first =
            self.queued.len() >= LONG_QUEUE_LEN && self.urgent.contains(&task.controller);
        let position =
            self.last_position.saturating_add(if goes_first { 0 } else { BEHIND_URGENT });
        if let Some(entry) = self.tasks.get_mut(&task) {
            entry.queued_at = self.now;
        }
        self.set_state(&task, State::Queued { position });
        self.queued.insert(position, task);
    }

    /// Moves a task to a new state. Every state transition goes through here.
    fn set_state(&mut self, task: &TaskKey, state: State) {
        let Some(entry) = self.tasks.get_mut(task) else { return };
        self.non_idle += usize::from(state != State::Idle);
        self.non_idle -= usize::from(entry.state != State::Idle);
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

#[cfg(test)]
mod tests {
    use podium_types::kind::resources;

    use super::*;

    #[test]
    fn key_that_changes_its_family_waits_for_its_own_write() {
        let key = ObjectKey::new(resources::REPLICA_SETS, "shop", "web-1");
        let adopted = |_: &TaskKey| ObjectKey::new(resources::DEPLOYMENTS, "shop", "web");
        let task = TaskKey { controller: 0, key };
        let mut queue = WorkQueue::default();
        queue.push(task.clone());
        assert_eq!(queue.start(|task| task.key.clone()), Some(task.clone()));
        queue.done(Duration::ZERO, &task, 7, None);

        queue.push(task.clone());
        queue.record_cache_revision(6);
        assert_eq!(queue.start(adopted), None);
        queue.record_cache_revision(7);
        assert_eq!(queue.start(adopted), Some(task.clone()));
        queue.done(Duration::ZERO, &task, 0, None);
        assert!(queue.writers.is_empty() && queue.families.is_empty());
    }
}
