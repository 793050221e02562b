//! The setup phase of the pod state machine: volumes, then the sandbox, then the network. It also takes over sandboxes
//! that an earlier node process started.

use std::net::IpAddr;
use std::time::Duration;

use podium_types::Now;
use podium_types::k8s::api::core::v1::Pod;

use super::back_off::SETUP;
use super::container::{RunningInstance, State};
use super::interface::{Instance, PodCommand};
use super::probe::Probes;
use super::record::{ContainerRecord, InstanceState, PodRecord, Sandbox};
use super::start::{ExitCause, RestartInputs};
use super::status::container_id;
use super::stop::LossCause;
use super::teardown::TeardownStep;
use super::{Intent, PodLifecycle, Stage, container::monotonic_of, events};

/// The pod setup step that is next or in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SetupStep {
    stage: SetupStage,
    progress: Progress,
    /// The error from the last volume setup attempt.
    volume_error: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SetupStage {
    Volumes,
    Sandbox,
    Network,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Due {
        at: Duration,
    },
    /// The step's command is running. `outdated` is true if an object that it depends on has changed since it started.
    Running {
        outdated: bool,
    },
}

/// The result of a successful setup command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SetupResult {
    Volumes,
    Sandbox,
    Network(Vec<IpAddr>),
}

/// The setup command that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SetupFailure {
    Volumes,
    /// Volume setup failed because a volume is not attached to the node.
    Attachment,
    /// Device setup failed, with this Event reason.
    Devices(&'static str),
    Sandbox,
    Network,
}

impl SetupStep {
    /// The first setup step.
    pub(super) fn first() -> Self {
        Self::due(SetupStage::Volumes)
    }

    fn due(stage: SetupStage) -> Self {
        Self { stage, progress: Progress::Due { at: Duration::ZERO }, volume_error: None }
    }

    /// The volume error that blocks setup, if any.
    pub(super) fn volume_error(&self) -> Option<&str> {
        self.volume_error.as_deref()
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        match self.progress {
            Progress::Due { at } => Some(at),
            Progress::Running { .. } => None,
        }
    }
}

impl PodLifecycle {
    /// Issues the command of the setup step that is due. Returns false, because the pod's stage does not change.
    pub(super) fn drive_setup(&mut self, now: Now, out: &mut Vec<PodCommand>) -> bool {
        let Stage::Setup(step) = &mut self.stage else { return false };
        let Progress::Due { at } = step.progress else { return false };
        if at > now.monotonic {
            return false;
        }
        step.progress = Progress::Running { outdated: false };
        out.push(match step.stage {
            SetupStage::Volumes => PodCommand::PrepareVolumes,
            SetupStage::Sandbox => PodCommand::StartSandbox,
            SetupStage::Network => PodCommand::AttachNetwork,
        });
        false
    }

