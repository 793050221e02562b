//! Public interface of the node agent (the counterpart of the kubelet). Consumes object changes, and serves node
//! status, logs, exec, attach and port forwarding.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use podium_pod_lifecycle::{Instance, NodePods, Rejection};
use podium_std_ext::MutexExt as _;
use podium_std_ext::format_chain;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Pod;
use podium_types::kind::resources;
use podium_types::kinds::metrics::summary::{StatsDetail, Summary};
use thiserror::Error;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use crate::config::AgentConfig;
use crate::credentials::certificates;
use crate::credentials::tokens;
use crate::host::{AgentEnv, Host};
use crate::interface::{Change, PodRef};
use crate::logs::{self, LogError, LogOptions, LogStream};
use crate::node::cgroup;
use crate::node::evictions;
use crate::node::{self, Capacity, MachineInfo};
use crate::plugin_watcher;
use crate::pod::runtime::PodRuntime;
use crate::pod::spec;
use crate::pods::Pods;
use crate::pods::adopt::{self, RecoveredPod};
use crate::probes::dial::DialError;
use crate::shutdown;
use crate::stats::StatsCollector;
use crate::stats::inventory::PodInventory;
use crate::streams::port_forward;
use crate::streams::{self, ExecOptions, ExecSession, StreamError};
use crate::volume_manager::driver::DriverError;

/// An error that prevents the agent from starting.
#[derive(Debug, Error)]
pub enum AgentError {
    /// A directory operation failed.
    #[error("cannot {action} {}", path.display())]
    Folder {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// cgroup setup failed.
    #[error("cannot set up the pod cgroups: {0}")]
    ControlGroups(String),
}

/// The agent of one node. Clones are handles to the same agent.
#[derive(Clone)]
pub struct Agent {
    host: Arc<Host>,
    pods: Arc<Pods>,
    stats_collector: Arc<StatsCollector>,
    /// The pods found on disk at startup. They are adopted when the first pod list arrives.
    recovered: Arc<Mutex<Option<BTreeMap<String, RecoveredPod>>>>,
}

impl Agent {
    /// Prepares the node and scans for pods from earlier runs. Running pods keep running; nothing is started yet.
    ///
    /// # Errors
    /// Fails if the node cannot run any pods.
    pub async fn start(config: AgentConfig, env: AgentEnv) -> Result<Self, AgentError> {
        for path in [&config.run_dir, &config.state_dir, &config.log_dir] {
            std::fs::create_dir_all(path).map_err(|source| AgentError::Folder {
                action: "make",
                path: path.clone(),
                source,
            })?;
        }
        let mut capacity = Capacity::observe(&config.state_dir);
        capacity
            .limit_pods(&config)
            .map_err(|error| AgentError::ControlGroups(format_chain(&error)))?;
        let recovered = adopt::scan(&config).await.map_err(|source| AgentError::Folder {
            action: "scan",
            path: config.state_dir.clone(),
            source,
        })?;
        crate::volumes::kubelet_layout::remove_orphans(&config);
        let (refresh_tx, refresh_rx) = mpsc::unbounded_channel();
        let host = Arc::new(Host::new(config, env, capacity, refresh_tx));
        plugin_watcher::start(&host).map_err(|source| AgentError::Folder {
            action: "watch for plugins in",
            path: host.config.kubelet_dir.clone(),
            source,
        })?;
        let pods = Pods::start(Arc::clone(&host));
        host.devices.serve(&host.config.kubelet_dir, Arc::downgrade(&pods));
        podium_tasks::spawn(evictions::watch(Arc::clone(&host), Arc::downgrade(&pods)));
        podium_tasks::ThreadPool::Health
            .spawn(crate::node::memory_eviction::watch(Arc::clone(&host), Arc::downgrade(&pods)));
        podium_tasks::spawn(tokens::watch(Arc::clone(&host), Arc::downgrade(&pods)));
        podium_tasks::spawn(certificates::watch(refresh_rx, Arc::downgrade(&pods)));
        let stats_collector = StatsCollector::start(Arc::clone(&host), Arc::downgrade(&pods));
        Ok(Self { host, pods, stats_collector, recovered: Arc::new(Mutex::new(Some(recovered))) })
    }

