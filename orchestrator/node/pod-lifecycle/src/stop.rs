//! Graceful container termination, for a restart or for the entire pod.
//!
//! The sequence is preStop hook, stop signal, SIGKILL, all within the grace period. Pod termination first waits briefly
//! until no node sends the pod new connections (endpoint draining).

use std::time::Duration;

use podium_types::Now;
use podium_types::problem::ContainerEvent;

use super::container::{Container, RunningInstance, State, StopCause, StopStep};
use super::interface::{Exit, Hook, Instance, PodCommand, ProbeKind};
use super::resources::ContainerRole;
use super::start::{ExitCause, InstanceExit};
use super::teardown::TeardownStep;
use super::{Intent, PodLifecycle, Rejection, Stage, events};

/// Time that a container gets to handle SIGTERM after a preStop hook used up the grace period, as in the kubelet.
const SHORTEST_GRACE: Duration = Duration::from_secs(2);

/// Interval for resending SIGKILL. A process that survives it is blocked in the kernel, but resending costs nothing and
/// covers a lost command.
const KILL_RETRY: Duration = Duration::from_secs(10);

/// Delay after the last container's SIGKILL before the entire sandbox is killed.
const SANDBOX_KILL_DELAY: Duration = Duration::from_secs(5);

/// Grace period for disk eviction, as in the kubelet.
const EVICTION_GRACE: Duration = Duration::from_secs(1);

/// A container keeps running for this long after its image changes. The kubelet polls its runtime, so clients expect a
/// pod that they have just patched to still be Ready.
const IMAGE_RESTART_DELAY: Duration = Duration::from_secs(2);

/// The state of a pod's termination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stop {
    started_at: Duration,
    drain: EndpointDrain,
    /// The deadline at which the sandbox is killed unconditionally.
    kill_sandbox_at: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EndpointDrain {
    /// The pod's endpoints are being drained. Traffic may still arrive, at most until `until`.
    InProgress { until: Duration },
    /// Containers are being stopped.
    Done,
}

impl Stop {
    pub(super) fn next_wake(&self) -> Option<Duration> {
        Some(match self.drain {
            EndpointDrain::InProgress { until } => until.min(self.kill_sandbox_at),
            EndpointDrain::Done => self.kill_sandbox_at,
        })
    }
}

impl PodLifecycle {
    /// Starts pod termination if the intent requires it. Returns whether it did.
    pub(super) fn begin_termination(&mut self, now: Now, out: &mut Vec<PodCommand>) -> bool {
        if self.intent == Intent::Run {
            return false;
        }
        let grace = self.pod_grace();
        let drain_timeout =
            self.settings.drain_timeout.min(grace.checked_div(2).unwrap_or_default());
        let drain = if self.is_ready() && !drain_timeout.is_zero() {
            out.push(PodCommand::WithdrawEndpoint);
            EndpointDrain::InProgress { until: now.monotonic.saturating_add(drain_timeout) }
        } else {
            EndpointDrain::Done
        };
        let kill_sandbox_at = now
            .monotonic
            .saturating_add(grace)
            .saturating_add(SHORTEST_GRACE)
            .saturating_add(SANDBOX_KILL_DELAY);
        for container in &mut self.containers {
            let is_preparing = matches!(
                container.state,
                State::Inspecting | State::Pulling | State::Fetched | State::CreateFailed { .. }
            );
            if is_preparing {
                container.state = State::Waiting;
            }
        }
        self.stage = Stage::Stopping(Stop { started_at: now.monotonic, drain, kill_sandbox_at });
        true
    }

