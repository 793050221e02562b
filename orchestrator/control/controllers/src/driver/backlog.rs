//! How far the controllers are behind, and how users get to know.
//!
//! Work that waits is keys in the queue, and pods that the scheduler has not tried yet. When much of it has waited for long, the leader
//! notes that in its Lease, where `podium why` finds it on any voter, and warns once by an Event. Neither goes through the queue.

use std::time::Duration;

use podium_types::k8s::api::coordination::v1::Lease;
use podium_types::kinds::coordination::lease::BEHIND;
use podium_types::{Now, Severity, Step};
use serde_json::json;

use super::{WorkQueue, record};
use crate::cache::Cache;
use crate::pod::elapsed;
use crate::workload::annotation;
use crate::{leader_lease, scheduler};

/// Less than so much is no overload, however long it has waited: somebody else keeps it, or nobody has led.
const MUCH: usize = 100;
/// Who is so far behind says nothing of what goes well: an Event costs about what the work does that it tells of.
const TACITURN: Duration = Duration::from_secs(2);
/// From so far behind on users are told, and as often. A burst that is over sooner is no news.
const NOTEWORTHY: Duration = Duration::from_secs(5);

/// What waits for the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Keys that wait for their turn to be planned.
    pub keys: usize,
    /// Pods of our schedulers that are on no node: those that may be tried, that have gates, and that fit nowhere.
    pub pods: [usize; 3],
    /// For how long the oldest key or untried pod has waited.
    pub behind: Duration,
    /// How many Events were not recorded in this term, to save their work.
    pub untold: u64,
}

impl Backlog {
    /// As it is now. This costs the same however much waits.
    pub(super) fn of(world: &Cache, queue: &WorkQueue, untold: u64, now: Now) -> Self {
        let untried = world.oldest_untried().map(|created| elapsed(created, now));
        let behind = untried.unwrap_or_default().max(queue.longest_wait());
        Self { keys: queue.queued(), pods: scheduler::pending(world), behind, untold }
    }

    fn is_behind_by(&self, span: Duration) -> bool {
        self.behind >= span && self.keys + self.pods[0] >= MUCH
    }

    /// Whether only warnings are worth their work.
    pub(super) fn is_pressing(&self) -> bool {
        self.is_behind_by(TACITURN)
    }
}

/// Keeps the note in the Lease true.
#[derive(Debug, Default)]
pub(super) struct BacklogPublisher {
    /// When it may be written again.
    next: Duration,
    /// Whether there was one at the last look.
    is_noted: bool,
}

impl BacklogPublisher {
    /// When to look again whatever happens: a note has to go, also when nothing happens any more.
    pub(super) fn next_look(&self) -> Option<Duration> {
        self.is_noted.then_some(self.next)
    }

    /// What to write now.
    pub(super) fn look(&mut self, world: &Cache, backlog: &Backlog, now: Now) -> Vec<Step> {
        let key = leader_lease::key();
        let lease = world.whole::<Lease>(&key);
        self.is_noted =
            lease.is_some_and(|(_, lease)| annotation(&lease.metadata, BEHIND).is_some());
        let Some((object, _)) = lease else { return Vec::new() };
        let is_behind = backlog.is_behind_by(NOTEWORTHY);
        if now.monotonic < self.next || !(is_behind || self.is_noted) {
            return Vec::new();
        }
        self.next = now.monotonic.saturating_add(NOTEWORTHY);
        let note = is_behind.then(|| {
            let (seconds, keys, pods) = (backlog.behind.as_secs(), backlog.keys, backlog.pods[0]);
            format!(
                "by {seconds} s; {keys} objects wait to be looked at, and {pods} pods for a node"
            )
        });
        let patch = json!({"metadata": {"annotations": {BEHIND: note}}});
        let mut steps = vec![Step::Patch { key, subresource: None, patch }];
        if is_behind && !self.is_noted {
            let message = "More is asked than the leader can do; `podium why controllers` says how far it is behind";
            let notice =
                object.notice("leader", Severity::Warning, "Overloaded", message.to_owned());
            steps.push(record(world, &notice, now));
        }
        steps
    }
}
