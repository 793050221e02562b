//! Pod lifecycle logic (the kubelet's decisions), as pure state machines without I/O or clocks.
//!
//! [`PodLifecycle::step`] takes an event and the time, and appends commands. [`NodePods`] holds one state machine per
//! pod and decides when each command may start. The agent (`podium-agent`) executes the commands and feeds back their
//! results; the simulator fakes them. Scheduling and workload controllers are separate.
//!
//! ```text
//!                                  ┌────── the shim died ──────┐
//!                                  v                           │
//! new ─> Setup(volumes ─> sandbox ─> network) ─> Active ───────┤
//!           │                                      │           v
//!           └───────────> Stopping <───────────────┘     Teardown, to rebuild
//!                            │
//!                            v
//!               Teardown(sandbox ─> network ─> volumes)
//!                │              │             │
//!             Finished       Halted       Deleting ─> Gone
//!        (object stays)  (node goes down)  (object is deleted)
//! ```
//!
//! # Invariants
//!
//! - A container never has two instances. The next one starts only after the previous exit is known and its own attempt
//!   number is on disk.
//! - A pod's goal only moves forward in this order: run, halt (for a node shutdown), finish, delete. A deleted pod
//!   terminates regardless of its runtime, because the sandbox is killed after the grace period.
//! - The reported phase never regresses.
//! - [`PodLifecycle::adopt`] rebuilds the state after a restart from the Pod object, the on-disk record and the
//!   sandbox. The outcome is the same whenever the restart happens.
//!
//! Follows the Kubernetes pod lifecycle, with the statuses, reasons and Event messages of kubelet 1.37. Sidecars
//! (KEP-753) start in init container order, always restart, and stop last, in reverse order.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod admission;
mod back_off;
mod conditions;
mod container;
mod disruption;
mod ephemeral;
mod events;
pub mod eviction;
mod image_pull;
mod interface;
mod node;
pub mod planted_bugs;
mod probe;
mod qos;
mod record;
mod resize;
pub mod resources;
mod restart_all;
mod setup;
mod start;
mod status;
mod stop;
mod teardown;

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::Now;
use podium_types::k8s::api::core::v1::{self as core, Pod, PodStatus};

pub use admission::{NodeAllocatable, Rejection, admit};
pub use ephemeral::{container_named, ephemeral_containers};
pub use interface::{
    Exit, Hook, ImageInfo, Instance, LifecycleEvent, PodCommand, PodEvent, ProbeKind, ProbeOutcome,
    PullFailure, StartStage,
};
pub use node::{CommandResult, Dispatch, NodeCommand, NodePods, RecoveredState};
pub use podium_types::qos::QosClass;
pub use qos::qos_class;
pub use record::{ContainerRecord, InstanceState, PodRecord, PodRecordV1, Sandbox, Termination};
pub use status::{Phase, container_id, is_recursively_read_only, merge_status};

use conditions::Transitions;
use container::{Container, State, monotonic_of};
use record::PodRecord as Record;
use resources::ContainerRole;
use setup::SetupStep;
use stop::Stop;
use teardown::TeardownStep;

/// The reason of a Ready condition that the leader set to False because the pod's node is down. The node may override
/// it when it returns.
pub const NODE_NOT_READY: &str = "NodeNotReady";
/// The reason of the Ready condition of a pod that was replaced after its node was lost. The node cannot override it.
pub const NODE_LOST: &str = "NodeLost";

/// Maximum time that a terminating pod waits for endpoint draining. Draining needs a few commits and every node's
/// acknowledgement, which typically takes a tenth of this time. An unresponsive node must not stall a rollout, and is
/// soon marked down.
pub const WITHDRAW_LIMIT: Duration = Duration::from_secs(2);

/// Node-level settings for the pod state machine.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The node's addresses, the primary first. They become `hostIPs` in the pod status.
    pub host_addresses: Vec<IpAddr>,
    /// Maximum time that the stop signal is delayed for endpoint draining. Zero sends the signal immediately.
    pub drain_timeout: Duration,
}

