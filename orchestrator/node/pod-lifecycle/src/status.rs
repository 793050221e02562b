//! Pod status generation and merging (compare the kubelet's status manager).

use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::Now;
use podium_types::k8s::api::core::v1::{
    self as core, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, HostIP, PodCondition, PodIP, PodStatus,
};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kinds::core::pod::{DISRUPTED, RESIZE_PENDING};

use super::conditions::OWNED;
use super::container::{Container, RunningInstance, State};
use super::interface::{Instance, PodCommand};
use super::record::Termination;
use super::resize::IN_PROGRESS;
use super::resources::ContainerRole;
use super::start::crash_loop_message;
use super::{Intent, NODE_LOST, NODE_NOT_READY, PodLifecycle, Stage, container_named, qos_class};

/// The pod phase. It only advances in variant order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Not all containers have been started.
    Pending,
    /// All containers have started, and some are running or will restart.
    Running,
    /// All containers exited successfully.
    Succeeded,
    /// All containers exited and at least one failed, or the node rejected the pod.
    Failed,
}

impl Phase {
    /// Parses the phase of a pod status. An empty phase means Pending.
    #[must_use]
    pub fn from_status(status: Option<&PodStatus>) -> Self {
        match status.and_then(|status| status.phase.as_deref()) {
            Some("Running") => Self::Running,
            Some("Succeeded") => Self::Succeeded,
            Some("Failed") => Self::Failed,
            Some(_) | None => Self::Pending,
        }
    }

    /// Whether the pod's containers will never run again.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        match self {
            Self::Pending | Self::Running => false,
            Self::Succeeded | Self::Failed => true,
        }
    }

    /// The phase's name in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Running => "Running",
            Self::Succeeded => "Succeeded",
            Self::Failed => "Failed",
        }
    }
}

/// The `containerID` of an instance, which is unique in the cluster.
#[must_use]
pub fn container_id(pod_uid: &str, instance: &Instance) -> String {
    format!("podium://{}", instance.runtime_id(pod_uid))
}

/// Merges the fields that the node owns into the current status. Preserves the fields and conditions of other writers,
/// including a Ready condition by which the control plane has marked the pod as lost and replaced.
#[must_use]
pub fn merge_status(current: &PodStatus, from_node: &PodStatus) -> PodStatus {
    let current_conditions = || current.conditions.iter().flatten();
    // The first writer of `DisruptionTarget` keeps its reason.
    let is_disrupted = current_conditions()
        .any(|condition| condition.type_ == DISRUPTED && condition.status == "True");
    let node_conditions = || {
        from_node
            .conditions
            .iter()
            .flatten()
            .filter(|condition| condition.type_ != DISRUPTED || !is_disrupted)
    };
    let foreign = current_conditions().filter(|condition| match condition.type_.as_str() {
        DISRUPTED => node_conditions().all(|condition| condition.type_ != DISRUPTED),
        RESIZE_PENDING | IN_PROGRESS | crate::restart_all::CONDITION => false,
        other => !OWNED.contains(&other),
    });
    let lost = current_conditions().find(|condition| has_ready_reason(condition, NODE_LOST));
    let conditions = node_conditions().chain(foreign).map(|condition| match lost {
        Some(lost) if condition.type_ == lost.type_ => lost.clone(),
        _ if condition.type_ == "PodScheduled" => {
            PodCondition { observed_generation: from_node.observed_generation, ..condition.clone() }
        }
        Some(_) | None => condition.clone(),
    });
    let conditions: Vec<_> = conditions.collect();
    PodStatus {
        conditions: Some(conditions),
        nominated_node_name: current.nominated_node_name.clone(),
        resize: current.resize.clone(),
        resource_claim_statuses: current.resource_claim_statuses.clone(),
        extended_resource_claim_status: current.extended_resource_claim_status.clone(),
        node_allocatable_resource_claim_statuses: current
            .node_allocatable_resource_claim_statuses
            .clone(),
        ..from_node.clone()
    }
}

/// Whether a mount is read-only including its submounts. The node's kernel always supports that, so `IfPossible` means
/// `Enabled`.
#[must_use]
pub fn is_recursively_read_only(mount: &core::VolumeMount) -> bool {
    mount.read_only == Some(true)
        && matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"))
}

