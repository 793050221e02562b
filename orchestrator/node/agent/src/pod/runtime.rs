//! Executes the lifecycle commands of one pod, such as creating its sandbox or starting a container, and holds the
//! state that those commands share.

mod etc_files;
mod health;
mod images;
mod instances;
mod resize;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use podium_pod_lifecycle::{Instance, PodCommand, PodEvent};
use podium_shim_protocol::{self as protocol, paths};
use podium_std_ext::MutexExt as _;
use podium_std_ext::format_chain;
use podium_types::k8s::api::core::v1::Pod;
use tokio::sync::{AcquireError, Notify};
use tokio::task::JoinError;

use crate::container;
use crate::dns::{self, HostnameTooLong};
use crate::downward_api::FieldInputs;
use crate::host::Host;
use crate::interface::{LaunchError, NetworkError, PodRef, PulledImage};
use crate::pod::cleanup::{self, CleanupError};
use crate::sandbox::runtime_class::{self, RuntimeClassError};
use crate::sandbox::user_namespaces::{self, IdRangeError};
use crate::sandbox::{self, SandboxError};
use crate::shim::{Shim, ShimError, Subscription};
use crate::streams::StreamError;
use crate::volume_manager::BlockReason;
use crate::volumes::kubelet_layout;
use crate::volumes::{PublishedVolumes, SetUpError, VolumeDirs, VolumeError};
use etc_files::EtcFileError;

