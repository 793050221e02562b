//! Container start, monitoring and restart policy.

use std::time::Duration;

use jiff::Timestamp;
use podium_types::Now;
use podium_types::k8s::api::core::v1::ContainerRestartRule;
use podium_types::problem::ContainerEvent;

use super::back_off::{HEALTHY_RUN, RESTART, print_delay};
use super::container::{RunningInstance, State, StopCause, monotonic_of};
use super::interface::{Exit, Hook, Instance, PodCommand, ProbeKind, ProbeOutcome, StartStage};
use super::probe::{ProbeAction, Probes};
use super::record::Termination;
use super::resources::ContainerRole;
use super::restart_all;
use super::{Intent, PodLifecycle, Stage};

/// The party responsible for a container's exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExitCause {
    /// The container exited by itself or for an unknown cause. This counts as a crash.
    Container,
    /// Node shutdown or power loss. The container restarts without backoff, however often this happens.
    Node,
}

/// The exit of a container instance, to be recorded.
pub(super) struct InstanceExit {
    pub(super) exit: Exit,
    pub(super) reason: &'static str,
    pub(super) exit_cause: ExitCause,
}

/// Inputs of the restart decision.
#[derive(Debug, Clone, Copy)]
pub(super) struct RestartInputs {
    pub(super) code: i32,
    /// The monotonic time at which the instance exited.
    pub(super) failed_at: Duration,
    /// True if the instance ran for [`HEALTHY_RUN`] with no failure detected.
    pub(super) ran_well: bool,
    /// True if the instance was stopped before finishing, regardless of its exit code.
    pub(super) stopped: bool,
    pub(super) exit_cause: ExitCause,
}

impl PodLifecycle {
    /// Starts eligible containers in spec order: init containers sequentially, then each other container once its
    /// predecessor has started and finished its postStart hook. Ephemeral containers do not wait.
    pub(super) fn drive_containers(&mut self, now: Now, out: &mut Vec<PodCommand>) {
        if !self.may_start() {
            return;
        }
        let mut blocked = false;
        for index in 0..self.containers.len() {
            let Some(container) = self.containers.get(index) else { return };
            if blocked && container.role != ContainerRole::Ephemeral {
                continue;
            }
            match &container.state {
                State::Waiting => self.inspect_image(index, out),
                State::Fetched => self.launch(index, now, out),
                State::Starting { attempt, created, issued: false } => {
                    self.launch_again(index, *attempt, *created, out);
                }
                State::Inspecting
                | State::Pulling
                | State::PullFailed { .. }
                | State::PullBackOff { .. }
                | State::Starting { .. }
                | State::CreateFailed { .. }
                | State::PostStart { .. }
                | State::Running { .. }
                | State::Stopping { .. }
                | State::CrashLoop { .. }
                | State::Done => {}
            }
            let Some(container) = self.containers.get_mut(index) else { return };
            container.has_started |=
                matches!(&container.state, State::Running { probes, .. } if probes.started());
            blocked |= match container.role {
                ContainerRole::Init | ContainerRole::Sidecar => !container.is_initialized(),
                ContainerRole::Main => container.blocks_next(),
                ContainerRole::Ephemeral => false,
            };
        }
    }

    /// Handles the expired timers of all containers.
    pub(super) fn tick_containers(&mut self, now: Now, out: &mut Vec<PodCommand>) {
        for index in 0..self.containers.len() {
            self.tick_pull(index, now, out);
            self.tick_stop(index, now, out);
            let Some(container) = self.containers.get_mut(index) else { return };
            if let State::CreateFailed { retry_at, .. } = &container.state
                && *retry_at <= now.monotonic
            {
                container.state = State::Waiting;
            } else if let State::CrashLoop { failed_at, until, delay } = &container.state
                && *until <= now.monotonic
            {
                container.crash_backoff.raise(*failed_at, now.monotonic);
                container.elapsed_backoff = Some(*delay);
                container.state = State::Waiting;
            } else {
                container.run_due_probes(now, out);
            }
        }
    }

    /// Submits a new container instance to the runtime, after its attempt number has been written to disk.
    fn launch(&mut self, index: usize, now: Now, out: &mut Vec<PodCommand>) {
        let size = self.container_spec(index).and_then(|spec| spec.resources.clone());
        let Some(container) = self.containers.get_mut(index) else { return };
        let instance =
            Instance { container: container.name.clone(), attempt: container.next_attempt };
        container.state =
            State::Starting { attempt: container.next_attempt, created: false, issued: true };
        container.applied_resources = size;
        container.next_attempt = container.next_attempt.saturating_add(1);
        self.persist(now, out);
        out.push(PodCommand::RunInstance(instance));
    }

