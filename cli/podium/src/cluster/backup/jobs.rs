//! `podium backup now`, `prune` and `cancel`: request or stop the jobs of the BackupPlan, and follow them.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use podium_backup::gaps::Claims;
use podium_backup::schedule::Job;
use podium_client::exit::ExitReason;
use podium_types::kinds::podium::backup_plan::{
    BACKUP_ANNOTATION, BackupPlan, CANCEL, RUN_BACKUP, RUN_PRUNE,
};
use podium_types::object;
use serde_json::{Value, json};

use super::BackupSupport;
use super::delivery::retry;
use crate::cluster::objects::{Condition, WithJson};
use crate::connect::api::decode;
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

const PLAN: &str = "/apis/podium.dev/v1/backupplans/cluster";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(120);
const SUSPENDED: &str = "the BackupPlan is suspended (spec.suspend)";

#[derive(Debug, Args)]
pub(crate) struct NowArgs {
    /// Only back up and prune. By default, a rehearsal then downloads the whole backup.
    #[arg(long)]
    no_rehearsal: bool,
    #[command(flatten)]
    pub(super) cluster: ClusterArgs,
}

/// Requests the BackupPlan's jobs that this cluster supports, and waits for them.
/// Names the claims whose data no backup has. A user who may only edit the plan cannot list them.
fn warn_of_omitted_claims(api: &Api) {
    let list = |resource| api.items(&format!("/api/v1/{resource}")).unwrap_or_default();
    let mut claims = Claims::default();
    for volume in list("persistentvolumes") {
        claims.add_volume(&volume);
    }
    let mut names: BTreeSet<String> = claims.others.into_keys().collect();
    let mut excluded = list("persistentvolumeclaims");
    excluded.retain(|claim| object::annotation(claim, BACKUP_ANNOTATION) == Some("false"));
    names.extend(
        excluded
            .iter()
            .map(|claim| format!("{}/{}", object::namespace(claim), object::name(claim))),
    );
    if !names.is_empty() {
        progress::note(format!(
            "podium: warning: backups lack the data of these claims, which have opted out or are on other storage: {}",
            Vec::from_iter(names).join(", ")
        ));
    }
}

pub(super) fn run_now(api: &Api, arguments: &NowArgs) -> anyhow::Result<()> {
    warn_of_omitted_claims(api);
    // Changing `spec.requested` runs every job, including the rehearsal (a test download of the backup). Only an
    // annotation can request the backup without it.
    if arguments.no_rehearsal {
        return request_by_annotation(api, RUN_BACKUP, &[Job::Backup, Job::Prune]);
    }
    let mut jobs = Job::ALL.to_vec();
    // Before 0.4.0, pruning is a part of the backup, so there is no prune job to wait for. That release also added the
    // feature `resumable_restore`, which therefore stands for the version.
    let has_prune_job = match BackupSupport::read(api) {
        // A user who may edit the plan may be denied the list of features. A recorded attempt to prune then shows that
        // the job exists.
        Err(error) if ExitReason::of(&error) == ExitReason::Denied => {
            read_plan(api)?.status.prune.tried.is_some()
        }
        features => features?.resumable_restore,
    };
    if !has_prune_job {
        jobs.retain(|job| *job != Job::Prune);
    }
    request(api, &json!({"spec": {"requested": jiff::Timestamp::now()}}), &jobs)
}

/// Has the plan take a new backup, without waiting for it, if `deleted` was its latest. Returns whether it was.
pub(super) fn replace_latest(api: &Api, deleted: &str) -> anyhow::Result<bool> {
    let is_latest = read_plan(api)?.status.latest == deleted;
    if is_latest {
        api.send("PATCH", PLAN, &json!({"spec": {"requested": jiff::Timestamp::now()}}))?;
    }
    Ok(is_latest)
}

pub(super) fn prune(api: &Api) -> anyhow::Result<()> {
    request_by_annotation(api, RUN_PRUNE, &[Job::Prune])
}