fn mount_status(mount: &core::VolumeMount) -> core::VolumeMountStatus {
    let read_only = mount.read_only.filter(|read_only| *read_only);
    let mode = if is_recursively_read_only(mount) { "Enabled" } else { "Disabled" };
    core::VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only,
        recursive_read_only: read_only.map(|_| mode.to_owned()),
        ..core::VolumeMountStatus::default()
    }
}

fn has_ready_reason(condition: &PodCondition, reason: &str) -> bool {
    condition.type_ == "Ready" && condition.reason.as_deref() == Some(reason)
}

/// Rate limit for re-reporting readiness after the leader marked the pod not ready. Without it, a node that is
/// considered down but can reach the API would keep overwriting the leader's status, and vice versa.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StatusResync {
    last: Option<Duration>,
    due: Option<Duration>,
}

/// Minimum interval between readiness resyncs.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

impl StatusResync {
    pub(super) fn due(&self) -> Option<Duration> {
        self.due
    }
}

/// Truncates a time to whole seconds, as the API shows it.
pub(super) fn whole_seconds(time: Timestamp) -> Timestamp {
    Timestamp::from_second(time.as_second()).unwrap_or(time)
}

impl PodLifecycle {
    /// Schedules reporting the status again if the leader marked the pod not ready because of missed node heartbeats.
    pub(super) fn schedule_resync(&mut self, now: Now) {
        let status = self.pod.status.as_ref();
        let mut conditions = status.iter().flat_map(|status| status.conditions.iter().flatten());
        let is_marked_not_ready =
            conditions.any(|condition| has_ready_reason(condition, NODE_NOT_READY));
        self.resync.due = is_marked_not_ready.then(|| {
            let earliest = self
                .resync
                .last
                .map_or(Duration::ZERO, |last| last.saturating_add(RESYNC_INTERVAL));
            earliest.max(now.monotonic)
        });
    }

    /// Resets the last reported status when a resync is due, so that it is reported again.
    pub(super) fn resync_if_due(&mut self, now: Now) {
        if self.resync.due.is_some_and(|due| due <= now.monotonic) {
            self.resync = StatusResync { last: Some(now.monotonic), due: None };
            self.reported = self.pod.status.clone();
        }
    }

    /// Reports the pod status if it has changed since the last report.
    pub(super) fn report(&mut self, now: Now, out: &mut Vec<PodCommand>) {
        if self.is_status_final
            || self.awaits_resize_admission()
            || matches!(self.stage, Stage::Gone)
        {
            return;
        }
        let status = self.status(now);
        if self.reported.as_ref() != Some(&status) {
            self.reported = Some(status.clone());
            out.push(PodCommand::ReportStatus(Box::new(status)));
        }
    }

    /// Computes the current pod status.
    fn status(&mut self, now: Now) -> PodStatus {
        // A pod is not over while its sidecars run.
        let phase = self.current_phase();
        if !phase.is_terminal() || !self.has_live_container() {
            self.phase = self.phase.max(phase);
        }
        let conditions = self.conditions(now);
        let ip = |address: &IpAddr| address.to_string();
        PodStatus {
            phase: Some(self.phase.as_str().to_owned()),
            reason: self.failure.as_ref().map(|failure| failure.reason.clone()),
            message: self.failure.as_ref().map(|failure| failure.message.clone()),
            conditions: Some(conditions),
            host_ip: self.settings.host_addresses.first().map(ip),
            host_ips: Some(
                self.settings
                    .host_addresses
                    .iter()
                    .map(|address| HostIP { ip: ip(address) })
                    .collect(),
            ),
            pod_ip: self.addresses.first().map(ip),
            pod_ips: (!self.addresses.is_empty())
                .then(|| self.addresses.iter().map(|address| PodIP { ip: ip(address) }).collect()),
            start_time: Some(Time(whole_seconds(self.started_at))),
            init_container_statuses: self
                .container_statuses(&[ContainerRole::Init, ContainerRole::Sidecar]),
            container_statuses: self.container_statuses(&[ContainerRole::Main]),
            ephemeral_container_statuses: self.container_statuses(&[ContainerRole::Ephemeral]),
            qos_class: Some(qos_class(&self.pod).to_string()),
            observed_generation: self.pod.metadata.generation,
            ..PodStatus::default()
        }
    }

