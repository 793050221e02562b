//! Control-plane metrics of a voter: disk syncs and leader changes under etcd's metric names, and scheduling under kube-scheduler's.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use podium_api::http::ExtraMetrics;
use podium_controllers::driver::Backlog;
use podium_leader::SchedulingAttempts;
use podium_store::{StoreHandle, View};
use podium_telemetry::{Exposition, Histogram};

/// Poll interval during a leader election, which usually finishes within one interval.
const ELECTION: Duration = Duration::from_millis(200);
const RESULTS: [&str; 3] = ["scheduled", "unschedulable", "error"];

/// Store, scheduler and controller metrics of one voter.
pub struct VoterMetrics {
    store: Arc<dyn StoreHandle>,
    counts: Mutex<Counts>,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    /// Scheduling attempts, indexed like [`RESULTS`].
    attempts: [Histogram; 3],
    /// The number of Raft terms observed with a leader, and the latest such term.
    leaders: u64,
    term: Option<u64>,
    /// The backlog from when this voter was last the leader.
    backlog: Backlog,
}

impl VoterMetrics {
    /// Starts counting leader changes. Only elections wake the task.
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

    /// Counts a new leader, if any, and returns whether a leader is known.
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
        page.counter(
            "etcd_server_leader_changes_seen_total",
            "Leader changes seen, including the first election.",
        );
        page.count(&[], leaders);
        page.histogram(
            "etcd_disk_wal_fsync_duration_seconds",
            "Latency of fsync on the store's write-ahead log.",
        );
        page.times(&[], &syncs);
        let results = || RESULTS.into_iter().zip(&attempts);
        page.counter("scheduler_schedule_attempts_total", "Attempts to schedule pods, by result.");
        results().for_each(|(result, times)| page.count(&[("result", result)], times.count()));
        let help = "Duration of the scheduling cycle of each attempt, including its writes.";
        page.histogram("scheduler_scheduling_attempt_duration_seconds", help);
        results().for_each(|(result, times)| page.times(&[("result", result)], times));
        super::volumes::write(page, state, self.store.standing().leads);
        // Followers report zero, so that a sum over all voters is correct.
        let Backlog { keys, pods, behind, .. } =
            if self.store.standing().leads { backlog } else { Backlog::default() };
        page.gauge("podium_controllers_queued_keys", "Objects waiting to be reconciled.");
        page.count(&[], keys as u64);
        page.gauge(
            "podium_controllers_behind_seconds",
            "Age of the oldest queued controller work, in seconds.",
        );
        page.count(&[], behind.as_secs());
        page.counter(
            "podium_controllers_untold_events_total",
            "Events of type Normal that were dropped.",
        );
        page.count(&[], backlog.untold);
        page.gauge("scheduler_pending_pods", "Unscheduled pods, by queue. Reported by the leader.");
        for (queue, pods) in ["active", "gated", "unschedulable"].into_iter().zip(pods) {
            page.count(&[("queue", queue)], pods as u64);
        }
    }
}
