//! The image's `HEALTHCHECK` as a probe.
//!
//! In a pod with the annotation [`ANNOTATION`], an exec probe whose command is that same name stands for the image's
//! check. The image's interval is unknown when the pod is written, so such a probe has a short period, and repeats the
//! last result until the check is due. A startup probe runs the check every time.

use std::time::{Duration, Instant};

use podium_pod_lifecycle::ProbeOutcome;
use podium_types::k8s::api::core::v1::{ExecAction, Pod, Probe};
use serde_json::Value;

use crate::container::annotations;

/// A JSON object, whose optional fields `intervalSeconds`, `timeoutSeconds` and `retries` override the image's.
const ANNOTATION: &str = "podium.dev/image-health-check";
/// Docker's default for the interval and the timeout.
const DEFAULT_DURATION: Duration = Duration::from_secs(30);
const DEFAULT_RETRIES: u32 = 3;

/// An image's `HEALTHCHECK`. Zero means Docker's default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageHealthCheck {
    /// `NONE`, `CMD` and the arguments, or `CMD-SHELL` and a script.
    pub test: Vec<String>,
    pub interval: Duration,
    pub timeout: Duration,
    /// The number of consecutive failures after which the container is unhealthy.
    pub retries: u32,
}

/// The health of one run of a container.
#[derive(Debug, Clone)]
pub(crate) struct Health {
    /// `None` if the image has no check.
    pub(crate) probe: Option<Probe>,
    interval: Duration,
    retries: u32,
    checked_at: Option<Instant>,
    failures: u32,
    last_failure: String,
}

/// Returns the overrides of the image's settings if `probe` stands for the image's check.
pub(crate) fn find_overrides(pod: &Pod, probe: &Probe) -> Option<Value> {
    if probe.exec.as_ref()?.command.as_deref()? != [ANNOTATION] {
        return None;
    }
    serde_json::from_str(annotations::find(pod, ANNOTATION)?).ok()
}

impl Health {
    /// Builds the health state for an image's `HEALTHCHECK`. The JSON object `overrides` replaces its settings, and
    /// zero means Docker's default. A check without a command gets no probe.
    pub(crate) fn new(check: &ImageHealthCheck, overrides: &Value) -> Self {
        let read_override = |name: &str| u32::try_from(overrides.get(name)?.as_u64()?).ok();
        let choose_duration = |name, from_image: Duration| {
            let chosen = read_override(name)
                .map_or(from_image, |seconds| Duration::from_secs(seconds.into()));
            if chosen.is_zero() { DEFAULT_DURATION } else { chosen }
        };
        let command = match check.test.as_slice() {
            [kind, arguments @ ..] if kind == "CMD" && !arguments.is_empty() => {
                Some(arguments.to_vec())
            }
            [kind, script @ ..] if kind == "CMD-SHELL" && !script.is_empty() => {
                Some([&["/bin/sh".to_owned(), "-c".to_owned()], script].concat())
            }
            _ => None,
        };
        let timeout_seconds =
            choose_duration("timeoutSeconds", check.timeout).as_millis().div_ceil(1000);
        let retries = read_override("retries").unwrap_or(check.retries);
        Self {
            probe: command.map(|command| Probe {
                exec: Some(ExecAction { command: Some(command) }),
                timeout_seconds: Some(timeout_seconds.try_into().unwrap_or(i32::MAX)),
                ..Probe::default()
            }),
            interval: choose_duration("intervalSeconds", check.interval),
            retries: if retries == 0 { DEFAULT_RETRIES } else { retries },
            checked_at: None,
            failures: 0,
            last_failure: String::new(),
        }
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.checked_at.is_none_or(|checked_at| now.duration_since(checked_at) >= self.interval)
    }

    pub(crate) fn record(&mut self, outcome: &ProbeOutcome, now: Instant) {
        self.checked_at = Some(now);
        match outcome {
            ProbeOutcome::Success | ProbeOutcome::Warning(_) => self.failures = 0,
            ProbeOutcome::Failure(message) | ProbeOutcome::Unknown(message) => {
                self.failures = self.failures.saturating_add(1);
                self.last_failure.clone_from(message);
            }
        }
    }

    /// The result after the recorded checks.
    pub(crate) fn outcome(&self) -> ProbeOutcome {
        if self.failures < self.retries {
            ProbeOutcome::Success
        } else {
            ProbeOutcome::Failure(self.last_failure.clone())
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(test: &[&str]) -> ImageHealthCheck {
        ImageHealthCheck {
            test: test.iter().map(|&word| word.to_owned()).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn image_check_becomes_an_exec_probe() {
        let command = |test| Health::new(&check(test), &json!({})).probe?.exec?.command;
        assert_eq!(command(&["CMD", "a", "b"]).unwrap(), ["a", "b"]);
        assert_eq!(command(&["CMD-SHELL", "a || b"]).unwrap(), ["/bin/sh", "-c", "a || b"]);
        assert_eq!(command(&["NONE"]), None);
        assert_eq!(command(&[]), None);
    }

    #[test]
    fn container_is_unhealthy_after_consecutive_failures_one_interval_apart() {
        let mut health = Health::new(&check(&["CMD", "a"]), &json!({"retries": 2}));
        let start = Instant::now();
        let failure = ProbeOutcome::Failure("down".to_owned());
        health.record(&failure, start);
        assert_eq!(health.outcome(), ProbeOutcome::Success);
        assert!(!health.is_due(start + Duration::from_secs(29)));
        assert!(health.is_due(start + Duration::from_secs(30)));
        health.record(&failure, start);
        assert_eq!(health.outcome(), failure);
        health.record(&ProbeOutcome::Success, start);
        assert_eq!(health.outcome(), ProbeOutcome::Success);
    }

    #[test]
    fn probe_of_a_pod_without_the_annotation_is_ordinary() {
        let probe: Probe =
            serde_json::from_value(json!({"exec": {"command": [ANNOTATION]}})).unwrap();
        let mut pod = Pod::default();
        assert_eq!(find_overrides(&pod, &probe), None);
        pod.metadata.annotations = Some([(ANNOTATION.to_owned(), "{}".to_owned())].into());
        assert_eq!(find_overrides(&pod, &probe), Some(json!({})));
        assert_eq!(find_overrides(&pod, &Probe::default()), None);
    }
}
