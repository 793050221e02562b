//! The verdict on a Deployment's current release, for automatic rollback. Docker Swarm's counterpart is
//! `--update-monitor`.
//!
//! A pod is *stable* once it has been ready, without a restart, for the monitor period. A release is good when its
//! rollout is complete and all its pods are stable. Only pods that are not stable can make it fail.
//!
//! The verdict depends only on API objects and the time, so a new leader continues the observation where it was.

use std::time::Duration;

use jiff::Timestamp;
use podium_types::Now;
use podium_types::feature_annotations::{ROLL_BACK_MONITOR, parse_monitor_period};
use podium_types::k8s::api::apps::v1::Deployment;
use podium_types::kinds::core::pod::DISRUPTED;

use crate::cache::Cache;
use crate::pod::{Phase, Pod, remaining_delay};
use crate::workload::annotation;
use crate::workloads::deployment::replica_sets::ReplicaSets;
use crate::workloads::deployment::status;

/// Long enough for a typical timeout of a first connection, and short enough that few releases are replaced before they
/// pass.
const DEFAULT_PERIOD: Duration = Duration::from_secs(30);
/// The restarts that a pod may have while the rollout is in progress, for example until its database has started.
const STARTUP_RESTARTS_MAX: i64 = 2;

pub(super) enum Verdict {
    Good,
    Failed(Failure),
    /// Undecided. Holds the time after which the verdict may differ without any change.
    Pending(Option<Duration>),
}

/// The cause of a rollback, worded for its Event.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("The rollout exceeded its progress deadline")]
    TimedOut,
    #[error("Pod {pod} restarted before the release had been stable for {period:?}")]
    Restarted { pod: String, period: Duration },
    #[error(
        "Pod {pod} failed or exceeded its storage limit before the release had been stable for {period:?}"
    )]
    Ended { pod: String, period: Duration },
    #[error("Pod {pod} stayed unready for longer than the progress deadline")]
    Unready { pod: String },
}

/// Judges the release that matches the Deployment's template. Returns `None` if it has no ReplicaSet yet.
pub(super) fn judge(
    cache: &Cache,
    deployment: &Deployment,
    sets: &ReplicaSets,
    now: Now,
) -> Option<Verdict> {
    let set = sets.new.as_ref()?;
    let is_complete = status::is_complete(deployment, sets);
    if !is_complete && status::has_timed_out(deployment, &set.key.name) {
        return Some(Verdict::Failed(Failure::TimedOut));
    }
    let period = annotation(&deployment.metadata, ROLL_BACK_MONITOR).and_then(parse_monitor_period);
    let monitor = Monitor {
        period: period.unwrap_or(DEFAULT_PERIOD),
        deadline: status::deadline(deployment),
        completed_at: status::completed_at(deployment, &set.key.name),
        now,
    };
    let uid = set.before.as_ref()?.metadata.uid.as_deref()?;
    let pods = cache
        .pod_counts_of(&set.key.namespace, uid)
        .flat_map(|(_, group_counts)| group_counts.pods());
    let mut is_good = is_complete && set.replicas > 0;
    let mut wake_after = sets.next_available();
    for pod in pods.filter(|pod| !pod.terminating()) {
        match monitor.judge_pod(pod) {
            Verdict::Good => {}
            Verdict::Failed(failure) => return Some(Verdict::Failed(failure)),
            Verdict::Pending(delay) => {
                is_good = false;
                wake_after = wake_after.into_iter().chain(delay).min();
            }
        }
    }
    Some(if is_good { Verdict::Good } else { Verdict::Pending(wake_after) })
}

struct Monitor {
    period: Duration,
    deadline: Option<Duration>,
    /// From this time on, no old pod serves, and the Deployment controller no longer enforces the deadline.
    completed_at: Option<Timestamp>,
    now: Now,
}

impl Monitor {
    /// Judges one pod: good once it has been ready without a restart for the monitor period, and failed if it crashes
    /// before.
    fn judge_pod(&self, pod: &Pod) -> Verdict {
        if pod.finished() {
            return self.judge_finished_pod(pod);
        }
        // A quick restart may never show in the Ready condition.
        let healthy_since =
            pod.ready_since.map(|ready| ready.max(pod.history.restarted_at.unwrap_or(ready)));
        let until_stable =
            healthy_since.and_then(|since| remaining_delay(self.period, since, self.now));
        if healthy_since.is_some() && until_stable.is_none() {
            Verdict::Good
        } else if self.has_crashed(pod) {
            Verdict::Failed(Failure::Restarted { pod: pod.key.name.clone(), period: self.period })
        } else if healthy_since.is_some() {
            Verdict::Pending(until_stable)
        } else {
            self.judge_unready_pod(pod)
        }
    }

    /// A pod that the node ends for its own fault is replaced instead of restarted. Pods that ended earlier say nothing
    /// about this release.
    fn judge_finished_pod(&self, pod: &Pod) -> Verdict {
        let ended_at = pod.history.exits.iter().filter_map(|exit| exit.at).max();
        let times = self.completed_at.zip(ended_at);
        let has_ended_since = times.is_some_and(|(completed, ended)| ended > completed);
        if self.period.is_zero() || !has_ended_since {
            return Verdict::Good;
        }
        if pod.conditions().iter().any(|condition| condition.type_ == DISRUPTED) {
            return Verdict::Good;
        }
        Verdict::Failed(Failure::Ended { pod: pod.key.name.clone(), period: self.period })
    }

    fn has_crashed(&self, pod: &Pod) -> bool {
        let times = self.completed_at.zip(pod.history.restarted_at);
        let has_restarted_since = times.is_some_and(|(completed, restarted)| restarted > completed);
        !self.period.is_zero()
            && (has_restarted_since || pod.history.restarts > STARTUP_RESTARTS_MAX)
    }

    /// Applies the progress deadline after the rollout has completed. A pod that waits for a machine says nothing about
    /// the release.
    fn judge_unready_pod(&self, pod: &Pod) -> Verdict {
        let (Some(completed_at), Some(deadline), Phase::Running) =
            (self.completed_at, self.deadline, pod.phase)
        else {
            return Verdict::Pending(None);
        };
        let ready = pod.conditions().into_iter().find(|condition| condition.type_ == "Ready");
        let transition = ready.and_then(|condition| condition.last_transition_time);
        let since = transition.map_or(pod.metadata.created, |time| time.0).max(completed_at);
        match remaining_delay(deadline, since, self.now) {
            Some(delay) => Verdict::Pending(Some(delay)),
            None => Verdict::Failed(Failure::Unready { pod: pod.key.name.clone() }),
        }
    }
}
