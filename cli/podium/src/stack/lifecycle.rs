//! `podium stack stop`, `start` and `restart`.
//!
//! A stopped workload has the annotation [`names::STOPPED_REPLICAS`]. A Deployment then has no replicas, a Job is
//! suspended, and a DaemonSet selects no node. A deployment undoes all three.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use podium_client::exit::ExitReason;
use podium_compose::names;
use serde_json::{Value, json};

use super::StackArgs;
use super::namespace::{Namespace, POLL_INTERVAL, collection_path};
use super::objects::Object;
use super::project::warn;
use super::rollout::RESTARTS_MAX;
use super::settings::list_used_sources;
use super::state::{Phase, ServiceState};
use crate::cluster::objects::{Pod, Workload};
use crate::{duration, output, progress};

/// A label that no node has.
pub(super) const STOPPED: &str = "podium.dev/stack-stopped";

#[derive(Debug, Args)]
pub(crate) struct Selection {
    #[command(flatten)]
    target: StackArgs,
    /// Defaults to all services that have not finished.
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Time limit for the services to stop, and to become healthy.
    #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = duration::parse)]
    timeout: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct StopOptions {
    #[command(flatten)]
    selection: Selection,
    /// Kill the containers after this time, or this many seconds, instead of their `stop_grace_period`.
    #[arg(long, short, value_name = "DURATION", value_parser = duration::parse_with_default_unit(1, 0..=86_400))]
    time: Option<Duration>,
}

pub(super) fn run_stop(
    dir: &Path,
    StopOptions { selection, time }: &StopOptions,
) -> anyhow::Result<()> {
    selection.run(dir, "stopped", |namespace, workloads| {
        stop(namespace, workloads, *time, selection.timeout)
    })
}

pub(super) fn run_start(dir: &Path, selection: &Selection) -> anyhow::Result<()> {
    selection.run(dir, "started", |namespace, workloads| {
        start_and_wait(namespace, workloads, selection.timeout)
    })
}

pub(super) fn run_restart(
    dir: &Path,
    StopOptions { selection, time }: &StopOptions,
) -> anyhow::Result<()> {
    selection.run(dir, "restarted", |namespace, workloads| {
        let stopped = stop(namespace, workloads, *time, selection.timeout);
        // A pod that does not stop must not leave the other services down.
        start_and_wait(namespace, workloads, selection.timeout).and(stopped)
    })
}

impl Selection {
    fn run(
        &self,
        dir: &Path,
        result: &str,
        act: impl FnOnce(&Namespace<'_>, &[Object]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let api = self.target.at.api(dir)?;
        api.reuse_connections();
        let namespace = Namespace { api: &api, name: &self.target.stack };
        let mut workloads = namespace.select_workloads(&self.services)?;
        // A task that has finished runs again only if it is named.
        workloads.retain(|object| {
            !self.services.is_empty() || !object.as_workload().is_some_and(Workload::has_finished)
        });
        act(&namespace, &workloads)?;
        let services: Vec<&str> = workloads.iter().map(Object::name).collect();
        let words = if services.is_empty() {
            "all services have finished".to_owned()
        } else {
            format!("{result} {}", services.join(", "))
        };
        output::print_result(&json!({"stack": namespace.name, "services": services}), words)
    }
}

/// Stops the workloads that have not ended, and waits until their pods are gone.
pub(super) fn stop(
    namespace: &Namespace<'_>,
    workloads: &[Object],
    grace_period: Option<Duration>,
    limit: Duration,
) -> anyhow::Result<()> {
    for workload in
        workloads.iter().filter_map(Object::as_workload).filter(|workload| !has_ended(workload))
    {
        mark_stopped(namespace, workload)?;
    }
    let is_selected =
        |pod: &Pod| workloads.iter().any(|workload| workload.name() == pod.metadata.service());
    let mut remaining = String::new();
    let is_stopped = || {
        let mut pods = namespace.list_own_pods()?;
        pods.retain(|pod| is_selected(pod) && !pod.has_terminated());
        // An earlier deletion would count as a failure of a Job.
        for pod in pods.iter().filter(|pod| pod.metadata.is_terminating()) {
            if let Some(grace_period) = grace_period {
                // With 0, the pod's object would go before its processes.
                let options =
                    json!({"gracePeriodSeconds": grace_period.as_secs().max(1)}).to_string();
                namespace.api.request(
                    "DELETE",
                    &namespace.path("Pod", pod.name()),
                    "application/json",
                    options.as_bytes(),
                )?;
            }
        }
        remaining = pods.iter().map(Pod::name).collect::<Vec<_>>().join(", ");
        progress::set_detail("stack", &remaining);
        Ok(pods.is_empty().then_some(()))
    };
    match progress::during("stopping", || progress::until(limit, POLL_INTERVAL, is_stopped))? {
        Some(()) => Ok(()),
        None => {
            Err(ExitReason::Late
                .because(format!("these pods have not stopped in time: {remaining}")))
        }
    }
}

/// Makes the next start or deployment run a workload, also if it has finished. That needs a new Job.
pub(super) fn mark_stopped(namespace: &Namespace<'_>, workload: &Workload) -> anyhow::Result<()> {
    let spec = match workload.kind.as_str() {
        "Job" if has_ended(workload) => json!({}),
        "Job" => json!({"suspend": true}),
        "DaemonSet" => json!({"template": {"spec": {"nodeSelector": {STOPPED: "true"}}}}),
        _ => json!({"replicas": 0}),
    };
    let annotations =
        json!({names::STOPPED_REPLICAS: workload.count_wanted_replicas().to_string()});
    namespace.patch(
        &workload.kind,
        workload.name(),
        &json!({"metadata": {"annotations": annotations}, "spec": spec}),
    )
}

/// Whether a workload has neither ended nor been stopped.
pub(super) fn is_active(workload: &Workload) -> bool {
    !workload.is_stopped() && !has_ended(workload)
}

fn has_ended(workload: &Workload) -> bool {
    workload.has_finished()
        || ["Complete", "Failed"]
            .iter()
            .any(|condition| workload.status.conditions.is_true(condition))
}

/// Starts a workload as it is now, unless it runs.
pub(super) fn start(
    namespace: &Namespace<'_>,
    object: &Object,
    limit: Duration,
) -> anyhow::Result<()> {
    let current: Object = namespace.api.read_as(&namespace.path(&object.kind, object.name()))?;
    let workload = current.as_workload().context("a service has no workload")?;
    let spec = match workload.kind.as_str() {
        "Job" if has_ended(workload) => return run_job_again(namespace, &current, limit),
        "Job" => json!({"suspend": false}),
        "DaemonSet" if workload.is_stopped() => {
            json!({"template": {"spec": {"nodeSelector": {STOPPED: null}}}})
        }
        "DaemonSet" => return Ok(()),
        _ => json!({"replicas": workload.count_wanted_replicas()}),
    };
    let patch = json!({"metadata": {"annotations": {names::STOPPED_REPLICAS: null}}, "spec": spec});
    namespace.patch(&workload.kind, workload.name(), &patch)
}

/// Starts those of the workloads that are stopped now, after a deployment that has not got to them.
pub(super) fn resume(namespace: &Namespace<'_>, workloads: &[Object], limit: Duration) {
    for object in workloads {
        let resume = || {
            let current: Option<Workload> =
                namespace.api.find_as(&namespace.path(&object.kind, object.name()))?;
            if current.is_some_and(|workload| workload.is_stopped()) {
                start(namespace, object, limit)?;
                progress::note(format!(
                    "started {} again, as it was, but with the new files",
                    object.name()
                ));
            }
            anyhow::Ok(())
        };
        if let Err(error) = resume() {
            warn(&format!("{} may still be stopped: {error:#}", object.name()));
        }
    }
}

fn run_job_again(namespace: &Namespace<'_>, job: &Object, limit: Duration) -> anyhow::Result<()> {
    let mut annotations = job.metadata.annotations.clone();
    annotations.remove(names::STOPPED_REPLICAS);
    let mut spec = job.json["spec"].clone();
    spec["suspend"] = json!(false);
    // The API server generates the selector and its labels.
    spec["selector"] = Value::Null;
    if let Some(labels) = spec["template"]["metadata"]["labels"].as_object_mut() {
        labels.retain(|key, _| !key.ends_with("controller-uid"));
    }
    let metadata =
        json!({"name": job.name(), "labels": job.metadata.labels, "annotations": annotations});
    let copy = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec});
    namespace.delete(&[job], Instant::now() + limit)?;
    let created = namespace.api.send("POST", &collection_path("Job", Some(namespace.name)), &copy);
    created
        .map(drop)
        .with_context(|| format!("cannot create {} again; deploy the stack", job.describe()))
}