/// A failed command for a pod's sandbox, network or local volumes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error(transparent)]
    SetUpVolumes(SetUpError),
    #[error(transparent)]
    RefreshVolumes(VolumeError),
    #[error(transparent)]
    Hostname(#[from] HostnameTooLong),
    /// The node is stopping and starts no more sandboxes.
    #[error(transparent)]
    Stopping(#[from] AcquireError),
    #[error(transparent)]
    ClearSandbox(#[from] SandboxError),
    #[error(transparent)]
    CreateDir(io::Error),
    #[error(transparent)]
    RuntimeClass(#[from] RuntimeClassError),
    #[error(transparent)]
    EtcFile(#[from] EtcFileError),
    #[error(transparent)]
    IdRange(#[from] IdRangeError),
    #[error("{}", format_chain(.0))]
    WriteShimConfig(#[from] protocol::record::RecordError),
    #[error(transparent)]
    Launch(#[from] LaunchError),
    #[error("{}", format_chain(.0))]
    Shim(#[from] ShimError),
    #[error("the pod has no sandbox")]
    NoSandbox,
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// A pod's runtime state on this node.
pub(crate) struct PodRuntime {
    pub(crate) name: PodRef,
    pub(crate) host: Arc<Host>,
    state: Mutex<RuntimeState>,
    /// Notified when the Pod has a deletion timestamp.
    deleted: Notify,
}

/// Results of earlier commands that later commands need.
struct RuntimeState {
    pod: Arc<Pod>,
    volumes: PublishedVolumes,
    images: BTreeMap<String, PulledImage>,
    /// The user of each container's latest instance, as the shim resolved it, by container name.
    users: BTreeMap<String, protocol::User>,
    /// The attempt and its state of the image's health check, by container name.
    health: BTreeMap<String, (u32, crate::probes::image_health::Health)>,
    running: RunningSandbox,
}

/// State of a running pod. After a process restart it is recovered from the pod record and the shim.
#[derive(Default)]
pub(crate) struct RunningSandbox {
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) shim_pid: Option<i32>,
    /// Image IDs by container, as reported in the status. Digests are used because tags can move.
    pub(crate) image_ids: BTreeMap<String, String>,
}

impl PodRuntime {
    pub(crate) fn new(host: Arc<Host>, pod: Arc<Pod>, running: RunningSandbox) -> Self {
        let state = RuntimeState {
            pod,
            volumes: PublishedVolumes::new(),
            images: BTreeMap::new(),
            users: BTreeMap::new(),
            health: BTreeMap::new(),
            running,
        };
        Self {
            name: PodRef::from_pod(&state.pod),
            host,
            state: Mutex::new(state),
            deleted: Notify::new(),
        }
    }

    pub(crate) fn pod(&self) -> Arc<Pod> {
        self.with_state(|state| Arc::clone(&state.pod))
    }

    pub(crate) fn set_pod(&self, pod: Arc<Pod>) {
        if pod.metadata.deletion_timestamp.is_some() {
            self.deleted.notify_one();
        }
        self.with_state(|state| state.pod = pod);
    }

    pub(crate) fn shim(&self) -> Shim {
        Shim::at(&self.dir())
    }

    /// The network namespace in which the pod runs.
    pub(crate) async fn network(&self) -> Result<PathBuf, StreamError> {
        // Ask the shim for its PID, because the PID of a dead shim may have been reused.
        let shim = self.shim().status().await;
        let pid = shim.map_err(|_| StreamError::NoSandbox(self.name.name.clone()))?.pid;
        Ok(PathBuf::from(format!("/proc/{pid}/ns/net")))
    }

    /// The primary pod IP.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        let assigned = self.with_state(|state| state.running.addresses.first().copied())?;
        if self.is_host_network() {
            self.host.addresses.borrow().first().copied()
        } else {
            Some(assigned)
        }
    }

    fn is_host_network(&self) -> bool {
        self.pod().spec.as_ref().and_then(|spec| spec.host_network) == Some(true)
    }

    /// The log path of a container instance.
    pub(crate) fn log(&self, instance: &Instance) -> PathBuf {
        self.log_dir().join(container::log_path(instance))
    }

    /// Executes a lifecycle command that needs only the pod's runtime state, and returns the resulting event, if any.
    pub(super) async fn execute(self: &Arc<Self>, command: PodCommand) -> Option<PodEvent> {
        match command {
            PodCommand::PrepareVolumes => Some(self.prepare_volumes_and_devices().await),
            PodCommand::AttachNetwork => Some(match self.attach_network().await {
                Ok(addresses) => PodEvent::NetworkAttached { addresses },
                Err(error) => PodEvent::NetworkFailed { message: error.to_string() },
            }),
            PodCommand::DetachNetwork => Some(match self.detach_network().await {
                Ok(()) => PodEvent::NetworkDetached,
                Err(error) => PodEvent::TeardownFailed { message: error.to_string() },
            }),
            PodCommand::RemoveVolumes => Some(match self.remove_volumes().await {
                Ok(()) => PodEvent::VolumesRemoved,
                Err(error) => PodEvent::TeardownFailed { message: error.to_string() },
            }),
            PodCommand::InspectImage { container, image } => {
                Some(self.inspect_image(container, &image).await)
            }
            PodCommand::PullImage { container, image } => {
                Some(self.pull_image(container, &image).await)
            }
            PodCommand::RunInstance(instance) => self.run_instance(instance).await,
            PodCommand::Resize(instances) => Some(self.resize(instances).await),
            PodCommand::RunHook { instance, hook } => Some(self.run_hook(instance, hook).await),
            PodCommand::RunProbe { instance, probe } => {
                let runtime = Arc::clone(self);
                Some(
                    podium_tasks::ThreadPool::Health
                        .run(async move { runtime.run_probe(instance, probe).await })
                        .await,
                )
            }
            PodCommand::WithdrawEndpoint => {
                // Continue after the timeout even if draining has not finished.
                let limit = self.host.config.drain_timeout;
                let withdrawn = self.host.env.network.withdrawn(&self.name);
                let _late = tokio::time::timeout(limit, withdrawn).await;
                Some(PodEvent::EndpointWithdrawn)
            }
            other => {
                self.execute_without_event(other).await;
                None
            }
        }
    }

    /// Executes a command that produces no event.
    async fn execute_without_event(self: &Arc<Self>, command: PodCommand) {
        match command {
            PodCommand::RefreshVolumes => self.refresh_volumes().await,
            PodCommand::RemoveInstance(instance) => self.remove_instance(&instance).await,
            PodCommand::StopInstance { instance, force } => {
                self.stop_instance(&instance, force).await;
            }
            PodCommand::Forget => self.forget().await,
            other => {
                tracing::error!(pod = %self.name, command = ?other, "internal error: the agent has no handler for a pod command");
            }
        }
    }

    async fn prepare_volumes_and_devices(self: &Arc<Self>) -> PodEvent {
        match self.prepare_volumes().await {
            Ok(()) => {}
            Err(BlockReason::Failed(message) | BlockReason::InProgress(message)) => {
                return PodEvent::VolumesFailed { message };
            }
            Err(BlockReason::Unattached(message) | BlockReason::AttachFailed(message)) => {
                return PodEvent::VolumesNotAttached { message };
            }
        }
        match self.host.devices.prepare(&self.pod()).await {
            Ok(()) => PodEvent::VolumesReady,
            Err(error) => {
                PodEvent::DevicesFailed { reason: error.event_reason(), message: error.to_string() }
            }
        }
    }

    /// Sets up the pod's local volumes, and then waits for its PVC volumes. Pod deletion ends the wait.
    async fn prepare_volumes(self: &Arc<Self>) -> Result<(), BlockReason> {
        self.pin_volume_images().await.map_err(BlockReason::from_error)?;
        let runtime = Arc::clone(self);
        let volumes = self
            .blocking(move || {
                let pod = runtime.pod();
                let inputs = runtime.field_inputs();
                let volumes = runtime.host.volumes.set_up(&pod, &runtime.volume_dirs(), &inputs);
                volumes.map_err(CommandError::SetUpVolumes)
            })
            .await
            .map_err(BlockReason::from_error)?;
        // Store these volumes now, so that they are refreshed even if the PVC volumes fail.
        self.with_state(|state| state.volumes = volumes);
        let pod = self.pod();
        let pvc_volumes = tokio::select! {
            biased;
            pvc_volumes = self.host.volume_manager.provide(&pod) => pvc_volumes?,
            () = self.deleted.notified() => {
                return Err(BlockReason::Failed("the pod is being deleted".to_owned()));
            }
        };
        self.with_state(|state| state.volumes.extend(pvc_volumes));
        let runtime = Arc::clone(self);
        let shown = self.blocking(move || {
            let directory = kubelet_layout::locate(&runtime.host.config, &runtime.name.uid);
            let volumes = runtime.with_state(|state| state.volumes.clone());
            kubelet_layout::create(&directory, &runtime.pod(), &volumes)
                .map_err(CommandError::RefreshVolumes)
        });
        // The pod itself does not need them.
        if let Err(error) = shown.await {
            tracing::warn!(pod = %self.name, error = error.to_string(), "cannot show the pod's volumes in the kubelet directory");
        }
        Ok(())
    }

    /// Refreshes volumes that project API objects. If an object is missing, its files keep their last content.
    pub(crate) async fn refresh_volumes(self: &Arc<Self>) {
        let runtime = Arc::clone(self);
        let refreshed = self
            .blocking(move || {
                if runtime.with_state(|state| state.volumes.is_empty()) {
                    return Ok(());
                }
                let inputs = runtime.field_inputs();
                let refreshed =
                    runtime.host.volumes.refresh(&runtime.pod(), &runtime.volume_dirs(), &inputs);
                refreshed.map_err(CommandError::RefreshVolumes)
            })
            .await;
        if let Err(error) = refreshed {
            tracing::warn!(pod = %self.name, error = error.to_string(), "cannot refresh the pod's volumes");
        }
    }

    /// Starts the shim unless it is running. Returns a subscription to its events, unless they are already being
    /// forwarded.
    pub(crate) async fn start_sandbox(
        self: &Arc<Self>,
        listening: bool,
    ) -> Result<Option<(protocol::PodStatus, Subscription)>, CommandError> {
        let shim = self.shim();
        if let Ok(status) = shim.status().await
            && status.uid == self.name.uid
        {
            self.with_state(|state| state.running.shim_pid = Some(status.pid));
            if listening {
                return Ok(None);
            }
            return Ok(Some(shim.subscribe().await?));
        }
        dns::check_hostname(&self.pod(), &self.host.config.cluster_domain)?;
        let _permit = self.host.start_permits.acquire().await?;
        sandbox::clear(&self.dir(), &self.cgroup()).await?;
        let runtime = Arc::clone(self);
        self.blocking(move || runtime.write_sandbox_files()).await?;
        self.host.env.launcher.launch(&self.dir()).await?;
        let (status, subscription) = shim.subscribe().await?;
        self.with_state(|state| state.running.shim_pid = Some(status.pid));
        Ok(Some((status, subscription)))
    }

    /// Creates the directories, `/etc` files and shim configuration of a new sandbox. Blocks.
    fn write_sandbox_files(&self) -> Result<(), CommandError> {
        let pids_max = self.host.capacity.pod_pids(&self.host.config);
        let config = container::pod_config(&self.host.config, &self.pod(), pids_max);
        fs::create_dir_all(self.dir()).map_err(CommandError::CreateDir)?;
        runtime_class::select(&*self.host.env.objects, &self.pod(), &self.dir())?;
        fs::create_dir_all(self.log_dir()).map_err(CommandError::CreateDir)?;
        self.write_etc_files()?;
        if self.pod().spec.as_ref().and_then(|spec| spec.host_users) == Some(false) {
            user_namespaces::write_with_ids(&self.host.config.run_dir, config)?;
        } else {
            protocol::record::write(&paths::pod_config(&self.dir()), &config)?;
        }
        Ok(())
    }

    /// Attaches the sandbox to the pod network and returns the pod's addresses. Updates `/etc/hosts` and the volumes,
    /// which may contain them.
    async fn attach_network(self: &Arc<Self>) -> Result<Vec<IpAddr>, CommandError> {
        let addresses = if self.is_host_network() {
            self.host.addresses.borrow().clone()
        } else {
            let pid =
                self.with_state(|state| state.running.shim_pid).ok_or(CommandError::NoSandbox)?;
            let namespace = PathBuf::from(format!("/proc/{pid}/ns/net"));
            self.host.env.network.attach(&self.name, &namespace).await?
        };
        if self.with_state(|state| state.running.addresses != addresses) {
            let (runtime, addresses) = (Arc::clone(self), addresses.clone());
            self.blocking(move || runtime.write_hosts(&addresses).map_err(CommandError::EtcFile))
                .await?;
        }
        self.with_state(|state| state.running.addresses.clone_from(&addresses));
        self.refresh_volumes().await;
        Ok(addresses)
    }

    pub(crate) async fn stop_sandbox(&self) -> Result<(), SandboxError> {
        sandbox::terminate(&self.dir(), &self.cgroup()).await?;
        self.with_state(|state| state.running.shim_pid = None);
        Ok(())
    }

    async fn detach_network(&self) -> Result<(), NetworkError> {
        self.host.env.network.detach(&self.name).await
    }

    async fn remove_volumes(self: &Arc<Self>) -> Result<(), CleanupError> {
        self.host.volume_manager.release(&self.name.uid).await?;
        self.host.devices.release(&self.name.uid).await?;
        let runtime = Arc::clone(self);
        self.blocking(move || cleanup::remove_data(&runtime.host, &runtime.name.uid)).await
    }

    /// Removes the pod's remaining files, and retries in the background on failure.
    pub(crate) async fn forget(self: &Arc<Self>) {
        let runtime = Arc::clone(self);
        let forgotten = self
            .blocking(move || cleanup::remove_logs_and_record(&runtime.host, &runtime.name))
            .await;
        if let Err(error) = forgotten {
            tracing::warn!(pod = %self.name, error = error.to_string(), "cannot remove the pod's remaining files; will retry");
            cleanup::clear(Arc::clone(&self.host), self.name.clone());
        }
    }

    fn field_inputs(&self) -> FieldInputs {
        self.host.field_inputs(self.with_state(|state| state.running.addresses.clone()))
    }

    fn volume_dirs(&self) -> VolumeDirs {
        VolumeDirs::new(&self.host.config, &self.name.uid)
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.host.config.shim_dir(&self.name.uid)
    }

    pub(crate) fn cgroup(&self) -> PathBuf {
        self.host.config.pod_cgroup_path(&self.name.uid)
    }

    fn log_dir(&self) -> PathBuf {
        self.host.config.pod_log_dir(&self.name.namespace, &self.name.name, &self.name.uid)
    }

    fn with_state<T>(&self, access: impl FnOnce(&mut RuntimeState) -> T) -> T {
        // Poisoning is harmless: no lock holder leaves partial updates.
        access(&mut self.state.lock_unpoisoned())
    }

    async fn blocking<T: Send + 'static, E: From<JoinError> + Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        super::run_blocking(work).await?
    }
}