    /// Handles object changes until the channel closes. The first change must be [`Change::AllPods`].
    pub async fn run(&self, mut changes: mpsc::Receiver<Change>) {
        while let Some(change) = changes.recv().await {
            self.take(change).await;
        }
    }

    /// Handles one change of a pod or of an object that pods reference.
    pub async fn take(&self, change: Change) {
        match change {
            Change::AllPods(pods) => self.apply_pod_list(pods).await,
            Change::Pod(pod) => self.pods.update_pod(pod),
            Change::PodRemoved { namespace, name } => {
                self.pods.decide(|node, now, out| node.remove(now, &namespace, &name, out));
            }
            Change::ConfigMap { namespace, name } => self.pods.decide(|node, now, out| {
                node.refresh(
                    now,
                    &namespace,
                    |references| references.config_maps.contains(&name),
                    out,
                );
            }),
            Change::Secret { namespace, name } => {
                self.pods.decide(|node, now, out| {
                    node.refresh(
                        now,
                        &namespace,
                        |references| references.secrets.contains(&name),
                        out,
                    );
                });
                self.host.volume_manager.handle_change(&ObjectKey::new(
                    resources::SECRETS,
                    namespace,
                    name,
                ));
            }
            Change::Storage(key) => self.host.volume_manager.handle_change(&key),
            Change::TrustBundles => self.pods.decide(NodePods::refresh_trust),
        }
    }

    async fn apply_pod_list(&self, pods: Vec<Arc<Pod>>) {
        // Poisoning is harmless: no lock holder leaves partial updates.
        let recovered = self.recovered.lock_unpoisoned().take();
        if let Some(recovered) = &recovered {
            self.reconcile_network(&pods, recovered).await;
            // A pod's directory exists from before it requests a volume until it has released all of them.
            self.host.volume_manager.recover(|uid| recovered.contains_key(uid));
            let node = self.host.config.node_name.clone();
            podium_tasks::spawn(Arc::clone(&self.host.devices).clean_up_slices(node));
        }
        self.pods.list(pods, recovered.unwrap_or_default());
    }

    async fn reconcile_network(
        &self,
        pods: &[Arc<Pod>],
        recovered: &BTreeMap<String, RecoveredPod>,
    ) {
        let has_record =
            |name: &PodRef| recovered.get(&name.uid).is_some_and(|pod| pod.record.is_some());
        let keep: Vec<PodRef> =
            pods.iter().map(|pod| PodRef::from_pod(pod)).filter(has_record).collect();
        if let Err(error) = self.host.env.network.reconcile(&keep).await {
            tracing::error!(%error, "cannot reconcile the pod network");
        }
    }

    /// Stops all pods in order, with grace periods capped at `limit`. Returns the number of pods that have still not
    /// stopped shortly after the limit. The Pod objects remain, and the pods restart with the node.
    pub async fn shutdown(&self, limit: Duration) -> usize {
        let still_running = shutdown::stop_pods(&self.host, &self.pods, limit).await;
        for pod in &still_running {
            tracing::warn!(%pod, "the pod did not stop in time");
        }
        still_running.len()
    }

    /// Cuts this node's pods off from a volume (fencing): permanently terminates all pods that use the volume, and
    /// releases it. On success, all their processes have been sent SIGKILL, and no new process starts on the volume as
    /// it is currently opened. Blocks, but never on the API or on the volume. Must be called in the async runtime's
    /// context.
    ///
    /// # Errors
    /// Fails if the kernel returns an error, or if the volume's pods are unknown because its record is unreadable.
    pub fn fence(&self, driver: &str, handle: &str, why: &str) -> Result<(), DriverError> {
        self.host.volume_manager.fence(driver, handle, |uid| {
            let message = format!("The pod was killed to fence its volume {handle}: {why}.");
            self.pods.evict(uid, Rejection { reason: "VolumeFenced".to_owned(), message });
            let killed = cgroup::kill(&self.host.config.pod_cgroup_path(uid));
            killed.map_err(|error| DriverError::new(format_chain(&error)))
        })
    }

    /// Machine information for the Node status.
    pub async fn node_info(&self) -> MachineInfo {
        let host = &self.host;
        let images = host.env.images.list().await;
        let mut facts =
            node::collect_machine_info(&host.capacity, &host.config, images, self.pressure());
        host.devices.advertise(&mut facts);
        facts
    }