    fn launch_again(
        &mut self,
        index: usize,
        attempt: u32,
        created: bool,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(container) = self.containers.get_mut(index) else { return };
        container.state = State::Starting { attempt, created, issued: true };
        out.push(PodCommand::RunInstance(Instance { container: container.name.clone(), attempt }));
    }

    pub(super) fn on_created(&mut self, instance: &Instance, out: &mut Vec<PodCommand>) {
        let Some(index) = self.index_of_instance(instance) else { return };
        let Some(container) = self.containers.get_mut(index) else { return };
        if let State::Starting { created, .. } = &mut container.state
            && !*created
        {
            *created = true;
            out.push(container.normal("Created", "Container created".to_owned()));
        }
    }

    /// Marks an instance as running, or runs its postStart hook first.
    pub(super) fn on_started(
        &mut self,
        instance: &Instance,
        started_at: Timestamp,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(index) = self.index_of_instance(instance) else { return };
        let Some(spec) = self.container_spec(index) else { return };
        let probes = Probes::new(&spec, monotonic_of(started_at, now));
        let has_hook =
            spec.lifecycle.as_ref().is_some_and(|lifecycle| lifecycle.post_start.is_some());
        let Some(container) = self.containers.get_mut(index) else { return };
        let State::Starting { attempt, .. } = container.state else { return };
        let run = RunningInstance { attempt, started_at };
        container.latest_attempt = attempt;
        container.create_backoff.reset();
        container.previous_termination =
            container.termination.take().or(container.previous_termination.take());
        out.push(container.normal("Started", "Container started".to_owned()));
        container.state = if has_hook && self.intent == Intent::Run {
            out.push(PodCommand::RunHook { instance: instance.clone(), hook: Hook::PostStart });
            State::PostStart { run }
        } else {
            State::Running { run, probes }
        };
    }

    /// Handles a failed start. If the container was created, that counts as an exit. Otherwise creation is retried with
    /// backoff.
    pub(super) fn on_start_failed(
        &mut self,
        instance: &Instance,
        stage: StartStage,
        message: String,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(index) = self.index_of_instance(instance) else { return };
        let Some(container) = self.containers.get_mut(index) else { return };
        let State::Starting { attempt, .. } = container.state else { return };
        out.push(container.warning("Failed", format!("Error: {message}")));
        let reason = match stage {
            StartStage::Config => "CreateContainerConfigError",
            StartStage::Create => "CreateContainerError",
            StartStage::Start => {
                let finished_at = now.wall;
                let exit = Exit {
                    code: 128,
                    oom_killed: false,
                    started_at: None,
                    finished_at,
                    message: Some(message),
                };
                self.record_exit(
                    index,
                    InstanceExit { exit, reason: "StartError", exit_cause: ExitCause::Container },
                    now,
                    out,
                );
                return;
            }
        };
        container.create_backoff.raise(now.monotonic, now.monotonic);
        let delay = container.create_backoff.current().map_or(RESTART.first, |(delay, _)| delay);
        // No instance was created, so its attempt number is used again.
        container.next_attempt = attempt;
        container.state =
            State::CreateFailed { reason, message, retry_at: now.monotonic.saturating_add(delay) };
        self.persist(now, out);
    }

    /// Records the exit of an instance, with the reason that the kubelet would report.
    pub(super) fn on_exited(
        &mut self,
        instance: &Instance,
        exit: Exit,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(index) = self.index_of_instance(instance) else { return };
        let reason = match (exit.oom_killed, exit.code) {
            (true, _) => "OOMKilled",
            (false, 0) => "Completed",
            (false, _) => "Error",
        };
        // An exit during node shutdown is not a crash.
        let exit_cause =
            if self.intent == Intent::Halt { ExitCause::Node } else { ExitCause::Container };
        self.record_exit(index, InstanceExit { exit, reason, exit_cause }, now, out);
    }

