//! Fake node in virtual time. Executes a pod state machine's commands and checks its invariants.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_pod_lifecycle::{
    Exit, ImageInfo, Instance, InstanceState, LifecycleEvent, Phase, PodCommand, PodEvent,
    PodLifecycle, PodRecord, ProbeOutcome, PullFailure, Rejection, Sandbox, Settings, StartStage,
    merge_status,
};
use podium_types::Now;
use podium_types::k8s::api::core::v1::{ContainerStatus, Pod, PodStatus};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

/// The scripted behaviour of one instance.
#[derive(Debug, Clone)]
pub(crate) struct Behaviour {
    /// The instance exits after this time with this code.
    pub(crate) exits: Option<(Duration, i32)>,
    /// The delay from the stop signal to the exit. `None` ignores the signal.
    pub(crate) stops_after: Option<Duration>,
    /// The stage at which the start fails.
    pub(crate) refused: Option<StartStage>,
    /// True if the exit is an OOM kill.
    pub(crate) oom: bool,
}

impl Default for Behaviour {
    fn default() -> Self {
        Self {
            exits: None,
            stops_after: Some(Duration::from_millis(100)),
            refused: None,
            oom: false,
        }
    }
}

impl Behaviour {
    pub(crate) fn exit(after_seconds: u64, code: i32) -> Self {
        Self { exits: Some((Duration::from_secs(after_seconds), code)), ..Self::default() }
    }
}

/// The scripted behaviour of the pod's environment.
#[derive(Default)]
pub(crate) struct Script {
    /// Each container's behaviours by attempt. The last one repeats.
    pub(crate) containers: BTreeMap<String, Vec<Behaviour>>,
    /// Pull results in order. The last one repeats. If empty, all pulls succeed.
    pub(crate) pulls: VecDeque<Result<(), String>>,
    /// Volume setup errors in order, after which setup succeeds.
    pub(crate) volumes: VecDeque<String>,
    /// A fixed probe result per container. The default is success.
    pub(crate) probes: BTreeMap<String, ProbeOutcome>,
    /// Whether lifecycle hooks fail.
    pub(crate) hooks_fail: bool,
    pub(crate) hook_takes: Duration,
    /// The duration of endpoint draining.
    pub(crate) withdrawal_takes: Duration,
    /// Images that are on the node.
    pub(crate) present: BTreeSet<String>,
    /// Scripted resize failures: rejection by the node, and an error from the kernel.
    pub(crate) resize_rejection: Option<Rejection>,
    pub(crate) resize_fails: Option<String>,
    /// How long each command takes to execute.
    pub(crate) effect_takes: Duration,
}

struct LiveInstance {
    exits_at: Option<(Duration, i32)>,
    started_at: Timestamp,
}

/// A fake node with one pod.
pub(crate) struct Node {
    pub(crate) script: Script,
    pub(crate) pod: Arc<Pod>,
    pub(crate) machine: Option<PodLifecycle>,
    now: Duration,
    record: Option<PodRecord>,
    pending: Vec<(Duration, u64, PodEvent)>,
    order: u64,
    stalled: u32,
    shim: bool,
    live: BTreeMap<Instance, LiveInstance>,
    created: BTreeSet<Instance>,
    known: BTreeMap<Instance, InstanceState>,
    started: BTreeSet<Instance>,
    pub(crate) volumes: bool,
    network: bool,
    pub(crate) occurrences: Vec<LifecycleEvent>,
    pub(crate) statuses: Vec<PodStatus>,
    pub(crate) signals: Vec<(Duration, Instance, bool)>,
    pub(crate) start_times: BTreeMap<Instance, Duration>,
    pub(crate) deletions: u32,
    pub(crate) forgotten: bool,
}

const EPOCH_SECONDS: i64 = 1_795_000_000;