    /// Stops the running containers once the pod's endpoints are drained. Proceeds to teardown when none is left or the
    /// time is up, and returns whether it did.
    pub(super) fn drive_stop(&mut self, now: Now, out: &mut Vec<PodCommand>) -> bool {
        let Stage::Stopping(stop) = &mut self.stage else { return false };
        if let EndpointDrain::InProgress { until } = stop.drain
            && until <= now.monotonic
        {
            stop.drain = EndpointDrain::Done;
        }
        let stop = *stop;
        for index in 0..self.containers.len() {
            let must_stop = stop.drain == EndpointDrain::Done
                && self.containers.get(index).is_some_and(|container| {
                    matches!(container.state, State::Running { .. } | State::PostStart { .. })
                });
            if must_stop {
                self.begin_stop(index, StopCause::Pod, None, now, out);
            }
            self.tick_stop(index, now, out);
        }
        for container in &mut self.containers {
            if matches!(container.state, State::Stopping { .. }) {
                container.run_due_probes(now, out);
            }
        }
        if self.containers.iter().any(Container::is_waited_for)
            && stop.kill_sandbox_at > now.monotonic
        {
            return false;
        }
        self.stage = Stage::Teardown(TeardownStep::first());
        true
    }

    /// Whether this container is a sidecar that must keep running during termination until a later container has
    /// exited.
    fn is_sidecar_needed(&self, index: usize) -> bool {
        let mut from_here = self.containers.iter().skip(index);
        matches!(self.stage, Stage::Stopping(_))
            && from_here.next().is_some_and(|container| container.role == ContainerRole::Sidecar)
            && from_here.any(|container| {
                container.role != ContainerRole::Ephemeral && container.is_waited_for()
            })
    }

    /// Evicts the pod unless it is already finishing.
    pub(super) fn on_evicted(&mut self, verdict: Rejection, now: Now, out: &mut Vec<PodCommand>) {
        if self.intent >= Intent::Finish || self.failure.is_some() {
            return;
        }
        out.push(events::warning_named(verdict.reason.clone(), verdict.message.clone()));
        self.failure = Some(verdict);
        self.intent = Intent::Finish;
        let grace = self.node_limit.map_or(EVICTION_GRACE, |limit| limit.min(EVICTION_GRACE));
        self.node_limit = Some(grace);
        self.shorten_stops(now);
    }

    pub(super) fn on_withdrawn(&mut self) {
        if let Stage::Stopping(stop) = &mut self.stage {
            stop.drain = EndpointDrain::Done;
        }
    }

    /// Begins to stop one running container instance. `grace` overrides the pod's grace period.
    pub(super) fn begin_stop(
        &mut self,
        index: usize,
        cause: StopCause,
        grace: Option<Duration>,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let grace = grace.unwrap_or_else(|| self.pod_grace());
        let started_at =
            if let Stage::Stopping(stop) = &self.stage { stop.started_at } else { now.monotonic };
        let spec = self.container_spec(index);
        let lifecycle = spec.as_ref().and_then(|spec| spec.lifecycle.as_ref());
        let runs_hook =
            lifecycle.is_some_and(|lifecycle| lifecycle.pre_stop.is_some()) && !grace.is_zero();
        let is_needed_sidecar = self.is_sidecar_needed(index) && !grace.is_zero();
        let Some(container) = self.containers.get_mut(index) else { return };
        let probes =
            if let (State::Running { probes, .. }, StopCause::Pod) = (&container.state, cause) {
                probes.for_termination()
            } else {
                None
            };
        let (State::PostStart { run } | State::Running { run, .. }) = &container.state else {
            return;
        };
        let run = run.clone();
        out.push(container.normal("Killing", format_killing_message(cause, &container.name)));
        let instance = Instance { container: container.name.clone(), attempt: run.attempt };
        let deadline = started_at.saturating_add(grace);
        let step = if runs_hook {
            out.push(PodCommand::RunHook { instance, hook: Hook::PreStop });
            StopStep::PreStop
        } else if is_needed_sidecar {
            StopStep::Held
        } else {
            send_stop_signal(instance, deadline, grace, now, out)
        };
        container.state = State::Stopping { run, cause, step, deadline, probes };
    }