impl Settings {
    /// The production settings for a node with these addresses.
    #[must_use]
    pub fn production(host_addresses: Vec<IpAddr>) -> Self {
        Self { host_addresses, drain_timeout: WITHDRAW_LIMIT }
    }
}

/// Retry interval for a failed write of the pod's on-disk record.
const PERSIST_RETRY: Duration = Duration::from_secs(5);

/// The lifecycle of one pod on this node.
#[derive(Debug, Clone)]
pub struct PodLifecycle {
    pod: Arc<Pod>,
    settings: Settings,
    stage: Stage,
    intent: Intent,
    /// True if the Pod no longer exists in the API.
    removed: bool,
    /// A pod-level failure that overrides the phase derived from the containers.
    failure: Option<Rejection>,
    containers: Vec<Container>,
    addresses: Vec<IpAddr>,
    started_at: Timestamp,
    /// The time when `activeDeadlineSeconds` expires.
    deadline: Option<Duration>,
    node_limit: Option<Duration>,
    retries: back_off::BackOff,
    phase: Phase,
    transitions: Transitions,
    reported: Option<PodStatus>,
    resync: status::StatusResync,
    resize: resize::Resize,
    /// Whether the sandbox is running and attached to the pod network.
    sandbox_ready: bool,
    /// Whether the status in the API is final and must not be written again.
    is_status_final: bool,
    /// The time at which to retry a failed write of the pod's on-disk record.
    persist_at: Option<Duration>,
    /// The time at which containers with an outdated image are stopped.
    image_restart_at: Option<Duration>,
}

/// The pod's lifecycle stage.
#[derive(Debug, Clone)]
enum Stage {
    /// Setting up volumes, sandbox and network.
    Setup(SetupStep),
    /// Containers are running or about to start.
    Active,
    /// Containers are being stopped.
    Stopping(Stop),
    /// Tearing down. Holds the next step.
    Teardown(TeardownStep),
    /// The pod has succeeded or failed, and only its logs remain on the node.
    Finished,
    /// Stopped for node shutdown.
    Halted,
    /// Torn down and waiting for the object's deletion, which is retried at `again_at`.
    Deleting { again_at: Duration },
    /// Torn down and deleted.
    Gone,
}

/// The desired state of the pod. It only advances in variant order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Intent {
    /// Run the pod.
    Run,
    /// Stop the pod for a node shutdown, to run it again afterwards.
    Halt,
    /// Terminate the pod and keep its object.
    Finish,
    /// Terminate the pod and delete its object.
    Delete,
}

impl PodLifecycle {
    /// Creates the state machine for a new pod. `admission` is the result of [`admit`].
    #[must_use]
    pub fn new(
        pod: Arc<Pod>,
        settings: Settings,
        admission: Result<(), Rejection>,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) -> Self {
        let mut machine = Self::before_setup(pod, settings, now);
        machine.apply_admission(admission, out);
        machine.settle(now, out);
        machine
    }

    /// Restores the state machine after a process restart or reboot, from the pod's record and its sandbox (`None`
    /// after a reboot).
    #[must_use]
    pub fn adopt(
        pod: Arc<Pod>,
        settings: Settings,
        (record, sandbox): (Record, Option<Sandbox>),
        now: Now,
        out: &mut Vec<PodCommand>,
    ) -> Self {
        let mut machine = Self::before_setup(pod, settings, now);
        machine.take_over(record, sandbox, now, out);
        machine.settle(now, out);
        machine
    }

    /// Creates a state machine that tears down an orphaned pod, of which only the record exists.
    #[must_use]
    pub fn orphan(
        record: &Record,
        settings: Settings,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) -> Self {
        let mut machine = Self::before_setup(Arc::new(record.object()), settings, now);
        machine.stage = Stage::Teardown(TeardownStep::first());
        machine.intent = Intent::Delete;
        machine.removed = true;
        // There is no object to report a status to.
        machine.phase = Phase::Failed;
        machine.is_status_final = true;
        machine.settle(now, out);
        machine
    }

