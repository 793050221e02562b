//! What a voter knows beside its API: its disk and its leaders by the names of etcd, and the scheduler by those of kube-scheduler.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use podium_api::http::ExtraMetrics;
use podium_controllers::driver::Backlog;
use podium_leader::SchedulingAttempts;
use podium_store::{StoreHandle, View};
use podium_telemetry::{Exposition, Histogram};

/// Between two looks at an election, which is mostly over by the first.
const ELECTION: Duration = Duration::from_millis(200);
const RESULTS: [&str; 3] = ["scheduled", "unschedulable", "error"];

/// See the module.
pub struct VoterMetrics {
    store: Arc<dyn StoreHandle>,
    counts: Mutex<Counts>,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    /// By [`RESULTS`].
    attempts: [Histogram; 3],
    /// The terms that were seen to have a leader, and the last of them.
    leaders: u64,
    term: Option<u64>,
    /// As it was when this voter last led.
    backlog: Backlog,
}

impl VoterMetrics {
    /// Counts leaders from now on. It is woken by elections, and by nothing else.
    pub fn start(store: Arc<dyn StoreHandle>) -> Arc<Self> {
        let metrics = Arc::new(Self { store, counts: Mutex::default() });
        let counting = Arc::clone(&metrics);
        tokio::spawn(async move {
            loop {
                let standing = counting.store.standing();
                if counting.look_for_leader() {
                    counting.store.standing_other_than(standing).await;
                } else {
                    tokio::time::sleep(ELECTION).await;
                }
            }
        });
        metrics
    }

    pub fn scheduled(
        &self,
        SchedulingAttempts { scheduled, unschedulable, failed, time }: SchedulingAttempts,
    ) {
        let mut counts = self.counts();
        for (times, pods) in counts.attempts.iter_mut().zip([scheduled, unschedulable, failed]) {
            times.note(time, u32::try_from(pods).unwrap_or(u32::MAX));
        }
    }

    pub fn backlog(&self, backlog: Backlog) {
        self.counts().backlog = backlog;
    }

    /// Says whether there is one.
    fn look_for_leader(&self) -> bool {
        let status = self.store.status();
        let mut counts = self.counts();
        if status.leader.is_some() && counts.term < Some(status.term) {
            counts.term = Some(status.term);
            counts.leaders = counts.leaders.saturating_add(1);
        }
        status.leader.is_some()
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ExtraMetrics for VoterMetrics {
    fn write(&self, page: &mut Exposition, state: &View) {
        podium_backup_service::write_metrics(page, state);
        self.look_for_leader();
        let Counts { attempts, leaders, backlog, .. } = *self.counts();
        let syncs = podium_membership::fsync_latency::histogram();
        page.counter("etcd_server_leader_changes_seen_total", "Leaders, with the first.");
        page.count(&[], leaders);
        page.histogram("etcd_disk_wal_fsync_duration_seconds", "Syncs of the store's log.");
        page.times(&[], &syncs);
        let results = || RESULTS.into_iter().zip(&attempts);
        page.counter("scheduler_schedule_attempts_total", "Pods that it has tried to place.");
        results().for_each(|(result, times)| page.count(&[("result", result)], times.count()));
        let help = "For each of them, the pass in which it was tried, with its writes.";
        page.histogram("scheduler_scheduling_attempt_duration_seconds", help);
        results().for_each(|(result, times)| page.times(&[("result", result)], times));
        super::volumes::write(page, state, self.store.standing().leads);
        // So that a sum over all voters is right.
        let Backlog { keys, pods, behind, .. } =
            if self.store.standing().leads { backlog } else { Backlog::default() };
        page.gauge("podium_controllers_queued_keys", "Objects that wait to be looked at.");
        page.count(&[], keys as u64);
        page.gauge("podium_controllers_behind_seconds", "How long the oldest work has waited.");
        page.count(&[], behind.as_secs());
        page.counter("podium_controllers_untold_events_total", "Normal Events that were left out.");
        page.count(&[], backlog.untold);
        page.gauge("scheduler_pending_pods", "Pods without a node; told by who leads.");
        for (queue, pods) in ["active", "gated", "unschedulable"].into_iter().zip(pods) {
            page.count(&[("queue", queue)], pods as u64);
        }
    }
}
