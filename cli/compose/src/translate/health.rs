//! Health checks, as a startup and a readiness probe. Neither ever restarts the container.

use std::time::Duration;

use podium_types::k8s::api::core::v1::{ExecAction, Probe};
use serde_json::{Map, Value};

use super::pod::PodBuilder;
use super::section::Section;

/// The annotation, and the probe command, that stand for the image's `HEALTHCHECK`.
const IMAGE_CHECK: &str = "podium.dev/image-health-check";
/// Docker's default for the interval and the timeout.
const DEFAULT_SECONDS: i32 = 30;
const DEFAULT_RETRIES: i32 = 3;
/// The period until the first success. It is short because dependent services wait for that.
const START_SECONDS: i32 = 2;
/// The period at which the node tests whether the image's check is due.
const IMAGE_POLL_SECONDS: i32 = 5;

#[derive(Default)]
struct Timing {
    interval: Option<i32>,
    timeout: Option<i32>,
    retries: Option<i32>,
    start_interval: Option<i32>,
}

/// Translates a service's `healthcheck` to probes. Without a `test`, the image's `HEALTHCHECK` applies.
pub(super) fn configure(service: &Section<'_>, pod: &mut PodBuilder<'_>) {
    let Some(check) = service.section("healthcheck") else {
        return use_image_check(&Timing::default(), pod);
    };
    let positive = |value: Option<i32>| value.filter(|value| *value > 0);
    let timing = Timing {
        interval: positive(check.seconds("interval")),
        timeout: positive(check.seconds("timeout")),
        retries: positive(check.count("retries")),
        start_interval: positive(check.seconds("start_interval")),
    };
    let start_period = check.duration("start_period").unwrap_or_default();
    let test = check.texts("test");
    if check.is_true("disable") {
        return;
    }
    let command = match test.split_first().map(|(kind, rest)| (kind.as_str(), rest)) {
        None => return use_image_check(&timing, pod),
        Some(("NONE", _)) => return,
        Some(("CMD", command @ [_, ..])) => command.to_vec(),
        Some(("CMD-SHELL", script @ [_, ..])) => {
            [&["/bin/sh".to_owned(), "-c".to_owned()], script].concat()
        }
        Some(_) => {
            return check
                .refuse("test", "the list must be NONE, or CMD or CMD-SHELL with a command");
        }
    };
    set_probes(command, &timing, pod);
    pod.unhealthy_after = Some(start_period.saturating_add(compute_retry_time(&timing)));
}

/// The longest time in which Docker runs all retries of a check.
fn compute_retry_time(timing: &Timing) -> Duration {
    let interval = timing.interval.unwrap_or(DEFAULT_SECONDS).unsigned_abs();
    let timeout = timing.timeout.unwrap_or(DEFAULT_SECONDS).unsigned_abs();
    let retries = timing.retries.unwrap_or(DEFAULT_RETRIES).unsigned_abs();
    Duration::from_secs(u64::from(interval) + u64::from(timeout)).saturating_mul(retries)
}

/// Makes the node run the image's `HEALTHCHECK`. An annotation carries the timing that the Compose file overrides. The
/// probes have a placeholder command, and only poll whether the check is due, so they have a short period and no
/// retries.
fn use_image_check(timing: &Timing, pod: &mut PodBuilder<'_>) {
    let fields = [
        ("intervalSeconds", timing.interval),
        ("timeoutSeconds", timing.timeout),
        ("retries", timing.retries),
    ];
    let overrides: Map<String, Value> = fields
        .iter()
        .filter_map(|(name, value)| Some(((*name).to_owned(), (*value)?.into())))
        .collect();
    pod.annotate(IMAGE_CHECK, Value::from(overrides).to_string());
    let interval = timing.interval.unwrap_or(IMAGE_POLL_SECONDS).min(IMAGE_POLL_SECONDS);
    set_probes(
        vec![IMAGE_CHECK.to_owned()],
        &Timing { interval: Some(interval), retries: Some(1), ..*timing },
        pod,
    );
}

/// Sets a readiness probe that runs `command`, and a startup probe that runs it until its first success.
fn set_probes(command: Vec<String>, timing: &Timing, pod: &mut PodBuilder<'_>) {
    let interval = timing.interval.unwrap_or(DEFAULT_SECONDS);
    let probe = Probe {
        exec: Some(ExecAction { command: Some(command) }),
        period_seconds: Some(interval),
        timeout_seconds: Some(timing.timeout.unwrap_or(DEFAULT_SECONDS)),
        failure_threshold: Some(timing.retries.unwrap_or(DEFAULT_RETRIES)),
        ..Probe::default()
    };
    pod.container.startup_probe = Some(Probe {
        period_seconds: Some(timing.start_interval.unwrap_or(interval.min(START_SECONDS))),
        // Weeks: Docker never kills a container that is slow to start, which may be migrating its data.
        failure_threshold: Some(1_000_000),
        ..probe.clone()
    });
    pod.container.readiness_probe = Some(probe);
}
