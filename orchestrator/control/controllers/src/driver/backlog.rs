//! Controller backlog measurement and overload reporting.
//!
//! The backlog consists of the objects that are waiting to be reconciled and the pods that the scheduler has not tried
//! yet. When it is both large and old, the Raft leader emits one Warning Event and annotates its Lease, where
//! `podium why` reads it. These two writes bypass the work queue.

use std::time::Duration;

use podium_types::k8s::api::coordination::v1::Lease;
use podium_types::kinds::coordination::lease::BEHIND;
use podium_types::{Now, Severity, Step};
use serde_json::json;

use super::{WorkQueue, record};
use crate::cache::Cache;
use crate::machines::leader_lease;
use crate::pod::elapsed;
use crate::scheduler;
use crate::workload::annotation;

/// The smallest backlog, in objects, that counts as overload. A smaller one does not, however old: it is blocked
/// elsewhere, or there was no leader.
const MIN_OVERLOAD_BACKLOG: usize = 100;
/// The lag at which Normal Events are dropped. An Event costs about as much as the work that it reports.
const DROP_EVENTS_LAG: Duration = Duration::from_secs(2);
/// The lag at which overload is reported, and the reporting interval. Shorter bursts are ignored.
const REPORT_LAG: Duration = Duration::from_secs(5);

/// The work that the controllers and the scheduler have not processed yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The number of queued keys.
    pub keys: usize,
    /// The numbers of unscheduled pods of the built-in schedulers: active, gated and unschedulable.
    pub pods: [usize; 3],
    /// How long the oldest queued key, or pod that the scheduler has not tried yet, has been waiting.
    pub oldest_wait: Duration,
    /// The number of Events dropped in this term to shed load.
    pub dropped_events: u64,
}

impl Backlog {
    /// Measures the backlog at a cost independent of its size.
    pub(super) fn measure(cache: &Cache, queue: &WorkQueue, dropped_events: u64, now: Now) -> Self {
        let untried = cache.oldest_untried().map(|created| elapsed(created, now));
        let behind = untried.unwrap_or_default().max(queue.longest_wait());
        Self {
            keys: queue.queued(),
            pods: scheduler::pending(cache),
            oldest_wait: behind,
            dropped_events,
        }
    }

    fn is_behind_by(&self, span: Duration) -> bool {
        self.oldest_wait >= span && self.keys + self.pods[0] >= MIN_OVERLOAD_BACKLOG
    }

    /// Whether only Warning Events should be recorded.
    pub(super) fn is_overloaded(&self) -> bool {
        self.is_behind_by(DROP_EVENTS_LAG)
    }
}

/// Maintains the overload annotation on the leader's Lease.
#[derive(Debug, Default)]
pub(super) struct BacklogPublisher {
    /// The earliest time of the next write.
    next_write_at: Duration,
    /// Whether the Lease had the overload annotation at the last check.
    is_annotated: bool,
}

impl BacklogPublisher {
    /// The time of the next check. The annotation must be cleared even if the cluster goes idle.
    pub(super) fn next_check(&self) -> Option<Duration> {
        self.is_annotated.then_some(self.next_write_at)
    }

    /// Returns the writes that set, refresh or clear the overload annotation on the leader's Lease, at most once per
    /// [`REPORT_LAG`]. The start of an overload also records a Warning Event.
    pub(super) fn check(&mut self, cache: &Cache, backlog: &Backlog, now: Now) -> Vec<Step> {
        let key = leader_lease::key();
        let lease = cache.get_with_object::<Lease>(&key);
        self.is_annotated =
            lease.is_some_and(|(_, lease)| annotation(&lease.metadata, BEHIND).is_some());
        let Some((object, _)) = lease else { return Vec::new() };
        let is_behind = backlog.is_behind_by(REPORT_LAG);
        if now.monotonic < self.next_write_at || !(is_behind || self.is_annotated) {
            return Vec::new();
        }
        self.next_write_at = now.monotonic.saturating_add(REPORT_LAG);
        let description = is_behind.then(|| {
            let seconds = backlog.oldest_wait.as_secs(); let keys = backlog.keys; let [pods, ..] = backlog.pods;
            format!(
                "by {seconds} s; {keys} objects are waiting to be reconciled, and {pods} pods to be scheduled"
            )
        });
        let patch = json!({"metadata": {"annotations": {BEHIND: description}}});
        let mut steps = vec![Step::Patch { key, subresource: None, patch }];
        if is_behind && !self.is_annotated {
            let message =
                "The controllers are overloaded; run `podium why controllers` to see the backlog";
            let event =
                object.build_event("leader", Severity::Warning, "Overloaded", message.to_owned());
            steps.push(record(cache, &event, now));
        }
        steps
    }
}
