//! Asynchronous pod commands of the simulated agent. Each runs as a task that changes the host and reports its result.

use std::sync::Arc;

use futures::channel::mpsc::UnboundedSender;
use podium_pod_lifecycle::{
    CommandResult, ImageInfo, Instance, InstanceState, PodCommand, PodEvent, ProbeOutcome,
    PullFailure, StartStage,
};
use podium_types::k8s::api::core::v1::Pod;

use super::drawn;
use super::host::Host;
use crate::executor;
use crate::runtime::{Sleep, spawn};

/// Starts a command. Its result goes to `answers` unless the node loses power.
pub(super) fn start(
    host: &Host,
    answers: &UnboundedSender<(String, CommandResult)>,
    pod: Arc<Pod>,
    command: PodCommand,
) {
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let effect = Effect { host: host.clone(), uid, pod, answers: answers.clone() };
    drop(spawn(async move {
        let dispatch = command.dispatch();
        effect.run(command).await;
        effect.tell(CommandResult::Done(dispatch));
    }));
}

#[derive(Clone)]
struct Effect {
    host: Host,
    uid: String,
    pod: Arc<Pod>,
    answers: UnboundedSender<(String, CommandResult)>,
}

impl Effect {
    fn tell(&self, answer: CommandResult) {
        drop(self.answers.unbounded_send((self.uid.clone(), answer)));
    }

    fn answer(&self, event: PodEvent) {
        self.tell(CommandResult::Event(event));
    }

    async fn run(&self, command: PodCommand) {
        match command {
            PodCommand::Persist(record) => {
                Sleep::after(drawn(1, 10)).await;
                self.host.persist(*record);
            }
            PodCommand::PrepareVolumes => self.after(5, 40, PodEvent::VolumesReady).await,
            PodCommand::StartSandbox => {
                Sleep::after(drawn(20, 150)).await;
                if self.host.fails_one_in(40) {
                    return self.answer(PodEvent::SandboxFailed {
                        message: "no memory for the shim".into(),
                    });
                }
                self.host.start_sandbox(&self.uid);
                self.answer(PodEvent::SandboxStarted);
            }
            PodCommand::AttachNetwork => {
                Sleep::after(drawn(5, 50)).await;
                let addresses = vec![self.host.attach(&self.uid)];
                self.answer(PodEvent::NetworkAttached { addresses });
            }
            PodCommand::InspectImage { container, image } => {
                let found = self.host.has_image(&image).then(|| facts(&image));
                self.after(1, 5, PodEvent::ImageInspected { container, found }).await;
            }
            PodCommand::PullImage { container, image } => self.pull(container, image).await,
            PodCommand::RunInstance(instance) => self.run_instance(instance).await,
            PodCommand::Resize(_) => self.after(1, 20, PodEvent::Resized(Ok(()))).await,
            PodCommand::RunHook { instance, hook } => {
                self.after(5, 500, PodEvent::HookFinished { instance, hook, result: Ok(()) }).await;
            }
            PodCommand::RunProbe { instance, probe } => {
                let bad = self.host.fails_one_in(50);
                let outcome = if bad {
                    ProbeOutcome::Failure("refused".into())
                } else {
                    ProbeOutcome::Success
                };
                self.after(1, 20, PodEvent::ProbeFinished { instance, probe, outcome }).await;
            }
            PodCommand::StopInstance { instance, force } => {
                self.stop_instance(instance, force).await;
            }
            PodCommand::WithdrawEndpoint => {
                self.host.withdrawn(&self.pod).await;
                self.answer(PodEvent::EndpointWithdrawn);
            }
            PodCommand::StopSandbox => {
                Sleep::after(drawn(5, 100)).await;
                self.host.stop_sandbox(&self.uid);
                self.answer(PodEvent::SandboxStopped);
            }
            PodCommand::DetachNetwork => {
                Sleep::after(drawn(1, 20)).await;
                self.host.detach(&self.uid);
                self.answer(PodEvent::NetworkDetached);
            }
            PodCommand::RemoveVolumes => self.after(1, 20, PodEvent::VolumesRemoved).await,
            PodCommand::RemoveInstance(instance) => {
                Sleep::after(drawn(1, 20)).await;
                self.host.remove_instance(&self.uid, &instance);
            }
            PodCommand::Forget => {
                Sleep::after(drawn(1, 20)).await;
                self.host.forget(&self.uid);
            }
            PodCommand::RefreshVolumes => Sleep::after(drawn(1, 20)).await,
            // These commands are forwarded and do not block the pod.
            PodCommand::ReportStatus(_) | PodCommand::Record(_) | PodCommand::DeleteObject => {}
        }
    }

