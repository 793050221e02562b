//! Diagnosis of containers that cannot be created, or that exit (CrashLoopBackOff, OOMKilled).

use jiff::Timestamp;
use podium_remedy::remedy;
use podium_types::problem::ContainerEvent;
use podium_views::{ContainerStatus, TerminatedState, WaitingState};

use super::restarts::{self, RECOVERED_AFTER_SECONDS};
use super::{CRASHING, PodActivity, PodProblem, PodView, UNSTARTED, image, probes};
use crate::namespace::EventSummary;
use crate::trouble::{Finding, quote};
use crate::{Reason, messages};

/// Container termination reasons that indicate a fault of the machine, not of the container.
const NODE_CAUSED_REASONS: [&str; 3] = ["ContainerStatusUnknown", "NodeShutdown", "Unknown"];
/// How long the other containers of a Job's pod may run after one has completed.
const SIDECAR_GRACE_SECONDS: i64 = 600;

/// Returns the most severe container problem of a pod that has not terminated.
pub(super) fn examine(pod: PodView<'_, '_>) -> Option<PodProblem> {
    let statuses = pod.statuses().filter(|status| !was_replaced(pod, status));
    let problems = statuses.filter_map(|status| {
        if let Some(finding) = check_creation(pod, status) {
            return Some((UNSTARTED, finding));
        }
        check_crash_loop(pod, status).or_else(|| probes::examine_unready(pod, status))
    });
    problems.min_by_key(|(_, finding)| finding.rank()).or_else(|| find_unfinished(pod))
}

/// Whether an operator runs the pod to completion, and decides itself what the states of its containers mean.
fn is_operator_task(pod: PodView<'_, '_>) -> bool {
    pod.object.spec.restart_policy == "Never"
        && pod.object.metadata.controller().is_some_and(|owner| owner.kind != "Job")
}

/// Whether an operator has stopped a container by replacing its image. Nothing else restarts a container of such a pod.
fn was_replaced(pod: PodView<'_, '_>, status: &ContainerStatus) -> bool {
    is_operator_task(pod)
        && status.restart_count > 0
        && pod.spec_of(status).restart_policy.is_none()
}

/// Whether only such containers have failed the pod.
pub(super) fn was_stopped_by_owner(pod: PodView<'_, '_>) -> bool {
    pod.object.status.reason.is_empty()
        && pod.statuses().any(|status| was_replaced(pod, status))
        && pod.statuses().all(|status| status.has_succeeded() || was_replaced(pod, status))
}

/// Whether an operator's pod is not ready only because some of its containers are done.
pub(super) fn is_working_through_steps(pod: PodView<'_, '_>) -> bool {
    let statuses = &pod.object.status.container_statuses;
    let is_done = |status: &ContainerStatus| status.has_succeeded() || was_replaced(pod, status);
    is_operator_task(pod)
        && statuses.iter().any(is_done)
        && statuses.iter().all(|status| is_done(status) || status.is_running())
}

/// Explains a pod in which one container has completed while another keeps running.
fn find_unfinished(pod: PodView<'_, '_>) -> Option<PodProblem> {
    if pod.object.spec.restart_policy == "Always" || is_operator_task(pod) {
        return None;
    }
    let statuses = &pod.object.status.container_statuses;
    let completed = statuses.iter().find(|status| status.has_succeeded())?;
    let running = statuses.iter().find(|status| status.is_running())?;
    let because =
        format!("container {} has completed, but {} still runs", completed.name, running.name);
    let next = "If it is a sidecar, move it to initContainers with `restartPolicy: Always`";
    let activity = PodActivity { singular: "has not finished", plural: "have not finished" };
    let since = completed.state.terminated.as_ref().and_then(|exit| exit.finished_at.get());
    let severity = pod.view.cache.severity_after_grace(SIDECAR_GRACE_SECONDS, since);
    let finding = Finding::new(Reason::Misconfigured, because, next);
    Some((activity, finding.with_severity(severity).since(since)))
}

/// Diagnoses the container exit that failed a pod.
pub(super) fn find_fatal_exit(pod: PodView<'_, '_>) -> Option<Finding> {
    let statuses = pod.statuses().filter(|status| !was_replaced(pod, status));
    let findings = statuses.filter_map(|status| {
        let exit = status.state.terminated.as_ref()?;
        (exit.exit_code? != 0).then(|| diagnose_exit(pod, status, exit, Reason::PodFailed))
    });
    findings.min_by_key(Finding::rank)
}

