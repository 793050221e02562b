//! The pod state machine over a runtime whose commands succeed at once and whose containers ignore SIGTERM.

use std::sync::Arc;
use std::time::Duration;

use podium_pod_lifecycle::{
    Exit, ImageInfo, Instance, NodeAllocatable, PodCommand, PodEvent, PodLifecycle, PodRecord,
    ProbeOutcome, Settings,
};
use podium_types::k8s::api::core::v1::{Pod, PodStatus};
use podium_types::{Now, from_value};
use serde_json::{Value, json};

use super::cluster::time_at;

/// One pod on a node.
pub(super) struct RunningPod {
    machine: PodLifecycle,
    probes: ProbeOutcome,
    record: Option<Box<PodRecord>>,
    /// The status that is yet to be written.
    pub(super) status: Option<Box<PodStatus>>,
}

fn typed(pod: &Value) -> Arc<Pod> {
    Arc::new(from_value(pod).expect("the node can read a pod that the API accepted"))
}

fn settings() -> Settings {
    Settings::production(vec![[192, 0, 2, 1].into()])
}

impl RunningPod {
    pub(super) fn start(pod: &Value, now: Now) -> Self {
        let mut commands = Vec::new();
        let machine = PodLifecycle::new(typed(pod), settings(), Ok(()), now, &mut commands);
        let mut pod = Self { machine, probes: ProbeOutcome::Success, record: None, status: None };
        pod.run(commands, now);
        pod
    }

    pub(super) fn step(&mut self, event: PodEvent, now: Now) {
        let mut commands = Vec::new();
        self.machine.step(now, event, &mut commands);
        self.run(commands, now);
    }

    /// Lets the container `main` exit, if it runs.
    pub(super) fn exit(&mut self, code: i32, now: Now) {
        if let Some(instance) = self.machine.running_instance("main") {
            self.step(exited(instance, code, now), now);
        }
    }

    fn run(&mut self, mut commands: Vec<PodCommand>, now: Now) {
        for _ in 0..100 {
            for command in std::mem::take(&mut commands) {
                if let Some(event) = self.answer(command, now) {
                    self.machine.step(now, event, &mut commands);
                }
            }
        }
        assert!(commands.is_empty(), "the pod state machine loops: {commands:?}");
    }

    fn answer(&mut self, command: PodCommand, now: Now) -> Option<PodEvent> {
        Some(match command {
            PodCommand::PrepareVolumes => PodEvent::VolumesReady,
            PodCommand::StartSandbox => PodEvent::SandboxStarted,
            PodCommand::AttachNetwork => {
                PodEvent::NetworkAttached { addresses: vec![[10, 244, 0, 2].into()] }
            }
            PodCommand::InspectImage { container, image } => {
                let (name, id) = (image.clone(), image.clone());
                let found = Some(ImageInfo { requested: image, name, id, size_bytes: u64::MAX });
                PodEvent::ImageInspected { container, found }
            }
            PodCommand::RunInstance(instance) => {
                PodEvent::InstanceStarted { instance, started_at: now.wall }
            }
            PodCommand::Resize(_) => PodEvent::Resized(Ok(())),
            PodCommand::RunHook { instance, hook } => {
                PodEvent::HookFinished { instance, hook, result: Ok(()) }
            }
            PodCommand::RunProbe { instance, probe } => {
                PodEvent::ProbeFinished { instance, probe, outcome: self.probes.clone() }
            }
            PodCommand::StopInstance { instance, force: true } => exited(instance, 137, now),
            PodCommand::WithdrawEndpoint => PodEvent::EndpointWithdrawn,
            PodCommand::StopSandbox => PodEvent::SandboxStopped,
            PodCommand::DetachNetwork => PodEvent::NetworkDetached,
            PodCommand::RemoveVolumes => PodEvent::VolumesRemoved,
            PodCommand::DeleteObject => PodEvent::Removed,
            PodCommand::ReportStatus(status) => {
                self.status = Some(status);
                return None;
            }
            PodCommand::Persist(record) => {
                self.record = Some(record);
                return None;
            }
            _ => return None,
        })
    }

    /// Fires the next timers, however far away they are, up to the year 3000.
    fn fire_timers(&mut self, now: &mut Now) {
        for _ in 0..4 {
            let Some(due) = self.machine.next_wake() else { return };
            *now = time_at(due.clamp(now.monotonic, Duration::from_secs(30_000_000_000)));
            self.step(PodEvent::Tick, *now);
        }
    }
}

fn exited(instance: Instance, code: i32, now: Now) -> PodEvent {
    let (started_at, finished_at) = (Some(now.wall), now.wall);
    let exit = Exit { code, oom_killed: false, started_at, finished_at, message: None };
    PodEvent::InstanceExited { instance, exit }
}

/// Runs a pod through admission, a crash, failing probes, adoption after a reboot, and deletion.
pub(super) fn run_whole_life(object: &Value, mut now: Now) {
    let spec = typed(object);
    let mut room = NodeAllocatable::default();
    room.used.add(&spec);
    room.used.add(&spec);
    // A node without capacity may reject the pod; it is started regardless.
    let _ = podium_pod_lifecycle::admit(&spec, &room);

    let mut pod = RunningPod::start(object, now);
    pod.fire_timers(&mut now);
    pod.exit(1, now);
    pod.probes = ProbeOutcome::Failure("down".to_owned());
    pod.fire_timers(&mut now);
    if let Some(record) = pod.record.take() {
        let mut commands = Vec::new();
        pod.machine = PodLifecycle::adopt(spec, settings(), (*record, None), now, &mut commands);
        pod.run(commands, now);
    }

    let mut deleted = object.clone();
    if deleted["metadata"]["deletionTimestamp"].is_null() {
        deleted["metadata"]["deletionTimestamp"] = json!(now.time());
        deleted["metadata"]["deletionGracePeriodSeconds"] =
            object["spec"]["terminationGracePeriodSeconds"].clone();
    }
    pod.step(PodEvent::Desired(typed(&deleted)), now);
    pod.fire_timers(&mut now);
    pod.step(PodEvent::Removed, now);
    pod.fire_timers(&mut now);
}
