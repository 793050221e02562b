//! State machine of one container in a pod: its current state, its attempts (the first start and each restart) and its
//! history.
//!
//! ```text
//!                ┌──────────────── end of the delay ───────────────┐
//!                v                                                  │
//! Waiting ─> Inspecting ─> Pulling ─> PullFailed ─> PullBackOff ────┤
//!                │             │                                    │
//!                └─────────────┴─> Fetched ─> Starting ─> PostStart ─> Running
//!                                              │   │          │           │
//!                                       Refused┘   │          └─> Stopping <┘
//!                                                  v                │
//!                                    (the instance ended) <─────────┘
//!                                     │          │
//!                                  Done      Waiting, at once or by way of CrashLoop
//! ```
//!
//! Within one attempt, a container only moves forward. Attempt numbers are never reused.

use std::time::Duration;

use jiff::Timestamp;
use podium_types::Now;
use podium_types::k8s::api::core::v1 as core;

use super::back_off::{BackOff, Bounds, RESTART};
use super::interface::{ImageInfo, Instance, PodCommand, ProbeKind};
use super::probe::Probes;
use super::record::{ContainerRecord, Termination};
use super::resources::ContainerRole;

/// A running container instance (one run of a container).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RunningInstance {
    pub(super) attempt: u32,
    pub(super) started_at: Timestamp,
}

/// The reason for stopping a running instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopCause {
    /// The pod is terminating.
    Pod,
    /// A probe failed.
    Probe(ProbeKind),
    /// The postStart hook failed.
    PostStart,
    /// The image in the spec changed.
    Definition,
    /// A resize requires a restart.
    Resize,
    /// A restart rule of another container restarts the whole pod.
    RestartAll,
}

/// The progress of stopping a container instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopStep {
    /// The preStop hook is running, at most until the grace period ends.
    PreStop,
    /// The stop signal is due next. A sidecar first waits for the containers after it to exit, at most until the grace
    /// period ends.
    Held,
    /// The stop signal has been sent. SIGKILL follows at `kill_at`.
    Signalled { kill_at: Duration },
    /// SIGKILL has been sent. It is sent again at `again_at`.
    Killed { again_at: Duration },
}

/// The state of a container.
#[derive(Debug, Clone)]
pub(super) enum State {
    /// Not yet eligible to start.
    Waiting,
    /// Checking whether the image is present.
    Inspecting,
    /// Pulling the image.
    Pulling,
    /// The pull failed. The pod status shows the error until the time `until`.
    PullFailed {
        reason: &'static str,
        message: String,
        until: Duration,
    },
    /// Waiting to pull again.
    PullBackOff {
        message: String,
        retry_at: Duration,
    },
    /// The image is present. Waiting for an earlier container to start.
    Fetched,
    /// Submitted to the runtime, or due to be resubmitted after a node process restart.
    Starting {
        attempt: u32,
        created: bool,
        issued: bool,
    },
    /// The runtime could not create the container. Retried at `retry_at`.
    CreateFailed {
        reason: &'static str,
        message: String,
        retry_at: Duration,
    },
    /// Running, with the postStart hook in progress.
    PostStart {
        run: RunningInstance,
    },
    Running {
        run: RunningInstance,
        probes: Probes,
    },
    /// Being stopped. The grace period ends at `deadline`.
    Stopping {
        run: RunningInstance,
        cause: StopCause,
        step: StopStep,
        deadline: Duration,
        /// The probes that still run during termination. The container is unready if this is `None`.
        probes: Option<Probes>,
    },
    /// Exited, and waiting for the restart backoff.
    CrashLoop {
        failed_at: Duration,
        until: Duration,
        delay: Duration,
    },
    /// Terminated, and will not restart.
    Done,
}

/// A container's state and history.
#[derive(Debug, Clone)]
pub(super) struct Container {
    pub(super) name: String,
    pub(super) role: ContainerRole,
    pub(super) state: State,
    /// True once a sidecar has started in this sandbox. Later containers then no longer wait for it, even if it exits.
    pub(super) has_started: bool,
    /// The attempt number that the container's next instance gets.
    pub(super) next_attempt: u32,
    /// The attempt number of the container's latest instance that has started or exited. This is the restart count.
    pub(super) latest_attempt: u32,
    /// The restart delay that has elapsed since the latest exit, if any. The status shows it until the next instance
    /// runs.
    pub(super) elapsed_backoff: Option<Duration>,
    /// The termination of the latest instance, unless it is running.
    pub(super) termination: Option<Termination>,
    /// The termination of the previous instance.
    pub(super) previous_termination: Option<Termination>,
    pub(super) image: Option<ImageInfo>,
    /// The resources applied to the latest instance's cgroup.
    pub(super) applied_resources: Option<core::ResourceRequirements>,
    pub(super) crash_backoff: BackOff,
    pub(super) pull_backoff: BackOff,
    pub(super) create_backoff: BackOff,
}