/// Describes the startup progress of a pod that has no known problem.
pub(super) fn describe_progress(pod: PodView<'_, '_>) -> Finding {
    let init_statuses = pod.object.status.init_container_statuses.iter();
    let mut unfinished = init_statuses.filter(|status| {
        pod.spec_of(status).restart_policy.as_deref() != Some("Always") && !status.has_succeeded()
    });
    let running_init = unfinished.find(|status| status.is_running());
    if let Some(status) = running_init {
        let because = format!("init container {} has not finished", status.name);
        return Finding::waiting(Reason::Starting, because)
            .with_log(Some(pod.log_of(status, false)));
    }
    let Some(status) = pod.statuses().find(|status| !status.ready) else {
        let because = format!("node {} has not begun to start the pod yet", pod.node_name());
        return Finding::waiting(Reason::Starting, because);
    };
    let name = &status.name;
    if status.is_running() {
        let finding =
            Finding::waiting(Reason::Starting, format!("waiting for running container {name}"));
        return finding.with_log(Some(pod.log_of(status, false)));
    }
    let because = if status.image_id.is_empty() {
        format!("container {name} is being created from image {}", quote(&status.image))
    } else {
        format!("container {name} is being created")
    };
    Finding::waiting(Reason::Starting, because)
}

/// Reports a waiting container whose image cannot be pulled, or that cannot be created.
fn check_creation(pod: PodView<'_, '_>, status: &ContainerStatus) -> Option<Finding> {
    let WaitingState { reason, message } = status.state.waiting.as_ref()?;
    let image = &pod.spec_of(status).image;
    match reason.as_str() {
        "" => None,
        "ErrImagePull" | "ImagePullBackOff" | "InvalidImageName" | "ErrImageNeverPull" => {
            Some(image::examine(pod, image, reason, message))
        }
        "CreateContainerConfigError" | "CreateContainerError" => {
            Some(pod.explain_missing_dependency(message).unwrap_or_else(|| {
                let because =
                    format!("container {} cannot be created ({})", status.name, quote(message));
                Finding::new(Reason::StartFailed, because, "Correct the pod's spec")
            }))
        }
        // During a retry, only Events record that the pull failed before.
        _ if status.image_id.is_empty() => {
            let failure = latest_event(pod, status, "Failed", None, |message| {
                is_pull_failure_of(image, message)
            })?;
            Some(image::examine(pod, image, "ErrImagePull", &failure.message))
        }
        _ => None,
    }
}

fn is_pull_failure_of(image: &str, event_message: &str) -> bool {
    let event = ContainerEvent::find(event_message);
    matches!(event, Some(ContainerEvent::PullFailed { image: failed, .. }) if failed == image)
}

/// Reports a container that has just failed, is in CrashLoopBackOff, or runs but is expected to exit again.
fn check_crash_loop(pod: PodView<'_, '_>, status: &ContainerStatus) -> Option<PodProblem> {
    let exit = status.state.terminated.as_ref().or(status.last_state.terminated.as_ref())?;
    let exit_code = exit.exit_code?;
    let is_in_back_off = status.is_waiting_for(&["CrashLoopBackOff"]);
    let is_looping = if status.state.terminated.is_some() {
        exit_code != 0
    } else {
        is_in_back_off || restarts::is_likely_to_recur(pod, status, exit)
    };
    if !is_looping || NODE_CAUSED_REASONS.contains(&exit.reason.as_str()) {
        return None;
    }
    let finding = diagnose_exit(pod, status, exit, Reason::CrashLoop);
    // Workers often exit on purpose after some time or some jobs, to be restarted.
    let is_recycled = finding.reason == Reason::CrashLoop
        && exit_code == 0
        && restarts::measure_run_seconds(exit) >= Some(RECOVERED_AFTER_SECONDS);
    if is_recycled && !is_in_back_off {
        return None;
    }
    let first_back_off =
        latest_event(pod, status, "BackOff", None, |_| true).and_then(|event| event.first);
    let activity = if finding.reason == Reason::StartFailed { UNSTARTED } else { CRASHING };
    Some((activity, finding.since(first_back_off)))
}

/// Diagnoses a container exit. Uses `fallback_reason` if only the exit code is known.
fn diagnose_exit(
    pod: PodView<'_, '_>,
    status: &ContainerStatus,
    exit: &TerminatedState,
    fallback_reason: Reason,
) -> Finding {
    if exit.reason == "StartError" {
        return explain_start_error(pod, status, &exit.message);
    }
    let is_previous = status.is_running();
    let finding = if exit.reason == "OOMKilled" {
        explain_oom_kill(pod, status)
    } else {
        probes::examine_kill(pod, status, exit)
            .or_else(|| find_hook_failure(pod, status, exit))
            .unwrap_or_else(|| explain_exit_code(pod, status, exit, fallback_reason))
    };
    finding.with_log(Some(pod.log_of(status, is_previous)))
}

