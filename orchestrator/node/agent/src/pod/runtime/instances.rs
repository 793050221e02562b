//! Starts, probes, stops and cleans up container instances. An instance is one run of a container; each restart creates
//! a new one.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use podium_pod_lifecycle::{Hook, Instance, PodEvent, ProbeKind, ProbeOutcome, StartStage};
use podium_shim_protocol::{self as protocol, FailureKind};
use podium_std_ext::format_chain;
use podium_types::k8s::api::core::v1::{Container, ContainerUser, LinuxContainerUser, PodStatus};
use tokio::task::JoinError;

use super::PodRuntime;
use crate::container::{self, ContainerConfigError, ContainerInputs, InstancePaths, signals};
use crate::devices::CdiError;
use crate::env::{self, EnvError};
use crate::filesystem::remove_dir::{self, RemovalError};
use crate::logs::{attempts, symlinks};
use crate::pod::{run_blocking, spec};
use crate::probes::{self, Target};
use crate::sandbox::{self};
use crate::shim::{Shim, ShimError};
use crate::{hooks, termination_message};

/// Timeout for sending a signal through the shim. The pod's state machine retries after a timeout.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout and polling interval for a discarded instance to exit.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A failure to configure a container instance or to remove its files.
#[derive(Debug, thiserror::Error)]
enum InstanceError {
    #[error("the target container {0} is not running")]
    TargetNotRunning(String),
    #[error("the container is not in the pod's spec")]
    NotInSpec,
    #[error("the container's image is no longer present on the node")]
    ImageMissing,
    #[error(transparent)]
    Env(#[from] EnvError),
    #[error("cannot create {}: {source}", path.display())]
    CreateDirs { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Config(#[from] ContainerConfigError),
    #[error(transparent)]
    InjectDevices(#[from] CdiError),
    #[error(transparent)]
    Removal(RemovalError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl PodRuntime {
    /// Creates and starts a container instance, skipping the steps that the shim has already done. The start is
    /// reported by a shim event.
    pub(super) async fn run_instance(self: &Arc<Self>, instance: Instance) -> Option<PodEvent> {
        let Ok(_permit) = self.host.start_permits.acquire().await else { return None };
        let shim = self.shim();
        let failed = |stage, message| {
            Some(PodEvent::StartFailed { instance: instance.clone(), stage, message })
        };
        let status = match shim.status().await {
            Ok(status) => status,
            Err(error) => return failed(StartStage::Create, format_chain(&error)),
        };
        let id = instance.id();
        match status.containers.iter().find(|container| container.id == id) {
            Some(existing)
                if !matches!(existing.state, protocol::ContainerState::Created { .. }) =>
            {
                return Some(self.to_event(existing).await);
            }
            Some(_) => {}
            None => {
                if let Err(error) =
                    self.host.devices.pre_start(&self.name.uid, &instance.container).await
                {
                    return failed(StartStage::Config, error.to_string());
                }
                self.restore_image(&instance.container).await;
                let config = match self.configure_instance(&instance, &status.containers).await {
                    Ok(config) => config,
                    Err(error) => return failed(StartStage::Config, error.to_string()),
                };
                if let Err(error) = shim.create(config).await {
                    return failed(
                        to_start_stage(&error, StartStage::Create),
                        format_chain(&error),
                    );
                }
            }
        }
        if let Err(error) =
            symlinks::create(&self.host.config.log_dir, &self.name, &instance, &self.log(&instance))
        {
            tracing::warn!(pod = %self.name, %error, "cannot create the container log symlink; log shippers may miss the log");
        }
        let root = &self.host.config.cgroup_root;
        let huge_pages = self.host.capacity.huge_pages;
        let group = self.cgroup().join(instance.runtime_id(&self.name.uid));
        if let Err(error) = huge_pages.limit(root, &group, &self.pod(), &instance.container) {
            return failed(StartStage::Start, format!("cannot limit huge pages: {error}"));
        }
        if let Err(error) = self.host.devices.attach(&self.name.uid, &instance.container, &id).await
        {
            return failed(StartStage::Start, format_chain(&error));
        }
        match shim.start(&id).await {
            Ok(()) => None,
            Err(error) => failed(StartStage::Start, format_chain(&error)),
        }
    }

    /// Builds the configuration of an instance and creates its directories. `containers` are those that the shim
    /// already has.
    async fn configure_instance(
        self: &Arc<Self>,
        instance: &Instance,
        containers: &[protocol::ContainerStatus],
    ) -> Result<protocol::ContainerConfig, InstanceError> {
        let runtime = Arc::clone(self);
        let instance = instance.clone();
        let containers = containers.to_vec();
        self.blocking(move || {
            let pid_namespace_of = runtime.find_target_id(&instance, &containers)?;
            Ok(protocol::ContainerConfig {
                pid_namespace_of,
                ..runtime.container_config(&instance)?
            })
        })
        .await
    }

    /// Returns the ID by which the shim knows an ephemeral container's target container.
    fn find_target_id(
        &self,
        instance: &Instance,
        containers: &[protocol::ContainerStatus],
    ) -> Result<Option<String>, InstanceError> {
        let pod = self.pod();
        let Some(target) = spec::target(&pod, &instance.container) else { return Ok(None) };
        let running = containers.iter().find(|container| {
            container.name == target
                && matches!(container.state, protocol::ContainerState::Running { .. })
        });
        let running = running.ok_or_else(|| InstanceError::TargetNotRunning(target.to_owned()))?;
        Ok(Some(running.id.clone()))
    }

    /// Builds the shim's configuration of an instance, with its environment and devices, and creates the instance's
    /// directories. Blocks.
    fn container_config(
        &self,
        instance: &Instance,
    ) -> Result<protocol::ContainerConfig, InstanceError> {
        let pod = self.pod();
        let spec = &*spec::container(&pod, &instance.container).ok_or(InstanceError::NotInSpec)?;
        let (image, volumes, addresses) = self.with_state(|state| {
            (
                state.images.get(&instance.container).cloned(),
                state.volumes.clone(),
                state.running.addresses.clone(),
            )
        });
        let image = image.ok_or(InstanceError::ImageMissing)?;
        let inputs = self.host.field_inputs(addresses);
        let environment =
            env::environment(&pod, spec, &image.env, self.host.env.objects.as_ref(), &inputs)?;
        let paths = InstancePaths::new(&self.host.config, &self.name.uid, instance);
        create_instance_dirs(&paths)
            .map_err(|source| InstanceError::CreateDirs { path: paths.root, source })?;
        let mut config = container::container_config(ContainerInputs {
            config: &self.host.config,
            pod: &pod,
            container: spec,
            instance,
            image: &image,
            environment,
            volumes: &volumes,
            memory_bytes: self.host.capacity.memory_bytes,
        })?;
        self.host.devices.inject(&self.name.uid, spec, &mut config)?;
        Ok(config)
    }

    pub(super) async fn run_hook(&self, instance: Instance, hook: Hook) -> PodEvent {
        let pod = self.pod();
        let spec = spec::container(&pod, &instance.container);
        let spec = spec.as_deref();
        let lifecycle = spec.and_then(|spec| spec.lifecycle.as_ref());
        let handler = lifecycle.and_then(|lifecycle| match hook {
            Hook::PostStart => lifecycle.post_start.as_ref(),
            Hook::PreStop => lifecycle.pre_stop.as_ref(),
        });
        let result = match (spec, handler) {
            (Some(spec), Some(handler)) => {
                let shim = self.shim();
                let result = hooks::run(handler, &self.target(spec, &shim, &instance)).await;
                result.map_err(|error| error.to_string())
            }
            _ => Ok(()),
        };
        if let Err(error) = &result {
            tracing::warn!(pod = %self.name, %instance, ?hook, error, "lifecycle hook failed");
        }
        PodEvent::HookFinished { instance, hook, result }
    }

    pub(super) async fn run_probe(&self, instance: Instance, probe: ProbeKind) -> PodEvent {
        let pod = self.pod();
        let spec = spec::container(&pod, &instance.container);
        let spec = spec.as_deref();
        let definition = spec.and_then(|spec| match probe {
            ProbeKind::Startup => spec.startup_probe.as_ref(),
            ProbeKind::Liveness => spec.liveness_probe.as_ref(),
            ProbeKind::Readiness => spec.readiness_probe.as_ref(),
        });
        let outcome = match (spec, definition) {
            (Some(spec), Some(definition)) => {
                let shim = self.shim();
                let target = self.target(spec, &shim, &instance);
                match probes::image_health::find_overrides(&pod, definition) {
                    Some(overrides) => {
                        self.check_image_health(&instance, probe, &overrides, &target).await
                    }
                    None => probes::run(definition, &target).await,
                }
            }
            _ => {
                ProbeOutcome::Unknown("the container's spec does not define this probe".to_owned())
            }
        };
        PodEvent::ProbeFinished { instance, probe, outcome }
    }

    fn target<'a>(&self, spec: &'a Container, shim: &'a Shim, instance: &Instance) -> Target<'a> {
        Target { container: spec, shim, id: instance.id(), address: self.address() }
    }

    pub(super) async fn stop_instance(&self, instance: &Instance, force: bool) {
        let signal = if force { signals::KILL } else { self.stop_signal(&instance.container) };
        let shim = self.shim();
        let id = instance.id();
        let sent = tokio::time::timeout(SIGNAL_TIMEOUT, shim.signal(&id, signal, force)).await;
        if let Ok(Err(error)) = sent {
            tracing::warn!(pod = %self.name, %instance, signal, error = format_chain(&error), "cannot signal the container");
        }
    }

    /// The signal that asks a container to stop: the one in its spec, else the one in its image, else SIGTERM.
    fn stop_signal(&self, container: &str) -> i32 {
        let pod = self.pod();
        let spec = spec::container(&pod, container);
        let spec = spec.as_deref();
        let lifecycle = spec.and_then(|spec| spec.lifecycle.as_ref());
        if let Some(name) = lifecycle.and_then(|lifecycle| lifecycle.stop_signal.as_deref()) {
            return signals::number(name).unwrap_or(signals::TERM);
        }
        let name = match self.with_state(|state| state.images.get(container).cloned()) {
            Some(image) => image.stop_signal,
            None => spec.and_then(|spec| self.host.env.images.stop_signal(spec.image.as_deref()?)),
        };
        name.and_then(|name| signals::number(&name)).unwrap_or(signals::TERM)
    }

    /// Converts a shim's container status to a state machine event.
    pub(crate) async fn to_event(self: &Arc<Self>, status: &protocol::ContainerStatus) -> PodEvent {
        let instance = Instance { container: status.name.clone(), attempt: status.attempt };
        self.with_state(|state| state.users.insert(status.name.clone(), status.user.clone()));
        match &status.state {
            protocol::ContainerState::Created { .. } => PodEvent::InstanceCreated(instance),
            protocol::ContainerState::Running { started_at, .. } => {
                PodEvent::InstanceStarted { instance, started_at: sandbox::timestamp(*started_at) }
            }
            protocol::ContainerState::Exited(record) => {
                let runtime = Arc::clone(self);
                let record = *record;
                let exited = instance.clone();
                let exit = run_blocking(move || runtime.read_exit(&exited, &record)).await;
                let exit = exit.unwrap_or_else(|_| sandbox::to_exit(&record, None));
                PodEvent::InstanceExited { instance, exit }
            }
        }
    }

    /// Adds `user` to the container statuses. A container that started before this process keeps the user that its
    /// status already has.
    pub(crate) fn with_users(&self, mut status: PodStatus) -> PodStatus {
        let pod = self.pod();
        let lists = [
            &mut status.init_container_statuses,
            &mut status.container_statuses,
            &mut status.ephemeral_container_statuses,
        ];
        let containers = lists.into_iter().flatten().flatten();
        for container in containers.filter(|container| container.container_id.is_some()) {
            let resolved =
                self.with_state(|state| state.users.get(&container.name).map(container_user));
            container.user = resolved.or_else(|| spec::status(&pod, &container.name)?.user.clone());
        }
        status
    }

    /// The exit status of an instance, with its termination message.
    pub(crate) fn read_exit(
        &self,
        instance: &Instance,
        record: &protocol::ExitRecord,
    ) -> podium_pod_lifecycle::Exit {
        let pod = self.pod();
        let paths = InstancePaths::new(&self.host.config, &self.name.uid, instance);
        let message = spec::container(&pod, &instance.container).and_then(|spec| {
            termination_message::message(
                &spec,
                &paths.termination_message(),
                &self.log(instance),
                record.code != 0,
            )
        });
        sandbox::to_exit(record, message)
    }

    /// Frees the resources of an exited instance. Keeps its log, the previous log and a few older ones.
    pub(super) async fn remove_instance(self: &Arc<Self>, instance: &Instance) {
        self.discard(&instance.id()).await;
        let (runtime, instance) = (Arc::clone(self), instance.clone());
        let removed = self
            .blocking(move || {
                let paths = InstancePaths::new(&runtime.host.config, &runtime.name.uid, &instance);
                attempts::prune(
                    &runtime.log_dir().join(&instance.container),
                    instance.attempt.saturating_sub(1),
                    std::time::SystemTime::now(),
                );
                remove_dir::remove(&paths.root, &[]).map_err(InstanceError::Removal)
            })
            .await;
        if let Err(error) = removed {
            tracing::warn!(pod = %self.name, error = error.to_string(), "cannot clean up an exited container");
        }
    }

    /// Removes an instance from the shim. An instance that was created but failed to start is killed first.
    async fn discard(&self, id: &str) {
        let shim = self.shim();
        let kill_until_exited = async {
            loop {
                let Ok(status) = shim.status().await else { return };
                let Some(container) = status.containers.iter().find(|container| container.id == id)
                else {
                    return;
                };
                match container.state {
                    protocol::ContainerState::Exited(_) => return,
                    protocol::ContainerState::Created { .. }
                    | protocol::ContainerState::Running { .. } => {
                        // The loop retries a failed signal.
                        let _ = shim.signal(id, signals::KILL, true).await;
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // Any leftovers are removed with the sandbox, as when the shim has died.
        let _ = tokio::time::timeout(DISCARD_TIMEOUT, kill_until_exited).await;
        let _ = shim.remove(id).await;
    }
}

fn container_user(user: &protocol::User) -> ContainerUser {
    let supplemental_groups = Some(user.groups.iter().copied().map(i64::from).collect());
    let linux =
        LinuxContainerUser { uid: user.uid.into(), gid: user.gid.into(), supplemental_groups };
    ContainerUser { linux: Some(linux) }
}

/// Maps a shim error to the stage at which the container start failed, as reported in the pod status.
fn to_start_stage(error: &ShimError, otherwise: StartStage) -> StartStage {
    match error.kind() {
        Some(FailureKind::InvalidConfig | FailureKind::WouldRunAsRoot) => StartStage::Config,
        Some(FailureKind::CannotExecute | FailureKind::ExecuteDenied) => StartStage::Start,
        Some(
            FailureKind::NotFound
            | FailureKind::AlreadyExists
            | FailureKind::WrongState
            | FailureKind::System,
        )
        | None => otherwise,
    }
}

/// Recreates an instance's directories, so that no files survive from an aborted attempt.
fn create_instance_dirs(paths: &InstancePaths) -> io::Result<()> {
    remove_dir::remove(&paths.root, &[]).map_err(io::Error::other)?;
    fs::create_dir_all(paths.upper())?;
    fs::create_dir_all(paths.work())?;
    fs::write(paths.termination_message(), "")?;
    // Any user in the container may write the termination message.
    let writable = std::os::unix::fs::PermissionsExt::from_mode(0o666);
    fs::set_permissions(paths.termination_message(), writable)
}