    /// Creates the state of a pod that has not started setup, with the phase and conditions of its current status.
    fn before_setup(pod: Arc<Pod>, settings: Settings, now: Now) -> Self {
        let spec = pod.spec.as_ref();
        let init = spec.and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default();
        let main = spec.map(|spec| spec.containers.as_slice()).unwrap_or_default();
        let containers = init
            .iter()
            .map(|spec| Container::new(spec, ContainerRole::of_init(spec)))
            .chain(main.iter().map(|spec| Container::new(spec, ContainerRole::Main)))
            .collect();
        let status = pod.status.as_ref();
        let started_at =
            status.and_then(|status| status.start_time.as_ref()).map_or(now.wall, |time| time.0);
        let mut machine = Self {
            phase: Phase::from_status(status),
            transitions: Transitions::from_status(status),
            reported: status.cloned(),
            resync: status::StatusResync::default(),
            resize: resize::Resize::default(),
            stage: Stage::Setup(SetupStep::first()),
            intent: Intent::Run,
            removed: false,
            failure: None,
            containers,
            addresses: Vec::new(),
            started_at,
            deadline: None,
            node_limit: None,
            retries: back_off::BackOff::new(back_off::SETUP),
            sandbox_ready: false,
            is_status_final: Phase::from_status(status).is_terminal(),
            persist_at: None,
            image_restart_at: None,
            pod,
            settings,
        };
        machine.sync_desired_state(now);
        machine
    }

    /// Handles one event and appends the resulting commands. Stale events are ignored.
    pub fn step(&mut self, now: Now, event: PodEvent, out: &mut Vec<PodCommand>) {
        match event {
            PodEvent::Desired(pod) => self.on_desired(pod, now, out),
            PodEvent::Removed => self.on_removed(now),
            PodEvent::ReferencesChanged => self.on_references_changed(now, out),
            PodEvent::Tick => {}
            PodEvent::NodeStopping { limit } => self.on_node_stopping(limit, now),
            PodEvent::Evicted(verdict) => self.on_evicted(verdict, now, out),
            PodEvent::ResizeAdmission(decision) => self.on_resize_admission(decision, out),
            PodEvent::Resized(result) => self.on_resized(result, now, out),
            PodEvent::PersistFailed => {
                self.persist_at = Some(now.monotonic.saturating_add(PERSIST_RETRY));
            }
            PodEvent::VolumesReady => self.on_setup_done(setup::SetupResult::Volumes),
            PodEvent::SandboxStarted => self.on_setup_done(setup::SetupResult::Sandbox),
            PodEvent::NetworkAttached { addresses } => {
                self.on_setup_done(setup::SetupResult::Network(addresses));
                self.persist(now, out);
            }
            PodEvent::NodeAddressesChanged { addresses } => {
                self.on_node_addresses_changed(addresses, now, out);
            }
            PodEvent::VolumesFailed { message } => {
                self.on_setup_failed(setup::SetupFailure::Volumes, &message, now, out);
            }
            PodEvent::DevicesFailed { reason, message } => {
                self.on_setup_failed(setup::SetupFailure::Devices(reason), &message, now, out);
            }
            PodEvent::VolumesNotAttached { message } => {
                self.on_setup_failed(setup::SetupFailure::Attachment, &message, now, out);
            }
            PodEvent::SandboxFailed { message } => {
                self.on_setup_failed(setup::SetupFailure::Sandbox, &message, now, out);
            }
            PodEvent::NetworkFailed { message } => {
                self.on_setup_failed(setup::SetupFailure::Network, &message, now, out);
            }
            PodEvent::SandboxLost => self.on_sandbox_lost(now, out),
            PodEvent::ImageInspected { container, found } => {
                self.on_inspected(&container, found, now, out);
            }
            PodEvent::ImagePulled { container, image, took } => {
                self.on_pulled(&container, image, took, out);
            }
            PodEvent::ImagePullFailed { container, failure, message } => {
                self.on_pull_failed(&container, failure, message, now, out);
            }
            PodEvent::InstanceCreated(instance) => self.on_created(&instance, out),
            PodEvent::InstanceStarted { instance, started_at } => {
                self.on_started(&instance, started_at, now, out);
            }
            PodEvent::StartFailed { instance, stage, message } => {
                self.on_start_failed(&instance, stage, message, now, out);
            }
            PodEvent::InstanceExited { instance, exit } => {
                self.on_exited(&instance, exit, now, out);
            }
            PodEvent::HookFinished { instance, hook, result } => {
                self.on_hook(&instance, hook, result, now, out);
            }
            PodEvent::ProbeFinished { instance, probe, outcome } => {
                self.on_probe(&instance, probe, &outcome, now, out);
            }
            PodEvent::EndpointWithdrawn => self.on_withdrawn(),
            PodEvent::SandboxStopped => {
                self.on_torn_down(teardown::TeardownResult::Sandbox, now, out);
            }
            PodEvent::NetworkDetached => {
                self.on_torn_down(teardown::TeardownResult::Network, now, out);
            }
            PodEvent::VolumesRemoved => {
                self.on_torn_down(teardown::TeardownResult::Volumes, now, out);
            }
            PodEvent::TeardownFailed { message } => self.on_teardown_failed(&message, now, out),
        }
        self.settle(now, out);
    }