impl Node {
    pub(crate) fn new(pod: Value, script: Script) -> Self {
        let mut pod = pod;
        let metadata = json!({"name": "p", "namespace": "ns", "uid": "u", "generation": 1});
        pod["metadata"] = metadata;
        let pod = Arc::new(serde_json::from_value(pod).expect("a pod"));
        Self {
            script,
            pod,
            machine: None,
            now: Duration::from_secs(1000),
            record: None,
            pending: Vec::new(),
            order: 0,
            stalled: 0,
            shim: false,
            live: BTreeMap::new(),
            created: BTreeSet::new(),
            known: BTreeMap::new(),
            started: BTreeSet::new(),
            volumes: false,
            network: false,
            occurrences: Vec::new(),
            statuses: Vec::new(),
            signals: Vec::new(),
            start_times: BTreeMap::new(),
            deletions: 0,
            forgotten: false,
        }
    }

    pub(crate) fn clock(&self) -> Now {
        let seconds = EPOCH_SECONDS + i64::try_from(self.now.as_secs()).expect("a time");
        let nanos = i32::try_from(self.now.subsec_nanos()).expect("nanoseconds");
        Now { monotonic: self.now, wall: Timestamp::new(seconds, nanos).expect("a time") }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.now - Duration::from_secs(1000)
    }

    fn settings() -> Settings {
        let host = "10.0.2.15".parse().expect("an address");
        Settings::production(vec![host])
    }

    /// Binds the pod to the node.
    pub(crate) fn bind(&mut self, admission: Result<(), Rejection>) {
        let mut out = Vec::new();
        let machine = PodLifecycle::new(
            Arc::clone(&self.pod),
            Self::settings(),
            admission,
            self.clock(),
            &mut out,
        );
        self.machine = Some(machine);
        self.execute(out);
    }

    /// Restarts the node process. In-flight commands are lost, and containers keep running.
    pub(crate) fn restart_agent(&mut self) {
        self.restart(true);
    }

    /// Simulates a power loss and reboot, after which all processes and mounts are gone.
    pub(crate) fn reboot(&mut self) {
        self.shim = false;
        self.live.clear();
        self.known.clear();
        self.network = false;
        self.restart(false);
    }

    fn restart(&mut self, same_boot: bool) {
        self.pending.clear();
        let mut out = Vec::new();
        self.machine = Some(match self.record.clone() {
            Some(record) => {
                let instances = self.known.clone();
                let sandbox = same_boot.then_some(Sandbox { alive: self.shim, instances });
                let pod = Arc::clone(&self.pod);
                PodLifecycle::adopt(
                    pod,
                    Self::settings(),
                    (record, sandbox),
                    self.clock(),
                    &mut out,
                )
            }
            None => PodLifecycle::new(
                Arc::clone(&self.pod),
                Self::settings(),
                Ok(()),
                self.clock(),
                &mut out,
            ),
        });
        self.execute(out);
    }

    /// Kills the shim and all of the pod's processes.
    pub(crate) fn kill_shim(&mut self) {
        if self.shim {
            self.shim = false;
            self.live.clear();
            self.known.retain(|_, state| matches!(state, InstanceState::Exited(_)));
            self.network = false;
            // Commands to a dead shim fail.
            self.pending.retain(|(_, _, event)| {
                !matches!(event, PodEvent::InstanceCreated(_) | PodEvent::InstanceStarted { .. })
            });
            self.feed(PodEvent::SandboxLost);
        }
    }

    /// Kills the node process and then the shim, and restarts the node process.
    pub(crate) fn kill_both(&mut self) {
        self.machine = None;
        if self.shim {
            self.shim = false;
            self.live.clear();
            self.known.retain(|_, state| matches!(state, InstanceState::Exited(_)));
            self.network = false;
        }
        self.restart(true);
    }

    /// Kills a container's init process.
    pub(crate) fn kill_container(&mut self, container: &str) {
        if let Some(instance) =
            self.live.keys().find(|instance| instance.container == container).cloned()
        {
            self.end(&instance, 137, false);
        }
    }