/// Cancels the running task, and waits until it has stopped. If it succeeds first, the next one is cancelled.
pub(super) fn cancel(api: &Api) -> anyhow::Result<()> {
    let mut running = read_plan(api)?.status.progress;
    // The task may end by itself meanwhile, and the next one start.
    while let Some(run) = running {
        api.send("PATCH", PLAN, &json!({"metadata": {"annotations": {CANCEL: run.id}}}))?;
        let has_ended = |plan: &BackupPlan| {
            plan.status.progress.as_ref().is_none_or(|current| current.id != run.id)
        };
        let plan = progress::until(CANCEL_TIMEOUT, POLL_INTERVAL, || {
            Ok(Some(retry(|| read_plan(api))?).filter(has_ended))
        })?;
        let status =
            plan.ok_or_else(|| ExitReason::Late.because("the task has not stopped yet"))?.status;
        let condition = Job::ALL
            .into_iter()
            .find(|job| job.name() == run.task)
            .and_then(|job| job.find_condition(&status));
        let condition: Option<Condition> = condition.map(decode).transpose()?;
        // A true condition means that the task succeeded before the cancellation took effect.
        if condition.is_none_or(|condition| !condition.is_true()) {
            return output::print_result(
                &json!({"cancelled": run.task}),
                format!("Cancelled the {} task.", run.task),
            );
        }
        running = status.progress;
    }
    output::print_result(&json!({"cancelled": null}), "No task is running.")
}

pub(super) fn read_plan(api: &Api) -> anyhow::Result<BackupPlan> {
    let missing = "the cluster has no BackupPlan: create one, or back up to a file with `podium backup save FILE`";
    Ok(serde_json::from_value(
        api.find(PLAN)?.ok_or_else(|| ExitReason::NotFound.because(missing))?,
    )?)
}

fn request_by_annotation(api: &Api, annotation: &str, jobs: &[Job]) -> anyhow::Result<()> {
    ensure!(read_plan(api)?.spec.s3.is_some(), "the BackupPlan has no bucket: set spec.s3");
    ensure!(
        BackupSupport::read(api)?.resumable_restore,
        "this needs Podium 0.4.0 or later on all machines"
    );
    request(api, &json!({"metadata": {"annotations": {annotation: jiff::Timestamp::now()}}}), jobs)
}

/// Applies the patch, waits for the jobs and prints their conditions.
fn request(api: &Api, patch: &Value, jobs: &[Job]) -> anyhow::Result<()> {
    ensure!(!read_plan(api)?.spec.suspend, SUSPENDED);
    let requested: BackupPlan = serde_json::from_value(api.send("PATCH", PLAN, patch)?)?;
    let plan = progress::during("running the BackupPlan", || wait_for(api, &requested, jobs))?;
    let applying = jobs.iter().filter(|job| job.applies_to(&plan));
    let conditions = applying.filter_map(|job| job.find_condition(&plan.status)).map(decode);
    let conditions: Vec<WithJson<Condition>> = conditions.collect::<anyhow::Result<_>>()?;
    let format = |condition: &WithJson<Condition>| {
        format!("{:12}{:6} {}", condition.r#type, condition.status, condition.message)
    };
    output::print_result(
        &json!({"conditions": conditions}),
        conditions.iter().map(format).collect::<Vec<_>>().join("\n"),
    )?;
    match conditions.iter().find(|condition| !condition.is_true()) {
        Some(failed) => {
            Err(ExitReason::Trouble.because(format!("the BackupPlan is not {}", failed.r#type)))
        }
        None => Ok(()),
    }
}

/// Polls until none of the jobs is pending in a plan that is at least as new as `requested`.
fn wait_for(api: &Api, requested: &BackupPlan, jobs: &[Job]) -> anyhow::Result<BackupPlan> {
    let read_revision =
        |plan: &BackupPlan| plan.metadata.resource_version.as_deref()?.parse::<u64>().ok();
    let mut was_failing = false;
    loop {
        let plan = retry(|| read_plan(api))?;
        // A voter without a leader answers with its last known state.
        if read_revision(&plan) >= read_revision(requested)
            && !jobs.iter().any(|job| job.is_pending(&plan))
        {
            return Ok(plan);
        }
        ensure!(!plan.spec.suspend || plan.status.progress.is_some(), SUSPENDED);
        if let Some(run) = plan.status.progress {
            progress::set_detail("task", &run.message);
            if !was_failing && !run.error.is_empty() {
                progress::note(format!(
                    "podium: warning: {}; retrying, and `podium backup cancel` stops that",
                    run.error
                ));
            }
            was_failing = !run.error.is_empty();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