    /// Records and persists the current instance's exit, then decides whether to restart.
    pub(super) fn record_exit(
        &mut self,
        index: usize,
        instance_exit: InstanceExit,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let InstanceExit { mut exit, reason, exit_cause } = instance_exit;
        let reason = self.disruption_reason(index, exit.code).unwrap_or(reason);
        let is_halted = self.is_halted(index);
        let restarts_all = self.may_start() && self.restarts_all(index, exit.code);
        let Some(container) = self.containers.get_mut(index) else { return };
        let Some(instance) = container.instance() else { return };
        let stop_cause =
            if let State::Stopping { cause, .. } = &container.state { Some(*cause) } else { None };
        if let State::Stopping { run, .. } | State::PostStart { run } | State::Running { run, .. } =
            &container.state
        {
            exit.started_at = exit.started_at.or(Some(run.started_at));
        }
        if let Some(earlier) = container.termination.take() {
            container.previous_termination = Some(earlier);
        }
        container.latest_attempt = instance.attempt;
        container.elapsed_backoff = None;
        let failed_at = monotonic_of(exit.finished_at, now);
        let run_time = exit.started_at.map(|at| failed_at.saturating_sub(monotonic_of(at, now)));
        let ran_well = stop_cause.is_none() && run_time >= Some(HEALTHY_RUN);
        let stopped =
            is_halted || matches!(stop_cause, Some(StopCause::Probe(_) | StopCause::PostStart));
        let inputs = RestartInputs { code: exit.code, failed_at, ran_well, stopped, exit_cause };
        // A stop that the node planned does not trigger a rule that restarts all containers.
        let is_planned = matches!(
            stop_cause,
            Some(StopCause::Definition | StopCause::Resize | StopCause::RestartAll)
        );
        let reason = if restarts_all && !is_planned { restart_all::PENDING } else { reason };
        container.termination =
            Some(Termination { attempt: instance.attempt, exit, reason: reason.to_owned() });
        container.state = State::Waiting;
        match stop_cause {
            Some(StopCause::Definition) => self.restart(index, inputs, now, out),
            Some(StopCause::RestartAll) if container.role == ContainerRole::Ephemeral => {
                container.state = State::Done;
            }
            Some(StopCause::Resize | StopCause::RestartAll) => {
                self.restart(
                    index,
                    RestartInputs { exit_cause: ExitCause::Node, ..inputs },
                    now,
                    out,
                );
            }
            Some(StopCause::Probe(_) | StopCause::PostStart | StopCause::Pod) | None => {
                self.apply_restart_policy(index, inputs, now, out);
            }
        }
        self.persist(now, out);
        out.push(PodCommand::RemoveInstance(instance));
    }

    /// Applies the restart policy to a container that exited by itself or was stopped with its pod.
    pub(super) fn apply_restart_policy(
        &mut self,
        index: usize,
        inputs: RestartInputs,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        if self.intent < Intent::Finish && self.should_restart(index, inputs.code, inputs.stopped) {
            self.restart(index, inputs, now, out);
        } else {
            self.set_state(index, State::Done);
        }
    }

    /// Whether the container restarts after an exit with `code`, according to its `restartPolicyRules`, then its own
    /// policy, then the pod's. `stopped` means that it was stopped before it finished, which counts as a failure.
    pub(super) fn should_restart(&self, index: usize, code: i32, stopped: bool) -> bool {
        let (Some(container), Some(spec)) =
            (self.containers.get(index), self.container_spec(index))
        else {
            return false;
        };
        let by_rule =
            spec.restart_policy_rules.iter().flatten().any(|rule| matches_exit_code(rule, code));
        let container_policy = spec.restart_policy.as_deref().filter(|policy| !policy.is_empty());
        by_rule
            || container.ended_with(restart_all::RESTARTING)
            || match (container.role, container_policy.unwrap_or(self.restart_policy())) {
                (ContainerRole::Ephemeral, _) | (_, "Never") => false,
                (ContainerRole::Init, _) | (ContainerRole::Main, "OnFailure") => {
                    code != 0 || stopped
                }
                (ContainerRole::Main | ContainerRole::Sidecar, _) => true,
            }
    }

