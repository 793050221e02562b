//! Diagnosis of failing probes. A starting container has the time that its own probes allow.

use jiff::Timestamp;
use podium_remedy::remedy;
use podium_types::problem::{ContainerEvent, LISTENING};
use podium_views::{Container, ContainerStatus, Probe, TerminatedState};

use super::container::latest_event;
use super::{PodProblem, PodView, STARTING, UNREADY};
use crate::Reason;
use crate::messages::{ProbeKind, ProbeReport};
use crate::namespace::EventSummary;
use crate::trouble::{Finding, Severity, quote, shell_safe};

/// The least time after a container's start during which probe failures are expected.
const WARMS_UP_SECONDS: i64 = 30;
/// Probes that allow this long for the start are meant to set no limit.
const UNLIMITED_SECONDS: i64 = 86_400;

/// The time that a container's probes give it to start. The others begin when the startup probe has passed.
pub(super) fn allowed_start_seconds(container: &Container) -> i64 {
    let [startup, readiness, liveness] =
        [ProbeKind::Startup, ProbeKind::Readiness, ProbeKind::Liveness]
            .map(|kind| find_probe(container, kind).map_or(0, seconds_until_failure));
    startup.saturating_add(readiness.max(liveness).max(WARMS_UP_SECONDS))
}

fn find_probe(container: &Container, kind: ProbeKind) -> Option<&Probe> {
    match kind {
        ProbeKind::Startup => container.startup_probe.as_ref(),
        ProbeKind::Readiness => container.readiness_probe.as_ref(),
        ProbeKind::Liveness => container.liveness_probe.as_ref(),
    }
}

/// The seconds until a probe that never succeeds has reached its failure threshold. The API server sets the defaults.
fn seconds_until_failure(probe: &Probe) -> i64 {
    let probing_seconds = probe.period_seconds.saturating_mul(probe.failure_threshold);
    probe.initial_delay_seconds.saturating_add(probing_seconds)
}

/// Returns the newest `Unhealthy` Event about one of a container's probes, unless it is older than `since`.
fn latest_probe_event(
    pod: PodView<'_, '_>,
    status: &ContainerStatus,
    kind: ProbeKind,
    since: Option<Timestamp>,
) -> Option<EventSummary> {
    latest_event(pod, status, "Unhealthy", since, |message| {
        ProbeReport::parse(message).is_some_and(|report| report.probe == kind)
    })
}

/// Diagnoses a running container whose startup or readiness probe fails.
pub(super) fn examine_unready(
    pod: PodView<'_, '_>,
    status: &ContainerStatus,
) -> Option<PodProblem> {
    let running_since = status.running_since()?;
    if status.ready {
        return None;
    }
    let has_started = status.started != Some(false);
    let kind = if has_started { ProbeKind::Readiness } else { ProbeKind::Startup };
    let failure = latest_probe_event(pod, status, kind, Some(running_since))?;
    let mut finding = describe(pod, status, kind, &failure.message, false);
    if let Some(service) = find_headless_service(pod) {
        finding.next = remedy!(
            "{next}. Peers cannot resolve its name until it is ready; if they need to, set \
             publishNotReadyAddresses on Service {service}",
            next = finding.next,
            service
        );
    }
    let spec = pod.spec_of(status);
    let mut allowed_seconds = allowed_start_seconds(spec);
    let mut counted_from = Some(running_since);
    if has_started && let Some(startup_probe) = &spec.startup_probe {
        // The startup probe has passed, so the rest of its time no longer counts.
        allowed_seconds = allowed_seconds.saturating_sub(seconds_until_failure(startup_probe));
        counted_from = counted_from.max(failure.first);
    }
    let was_ready_in_this_run =
        pod.object.status.conditions.ready().transition_time() > Some(running_since);
    if was_ready_in_this_run || !pod.view.cache.is_within(allowed_seconds, counted_from) {
        return Some((UNREADY, finding));
    }
    let next = if allowed_seconds < UNLIMITED_SECONDS {
        remedy!(
            "Wait; its probes allow {allowed_seconds} s for the start. {next}",
            allowed_seconds,
            next = finding.next
        )
    } else {
        remedy!("Wait, if it is slow to start. {next}", next = finding.next)
    };
    Some((STARTING, Finding { next, severity: Severity::Waiting, ..finding }))
}

/// Returns the headless Service that would give the pod a DNS name if it were ready.
fn find_headless_service(pod: PodView<'_, '_>) -> Option<String> {
    let name = pod.object.spec.subdomain.as_deref()?;
    let service = pod.view.service(name)?;
    (service.is_headless() && !service.spec.publish_not_ready_addresses).then(|| shell_safe(name))
}

/// Diagnoses a run that the node ended because its liveness or startup probe failed.
pub(super) fn examine_kill(
    pod: PodView<'_, '_>,
    status: &ContainerStatus,
    exit: &TerminatedState,
) -> Option<Finding> {
    let run_start = exit.started_at.get();
    [ProbeKind::Liveness, ProbeKind::Startup].into_iter().find_map(|kind| {
        let kill = ContainerEvent::KilledByProbe { container: &status.name, probe: kind.as_str() };
        latest_event(pod, status, "Killing", run_start, |message| {
            ContainerEvent::find(message) == Some(kill)
        })?;
        let failure = latest_probe_event(pod, status, kind, run_start);
        let message = failure.as_ref().map_or("", |failure| &failure.message);
        Some(describe(pod, status, kind, message, status.is_running()))
    })
}

/// Describes a failing probe by the `message` of its Event. `is_previous` selects the log of the previous run.
fn describe(
    pod: PodView<'_, '_>,
    status: &ContainerStatus,
    kind: ProbeKind,
    message: &str,
    is_previous: bool,
) -> Finding {
    let is_exec = find_probe(pod.spec_of(status), kind).is_some_and(|probe| probe.exec.is_some());
    let kind = kind.as_str();
    let container = &status.name;
    let mut because = format!("the {kind} probe of container {container} fails");
    if let Some(output) = ProbeReport::parse(message).and_then(|report| report.output)
        && !output.trim().is_empty()
    {
        because = format!("{because} ({})", quote(output));
    }
    let ports = &pod.object.status.conditions.get(LISTENING).message;
    if !ports.is_empty() && !is_exec {
        because = format!("{because}; the pod listens on {}", quote(ports));
    }
    let next = remedy!(
        "Check the port, path and timing of the {kind}Probe against the application's behavior: {command}",
        kind = kind.to_string(),
        command = pod.advise_reading_log(container, is_previous)
    );
    Finding::new(Reason::ProbeFailing, because, next)
        .with_log(Some(pod.log_of(status, is_previous)))
}