    pub(crate) fn delete(&mut self, grace_seconds: i64) {
        let mut pod = (*self.pod).clone();
        pod.metadata.deletion_timestamp = Some(Time(self.clock().wall));
        pod.metadata.deletion_grace_period_seconds = Some(grace_seconds);
        self.update(pod);
    }

    /// Edits the Pod object.
    pub(crate) fn edit(&mut self, edit: impl FnOnce(&mut Value)) {
        let mut pod = json!(*self.pod);
        edit(&mut pod);
        pod["metadata"]["generation"] = json!(self.pod.metadata.generation.map(|it| it + 1));
        self.update(serde_json::from_value(pod).expect("a pod"));
    }

    /// Returns the pod's conditions in the API, other than those that every pod has, each as `type reason`.
    pub(crate) fn extra_conditions(&self) -> Vec<String> {
        let all = self.pod.status.iter().flat_map(|it| it.conditions.iter().flatten()).skip(4);
        all.map(|it| format!("{} {}", it.type_, it.reason.as_deref().unwrap_or("-"))).collect()
    }

    pub(crate) fn update(&mut self, pod: Pod) {
        self.pod = Arc::new(pod);
        self.feed(PodEvent::Desired(Arc::clone(&self.pod)));
    }

    /// Delivers an event to the state machine and executes its commands.
    pub(crate) fn feed(&mut self, event: PodEvent) {
        let mut out = Vec::new();
        let now = self.clock();
        if let Some(machine) = &mut self.machine {
            machine.step(now, event, &mut out);
        }
        self.execute(out);
    }

