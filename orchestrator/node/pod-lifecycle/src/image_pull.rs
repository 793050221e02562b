//! Image pull state machine: presence check, `imagePullPolicy` and ImagePullBackOff.

use std::time::Duration;

use podium_types::Now;
use podium_types::problem::ContainerEvent;

use super::back_off::RESTART;
use super::container::State;
use super::interface::{ImageInfo, PodCommand, PullFailure};
use super::{Intent, PodLifecycle};

/// How long `ErrImagePull` is shown before `ImagePullBackOff`: long enough that a user who watches the pod sees both.
const FAILURE_SHOWN: Duration = Duration::from_secs(2);

/// Recheck interval for an image that must not or cannot be pulled.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

impl PodLifecycle {
    /// Begins starting a container, by checking whether its image is present.
    pub(super) fn inspect_image(&mut self, index: usize, out: &mut Vec<PodCommand>) {
        let Some(image) = self.requested_image(index) else { return };
        let Some(container) = self.containers.get_mut(index) else { return };
        container.state = State::Inspecting;
        out.push(PodCommand::InspectImage { container: container.name.clone(), image });
    }

    /// Applies `imagePullPolicy` once it is known whether the image is present.
    pub(super) fn on_inspected(
        &mut self,
        container: &str,
        local_image: Option<ImageInfo>,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(index) = self.find_in_state(container, |state| matches!(state, State::Inspecting))
        else {
            return;
        };
        let Some(image) = self.requested_image(index) else { return };
        let policy = self.pull_policy(index, &image);
        let Some(container) = self.containers.get_mut(index) else { return };
        match (policy, local_image) {
            (PullPolicy::IfNotPresent | PullPolicy::Never, Some(info)) => {
                let text = format!(
                    "Container image \"{image}\" already present on machine and can be accessed by the pod"
                );
                out.push(container.normal("Pulled", text));
                container.fetched(info);
            }
            (PullPolicy::Never, None) => {
                let message =
                    format!("Container image \"{image}\" is not present with pull policy of Never");
                out.push(container.warning("ErrImageNeverPull", message.clone()));
                out.push(container.warning("Failed", "Error: ErrImageNeverPull".to_owned()));
                let until = now.monotonic.saturating_add(RECHECK_INTERVAL);
                container.state = State::PullFailed { reason: "ErrImageNeverPull", message, until };
            }
            (PullPolicy::Always, _) | (PullPolicy::IfNotPresent, None) => {
                out.push(container.normal("Pulling", format!("Pulling image \"{image}\"")));
                container.state = State::Pulling;
                out.push(PodCommand::PullImage { container: container.name.clone(), image });
            }
        }
    }

    /// Records the Event for a successful pull, and makes the container ready to start.
    pub(super) fn on_pulled(
        &mut self,
        container: &str,
        image: ImageInfo,
        took: Duration,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(index) = self.find_in_state(container, |state| matches!(state, State::Pulling))
        else {
            return;
        };
        let Some(container) = self.containers.get_mut(index) else { return };
        let took = print_seconds(took);
        out.push(container.normal(
            "Pulled",
            format!(
                "Successfully pulled image \"{}\" in {took} ({took} including waiting). Image size: {} bytes.",
                image.requested, image.size_bytes
            ),
        ));
        container.pull_backoff.reset();
        container.fetched(image);
    }

    /// Records Events for a failed pull, and shows the error in the status until the next attempt or the backoff.
    pub(super) fn on_pull_failed(
        &mut self,
        container: &str,
        failure: PullFailure,
        message: String,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(index) = self.find_in_state(container, |state| matches!(state, State::Pulling))
        else {
            return;
        };
        let image = self.requested_image(index).unwrap_or_default();
        let Some(container) = self.containers.get_mut(index) else { return };
        let reason = match failure {
            PullFailure::InvalidName => "InvalidImageName",
            PullFailure::Failed => "ErrImagePull",
        };
        out.push(container.warning(
            "Failed",
            ContainerEvent::PullFailed { image: &image, error: &message }.to_string(),
        ));
        out.push(container.warning("Failed", format!("Error: {reason}")));
        let shown_for = match failure {
            PullFailure::InvalidName => RECHECK_INTERVAL,
            PullFailure::Failed => {
                container.pull_backoff.raise(now.monotonic, now.monotonic);
                FAILURE_SHOWN
            }
        };
        container.state =
            State::PullFailed { reason, message, until: now.monotonic.saturating_add(shown_for) };
    }

