//! Agent state shared by all pod tasks: configuration, dependencies and concurrency limits.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use jiff::Timestamp;
use podium_pod_lifecycle::eviction::Evictions;
use podium_telemetry::Histogram;
use podium_types::Now;
use podium_types::time::InstantExt as _;
use tokio::sync::{Semaphore, mpsc, watch};

use crate::config::AgentConfig;
use crate::credentials::certificates::Certificates;
use crate::credentials::tokens::Tokens;
use crate::devices::DeviceManager;
use crate::downward_api::FieldInputs;
use crate::interface::{
    CertificateSource, EventSink, ImageStore, ObjectReader, PodNetwork, ShimLauncher, StatusSink,
    TokenSource,
};
use crate::node::Capacity;
use crate::volume_manager::driver::BuiltInDrivers;
use crate::volume_manager::{StorageApi, VolumeManager};
use crate::volumes::Volumes;

/// The agent's external dependencies.
#[derive(Clone)]
pub struct AgentEnv {
    /// ConfigMaps, Secrets, ClusterTrustBundles and Services.
    pub objects: Arc<dyn ObjectReader>,
    /// Writer for pod statuses.
    pub statuses: Arc<dyn StatusSink>,
    /// Recorder for Events.
    pub events: Arc<dyn EventSink>,
    pub network: Arc<dyn PodNetwork>,
    pub images: Arc<dyn ImageStore>,
    /// Tokens of the pods' ServiceAccounts.
    pub tokens: Arc<dyn TokenSource>,
    /// Source of pod certificates.
    pub certificates: Arc<dyn CertificateSource>,
    /// API access to PVCs, PVs, ResourceClaims and the node's volume status.
    pub storage: Arc<dyn StorageApi>,
    pub drivers: BuiltInDrivers,
    /// Starts shims. Production uses [`crate::ProcessLauncher`].
    pub launcher: Arc<dyn ShimLauncher>,
}

/// State shared by all pod tasks.
pub(crate) struct Host {
    pub(crate) config: AgentConfig,
    /// The node's current addresses. The config holds those from startup.
    pub(crate) addresses: watch::Sender<Vec<std::net::IpAddr>>,
    pub(crate) env: AgentEnv,
    pub(crate) capacity: Capacity,
    pub(crate) volumes: Volumes,
    pub(crate) volume_manager: Arc<VolumeManager>,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) tokens: Arc<Tokens>,
    pub(crate) certificates: Arc<Certificates>,
    pub(crate) start_permits: Semaphore,
    pub(crate) pull_permits: Semaphore,
    pub(crate) evictions: Mutex<Evictions>,
    pub(crate) has_memory_pressure: AtomicBool,
    /// Pod start latency, from first seeing a pod until it runs.
    pub(crate) pod_starts: Mutex<Histogram>,
    origin: Instant,
}

impl Host {
    /// Creates the shared state. `refreshes` receives the UIDs of pods whose certificates changed or whose PVC volumes
    /// or devices became available.
    pub(crate) fn new(
        config: AgentConfig,
        env: AgentEnv,
        capacity: Capacity,
        refreshes: mpsc::UnboundedSender<String>,
    ) -> Self {
        let claims = VolumeManager::new(&config, env.clone(), refreshes.clone());
        let devices = DeviceManager::new(&config, Arc::clone(&env.storage), refreshes.clone());
        let (source, events) = (Arc::clone(&env.certificates), Arc::clone(&env.events));
        let certificates = Arc::new(Certificates::new(source, events, refreshes));
        let tokens = Arc::new(Tokens::new(Arc::clone(&env.tokens)));
        Self {
            start_permits: Semaphore::new(config.max_concurrent_starts.max(1)),
            pull_permits: Semaphore::new(config.max_concurrent_pulls.max(1)),
            volumes: Volumes::new(&env.objects, &tokens, &certificates, config.data_disks.clone()),
            volume_manager: claims,
            devices,
            tokens,
            certificates,
            addresses: watch::Sender::new(config.host_addresses.clone()),
            evictions: Mutex::default(),
            has_memory_pressure: AtomicBool::new(false),
            pod_starts: Mutex::default(),
            origin: Instant::now(),
            capacity,
            config,
            env,
        }
    }

    /// The current monotonic and wall-clock time.
    pub(crate) fn now(&self) -> Now {
        Now { monotonic: self.origin.elapsed(), wall: Timestamp::now() }
    }

    /// Converts a monotonic clock reading to an `Instant`.
    pub(crate) fn instant(&self, monotonic: std::time::Duration) -> tokio::time::Instant {
        tokio::time::Instant::from_std(self.origin.saturating_add(monotonic))
    }

    /// The node's inputs to the downward API.
    pub(crate) fn field_inputs(&self, pod_addresses: Vec<std::net::IpAddr>) -> FieldInputs {
        FieldInputs {
            node_name: self.config.node_name.clone(),
            host_addresses: self.addresses.borrow().clone(),
            pod_addresses,
            allocatable: (
                i64::try_from(self.capacity.allocatable_cpu_milli(&self.config))
                    .unwrap_or(i64::MAX),
                i64::try_from(self.capacity.allocatable_memory_bytes(&self.config))
                    .unwrap_or(i64::MAX),
            ),
        }
    }
}