    /// Updates the devices of [`AgentConfig::device_resources`], also in running containers.
    pub fn set_device_resources(&self, resources: Vec<crate::DeviceResource>) {
        self.host.devices.set_configured(resources);
    }

    /// Completes when the device counts in [`Agent::node_info`] have changed. Only one task may wait.
    pub async fn devices_changed(&self) {
        self.host.devices.capacity_changed.notified().await;
    }

    /// The resources that are low. Costs a few system calls, unlike the full [`Agent::node_info`].
    #[must_use]
    pub fn pressure(&self) -> node::NodePressure {
        node::NodePressure {
            memory: self.host.has_memory_pressure.load(Ordering::Relaxed),
            disk: self.host.has_disk_pressure(),
            pids: node::has_pid_pressure() == Some(true),
        }
    }

    /// How much of STATE is used.
    pub fn disk_used_percent(&self) -> io::Result<u64> {
        let disk = crate::filesystem::disk_usage::observe(&self.host.config.state_dir)?;
        Ok(disk
            .bytes
            .saturating_sub(disk.free_bytes)
            .saturating_mul(100)
            .checked_div(disk.bytes)
            .unwrap_or(100))
    }

    /// Updates the node's addresses: at most one per IP family, the primary first.
    pub fn move_to(&self, addresses: Vec<std::net::IpAddr>) {
        if self.host.addresses.send_replace(addresses.clone()) != addresses {
            self.pods.decide(|node, now, out| node.set_addresses(now, addresses, out));
        }
    }

    /// Resource usage of the node and its pods.
    ///
    /// # Errors
    /// Fails if the process is shutting down.
    pub async fn usage(&self, depth: StatsDetail) -> io::Result<Summary> {
        Ok(Arc::clone(&self.stats_collector).summary(depth).await?)
    }

    /// The pods that hold node resources.
    #[must_use]
    pub fn admitted_pods(&self) -> Vec<crate::PodRef> {
        self.pods.admitted_pods().into_iter().map(|(name, _)| name).collect()
    }

    #[must_use]
    pub fn config(&self) -> &AgentConfig {
        &self.host.config
    }

    /// Returns the pod inventory for metrics. Blocks for microseconds per pod, plus at most one second for volume
    /// drivers to respond.
    #[must_use]
    pub fn pod_inventory(&self) -> PodInventory {
        self.stats_collector.inventory()
    }

    /// Searches the writable layers of the containers whose PVCs, by `volumes`, are empty. Blocks.
    #[must_use]
    pub fn find_files_outside_volumes(
        &self,
        volumes: &[crate::PodVolumeUsage],
    ) -> Vec<crate::FilesOutsideVolume> {
        self.stats_collector.find_files_outside_volumes(volumes)
    }

    /// References of the images that this node's pods use or are about to use. `None` until all pods are known, because
    /// no image can be considered unused before then.
    #[must_use]
    pub fn images_in_use(&self) -> Option<BTreeSet<String>> {
        self.pods.images_in_use()
    }

    /// Opens a container's log.
    ///
    /// # Errors
    /// Fails with the Kubernetes API's message if the log does not exist.
    pub async fn logs(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        options: LogOptions,
    ) -> Result<LogStream, LogError> {
        let runtime = self.pods.find(namespace, pod).ok_or(LogError::NoPod)?;
        if spec::container(&runtime.pod(), container).is_none() {
            return Err(LogError::NoContainer(container.to_owned(), pod.to_owned()));
        }
        let Some(newest) = self.pods.newest_attempt(&runtime.name, container) else {
            let reason = spec::waiting_reason(&runtime.pod(), container);
            return Err(LogError::NotStarted(container.to_owned(), pod.to_owned(), reason));
        };
        let attempt = if options.previous { newest.checked_sub(1) } else { Some(newest) };
        let no_previous = || LogError::NoPrevious(container.to_owned(), pod.to_owned());
        let instance =
            Instance { container: container.to_owned(), attempt: attempt.ok_or_else(no_previous)? };
        let log = runtime.log(&instance);
        if options.previous && !log.exists() {
            return Err(no_previous());
        }
        Ok(logs::open(log, options, self.exit_check(&runtime.name, instance)))
    }