    /// Restarts the container. There is no backoff after the first failure, a healthy run or an exit caused by the
    /// node.
    fn restart(
        &mut self,
        index: usize,
        inputs: RestartInputs,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let title = self.title();
        let is_terminating = self.intent != Intent::Run
            || matches!(self.stage, Stage::Stopping(_) | Stage::Teardown(_));
        let Some(container) = self.containers.get_mut(index) else { return };
        if inputs.exit_cause == ExitCause::Node {
            container.state = State::Waiting;
            return;
        }
        if inputs.ran_well {
            container.crash_backoff.reset_after_healthy_run(now.monotonic);
            container.state = State::Waiting;
            return;
        }
        let failed_at = inputs.failed_at;
        match container.crash_backoff.wait_until(failed_at).filter(|until| *until > now.monotonic) {
            Some(until) => {
                let delay =
                    container.crash_backoff.current().map_or(RESTART.first, |(delay, _)| delay);
                if !is_terminating {
                    let text = format!(
                        "Back-off restarting failed container {} in pod {title}",
                        container.name
                    );
                    out.push(container.warning("BackOff", text));
                }
                container.state = State::CrashLoop { failed_at, until, delay };
            }
            None => {
                container.crash_backoff.raise(failed_at, now.monotonic);
                container.state = State::Waiting;
            }
        }
    }

    pub(super) fn on_hook(
        &mut self,
        instance: &Instance,
        hook: Hook,
        result: Result<(), String>,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(index) = self.index_of_instance(instance) else { return };
        match hook {
            Hook::PreStop => self.on_pre_stop_done(index, result, now, out),
            Hook::PostStart => self.on_post_start_done(index, result, now, out),
        }
    }

    /// Marks the container as running once its postStart hook has finished, and stops it if the hook failed.
    fn on_post_start_done(
        &mut self,
        index: usize,
        result: Result<(), String>,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(spec) = self.container_spec(index) else { return };
        let Some(State::PostStart { run }) =
            self.containers.get(index).map(|container| container.state.clone())
        else {
            return;
        };
        let probes = Probes::new(&spec, monotonic_of(run.started_at, now));
        self.set_state(index, State::Running { run, probes });
        if result.is_err() {
            let Some(container) = self.containers.get(index) else { return };
            out.push(container.warning("FailedPostStartHook", "PostStartHook failed".to_owned()));
            self.begin_stop(index, StopCause::PostStart, None, now, out);
        }
    }

    /// Records a probe result with its Event, and restarts the container if the probe requires that.
    pub(super) fn on_probe(
        &mut self,
        instance: &Instance,
        kind: ProbeKind,
        outcome: &ProbeOutcome,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(index) = self.index_of_instance(instance) else { return };
        let Some(container) = self.containers.get_mut(index) else { return };
        let (State::Running { probes, .. } | State::Stopping { probes: Some(probes), .. }) =
            &mut container.state
        else {
            return;
        };
        let action = probes.record_result(kind, outcome, now.monotonic);
        match outcome {
            ProbeOutcome::Success => {}
            ProbeOutcome::Warning(text) => {
                let message = format!("{} probe warning: {text}", kind.title());
                out.push(container.warning("ProbeWarning", message));
            }
            ProbeOutcome::Failure(text) => {
                out.push(container.warning(
                    "Unhealthy",
                    ContainerEvent::ProbeFailed { probe: kind.title(), output: text }.to_string(),
                ));
            }
            ProbeOutcome::Unknown(text) => {
                let message =
                    format!("{} probe errored and resulted in unknown state: {text}", kind.title());
                out.push(container.warning("Unhealthy", message));
            }
        }
        if let ProbeAction::Restart(kind) = action {
            let grace = self.probe_grace(index, kind);
            self.begin_stop(index, StopCause::Probe(kind), grace, now, out);
        }
    }

    fn probe_grace(&self, index: usize, kind: ProbeKind) -> Option<Duration> {
        let spec = self.container_spec(index)?;
        let probe = match kind {
            ProbeKind::Startup => spec.startup_probe.as_ref(),
            ProbeKind::Liveness => spec.liveness_probe.as_ref(),
            ProbeKind::Readiness => spec.readiness_probe.as_ref(),
        };
        let seconds = probe?.termination_grace_period_seconds?;
        u64::try_from(seconds).ok().map(Duration::from_secs)
    }
}

/// Formats the status message of a container in `CrashLoopBackOff`.
pub(super) fn crash_loop_message(delay: Duration, container: &str, pod: &str) -> String {
    format!("back-off {} restarting failed container={container} pod={pod}", print_delay(delay))
}

pub(super) fn matches_exit_code(rule: &ContainerRestartRule, code: i32) -> bool {
    rule.exit_codes.as_ref().is_some_and(|codes| {
        codes.values.iter().flatten().any(|value| *value == code) == (codes.operator == "In")
    })
}