    /// Advances a container with a failed pull when its timer expires.
    pub(super) fn tick_pull(&mut self, index: usize, now: Now, out: &mut Vec<PodCommand>) {
        let image = self.requested_image(index).unwrap_or_default();
        let Some(container) = self.containers.get_mut(index) else { return };
        if let State::PullFailed { reason: "ErrImagePull", message, until } = &container.state
            && *until <= now.monotonic
        {
            let message = format!("Back-off pulling image \"{image}\": ErrImagePull: {message}");
            let (delay, since) =
                container.pull_backoff.current().unwrap_or((RESTART.first, now.monotonic));
            out.push(container.normal("BackOff", format!("Back-off pulling image \"{image}\"")));
            out.push(container.warning("Failed", "Error: ImagePullBackOff".to_owned()));
            container.state = State::PullBackOff { message, retry_at: since.saturating_add(delay) };
        } else if let State::PullFailed { until: at, .. } | State::PullBackOff { retry_at: at, .. } =
            &container.state
            && *at <= now.monotonic
        {
            container.state = State::Waiting;
        }
    }

    fn requested_image(&self, index: usize) -> Option<String> {
        Some(self.container_spec(index)?.image.clone().unwrap_or_default())
    }

    fn pull_policy(&self, index: usize, image: &str) -> PullPolicy {
        let spec = self.container_spec(index);
        let policy = spec.as_ref().and_then(|spec| spec.image_pull_policy.as_deref());
        match policy {
            Some("Always") => PullPolicy::Always,
            Some("Never") => PullPolicy::Never,
            Some("IfNotPresent") => PullPolicy::IfNotPresent,
            Some(_) | None => PullPolicy::default_of(image),
        }
    }

    /// The index of the named container, if its state matches and the pod should run. The sandbox need not be ready,
    /// because pulls do not depend on it.
    fn find_in_state(&self, container: &str, state: impl Fn(&State) -> bool) -> Option<usize> {
        let index = self.index_of(container)?;
        let is_in_state =
            self.containers.get(index).is_some_and(|container| state(&container.state));
        (self.intent == Intent::Run && is_in_state).then_some(index)
    }
}

impl super::Container {
    fn fetched(&mut self, image: ImageInfo) {
        self.image = Some(image);
        self.state = State::Fetched;
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PullPolicy {
    Always,
    IfNotPresent,
    Never,
}

impl PullPolicy {
    /// The API's default `imagePullPolicy`: `Always` for an untagged or `latest` reference without a digest.
    fn default_of(image: &str) -> Self {
        let name = image.rsplit('/').next().unwrap_or(image);
        if image.contains('@') {
            return Self::IfNotPresent;
        }
        match name.split_once(':') {
            None | Some((_, "latest")) => Self::Always,
            Some(_) => Self::IfNotPresent,
        }
    }
}

/// Formats a duration as Go prints durations below a minute, to the millisecond: `312ms`, `1.204s`.
fn print_seconds(duration: Duration) -> String {
    match duration.as_millis() {
        millis @ 0..1000 => format!("{millis}ms"),
        millis => {
            let text = format!("{}.{:03}", millis / 1000, millis % 1000);
            format!("{}s", text.trim_end_matches('0').trim_end_matches('.'))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{PullPolicy, print_seconds};
    use std::time::Duration;

    #[test]
    fn default_pull_policy_is_always_only_for_latest() {
        assert_eq!(PullPolicy::default_of("busybox"), PullPolicy::Always);
        assert_eq!(PullPolicy::default_of("host:5000/busybox"), PullPolicy::Always);
        assert_eq!(PullPolicy::default_of("busybox:latest"), PullPolicy::Always);
        assert_eq!(PullPolicy::default_of("k8s.gcr.io/redis:e2e"), PullPolicy::IfNotPresent);
        assert_eq!(PullPolicy::default_of("busybox@sha256:00"), PullPolicy::IfNotPresent);
    }

    #[test]
    fn pull_times_print_as_go_durations() {
        assert_eq!(print_seconds(Duration::from_millis(312)), "312ms");
        assert_eq!(print_seconds(Duration::from_millis(1200)), "1.2s");
        assert_eq!(print_seconds(Duration::from_millis(62_004)), "62.004s");
    }
}
