//! Control-plane metrics of a voter (control-plane machine): disk syncs and leader changes under etcd's metric names,
//! and scheduling under kube-scheduler's.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use podium_api::http::ExtraMetrics;
use podium_controllers::driver::Backlog;
use podium_leader::SchedulingAttempts;
use podium_std_ext::MutexExt as _;
use podium_store::{StoreHandle, View};
use podium_telemetry::{Exposition, Histogram};

/// Poll interval during a leader election, which usually finishes within one interval.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(200);
const RESULTS: [&str; 3] = ["scheduled", "unschedulable", "error"];

/// Store, scheduler and controller metrics of one control-plane machine.
pub struct VoterMetrics {
    store: Arc<dyn StoreHandle>,
    counts: Mutex<Counts>,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    /// Scheduling attempts, indexed like [`RESULTS`].
    attempts: [Histogram; 3],
    /// The number of Raft terms in which a leader was observed. The next field is the latest such term.
    leaders: u64,
    term: Option<u64>,
    /// The controllers' backlog when this machine was last the leader.
    backlog: Backlog,
}

impl VoterMetrics {
    /// Starts counting leader changes. Only elections wake the task.
    pub fn start(store: Arc<dyn StoreHandle>) -> Arc<Self> {
        let metrics = Arc::new(Self { store, counts: Mutex::default() });
        let task_metrics = Arc::clone(&metrics);
        podium_tasks::spawn(async move {
            loop {
                let leader_state = task_metrics.store.standing();
                if task_metrics.observe_leader() {
                    task_metrics.store.standing_other_than(leader_state).await;
                } else {
                    tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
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
            times.observe(time, u32::try_from(pods).unwrap_or(u32::MAX));
        }
    }

    pub fn backlog(&self, backlog: Backlog) {
        self.counts().backlog = backlog;
    }

    /// Counts a new leader, if any, and returns whether a leader is known.
    fn observe_leader(&self) -> bool {
        let status = self.store.status();
        let mut counts = self.counts();
        if status.leader.is_some() && counts.term < Some(status.term) {
            counts.term = Some(status.term);
            counts.leaders = counts.leaders.saturating_add(1);
        }
        status.leader.is_some()
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock_unpoisoned()
    }
}

impl ExtraMetrics for VoterMetrics {
    /// Writes the metrics of backups, the store, the scheduler, replicated volumes and the controllers.
    fn write(&self, exposition: &mut Exposition, state: &View) {
        podium_backup_service::write_metrics(exposition, state);
        self.observe_leader();
        let Counts { attempts, leaders, backlog, .. } = *self.counts();
        let syncs = podium_membership::fsync_latency::histogram();
        exposition.counter(
            "etcd_server_leader_changes_seen_total",
            "Leader changes seen, including the first election.",
        );
        exposition.count(&[], leaders);
        exposition.histogram(
            "etcd_disk_wal_fsync_duration_seconds",
            "Latency of fsync on the store's write-ahead log.",
        );
        exposition.times(&[], &syncs);
        let results = || RESULTS.into_iter().zip(&attempts);
        exposition
            .counter("scheduler_schedule_attempts_total", "Attempts to schedule pods, by result.");
        results()
            .for_each(|(result, times)| exposition.count(&[("result", result)], times.count()));
        let help = "Duration of the scheduling cycle of each attempt, including its writes.";
        exposition.histogram("scheduler_scheduling_attempt_duration_seconds", help);
        results().for_each(|(result, times)| exposition.times(&[("result", result)], times));
        super::volumes::write(exposition, state, self.store.standing().leads);
        // Followers report zero, so that a sum over all voters is correct.
        let Backlog { keys: queued_objects, pods: pending_pods, oldest_wait: oldest_age, .. } =
            if self.store.standing().leads { backlog } else { Backlog::default() };
        exposition.gauge("podium_controllers_queued_keys", "Objects waiting to be reconciled.");
        exposition.count(&[], queued_objects as u64);
        exposition.gauge(
            "podium_controllers_behind_seconds",
            "Age of the oldest queued controller work, in seconds.",
        );
        exposition.count(&[], oldest_age.as_secs());
        exposition.counter(
            "podium_controllers_untold_events_total",
            "Events of type Normal that were dropped.",
        );
        exposition.count(&[], backlog.dropped_events);
        exposition
            .gauge("scheduler_pending_pods", "Unscheduled pods, by queue. Reported by the leader.");
        for (queue, pods) in ["active", "gated", "unschedulable"].into_iter().zip(pending_pods) {
            exposition.count(&[("queue", queue)], pods as u64);
        }
    }
}