    async fn after(&self, low_ms: u64, high_ms: u64, event: PodEvent) {
        Sleep::after(drawn(low_ms, high_ms)).await;
        self.answer(event);
    }

    async fn pull(&self, container: String, image: String) {
        let took = drawn(100, 4_000);
        Sleep::after(took).await;
        if self.host.fails_one_in(10) {
            let message = "the registry does not answer".to_owned();
            return self.answer(PodEvent::ImagePullFailed {
                container,
                failure: PullFailure::Failed,
                message,
            });
        }
        self.host.keep_image(&image);
        self.answer(PodEvent::ImagePulled { container, image: facts(&image), took });
    }

    async fn run_instance(&self, instance: Instance) {
        Sleep::after(drawn(10, 100)).await;
        match self.host.instance(&self.uid, &instance) {
            Some(InstanceState::Exited(exit)) => {
                return self.answer(PodEvent::InstanceExited { instance, exit });
            }
            Some(InstanceState::Running { started_at }) => {
                self.answer(PodEvent::InstanceCreated(instance.clone()));
                return self.answer(PodEvent::InstanceStarted { instance, started_at });
            }
            Some(InstanceState::Created) | None => {}
        }
        if self.host.fails_one_in(60) {
            let message = "the mount failed".to_owned();
            return self.answer(PodEvent::StartFailed {
                instance,
                stage: StartStage::Create,
                message,
            });
        }
        if !self.host.set_instance(&self.uid, &instance, InstanceState::Created) {
            let message = "there is no sandbox".to_owned();
            return self.answer(PodEvent::StartFailed {
                instance,
                stage: StartStage::Create,
                message,
            });
        }
        self.answer(PodEvent::InstanceCreated(instance.clone()));
        Sleep::after(drawn(5, 50)).await;
        let started_at = wall();
        if self.host.set_instance(&self.uid, &instance, InstanceState::Running { started_at }) {
            self.answer(PodEvent::InstanceStarted { instance: instance.clone(), started_at });
            let effect = self.clone();
            drop(spawn(async move { effect.live(instance).await }));
        }
    }

    /// Simulates container exits: Jobs succeed, and other containers crash.
    async fn live(&self, instance: Instance) {
        let restart = self.pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
        let (ends, code) = match restart {
            Some("Never" | "OnFailure") => (true, i32::from(self.host.fails_one_in(4))),
            _ => (self.host.fails_one_in(8), 1),
        };
        if !ends {
            return;
        }
        Sleep::after(drawn(500, 60_000)).await;
        if code == 0 || self.host.fails_one_in(1) {
            self.end(instance, code);
        } else if restart != Some("Always") {
            // Jobs still complete after fault injection has stopped.
            self.end(instance, 0);
        }
    }

    async fn stop_instance(&self, instance: Instance, force: bool) {
        if force {
            Sleep::after(drawn(1, 10)).await;
            return self.end(instance, 137);
        }
        // One container in eight ignores SIGTERM and must be killed.
        if executor::with(|core| core.one_in(8)) {
            return;
        }
        Sleep::after(drawn(10, 3_000)).await;
        self.end(instance, 143);
    }

    fn end(&self, instance: Instance, code: i32) {
        if let Some(exit) = self.host.end(&self.uid, &instance, code, wall()) {
            self.answer(PodEvent::InstanceExited { instance, exit });
        }
    }
}

fn wall() -> jiff::Timestamp {
    executor::with(|core| {
        let now = core.now();
        core.clock(core.current().node, |clock| clock.read(now)).wall
    })
}

fn facts(image: &str) -> ImageInfo {
    ImageInfo {
        requested: image.to_owned(),
        name: format!("docker.io/library/{image}"),
        id: format!("docker.io/library/{image}@sha256:{:064x}", image.len()),
        size_bytes: 1 << 20,
    }
}