/// In Docker, a new container sees the edits of mounted files.
pub(super) fn note_deployed_files(workloads: &[Object]) {
    let sources: Vec<_> =
        workloads.iter().flat_map(|workload| list_used_sources(&workload.metadata)).collect();
    let paths: BTreeSet<&str> =
        sources.iter().filter_map(|(_, source)| source.local_path()).collect();
    if !paths.is_empty() {
        progress::note(format!(
            "only a deployment brings your edits of {}",
            Vec::from_iter(paths).join(", ")
        ));
    }
}

fn start_and_wait(
    namespace: &Namespace<'_>,
    workloads: &[Object],
    limit: Duration,
) -> anyhow::Result<()> {
    note_deployed_files(workloads);
    for workload in workloads {
        start(namespace, workload, limit)?;
    }
    let deadline = Instant::now() + limit;
    progress::during("waiting for the services", || {
        workloads.iter().try_for_each(|workload| wait_until_healthy(namespace, workload, deadline))
    })
}

fn wait_until_healthy(
    namespace: &Namespace<'_>,
    object: &Object,
    deadline: Instant,
) -> anyhow::Result<()> {
    progress::set_detail("stack", object.name());
    let mut initial_restarts = None;
    loop {
        let workload: Workload =
            namespace.api.read_as(&namespace.path(&object.kind, object.name()))?;
        let pods = namespace.list_own_pods()?;
        let state = ServiceState::new(&workload, &pods);
        let new_restarts =
            state.restarts().saturating_sub(*initial_restarts.get_or_insert(state.restarts()));
        let (reason, failure) = match state.phase() {
            Phase::Healthy | Phase::Completed => return Ok(()),
            Phase::Failed => (ExitReason::Trouble, "has failed"),
            Phase::Stopped => (ExitReason::Trouble, "was stopped again"),
            _ if new_restarts >= RESTARTS_MAX => (ExitReason::Trouble, "keeps exiting"),
            _ if Instant::now() >= deadline => (ExitReason::Late, "is not ready in time"),
            Phase::Pending | Phase::Started => {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        };
        let mut lines = vec![format!("service {} {failure}", object.name())];
        lines.extend(namespace.diagnose(&object.kind, object.name()));
        return Err(reason.because(output::sanitize(&lines.join("\n"))));
    }
}
