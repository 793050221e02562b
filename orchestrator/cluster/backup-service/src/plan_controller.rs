//! Controller for the BackupPlan object, which holds the backup schedule and destination. The leader runs the scheduled
//! [jobs](super::jobs) one at a time, and reports their progress and results in the plan's status.
//!
//! A job ends when its leader does. It is then still due, and the next leader continues with what the bucket has.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures::future::{BoxFuture, FutureExt as _, select_ok};
use podium_backup::BackupError;
use podium_backup::schedule::{self, Job, JobOutcome, NextAction};
use podium_store::{LeaderState, StoreHandle, View};
use podium_types::kinds::podium::backup_plan::{BackupPlan, BackupProgress, CANCEL};
use podium_types::{Step, quantity};
use podium_uplink::informer::Informer;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::jobs::JobRun;
use super::progress::Progress;
use super::{Backups, plan_key, plan_of, read_key, status_error};

/// Maximum sleep between schedule checks, because the clock may be stepped during a wait.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Retry delay after a store error.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

impl Backups {
    /// Reconciles the BackupPlan whenever this member is the leader.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.clean_up().await;
            loop {
                let leader_state = self.store.standing();
                tokio::select! {
                    () = self.reconcile_as_leader(leader_state), if leader_state.leads => {}
                    () = self.finish_pending_hooks(), if leader_state.leads => {}
                    () = self.transfer_clones(), if leader_state.leads => {}
                    _ = self.store.standing_other_than(leader_state) => {}
                }
                if leader_state.leads {
                    self.clean_up().await;
                }
            }
        })
    }

    /// Reconciles the BackupPlan whenever it changes or a job is due. Runs until it is dropped.
    async fn reconcile_as_leader(&self, leader_state: LeaderState) {
        let mut changes = Informer::new(self.store.clone(), plan_key().storage_key());
        changes.next().await;
        self.clean_up().await;
        loop {
            let delay = self.reconcile(leader_state).await.unwrap_or_else(|error| {
                tracing::warn!("cannot reconcile the BackupPlan, retrying: {error:#}");
                Some(RETRY_DELAY)
            });
            tokio::select! {
                _ = changes.next() => {}
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            }
        }
    }

    /// Runs a BackupPlan job if one is due. Returns how long to sleep if the plan does not change.
    async fn reconcile(&self, leader_state: LeaderState) -> anyhow::Result<Option<Duration>> {
        if plan_of(&self.store.local()).is_none() {
            return Ok(None);
        }
        let Some(plan) = plan_of(&self.confirm(leader_state).await?) else { return Ok(None) };
        let now = self.pipeline.now().wall;
        match schedule::next(&plan, now) {
            NextAction::Do(job) => {
                self.run_job(job, &plan, leader_state).await?;
                Ok(Some(Duration::ZERO))
            }
            NextAction::Wait(until) => {
                if plan.status.progress.is_some() {
                    self.patch_status(
                        &plan,
                        json!({"progress": null, "writing": false}),
                        leader_state,
                    )
                    .await?;
                }
                if !plan.spec.suspend && !plan.status.awaited_machines.is_empty() {
                    self.repeat_if_reachable(&plan, leader_state).await?;
                    return Ok(Some(RETRY_DELAY));
                }
                Ok(until.map(|until| until.duration_since(now).unsigned_abs().min(RESYNC_INTERVAL)))
            }
        }
    }

    /// Makes the backup pending again once an awaited machine responds.
    async fn repeat_if_reachable(
        &self,
        plan: &BackupPlan,
        leader_state: LeaderState,
    ) -> anyhow::Result<()> {
        let connections =
            plan.status.awaited_machines.iter().map(|machine| self.connect(machine).boxed());
        if matches!(timeout(RETRY_DELAY, select_ok(connections)).await, Ok(Ok(_))) {
            self.patch_status(
                plan,
                json!({"awaitedMachines": [], "backup": {"generation": 0}}),
                leader_state,
            )
            .await?;
        }
        Ok(())
    }

    /// Runs a job until it ends or is cancelled, and records its progress and outcome in the plan's status. A
    /// superseded job has no outcome, and so starts again.
    async fn run_job(
        &self,
        job: Job,
        plan: &BackupPlan,
        leader_state: LeaderState,
    ) -> anyhow::Result<()> {
        let continued = plan.status.progress.clone().filter(|progress| progress.task == job.name());
        let report = continued.unwrap_or_else(|| BackupProgress {
            id: self.store.local().revision().0.to_string(),
            task: job.name().to_owned(),
            started: self.pipeline.now().wall,
            message: job.name().to_owned(),
            error: String::new(),
        });
        // A leader of 0.3.0 that finds `writing` set waits for this one's requests to end.
        let writing = matches!(job, Job::Backup | Job::Prune);
        self.patch_status(plan, json!({"writing": writing, "progress": report}), leader_state)
            .await?;
        let progress = Progress::new();
        let mut run =
            JobRun { backups: self, plan: plan.clone(), leader_state, progress: &progress };
        let result = tokio::select! {
            biased;
            result = self.supervise(job, plan, leader_state, &progress, report) => result,
            result = run.execute(job) => result,
        };
        let outcome = result.map_or_else(|error| classify(&error), Some);
        if outcome == Some(JobOutcome::Cancelled) {
            // The requests and edits that waited for this run are cancelled with it.
            run.plan = plan_of(&self.store.local()).unwrap_or(run.plan);
        }
        tracing::info!(?job, ?outcome, "BackupPlan job ended");
        if let Some(outcome) = outcome {
            let status =
                schedule::status_after_job(&run.plan, job, &outcome, self.pipeline.now().wall);
            self.patch_status(plan, json!(status), leader_state).await?;
        }
        self.clean_up().await;
        Ok(())
    }

    /// Reports a job's progress and applies the rate limit, until the job is cancelled or superseded.
    async fn supervise(
        &self,
        job: Job,
        plan: &BackupPlan,
        leader_state: LeaderState,
        progress: &Progress,
        mut report: BackupProgress,
    ) -> anyhow::Result<JobOutcome> {
        let mut changes = Informer::new(self.store.clone(), plan_key().storage_key());
        let first_key = read_key(&self.store.local()).ok();
        let mut reported_at = Instant::now();
        loop {
            let current = plan_of(&self.store.local()).unwrap_or_default();
            if schedule::read_annotation(&current, CANCEL) == report.id {
                return Ok(JobOutcome::Cancelled);
            }
            ensure!(
                !is_superseded(job, plan, &current)
                    && read_key(&self.store.local()).ok() == first_key,
                BackupError::Superseded
            );
            progress.link.set_rate_limit(
                quantity::from_value(&current.spec.rate_limit)
                    .map(|rate| rate.value().unsigned_abs()),
            );
            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                report.message = progress.describe(job.name());
                report.error = progress.link.retried_error().unwrap_or_default();
                if let Err(error) =
                    self.patch_status(plan, json!({"progress": report}), leader_state).await
                {
                    tracing::debug!("cannot report the progress of a backup job: {error:#}");
                }
                reported_at = Instant::now();
            }
            // Either a change or the timeout starts the next round.
            let _ = timeout(PROGRESS_INTERVAL, changes.next()).await;
        }
    }

    /// Returns the current state if this member is still the leader in the same term.
    pub(super) async fn confirm(&self, leader_state: LeaderState) -> anyhow::Result<View> {
        let view = self.store.read().await?;
        ensure!(self.store.standing() == leader_state, "this machine is no longer the leader");
        Ok(view)
    }

    async fn patch_status(
        &self,
        plan: &BackupPlan,
        status: Value,
        leader_state: LeaderState,
    ) -> anyhow::Result<()> {
        self.confirm(leader_state).await?;
        let patch = json!({"metadata": {"uid": plan.metadata.uid}, "status": status});
        let step = Step::Patch { key: plan_key(), subresource: Some("status"), patch };
        self.call(step).await.map(drop).map_err(status_error)
    }
}

/// Whether a job that began with `plan` must start again. Pruning must never follow an old plan.
pub(super) fn is_superseded(job: Job, plan: &BackupPlan, current: &BackupPlan) -> bool {
    current.metadata.uid != plan.metadata.uid
        || current.spec.s3 != plan.spec.s3
        || (job == Job::Prune && current.metadata.generation != plan.metadata.generation)
}

/// Returns `None` if the job is to start again.
fn classify(error: &anyhow::Error) -> Option<JobOutcome> {
    match error.downcast_ref::<BackupError>() {
        Some(BackupError::Superseded) => None,
        Some(cause) if cause.is_full() => Some(JobOutcome::BucketFull(format!(
            "the bucket is full: retain fewer backups, or raise its quota ({error:#})"
        ))),
        Some(_) | None => Some(JobOutcome::Failed(format!("{error:#}"))),
    }
}