    /// Advances virtual time by this duration, processing everything that becomes due.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.advance(end) {}
        self.now = end;
    }

    /// Advances virtual time until the condition holds. Panics after an hour.
    pub(crate) fn run_until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        let end = self.now + Duration::from_secs(3600);
        while !condition(self) {
            assert!(self.advance(end), "{what}: never; last status {:#?}", self.statuses.last());
        }
    }

    /// Processes the next due item. Returns false if nothing is due before `end`.
    pub(crate) fn advance(&mut self, end: Duration) -> bool {
        let pending = self.pending.iter().map(|(at, order, _)| (*at, *order)).min();
        let exit = self
            .live
            .iter()
            .filter_map(|(instance, live)| Some((live.exits_at?, instance.clone())))
            .min_by_key(|((at, _), _)| *at);
        let wake = self.machine.as_ref().and_then(PodLifecycle::next_wake);
        let next = [pending.map(|(at, _)| at), exit.as_ref().map(|((at, _), _)| *at), wake]
            .into_iter()
            .flatten()
            .min();
        let Some(next) = next.filter(|next| *next <= end) else { return false };
        self.stalled = if next > self.now { 0 } else { self.stalled + 1 };
        assert!(self.stalled < 1000, "time stands still at {next:?}: {:#?}", self.machine);
        self.now = self.now.max(next);
        if let Some((at, order)) = pending.filter(|(at, _)| *at <= self.now)
            && exit.as_ref().is_none_or(|((exits_at, _), _)| at <= *exits_at)
        {
            let index =
                self.pending.iter().position(|(_, known, _)| *known == order).expect("it is there");
            let (_, _, event) = self.pending.remove(index);
            self.deliver(event);
        } else if let Some(((_, code), instance)) = exit.filter(|((at, _), _)| *at <= self.now) {
            let oom = self.behaviour(&instance).oom;
            self.end(&instance, code, oom);
        } else {
            self.feed(PodEvent::Tick);
        }
        true
    }

    /// Delivers a command's result, and only then applies its effect, so that an agent restart before delivery sees the
    /// old state.
    fn deliver(&mut self, event: PodEvent) {
        match &event {
            PodEvent::VolumesReady => self.volumes = true,
            PodEvent::SandboxStarted => self.shim = true,
            PodEvent::NetworkAttached { .. } => self.network = true,
            PodEvent::NetworkDetached => self.network = false,
            PodEvent::VolumesRemoved => self.volumes = false,
            PodEvent::SandboxStopped => {
                let alive: Vec<_> = self.live.keys().cloned().collect();
                for instance in alive {
                    self.end(&instance, 137, false);
                }
                self.shim = false;
                self.known.clear();
            }
            PodEvent::InstanceCreated(instance) => {
                assert!(
                    self.shim && self.volumes && self.network,
                    "{instance} was created without its sandbox"
                );
                let others = self.known.iter().filter(|(other, state)| {
                    other.container == instance.container
                        && !matches!(state, InstanceState::Exited(_))
                });
                assert_eq!(others.count(), 0, "{instance} is a second instance");
                assert!(self.created.insert(instance.clone()), "{instance} was created twice");
                self.known.insert(instance.clone(), InstanceState::Created);
            }
            PodEvent::InstanceStarted { instance, started_at } => {
                if !self.started.insert(instance.clone()) {
                    // An adopted state machine requested an instance that is already running.
                    return self.feed(event);
                }
                self.known
                    .insert(instance.clone(), InstanceState::Running { started_at: *started_at });
                let exits_at =
                    self.behaviour(instance).exits.map(|(after, code)| (self.now + after, code));
                self.live
                    .insert(instance.clone(), LiveInstance { exits_at, started_at: *started_at });
                self.start_times.insert(instance.clone(), self.elapsed());
            }
            _ => {}
        }
        self.feed(event);
    }

    fn end(&mut self, instance: &Instance, code: i32, oom_killed: bool) {
        let Some(live) = self.live.remove(instance) else { return };
        let finished_at = self.clock().wall;
        let exit = Exit {
            code,
            oom_killed,
            started_at: Some(live.started_at),
            finished_at,
            message: None,
        };
        self.known.insert(instance.clone(), InstanceState::Exited(exit.clone()));
        self.feed(PodEvent::InstanceExited { instance: instance.clone(), exit });
    }

    fn behaviour(&self, instance: &Instance) -> Behaviour {
        let list = self.script.containers.get(&instance.container);
        let index = usize::try_from(instance.attempt).expect("an index");
        list.and_then(|list| list.get(index).or(list.last())).cloned().unwrap_or_default()
    }

    fn later(&mut self, event: PodEvent) {
        self.after(self.script.effect_takes, event);
    }

    fn after(&mut self, delay: Duration, event: PodEvent) {
        self.order += 1;
        self.pending.push((self.now + delay, self.order, event));
    }

    fn execute(&mut self, commands: Vec<PodCommand>) {
        for command in commands {
            self.perform(command);
        }
        let (now, mut out) = (self.clock(), Vec::new());
        if let Some(machine) = self.machine.as_mut().filter(|it| it.requested_resize().is_some()) {
            let word = self.script.resize_rejection.clone().map_or(Ok(()), Err);
            machine.step(now, PodEvent::ResizeAdmission(word), &mut out);
        }
        out.into_iter().for_each(|command| self.perform(command));
    }

    fn perform(&mut self, command: PodCommand) {
        match command {
            PodCommand::Persist(record) => self.record = Some(*record),
            PodCommand::PrepareVolumes => match self.script.volumes.pop_front() {
                Some(message) => self.later(PodEvent::VolumesFailed { message }),
                None => self.later(PodEvent::VolumesReady),
            },
            PodCommand::RefreshVolumes => {}
            PodCommand::StartSandbox => self.later(PodEvent::SandboxStarted),
            PodCommand::AttachNetwork => {
                let addresses = vec!["10.244.0.7".parse().expect("an address")];
                self.later(PodEvent::NetworkAttached { addresses });
            }
            PodCommand::InspectImage { container, image } => {
                let found = self.script.present.contains(&image).then(|| facts(&image));
                self.later(PodEvent::ImageInspected { container, found });
            }
            PodCommand::PullImage { container, image } => {
                let answer = match self.script.pulls.len() {
                    0 => Ok(()),
                    1 => self.script.pulls.front().cloned().expect("an answer"),
                    _ => self.script.pulls.pop_front().expect("an answer"),
                };
                let event = match answer {
                    Ok(()) => {
                        self.script.present.insert(image.clone());
                        PodEvent::ImagePulled {
                            container,
                            image: facts(&image),
                            took: Duration::from_millis(1200),
                        }
                    }
                    Err(message) => PodEvent::ImagePullFailed {
                        container,
                        failure: PullFailure::Failed,
                        message,
                    },
                };
                self.later(event);
            }
            PodCommand::RunInstance(instance) => self.run_instance(instance),
            PodCommand::Resize(_) => {
                self.later(PodEvent::Resized(self.script.resize_fails.clone().map_or(Ok(()), Err)));
            }
            PodCommand::RunHook { instance, hook } => {
                let result = if self.script.hooks_fail { Err("exit 1".to_owned()) } else { Ok(()) };
                self.after(
                    self.script.hook_takes,
                    PodEvent::HookFinished { instance, hook, result },
                );
            }
            PodCommand::RunProbe { instance, probe } => {
                let outcome = self
                    .script
                    .probes
                    .get(&instance.container)
                    .cloned()
                    .unwrap_or(ProbeOutcome::Success);
                self.later(PodEvent::ProbeFinished { instance, probe, outcome });
            }
            PodCommand::StopInstance { instance, force } => {
                self.signals.push((self.elapsed(), instance.clone(), force));
                let after = if force {
                    Some(Duration::from_millis(10))
                } else {
                    self.behaviour(&instance).stops_after
                };
                let at = after.map(|after| (self.now + after, if force { 137 } else { 0 }));
                if let Some(live) = self.live.get_mut(&instance) {
                    live.exits_at = [live.exits_at, at].into_iter().flatten().min();
                }
            }
            PodCommand::RemoveInstance(instance) => {
                let state = self.known.remove(&instance);
                let over = !matches!(state, Some(InstanceState::Running { .. }));
                assert!(over, "{instance} was removed while it lived");
            }
            PodCommand::WithdrawEndpoint => {
                self.after(self.script.withdrawal_takes, PodEvent::EndpointWithdrawn);
            }
            PodCommand::StopSandbox => self.later(PodEvent::SandboxStopped),
            PodCommand::DetachNetwork => self.later(PodEvent::NetworkDetached),
            PodCommand::RemoveVolumes => self.later(PodEvent::VolumesRemoved),
            PodCommand::ReportStatus(status) => self.report(*status),
            PodCommand::Record(occurrence) => self.occurrences.push(occurrence),
            PodCommand::DeleteObject => {
                self.deletions += 1;
                assert!(self.live.is_empty(), "the object was deleted while a container ran");
                assert!(
                    !self.shim && !self.network && !self.volumes,
                    "the object was deleted before all was taken down"
                );
                self.later(PodEvent::Removed);
            }
            PodCommand::Forget => {
                self.record = None;
                self.forgotten = true;
            }
        }
    }

    fn run_instance(&mut self, instance: Instance) {
        let running =
            self.record.clone().expect("a record before the first instance").into_latest();
        let recorded = running.containers.get(&instance.container).and_then(|known| known.running);
        assert_eq!(recorded, Some(instance.attempt), "{instance} is not on record before it runs");
        let started_at = self.clock().wall;
        match self.known.get(&instance).cloned() {
            Some(InstanceState::Exited(exit)) => {
                self.later(PodEvent::InstanceExited { instance, exit });
                return;
            }
            Some(InstanceState::Running { started_at }) => {
                self.later(PodEvent::InstanceStarted { instance, started_at });
                return;
            }
            Some(InstanceState::Created) => {}
            None => match self.behaviour(&instance).refused {
                Some(stage @ (StartStage::Config | StartStage::Create)) => {
                    self.later(PodEvent::StartFailed {
                        instance,
                        stage,
                        message: "refused".to_owned(),
                    });
                    return;
                }
                Some(StartStage::Start) | None => {
                    self.later(PodEvent::InstanceCreated(instance.clone()));
                }
            },
        }
        if self.behaviour(&instance).refused == Some(StartStage::Start) {
            let message = "exec: \"x\": not found".to_owned();
            self.later(PodEvent::StartFailed { instance, stage: StartStage::Start, message });
        } else {
            self.later(PodEvent::InstanceStarted { instance, started_at });
        }
    }

    fn report(&mut self, status: PodStatus) {
        if let Some(before) = self.statuses.last() {
            assert!(
                Phase::from_status(Some(&status)) >= Phase::from_status(Some(before)),
                "the phase went back from {:?} to {:?}",
                before.phase,
                status.phase
            );
            for (old, new) in containers(before).iter().zip(containers(&status)) {
                assert!(
                    new.restart_count >= old.restart_count,
                    "a restart was forgotten: {old:?} {new:?}"
                );
            }
        }
        let mut pod = (*self.pod).clone();
        pod.status = Some(merge_status(&pod.status.clone().unwrap_or_default(), &status));
        self.pod = Arc::new(pod);
        self.statuses.push(status);
    }

    pub(crate) fn status(&self) -> &PodStatus {
        self.statuses.last().expect("a status")
    }

    pub(crate) fn phase(&self) -> Phase {
        Phase::from_status(self.statuses.last())
    }

    pub(crate) fn container(&self, name: &str) -> ContainerStatus {
        containers(self.status())
            .into_iter()
            .find(|status| status.name == name)
            .expect("the container")
    }

    pub(crate) fn waiting_reason(&self, name: &str) -> Option<String> {
        self.statuses.last()?;
        self.container(name).state?.waiting?.reason
    }

    pub(crate) fn is_running(&self, name: &str) -> bool {
        !self.statuses.is_empty()
            && self.container(name).state.is_some_and(|state| state.running.is_some())
    }

    pub(crate) fn live_count(&self) -> usize {
        self.live.len()
    }

    pub(crate) fn condition(&self, type_: &str) -> (String, Option<String>) {
        let conditions = self.status().conditions.iter().flatten();
        let found = conditions
            .into_iter()
            .find(|condition| condition.type_ == type_)
            .expect("the condition");
        (found.status.clone(), found.reason.clone())
    }

    /// The recorded Events, as `kubectl describe` lists them.
    pub(crate) fn event_lines(&self) -> Vec<String> {
        let line = |occurrence: &LifecycleEvent| {
            format!("{:?} {}: {}", occurrence.severity, occurrence.reason, occurrence.message)
        };
        self.occurrences.iter().map(line).collect()
    }
}

pub(crate) fn containers(status: &PodStatus) -> Vec<ContainerStatus> {
    let init = status.init_container_statuses.iter().flatten();
    let added = status.ephemeral_container_statuses.iter().flatten();
    init.chain(status.container_statuses.iter().flatten()).chain(added).cloned().collect()
}

fn facts(image: &str) -> ImageInfo {
    ImageInfo {
        requested: image.to_owned(),
        name: format!("docker.io/library/{image}"),
        id: format!("docker.io/library/{image}@sha256:00"),
        size_bytes: 4096,
    }
}

/// A pod with these containers and init containers by name, and a restart policy.
pub(crate) fn pod(init: &[&str], main: &[&str], policy: &str) -> Value {
    let list = |names: &[&str]| -> Vec<Value> {
        names.iter().map(|name| json!({"name": name, "image": "img:1"})).collect()
    };
    json!({"spec": {"initContainers": list(init), "containers": list(main), "restartPolicy": policy,
        "terminationGracePeriodSeconds": 30}})
}