    /// The phase derived from the container states.
    fn current_phase(&self) -> Phase {
        if self.failure.is_some() && self.intent >= Intent::Finish && !self.has_live_container() {
            return Phase::Failed;
        }
        if self.containers.iter().any(|container| {
            container.role == ContainerRole::Init
                && container.failed()
                && container.termination.is_some()
        }) {
            return Phase::Failed;
        }
        if !self.initialized() {
            return Phase::Pending;
        }
        let main =
            || self.containers.iter().filter(|container| container.role == ContainerRole::Main);
        if main().any(Container::is_unstarted) {
            return Phase::Pending;
        }
        if main().all(|container| matches!(container.state, State::Done)) {
            return if main().all(Container::succeeded) { Phase::Succeeded } else { Phase::Failed };
        }
        Phase::Running
    }

    /// The statuses of the containers with these roles. `None` if there are none.
    fn container_statuses(&self, roles: &[ContainerRole]) -> Option<Vec<ContainerStatus>> {
        let containers = self.containers.iter().filter(|container| roles.contains(&container.role));
        let statuses: Vec<_> =
            containers.map(|container| self.container_status(container)).collect();
        (!statuses.is_empty()).then_some(statuses)
    }

    /// Builds a container's entry in the pod status.
    fn container_status(&self, container: &Container) -> ContainerStatus {
        let spec = container_named(&self.pod, &container.name);
        let spec = spec.as_deref();
        let readiness = container.readiness();
        let (state, last_state) = self.container_states(container);
        let reported_attempt = container.reported_attempt();
        let image = spec.and_then(|spec| spec.image.clone()).unwrap_or_default();
        let allocated = if self.phase.is_terminal() {
            None
        } else {
            spec.and_then(|spec| spec.resources.as_ref())
        };
        ContainerStatus {
            name: container.name.clone(),
            image: container.image.as_ref().map_or(image, |info| info.name.clone()),
            image_id: container.image.as_ref().map(|info| info.id.clone()).unwrap_or_default(),
            container_id: reported_attempt.map(|attempt| self.id_of(container, attempt)),
            ready: readiness.ready && container.role != ContainerRole::Ephemeral,
            started: Some(readiness.started),
            restart_count: i32::try_from(container.latest_attempt).unwrap_or(i32::MAX),
            state: Some(state),
            last_state: Some(last_state),
            allocated_resources: allocated.and_then(|allocated| allocated.requests.clone()),
            resources: if container.is_alive() {
                container.applied_resources.clone()
            } else {
                allocated.cloned()
            },
            volume_mounts: spec
                .and_then(|spec| spec.volume_mounts.as_ref())
                .filter(|mounts| !mounts.is_empty())
                .map(|mounts| mounts.iter().map(mount_status).collect()),
            ..ContainerStatus::default()
        }
    }

    /// Returns a container's `state` and `lastState` for its status.
    fn container_states(
        &self,
        container: &Container,
    ) -> (core::ContainerState, core::ContainerState) {
        let ended = container.termination.as_ref();
        let to_last_state = |end: Option<&Termination>| {
            end.map(|end| self.terminated(container, end)).unwrap_or_default()
        };
        let waiting_states = |reason: &str, message: Option<String>| {
            (waiting(reason, message), to_last_state(ended))
        };
        if let (Stage::Setup(step), State::Waiting) = (&self.stage, &container.state)
            && let Some(volume_error) = step.volume_error()
        {
            return waiting_states(self.waiting_reason(container), Some(volume_error.to_owned()));
        }
        if let Some(delay) = container.reported_backoff()
            && matches!(self.stage, Stage::Active | Stage::Setup(_))
        {
            let message = crash_loop_message(delay, &container.name, &self.title());
            return waiting_states("CrashLoopBackOff", Some(message));
        }
        match &container.state {
            State::PostStart { run } | State::Running { run, .. } | State::Stopping { run, .. } => {
                (running(run), to_last_state(container.previous_termination.as_ref()))
            }
            State::PullFailed { reason, message, .. }
            | State::CreateFailed { reason, message, .. } => {
                waiting_states(reason, Some(message.clone()))
            }
            State::PullBackOff { message, .. } => {
                waiting_states("ImagePullBackOff", Some(message.clone()))
            }
            State::Waiting
            | State::Inspecting
            | State::Pulling
            | State::Fetched
            | State::Starting { .. }
            | State::CrashLoop { .. }
            | State::Done => match ended {
                Some(end) => (
                    self.terminated(container, end),
                    to_last_state(container.previous_termination.as_ref()),
                ),
                None if matches!(container.state, State::Done) && self.had_all_started() => {
                    (status_unknown(), core::ContainerState::default())
                }
                None => waiting_states(self.waiting_reason(container), None),
            },
        }
    }