impl Container {
    pub(super) fn new(spec: &core::Container, role: ContainerRole) -> Self {
        Self {
            name: spec.name.clone(),
            role,
            state: State::Waiting,
            has_started: false,
            next_attempt: 0,
            latest_attempt: 0,
            elapsed_backoff: None,
            termination: None,
            previous_termination: None,
            image: None,
            applied_resources: spec.resources.clone(),
            crash_backoff: BackOff::new(RESTART),
            pull_backoff: BackOff::new(RESTART),
            create_backoff: BackOff::new(RESTART),
        }
    }

    /// Restores the attempt history from a record. The caller determines the current state.
    pub(super) fn restore(&mut self, record: ContainerRecord, now: Now) {
        self.next_attempt = record.next;
        self.latest_attempt = record.ended.as_ref().map_or(0, |end| end.attempt);
        self.termination = record.ended;
        self.previous_termination = record.previous;
        self.image = record.image;
        if let Some((milliseconds, raised_at)) = record.back_off {
            let raised_at = monotonic_of(raised_at, now);
            self.crash_backoff.resume(Duration::from_millis(milliseconds), raised_at);
        }
        if record.done {
            self.state = State::Done;
        }
    }

    /// Returns the container's state for the pod's on-disk record.
    pub(super) fn record(&self, now: Now) -> ContainerRecord {
        ContainerRecord {
            running: self.attempt(),
            next: self.next_attempt,
            done: matches!(self.state, State::Done),
            crash_looping: matches!(self.state, State::CrashLoop { .. }),
            ended: self.termination.clone(),
            previous: self.previous_termination.clone(),
            image: self.image.clone(),
            back_off: self.crash_backoff.current().map(|(delay, raised_at)| {
                let milliseconds = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
                (milliseconds, wall_of(raised_at, now))
            }),
        }
    }

    /// Applies the pod's restart backoff bounds, including to a wait in progress.
    pub(super) fn set_crash_bounds(&mut self, bounds: Bounds) {
        self.crash_backoff.set_bounds(bounds);
        if let State::CrashLoop { failed_at, until, delay } = &mut self.state {
            *delay = bounds.longest.min(*delay);
            *until = failed_at.saturating_add(*delay);
        }
    }

    /// The attempt number of the container's instance in the runtime, if it has one.
    pub(super) fn attempt(&self) -> Option<u32> {
        match &self.state {
            State::Starting { attempt, .. } => Some(*attempt),
            State::PostStart { run } | State::Running { run, .. } | State::Stopping { run, .. } => {
                Some(run.attempt)
            }
            State::Waiting
            | State::Inspecting
            | State::Pulling
            | State::PullFailed { .. }
            | State::PullBackOff { .. }
            | State::Fetched
            | State::CreateFailed { .. }
            | State::CrashLoop { .. }
            | State::Done => None,
        }
    }

    /// The container's instance in the runtime, if it has one.
    pub(super) fn instance(&self) -> Option<Instance> {
        Some(Instance { container: self.name.clone(), attempt: self.attempt()? })
    }

    /// Whether the runtime has an instance of this container.
    pub(super) fn is_alive(&self) -> bool {
        self.attempt().is_some()
    }

    /// Whether the container is still starting and so blocks later containers.
    pub(super) fn blocks_next(&self) -> bool {
        match &self.state {
            State::Inspecting
            | State::Pulling
            | State::Fetched
            | State::Starting { .. }
            | State::PostStart { .. } => true,
            State::Waiting
            | State::PullFailed { .. }
            | State::PullBackOff { .. }
            | State::CreateFailed { .. }
            | State::Running { .. }
            | State::Stopping { .. }
            | State::CrashLoop { .. }
            | State::Done => false,
        }
    }