    /// Updates the host IPs, and the pod IPs of a `hostNetwork` pod.
    pub(super) fn on_node_addresses_changed(
        &mut self,
        addresses: Vec<IpAddr>,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let on_host = self.pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));
        if on_host && self.sandbox_ready {
            self.addresses.clone_from(&addresses);
            self.persist(now, out);
        }
        self.settings.host_addresses = addresses;
    }

    /// Moves on to the next setup step, or activates the pod after the last. Ignores the result of any other step.
    pub(super) fn on_setup_done(&mut self, done: SetupResult) {
        let Stage::Setup(step) = &self.stage else { return };
        if !matches!(step.progress, Progress::Running { .. }) {
            return;
        }
        let next = match (step.stage, done) {
            (SetupStage::Volumes, SetupResult::Volumes) => Some(SetupStage::Sandbox),
            (SetupStage::Sandbox, SetupResult::Sandbox) => Some(SetupStage::Network),
            (SetupStage::Network, SetupResult::Network(addresses)) => {
                self.addresses = addresses;
                self.sandbox_ready = true;
                None
            }
            (SetupStage::Volumes | SetupStage::Sandbox | SetupStage::Network, _) => return,
        };
        self.retries.reset();
        self.stage = match next {
            Some(stage) => Stage::Setup(SetupStep::due(stage)),
            None => Stage::Active,
        };
    }

    /// Records an Event for a failed setup step, and schedules a retry: with backoff, or at once if its inputs changed.
    pub(super) fn on_setup_failed(
        &mut self,
        failed: SetupFailure,
        message: &str,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Stage::Setup(step) = &mut self.stage else { return };
        let stage = match failed {
            SetupFailure::Volumes | SetupFailure::Attachment | SetupFailure::Devices(_) => {
                SetupStage::Volumes
            }
            SetupFailure::Sandbox => SetupStage::Sandbox,
            SetupFailure::Network => SetupStage::Network,
        };
        let Progress::Running { outdated } = step.progress else { return };
        if stage != step.stage {
            return;
        }
        step.volume_error = (stage == SetupStage::Volumes).then(|| message.to_owned());
        self.retries.raise(now.monotonic, now.monotonic);
        let delay = self.retries.current().map_or(SETUP.first, |(delay, _)| delay);
        let delay = if outdated { Duration::ZERO } else { delay };
        step.progress = Progress::Due { at: now.monotonic.saturating_add(delay) };
        out.push(match failed {
            SetupFailure::Volumes => events::warning("FailedMount", message.to_owned()),
            SetupFailure::Attachment => events::warning("FailedAttachVolume", message.to_owned()),
            SetupFailure::Devices(reason) => events::warning(reason, message.to_owned()),
            SetupFailure::Sandbox | SetupFailure::Network => events::warning(
                "FailedCreatePodSandBox",
                format!("Failed to create pod sandbox: {message}"),
            ),
        });
    }

    /// Retries failed steps immediately, because a dependency may have appeared.
    pub(super) fn retry_at_once(&mut self, now: Duration) {
        if let Stage::Setup(step) = &mut self.stage {
            match &mut step.progress {
                Progress::Due { at } => *at = (*at).min(now),
                Progress::Running { outdated } => *outdated = step.stage == SetupStage::Volumes,
            }
        }
        for container in &mut self.containers {
            if let State::CreateFailed { retry_at, .. } = &mut container.state {
                *retry_at = (*retry_at).min(now);
            }
        }
    }

    /// Handles a shim crash: marks the containers as exited, and recreates the sandbox unless the pod is terminating.
    pub(super) fn on_sandbox_lost(&mut self, now: Now, out: &mut Vec<PodCommand>) {
        match &self.stage {
            Stage::Active | Stage::Setup(SetupStep { stage: SetupStage::Network, .. }) => {}
            Stage::Setup(SetupStep {
                stage: SetupStage::Volumes | SetupStage::Sandbox, ..
            }) if self.has_live_container() => {}
            Stage::Stopping(_) => {
                self.end_all_alive(LossCause::Sandbox, now, out);
                return;
            }
            Stage::Setup(_)
            | Stage::Teardown(_)
            | Stage::Finished
            | Stage::Halted
            | Stage::Deleting { .. }
            | Stage::Gone => return,
        }
        self.end_all_alive(LossCause::Sandbox, now, out);
        self.rebuild(out);
    }

    /// Recreates the sandbox. Init containers run again, because their effects may have been lost with the old one.
    fn rebuild(&mut self, out: &mut Vec<PodCommand>) {
        let has_unfinished_container = self.containers.iter().any(|container| {
            container.role == super::ContainerRole::Main && !matches!(container.state, State::Done)
        });
        if self.intent != Intent::Run || !has_unfinished_container {
            return;
        }
        for container in &mut self.containers {
            container.has_started = false;
            if container.role == super::ContainerRole::Init && container.succeeded() {
                container.state = State::Waiting;
            }
        }
        if self.containers.iter().any(|container| container.next_attempt > 0) {
            let text = "Pod sandbox changed, it will be killed and re-created.";
            out.push(events::normal("SandboxChanged", text.to_owned()));
        }
        self.stage = Stage::Teardown(TeardownStep::first());
    }

    /// Resumes from the state left by an earlier node process or boot.
    pub(super) fn take_over(
        &mut self,
        record: PodRecord,
        sandbox: Option<Sandbox>,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let record = record.into_latest();
        self.addresses = record.addresses;
        self.started_at = record.started_at.unwrap_or(self.started_at);
        self.sync_desired_state(now);
        self.restore_resources();
        let alive = sandbox.as_ref().is_some_and(|sandbox| sandbox.alive);
        self.sandbox_ready = alive && !self.addresses.is_empty();
        let mut records = record.containers;
        for index in 0..self.containers.len() {
            let Some(container) = self.containers.get_mut(index) else { continue };
            let Some(record) = records.remove(&container.name) else { continue };
            let ContainerRecord { running, crash_looping, .. } = record;
            container.restore(record, now);
            match running {
                Some(attempt) => {
                    self.take_over_instance(index, attempt, sandbox.as_ref(), now, out);
                }
                None if crash_looping => self.resume_crash_loop(index, now, out),
                None => {}
            }
        }
        // Containers start in order, so all that precede the last one with progress had started.
        let last_begun = self.containers.iter().rposition(|container| {
            container.role != super::ContainerRole::Ephemeral
                && !matches!(container.state, State::Waiting)
        });
        for container in self.containers.iter_mut().take(last_begun.unwrap_or(0)) {
            container.has_started = true;
        }
        self.fail_if_disrupted();
        if self.phase.is_terminal() {
            self.stage = Stage::Teardown(TeardownStep::first());
        } else if !alive {
            let loss = if sandbox.is_some() { LossCause::Sandbox } else { LossCause::Machine };
            self.end_all_alive(loss, now, out);
            self.check_finished();
            self.rebuild(out);
        }
    }

    /// Restores a container whose record lists `attempt` as running, from the state that the shim has for it.
    fn take_over_instance(
        &mut self,
        index: usize,
        attempt: u32,
        sandbox: Option<&Sandbox>,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(container) = self.containers.get(index) else { return };
        let instance = Instance { container: container.name.clone(), attempt };
        let shim_state = sandbox.and_then(|sandbox| sandbox.instances.get(&instance)).cloned();
        let starting = |created| State::Starting { attempt, created, issued: false };
        match shim_state {
            Some(InstanceState::Running { started_at }) => {
                self.take_over_running(index, RunningInstance { attempt, started_at }, now);
            }
            Some(InstanceState::Exited(exit)) => {
                self.set_state(index, starting(true));
                self.on_exited(&instance, exit, now, out);
            }
            Some(InstanceState::Created) => self.set_state(index, starting(true)),
            // A live shim would list the instance. With a dead shim, assume that it was created, so that its attempt
            // number is not reused.
            None => self.set_state(index, starting(sandbox.is_none_or(|sandbox| !sandbox.alive))),
        }
    }

    /// Adopts a running instance. Its probes start from the state that the pod's status last reported.
    fn take_over_running(&mut self, index: usize, run: RunningInstance, now: Now) {
        let Some(spec) = self.container_spec(index) else { return };
        let mut probes = Probes::new(&spec, monotonic_of(run.started_at, now));
        let id = container_id(
            self.uid(),
            &Instance { container: spec.name.clone(), attempt: run.attempt },
        );
        let lists = self
            .pod
            .status
            .iter()
            .flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
        let reported =
            lists.flatten().flatten().find(|status| status.container_id.as_deref() == Some(&id));
        if let Some(reported) = reported {
            probes.inherit(reported.started == Some(true), reported.ready);
        }
        if let Some(container) = self.containers.get_mut(index) {
            container.latest_attempt = run.attempt;
            container.previous_termination =
                container.termination.take().or(container.previous_termination.take());
            container.state = State::Running { run, probes };
        }
    }

    /// Resumes a restart backoff that was in progress when the node process exited.
    fn resume_crash_loop(&mut self, index: usize, now: Now, out: &mut Vec<PodCommand>) {
        let end = self.containers.get(index).and_then(|container| container.termination.clone());
        if let Some(end) = end {
            let failed_at = monotonic_of(end.exit.finished_at, now);
            let inputs = RestartInputs {
                code: end.exit.code,
                failed_at,
                exit_cause: ExitCause::Container,
                ran_well: false,
                stopped: false,
            };
            self.apply_restart_policy(index, inputs, now, out);
        }
    }

    pub(super) fn has_live_container(&self) -> bool {
        self.containers.iter().any(super::Container::is_alive)
    }

    pub(super) fn set_state(&mut self, index: usize, state: State) {
        if let Some(container) = self.containers.get_mut(index) {
            container.state = state;
        }
    }
}

/// Whether the pod has a downward API volume, whose labels and annotations can change at run time.
pub(super) fn has_downward_api_volume(pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|volume| {
        let parts = volume.projected.iter().flat_map(|source| source.sources.iter().flatten());
        volume.downward_api.is_some() || parts.into_iter().any(|part| part.downward_api.is_some())
    })
}