    /// Whether all containers had started. If so, a container without an exit record must have been lost.
    fn had_all_started(&self) -> bool {
        self.phase >= Phase::Running && self.failure.is_none() && self.initialized()
    }

    fn waiting_reason(&self, container: &Container) -> &'static str {
        let has_init = self.containers.iter().any(|container| {
            matches!(container.role, ContainerRole::Init | ContainerRole::Sidecar)
        });
        if has_init && container.role != ContainerRole::Ephemeral {
            "PodInitializing"
        } else {
            "ContainerCreating"
        }
    }

    /// Converts a recorded termination to the container state `terminated`.
    fn terminated(&self, container: &Container, end: &Termination) -> core::ContainerState {
        let time = |time: Timestamp| Time(whole_seconds(time));
        core::ContainerState {
            terminated: Some(ContainerStateTerminated {
                container_id: Some(self.id_of(container, end.attempt)),
                exit_code: end.exit.code,
                reason: Some(end.reason.clone()),
                message: end.exit.message.clone().filter(|message| !message.is_empty()),
                started_at: end.exit.started_at.map(time),
                finished_at: Some(time(end.exit.finished_at)),
                signal: None,
            }),
            ..core::ContainerState::default()
        }
    }

    fn id_of(&self, container: &Container, attempt: u32) -> String {
        container_id(self.uid(), &Instance { container: container.name.clone(), attempt })
    }
}

impl Container {
    /// Whether no instance of the container has ever started.
    fn is_unstarted(&self) -> bool {
        let has_run = match &self.state {
            State::PostStart { .. } | State::Running { .. } | State::Stopping { .. } => true,
            State::Done => true,
            State::Waiting
            | State::Inspecting
            | State::Pulling
            | State::PullFailed { .. }
            | State::PullBackOff { .. }
            | State::Fetched
            | State::Starting { .. }
            | State::CreateFailed { .. }
            | State::CrashLoop { .. } => false,
        };
        !has_run && self.termination.is_none()
    }

    /// The attempt that `containerID` names. An instance replaces its predecessor in the status only when it has
    /// started.
    fn reported_attempt(&self) -> Option<u32> {
        let ended = self.termination.as_ref().map(|end| end.attempt);
        if let State::Starting { attempt, created, .. } = self.state {
            return ended.or(created.then_some(attempt));
        }
        self.attempt().or(ended)
    }

    /// The delay to report with `CrashLoopBackOff`. As in the kubelet, that state lasts until the next instance runs or
    /// fails.
    fn reported_backoff(&self) -> Option<Duration> {
        match &self.state {
            State::CrashLoop { delay, .. } => Some(*delay),
            State::Waiting
            | State::Inspecting
            | State::Pulling
            | State::Fetched
            | State::Starting { .. } => self.elapsed_backoff,
            State::PullFailed { .. }
            | State::PullBackOff { .. }
            | State::CreateFailed { .. }
            | State::PostStart { .. }
            | State::Running { .. }
            | State::Stopping { .. }
            | State::Done => None,
        }
    }
}

fn waiting(reason: &str, message: Option<String>) -> core::ContainerState {
    core::ContainerState {
        waiting: Some(ContainerStateWaiting { reason: Some(reason.to_owned()), message }),
        ..core::ContainerState::default()
    }
}

fn running(run: &RunningInstance) -> core::ContainerState {
    core::ContainerState {
        running: Some(ContainerStateRunning {
            started_at: Some(Time(whole_seconds(run.started_at))),
        }),
        ..core::ContainerState::default()
    }
}

/// The state to report for a container that has no recorded run, although its pod ran and has terminated.
fn status_unknown() -> core::ContainerState {
    core::ContainerState {
        terminated: Some(ContainerStateTerminated {
            exit_code: 137,
            reason: Some("ContainerStatusUnknown".to_owned()),
            message: Some(
                "The container could not be located when the pod was terminated".to_owned(),
            ),
            ..ContainerStateTerminated::default()
        }),
        ..core::ContainerState::default()
    }
}