    /// Whether the container has completed its part of pod initialization.
    pub(super) fn is_initialized(&self) -> bool {
        match self.role {
            ContainerRole::Init => self.succeeded(),
            ContainerRole::Sidecar => self.has_started,
            ContainerRole::Main | ContainerRole::Ephemeral => true,
        }
    }

    /// Whether pod termination waits for this container. An instance not yet submitted to the runtime is removed with
    /// the sandbox.
    pub(super) fn is_waited_for(&self) -> bool {
        self.is_alive() && !matches!(self.state, State::Starting { issued: false, .. })
    }

    /// Whether the container terminated successfully.
    pub(super) fn succeeded(&self) -> bool {
        matches!(self.state, State::Done)
            && self.termination.as_ref().is_some_and(|end| end.exit.code == 0)
    }

    /// Whether the container failed and will not restart.
    pub(super) fn failed(&self) -> bool {
        matches!(self.state, State::Done) && !self.succeeded()
    }

    /// The container's `started` and `ready` status.
    pub(super) fn readiness(&self) -> Readiness {
        match &self.state {
            State::Running { probes, .. } => {
                Readiness { started: probes.started(), ready: probes.ready() }
            }
            State::Stopping { probes, .. } => {
                Readiness { started: true, ready: probes.as_ref().is_some_and(Probes::ready) }
            }
            State::Done => Readiness {
                started: false,
                ready: self.role == ContainerRole::Init && self.succeeded(),
            },
            State::PostStart { .. }
            | State::Waiting
            | State::Inspecting
            | State::Pulling
            | State::PullFailed { .. }
            | State::PullBackOff { .. }
            | State::Fetched
            | State::Starting { .. }
            | State::CreateFailed { .. }
            | State::CrashLoop { .. } => Readiness { started: false, ready: false },
        }
    }

    /// Starts the probes that are due.
    pub(super) fn run_due_probes(&mut self, now: Now, out: &mut Vec<PodCommand>) {
        if let State::Running { run, probes } | State::Stopping { run, probes: Some(probes), .. } =
            &mut self.state
        {
            for probe in probes.due(now.monotonic) {
                let instance = Instance { container: self.name.clone(), attempt: run.attempt };
                out.push(PodCommand::RunProbe { instance, probe });
            }
        }
    }

    /// Clears every backoff and ends a wait in progress.
    pub(super) fn reset_back_offs(&mut self) {
        self.crash_backoff.reset();
        self.pull_backoff.reset();
        self.create_backoff.reset();
        if matches!(
            self.state,
            State::CrashLoop { .. }
                | State::PullFailed { .. }
                | State::PullBackOff { .. }
                | State::CreateFailed { .. }
        ) {
            self.state = State::Waiting;
        }
    }

    /// The next timer deadline.
    pub(super) fn next_wake(&self) -> Option<Duration> {
        match &self.state {
            State::PullFailed { until, .. } | State::CrashLoop { until, .. } => Some(*until),
            State::PullBackOff { retry_at, .. } | State::CreateFailed { retry_at, .. } => {
                Some(*retry_at)
            }
            State::Running { probes, .. } => probes.next_wake(),
            State::Stopping { step, deadline, probes, .. } => {
                let step = match step {
                    StopStep::PreStop | StopStep::Held => *deadline,
                    StopStep::Signalled { kill_at } => *kill_at,
                    StopStep::Killed { again_at } => *again_at,
                };
                probes.iter().filter_map(Probes::next_wake).chain([step]).min()
            }
            State::Waiting
            | State::Inspecting
            | State::Pulling
            | State::Fetched
            | State::Starting { .. }
            | State::PostStart { .. }
            | State::Done => None,
        }
    }
}

/// The probe results shown in a container status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Readiness {
    pub(super) started: bool,
    pub(super) ready: bool,
}

/// Converts a past wall-clock time to monotonic time, assuming that the clock has not jumped since. The result is never
/// in the future.
pub(super) fn monotonic_of(wall: Timestamp, now: Now) -> Duration {
    let age = now.wall.duration_since(wall);
    let age = Duration::try_from(age).unwrap_or(Duration::ZERO);
    now.monotonic.saturating_sub(age)
}

/// Converts a past monotonic time to wall-clock time.
pub(super) fn wall_of(monotonic: Duration, now: Now) -> Timestamp {
    let age = now.monotonic.saturating_sub(monotonic);
    jiff::SignedDuration::try_from(age)
        .ok()
        .and_then(|age| now.wall.checked_sub(age).ok())
        .unwrap_or(now.wall)
}