    /// Advances a container's stop sequence when its timer expires.
    pub(super) fn tick_stop(&mut self, index: usize, now: Now, out: &mut Vec<PodCommand>) {
        let is_needed_sidecar = self.is_sidecar_needed(index);
        let Some(container) = self.containers.get_mut(index) else { return };
        let name = container.name.clone();
        let State::Stopping { run: RunningInstance { attempt, .. }, step, deadline, .. } =
            &mut container.state
        else {
            return;
        };
        let instance = Instance { container: name, attempt: *attempt };
        *step = match *step {
            StopStep::PreStop if *deadline <= now.monotonic => send_stop_signal(
                instance,
                deadline.saturating_add(SHORTEST_GRACE),
                SHORTEST_GRACE,
                now,
                out,
            ),
            StopStep::Held if !is_needed_sidecar || *deadline <= now.monotonic => {
                let kill_at = (*deadline).max(now.monotonic.saturating_add(SHORTEST_GRACE));
                send_stop_signal(instance, kill_at, SHORTEST_GRACE, now, out)
            }
            StopStep::Signalled { kill_at } if kill_at <= now.monotonic => kill(instance, now, out),
            StopStep::Killed { again_at } if again_at <= now.monotonic => kill(instance, now, out),
            unchanged @ (StopStep::PreStop
            | StopStep::Held
            | StopStep::Signalled { .. }
            | StopStep::Killed { .. }) => unchanged,
        };
    }

    /// Continues with the stop signal once the preStop hook has finished. A failed hook only causes an Event.
    pub(super) fn on_pre_stop_done(
        &mut self,
        index: usize,
        result: Result<(), String>,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(container) = self.containers.get_mut(index) else { return };
        if result.is_err()
            && matches!(container.state, State::Stopping { step: StopStep::PreStop, .. })
        {
            out.push(container.warning("FailedPreStopHook", "PreStopHook failed".to_owned()));
        }
        if let State::Stopping { step: step @ StopStep::PreStop, .. } = &mut container.state {
            *step = StopStep::Held;
            self.tick_stop(index, now, out);
        }
    }

    /// Applies a grace period that was shortened during termination. It counts from the start of termination.
    pub(super) fn shorten_stops(&mut self, now: Now) {
        let grace = self.pod_grace();
        let Stage::Stopping(stop) = &mut self.stage else { return };
        let end = stop.started_at.saturating_add(grace).max(now.monotonic);
        stop.kill_sandbox_at = stop
            .kill_sandbox_at
            .min(end.saturating_add(SHORTEST_GRACE).saturating_add(SANDBOX_KILL_DELAY));
        if grace.is_zero() {
            stop.drain = EndpointDrain::Done;
        }
        for container in &mut self.containers {
            if let State::Stopping { step, deadline, .. } = &mut container.state {
                *deadline = (*deadline).min(end);
                if let StopStep::Signalled { kill_at } = step {
                    *kill_at = (*kill_at).min(end);
                }
            }
        }
    }

    /// Restarts containers whose spec names a different image than the one they run, after [`IMAGE_RESTART_DELAY`].
    pub(super) fn stop_redefined(&mut self, now: Now, out: &mut Vec<PodCommand>) {
        let scheduled = self.image_restart_at.take();
        let outdated: Vec<_> =
            (0..self.containers.len()).filter(|index| self.runs_outdated_image(*index)).collect();
        if self.intent != Intent::Run || outdated.is_empty() {
            return;
        }
        let due = scheduled.unwrap_or(now.monotonic.saturating_add(IMAGE_RESTART_DELAY));
        if due > now.monotonic {
            self.image_restart_at = Some(due);
            return;
        }
        for index in outdated {
            self.begin_stop(index, StopCause::Definition, None, now, out);
        }
    }