/// Explains a command that cannot be executed. If it is below a mount point, the volume probably hides it.
fn explain_start_error(pod: PodView<'_, '_>, status: &ContainerStatus, message: &str) -> Finding {
    let name = &status.name;
    let because =
        format!("the command of container {name} cannot be executed ({})", quote(message));
    let hides_programs = |path: &str| {
        messages::is_path_lookup(message)
            && (path.ends_with("/bin") || path.ends_with("/sbin") || path == "/usr")
    };
    let mounts = pod.spec_of(status).volume_mounts.iter();
    let mut paths = mounts.map(|mount| mount.mount_path.trim_end_matches('/'));
    let next = match paths
        .find(|path| messages::quotes_path_below(message, path) || hides_programs(path))
    {
        Some(path) => remedy!(
            "The volume at {path} hides the image's files there; check that it has the file and that its defaultMode \
             allows execution, or mount it elsewhere",
            path = quote(path)
        ),
        None => "Correct the container's command or image".into(),
    };
    Finding::new(Reason::StartFailed, because, next)
}

fn find_hook_failure(
    pod: PodView<'_, '_>,
    status: &ContainerStatus,
    exit: &TerminatedState,
) -> Option<Finding> {
    let failure =
        latest_event(pod, status, "FailedPostStartHook", exit.started_at.get(), |_| true)?;
    let because = format!(
        "the postStart hook of container {} fails ({})",
        status.name,
        quote(&failure.message)
    );
    Some(Finding::new(Reason::CrashLoop, because, "Correct or remove lifecycle.postStart"))
}

/// Describes an exit by its code and termination message. The finding has `reason`, unless the message names a cause.
fn explain_exit_code(
    pod: PodView<'_, '_>,
    status: &ContainerStatus,
    exit: &TerminatedState,
    reason: Reason,
) -> Finding {
    let name = &status.name;
    let exit_code = exit.exit_code.unwrap_or_default();
    let detail = if exit.message.is_empty() {
        String::new()
    } else {
        format!(" ({})", quote(&exit.message))
    };
    let because = format!("container {name} exited with code {exit_code}{detail}");
    if messages::is_address_in_use(&exit.message) {
        let next = "Listen on another port, or stop the process that uses this one";
        return Finding::new(Reason::PortTaken, because, next);
    }
    if exit_code == 0 {
        let next = "Use a command that keeps running; for work that runs to completion, use a Job";
        return Finding::new(reason, because, next);
    }
    let command = pod.advise_reading_log(name, status.is_running());
    Finding::new(reason, because, remedy!("Check the container's logs: {command}", command))
}

/// Explains an OOM kill by the memory limit of the container or pod or, without a limit, by its node's memory.
fn explain_oom_kill(pod: PodView<'_, '_>, status: &ContainerStatus) -> Finding {
    let name = &status.name;
    let container_limit = pod.spec_of(status).resources.find_limit("memory");
    match container_limit.or(pod.object.spec.resources.find_limit("memory")) {
        Some(limit) => Finding::new(
            Reason::OutOfMemory,
            format!("container {name} was OOM-killed; its memory limit is {limit}"),
            "Raise resources.limits.memory, or reduce the container's memory use",
        ),
        None => Finding::new(
            Reason::OutOfMemory,
            format!(
                "container {name} was OOM-killed because node {} ran out of memory",
                pod.node_name()
            ),
            "Set resources.requests.memory so that the pod is scheduled on a node with enough memory",
        ),
    }
}

/// Returns the container's newest Event that has this reason, is not older than `since`, and has an accepted message.
pub(super) fn latest_event(
    pod: PodView<'_, '_>,
    status: &ContainerStatus,
    reason: &str,
    since: Option<Timestamp>,
    accepts_message: impl Fn(&str) -> bool,
) -> Option<EventSummary> {
    // The field path has the form `spec.containers{name}`.
    let path_suffix = format!("{{{}}}", status.name);
    pod.view.latest_event_where(&pod.object.json, reason, |event| {
        event.involved_object.field_path.ends_with(&path_suffix)
            && accepts_message(&event.message)
            && event.last_timestamp.get() >= since
    })
}