    /// The monotonic time by which a [`PodEvent::Tick`] is due.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        let stage = match &self.stage {
            Stage::Setup(step) => step.next_wake(),
            Stage::Stopping(stop) => stop.next_wake(),
            Stage::Teardown(step) => step.next_wake(),
            Stage::Deleting { again_at } => Some(*again_at),
            Stage::Active | Stage::Finished | Stage::Halted | Stage::Gone => None,
        };
        let is_active = matches!(self.stage, Stage::Setup(_) | Stage::Active);
        let is_stopping = matches!(self.stage, Stage::Stopping(_));
        let has_timers = |container: &&Container| {
            is_active || (is_stopping && matches!(container.state, State::Stopping { .. }))
        };
        let containers =
            self.containers.iter().filter(has_timers).filter_map(Container::next_wake).min();
        let can_expire = (is_active || is_stopping) && self.intent < Intent::Finish;
        let deadline = if can_expire { self.deadline } else { None };
        let persist = if self.is_gone() { None } else { self.persist_at };
        [
            stage,
            containers,
            deadline,
            self.resync.due(),
            persist,
            self.resize_wake(),
            self.image_restart_at,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The latest Pod, with the resources that the node has allocated.
    #[must_use]
    pub fn pod(&self) -> &Arc<Pod> {
        &self.pod
    }

    /// Whether the pod is gone from both the node and the API, so that the state machine can be dropped.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(self.stage, Stage::Gone)
    }

    /// Whether the pod has stopped far enough that a node shutdown need not wait for it.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        match &self.stage {
            Stage::Finished | Stage::Halted | Stage::Deleting { .. } | Stage::Gone => true,
            Stage::Setup(_) | Stage::Active | Stage::Stopping(_) | Stage::Teardown(_) => false,
        }
    }

    /// Whether the pod counts against allocatable resources. As in the scheduler, a terminal pod does not, even before
    /// teardown.
    #[must_use]
    pub fn holds_resources(&self) -> bool {
        !self.is_at_rest() && (self.has_live_container() || !self.phase.is_terminal())
    }

    /// The running instance of a container, which exec and attach connect to.
    #[must_use]
    pub fn running_instance(&self, name: &str) -> Option<Instance> {
        self.containers.iter().find(|container| container.name == name)?.instance()
    }

    /// The attempt number of a container's latest instance, which identifies its log. `None` if it never had an
    /// instance.
    #[must_use]
    pub fn newest_attempt(&self, name: &str) -> Option<u32> {
        let container = self.containers.iter().find(|container| container.name == name)?;
        (container.attempt().is_some() || container.next_attempt > 0)
            .then_some(container.latest_attempt)
    }

    /// Advances the state machine until it needs another event, then reports any status change.
    fn settle(&mut self, now: Now, out: &mut Vec<PodCommand>) {
        self.fail_if_disrupted();
        self.check_deadline(now, out);
        if self.persist_at.is_some_and(|at| at <= now.monotonic) && !self.is_gone() {
            self.persist(now, out);
        }
        while self.advance(now, out) {}
        self.stop_redefined(now, out);
        self.resync_if_due(now);
        self.report(now, out);
    }

    /// Advances the current stage. Returns true if the stage changed, so that another call may make more progress.
    fn advance(&mut self, now: Now, out: &mut Vec<PodCommand>) -> bool {
        match &self.stage {
            Stage::Setup(_) => {
                self.tick_containers(now, out);
                self.begin_termination(now, out) || self.drive_setup(now, out)
            }
            Stage::Active => {
                self.tick_containers(now, out);
                let are_containers_exiting = self.drive_restart_of_all(now, out);
                if are_containers_exiting {
                    return false;
                }
                let may_start_containers = self.drive_resize(now, out);
                if may_start_containers {
                    self.drive_containers(now, out);
                }
                self.check_finished();
                self.begin_termination(now, out)
            }
            Stage::Stopping(_) => self.drive_stop(now, out),
            Stage::Teardown(_) => self.drive_teardown(now, out),
            Stage::Finished | Stage::Halted => self.begin_deletion_at_rest(now),
            Stage::Deleting { again_at } => {
                let due = *again_at <= now.monotonic;
                self.drive_deletion(due, now, out)
            }
            Stage::Gone => false,
        }
    }

    /// Takes over a new version of the Pod. A container whose image has changed loses its backoffs.
    fn on_desired(&mut self, pod: Arc<Pod>, now: Now, out: &mut Vec<PodCommand>) {
        let old = &self.pod.metadata;
        let is_metadata_changed =
            old.labels != pod.metadata.labels || old.annotations != pod.metadata.annotations;
        for container in &mut self.containers {
            let image = |pod| container_named(pod, &container.name).map(|spec| spec.image.clone());
            if image(&self.pod) != image(&pod) {
                container.reset_back_offs();
            }
        }
        self.set_pod(pod);
        if is_metadata_changed && setup::has_downward_api_volume(&self.pod) {
            self.refresh_volumes(out);
        }
        self.schedule_resync(now);
        self.sync_desired_state(now);
        self.shorten_stops(now);
    }

    fn on_references_changed(&mut self, now: Now, out: &mut Vec<PodCommand>) {
        self.refresh_volumes(out);
        self.retry_at_once(now.monotonic);
    }

    fn refresh_volumes(&self, out: &mut Vec<PodCommand>) {
        match self.stage {
            Stage::Setup(_) | Stage::Active | Stage::Stopping(_) => {
                out.push(PodCommand::RefreshVolumes);
            }
            // The volumes are gone or will be recreated.
            Stage::Teardown(_)
            | Stage::Finished
            | Stage::Halted
            | Stage::Deleting { .. }
            | Stage::Gone => {}
        }
    }

    fn on_removed(&mut self, now: Now) {
        self.removed = true;
        self.intent = Intent::Delete;
        self.shorten_stops(now);
    }

    fn on_node_stopping(&mut self, limit: Duration, now: Now) {
        self.node_limit = Some(limit);
        self.intent = self.intent.max(Intent::Halt);
        self.shorten_stops(now);
    }

    /// Updates the desired state from the Pod object.
    fn sync_desired_state(&mut self, now: Now) {
        self.add_ephemeral_containers();
        let bounds = back_off::Bounds::of_crashes(&self.pod);
        self.containers.iter_mut().for_each(|container| container.set_crash_bounds(bounds));
        if self.pod.metadata.deletion_timestamp.is_some() {
            self.intent = Intent::Delete;
        }
        let seconds = self.spec().and_then(|spec| spec.active_deadline_seconds);
        self.deadline = seconds.and_then(|seconds| u64::try_from(seconds).ok()).map(|seconds| {
            monotonic_of(self.started_at, now).saturating_add(Duration::from_secs(seconds))
        });
        if Phase::from_status(self.pod.status.as_ref()).is_terminal() {
            self.intent = self.intent.max(Intent::Finish);
        }
    }

    /// Fails the pod once its `activeDeadlineSeconds` has passed.
    fn check_deadline(&mut self, now: Now, out: &mut Vec<PodCommand>) {
        let past = self.deadline.is_some_and(|deadline| deadline <= now.monotonic);
        if past && self.intent < Intent::Finish && self.failure.is_none() {
            let message = "Pod was active on the node longer than the specified deadline";
            out.push(events::warning("DeadlineExceeded", message.to_owned()));
            self.failure = Some(Rejection {
                reason: "DeadlineExceeded".to_owned(),
                message: message.to_owned(),
            });
            self.intent = Intent::Finish;
        }
    }

    fn apply_admission(&mut self, admission: Result<(), Rejection>, out: &mut Vec<PodCommand>) {
        let Err(rejection) = admission else { return };
        if self.phase.is_terminal() {
            return;
        }
        out.push(events::warning_named(rejection.reason.clone(), rejection.message.clone()));
        let message = format!("Pod was rejected: {}", rejection.message);
        self.failure = Some(Rejection { reason: rejection.reason, message });
        self.intent = self.intent.max(Intent::Finish);
        self.stage = Stage::Finished;
    }

    fn spec(&self) -> Option<&core::PodSpec> {
        self.pod.spec.as_ref()
    }

    fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }

    /// The pod's name in messages: `name_namespace(uid)`.
    fn title(&self) -> String {
        let metadata = &self.pod.metadata;
        let name = metadata.name.as_deref().unwrap_or_default();
        let namespace = metadata.namespace.as_deref().unwrap_or_default();
        format!("{name}_{namespace}({})", self.uid())
    }

    fn restart_policy(&self) -> &str {
        self.spec().and_then(|spec| spec.restart_policy.as_deref()).unwrap_or("Always")
    }

    /// The spec of a container by its index in `containers`.
    fn container_spec(&self, index: usize) -> Option<Cow<'_, core::Container>> {
        container_named(&self.pod, &self.containers.get(index)?.name)
    }

    fn index_of(&self, name: &str) -> Option<usize> {
        self.containers.iter().position(|container| container.name == name)
    }

    /// The index of the container that currently has this instance, if any.
    fn index_of_instance(&self, instance: &Instance) -> Option<usize> {
        self.index_of(&instance.container).filter(|index| {
            self.containers.get(*index).and_then(Container::attempt) == Some(instance.attempt)
        })
    }

    fn record(&self, now: Now) -> PodRecord {
        PodRecord::V1(PodRecordV1 {
            uid: self.uid().to_owned(),
            namespace: self.pod.metadata.namespace.clone().unwrap_or_default(),
            name: self.pod.metadata.name.clone().unwrap_or_default(),
            started_at: Some(self.started_at),
            addresses: self.addresses.clone(),
            containers: self
                .containers
                .iter()
                .map(|container| (container.name.clone(), container.record(now)))
                .collect(),
        })
    }

    fn persist(&mut self, now: Now, out: &mut Vec<PodCommand>) {
        self.persist_at = None;
        out.push(PodCommand::Persist(Box::new(self.record(now))));
    }

    /// Whether new containers may start.
    fn may_start(&self) -> bool {
        self.intent == Intent::Run && matches!(self.stage, Stage::Active)
    }

    /// Whether every init container has succeeded and every sidecar has started.
    fn initialized(&self) -> bool {
        self.containers.iter().all(Container::is_initialized)
    }

    /// Finishes the pod when no container is left to run.
    fn check_finished(&mut self) {
        let init_failed = self
            .containers
            .iter()
            .any(|container| container.role == ContainerRole::Init && container.failed());
        let mut main =
            self.containers.iter().filter(|container| container.role == ContainerRole::Main);
        if init_failed || main.all(|container| matches!(container.state, State::Done)) {
            self.intent = self.intent.max(Intent::Finish);
        }
    }
}