    fn runs_outdated_image(&self, index: usize) -> bool {
        let running = self
            .containers
            .get(index)
            .filter(|container| matches!(container.state, State::Running { .. }));
        running.and_then(|container| container.image.as_ref()).is_some_and(|image| {
            self.container_spec(index)
                .is_some_and(|spec| spec.image.as_ref() != Some(&image.requested))
        })
    }

    /// Marks all live instances as exited because the sandbox is gone.
    pub(super) fn end_all_alive(&mut self, loss: LossCause, now: Now, out: &mut Vec<PodCommand>) {
        self.sandbox_ready = false;
        for index in 0..self.containers.len() {
            let Some(container) = self.containers.get_mut(index) else { return };
            if let State::Starting { attempt, created: false, .. } = &container.state
                && loss == LossCause::Sandbox
            {
                // The shim never reported the creation, so the attempt number is still unused.
                container.next_attempt = *attempt;
                container.state = State::Waiting;
                self.persist(now, out);
            } else if container.is_alive() {
                self.record_exit(index, loss.to_exit(now), now, out);
            }
        }
    }

    /// The pod's effective grace period.
    fn pod_grace(&self) -> Duration {
        let seconds = if self.removed {
            Some(0)
        } else {
            let metadata = &self.pod.metadata;
            let deletion =
                metadata.deletion_timestamp.as_ref().and(metadata.deletion_grace_period_seconds);
            deletion.or_else(|| self.spec().and_then(|spec| spec.termination_grace_period_seconds))
        };
        let grace = seconds.map_or(30, |seconds| u64::try_from(seconds).unwrap_or(0));
        let grace = Duration::from_secs(grace);
        self.node_limit.map_or(grace, |limit| grace.min(limit))
    }
}

/// The cause of container exits that the pod's shim did not record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LossCause {
    /// The entire sandbox was killed.
    Sandbox,
    /// The machine stopped, so the exit status is unknown.
    Machine,
}

impl LossCause {
    fn to_exit(self, now: Now) -> InstanceExit {
        let (code, message, reason, exit_cause) = match self {
            Self::Sandbox => {
                (137, Some("The pod's sandbox was lost".to_owned()), "Error", ExitCause::Container)
            }
            Self::Machine => (255, None, "Unknown", ExitCause::Node),
        };
        let exit =
            Exit { code, oom_killed: false, started_at: None, finished_at: now.wall, message };
        InstanceExit { exit, reason, exit_cause }
    }
}

fn send_stop_signal(
    instance: Instance,
    kill_at: Duration,
    grace: Duration,
    now: Now,
    out: &mut Vec<PodCommand>,
) -> StopStep {
    if grace.is_zero() {
        return kill(instance, now, out);
    }
    out.push(PodCommand::StopInstance { instance, force: false });
    StopStep::Signalled { kill_at }
}

fn kill(instance: Instance, now: Now, out: &mut Vec<PodCommand>) -> StopStep {
    out.push(PodCommand::StopInstance { instance, force: true });
    StopStep::Killed { again_at: now.monotonic.saturating_add(KILL_RETRY) }
}

/// Returns the message of the `Killing` Event.
fn format_killing_message(cause: StopCause, container: &str) -> String {
    match cause {
        StopCause::Pod | StopCause::RestartAll => format!("Stopping container {container}"),
        StopCause::Probe(kind) => {
            let kind = match kind {
                ProbeKind::Startup => "startup",
                ProbeKind::Liveness => "liveness",
                ProbeKind::Readiness => "readiness",
            };
            ContainerEvent::KilledByProbe { container, probe: kind }.to_string()
        }
        StopCause::PostStart => "FailedPostStartHook".to_owned(),
        StopCause::Resize => format!("Container {container} is resized, will be restarted"),
        StopCause::Definition => {
            format!("Container {container} definition changed, will be restarted")
        }
    }
}

/// The Event for a failed teardown step, which is retried.
pub(super) fn failed_kill(message: &str) -> PodCommand {
    events::warning("FailedKillPod", format!("error killing pod: {message}"))
}