    /// Opens a log of the most recently deleted pod with this name. The stream is empty if this node has not retained
    /// such a log.
    ///
    /// # Errors
    /// Fails if the container is ambiguous.
    pub async fn deleted_logs(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        options: LogOptions,
    ) -> Result<LogStream, LogError> {
        let archive_dir = self.host.config.kept_log_dir();
        let find_options = options.clone();
        let [namespace, pod, container] = [namespace, pod, container].map(str::to_owned);
        let find = move || {
            logs::deleted_pods::find(&archive_dir, &namespace, &pod, &container, &find_options)
        };
        let log = podium_tasks::spawn_blocking(find).await.map_err(|error| LogError::Io {
            path: self.host.config.kept_log_dir(),
            source: error.into(),
        })?;
        let Some(log) = log? else { return Ok(LogStream::empty()) };
        let has_exited = Arc::new(|| true);
        Ok(logs::open(log, options, has_exited))
    }

    /// Runs a command in a container.
    ///
    /// # Errors
    /// When the container does not run, or the command cannot be run in it.
    pub async fn exec(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        command: Vec<String>,
        options: ExecOptions,
    ) -> Result<ExecSession, StreamError> {
        let (runtime, instance) = self.find_running(namespace, pod, container)?;
        let session =
            streams::exec(&runtime.shim(), &instance.id(), command.clone(), options).await?;
        Ok(streams::detached::set_lifetime(session, &runtime.pod(), &command))
    }

    /// Attaches to the standard streams of a container.
    ///
    /// # Errors
    /// Fails if the container is not running.
    pub async fn attach(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        options: ExecOptions,
    ) -> Result<ExecSession, StreamError> {
        let (runtime, instance) = self.find_running(namespace, pod, container)?;
        streams::attach(&runtime.shim(), &instance.id(), options).await
    }

    /// Connects to a port of a pod.
    ///
    /// # Errors
    /// Fails if the pod is not running or nothing listens on the port.
    pub async fn connect(
        &self,
        namespace: &str,
        pod: &str,
        port: u16,
    ) -> Result<TcpStream, StreamError> {
        let runtime = self.pods.find(namespace, pod).ok_or(StreamError::NoPod)?;
        let network = runtime.network().await?;
        port_forward::connect(&network, port)
            .await
            .map_err(|source| StreamError::Port { port, source })
    }

    /// Connects to a port on the pod IP, which is the node IP for a `hostNetwork` pod.
    ///
    /// # Errors
    /// Fails if the pod is not running or nothing listens on the port.
    pub async fn connect_to_pod_ip(
        &self,
        namespace: &str,
        pod: &str,
        port: u16,
    ) -> Result<TcpStream, StreamError> {
        let runtime = self.pods.find(namespace, pod).ok_or(StreamError::NoPod)?;
        let network = runtime.network().await?;
        let address = runtime.address().filter(|address| !address.is_loopback());
        let address = address.ok_or_else(|| StreamError::NoAddress(pod.to_owned()))?;
        let address = SocketAddr::new(address, port);
        let connected = port_forward::connect_at(&network, address).await;
        connected.map_err(|source| {
            StreamError::Address(DialError::Connect { address, source }.to_string())
        })
    }

    fn find_running(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
    ) -> Result<(Arc<PodRuntime>, Instance), StreamError> {
        let runtime = self.pods.find(namespace, pod).ok_or(StreamError::NoPod)?;
        if spec::container(&runtime.pod(), container).is_none() {
            return Err(StreamError::NoContainer(container.to_owned(), pod.to_owned()));
        }
        let instance = self.pods.running_instance(&runtime.name, container);
        let instance = instance.ok_or_else(|| StreamError::NotRunning(container.to_owned()))?;
        Ok((runtime, instance))
    }

    /// Returns a closure that checks whether the container instance has exited.
    fn exit_check(&self, pod: &PodRef, instance: Instance) -> Arc<dyn Fn() -> bool + Send + Sync> {
        let (pods, pod) = (Arc::clone(&self.pods), pod.clone());
        Arc::new(move || {
            pods.running_instance(&pod, &instance.container).as_ref() != Some(&instance)
        })
    }
}
