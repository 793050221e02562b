//! Device manager (the counterpart of the kubelet's device manager and DRA manager).
//!
//! A pod gets devices from [`plugins`], as extended resources, and from [`dra`] drivers, as ResourceClaims. Both
//! describe a device as container edits, directly or by naming an entry of a [`cdi`] spec. [`pod_resources`] reports
//! the assignments to monitoring agents. The machine config's extended resources need no plugin; see [`configured`].
//! [`slice_cleanup`] withdraws a stopped driver's devices.
//!
//! # Invariants
//!
//! - A pod's devices are in its [`record`] before any of its containers is created, and a claim is recorded before its
//!   driver is called.
//! - A pod keeps its devices across a process restart without contacting the API or a plugin. After a reboot they are
//!   prepared again.
//! - Calls for one pod are sequential. No lock that other pods need is held while a plugin works, except that of a
//!   shared claim.

mod cdi;
mod configured;
mod dra;
mod plugins;
mod pod_resources;
mod record;
mod slice_cleanup;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use podium_plugin_api::server::{self, Handler};
use podium_shim_protocol::ContainerConfig;
use podium_std_ext::MutexExt as _;
use podium_types::k8s::api::core::v1::{Container, Pod};
use podium_types::requirements::is_extended;
use tokio::sync::{Notify, mpsc, watch};

use crate::config::AgentConfig;
use crate::filesystem::disk_usage;
use crate::interface::PodRef;
use crate::pod::spec;
use crate::pods::Pods;
use crate::volume_manager::StorageApi;

pub(crate) use cdi::CdiError;
pub use configured::DeviceResource;
pub(crate) use dra::DraError;
pub(crate) use plugins::PluginError;
use record::{DeviceRecordError, PodDevices, Records};

/// A failure to prepare or release a pod's devices.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeviceError {
    #[error(transparent)]
    Dra(#[from] DraError),
    #[error(transparent)]
    Plugin(#[from] PluginError),
    #[error(transparent)]
    Record(#[from] DeviceRecordError),
}

impl DeviceError {
    /// The reason of the Event for a pod whose devices are not ready.
    pub(crate) fn event_reason(&self) -> &'static str {
        match self {
            Self::Dra(_) => "FailedPrepareDynamicResources",
            Self::Plugin(_) | Self::Record(_) => "FailedAllocateDevices",
        }
    }
}

pub(crate) struct DeviceManager {
    api: Arc<dyn StorageApi>,
    cdi_dirs: Vec<PathBuf>,
    /// The parent of the shims' directories.
    run_dir: PathBuf,
    records: Records,
    state: Mutex<State>,
    /// Notified when the device counts in the Node status change.
    pub(crate) capacity_changed: Notify,
    /// Signalled when a configured device has changed, or a pod has released its devices.
    pod_devices_changed: watch::Sender<()>,
    /// Notified when a DRA driver is added to `State::slice_owners`.
    driver_tracked: Notify,
    /// Channel for the UIDs of pods that should retry preparing their devices.
    retries: mpsc::UnboundedSender<String>,
}

#[derive(Default)]
struct State {
    /// The devices of each pod, by UID.
    pods: BTreeMap<String, PodDevices>,
    /// Every extended resource that this node has ever had from a device plugin or the machine config.
    resources: BTreeMap<String, plugins::Resource>,
    /// The registered DRA drivers, newest last. A driver has two entries during its rolling update.
    drivers: Vec<dra::Driver>,
    slice_owners: slice_cleanup::SliceOwners,
    /// The locks that are in use, by the UID of their pod or claim.
    locks: BTreeMap<String, Weak<tokio::sync::Mutex<()>>>,
    /// The UIDs of the pods that have a task for their configured devices.
    followed: BTreeSet<String>,
    /// The UIDs of the pods whose devices are not ready.
    waiting: BTreeSet<String>,
}

impl DeviceManager {
    /// Creates the manager from the records on disk. `retries` receives the UIDs of pods that should try again to get
    /// their devices.
    pub(crate) fn new(
        config: &AgentConfig,
        api: Arc<dyn StorageApi>,
        retries: mpsc::UnboundedSender<String>,
    ) -> Arc<Self> {
        let records = Records::new(config);
        let resources =
            records.resources().map(|name| (name, plugins::Resource::default())).collect();
        let mut state = State { pods: records.pods(), resources, ..State::default() };
        for resource in &config.device_resources {
            // The record keeps pods from starting without a device once the resource is removed from the config.
            if !state.resources.contains_key(&resource.name)
                && let Err(error) = records.add_resource(&resource.name)
            {
                tracing::error!(
                    resource = resource.name,
                    error = error.to_string(),
                    "cannot record a device resource"
                );
            }
            state.configure(resource.clone());
        }
        let uids: Vec<String> = state.pods.keys().cloned().collect();
        let manager = Arc::new(Self {
            api,
            cdi_dirs: config.cdi_dirs.clone(),
            run_dir: config.run_dir.clone(),
            records,
            state: Mutex::new(state),
            capacity_changed: Notify::new(),
            pod_devices_changed: watch::Sender::new(()),
            driver_tracked: Notify::new(),
            retries,
        });
        uids.iter().for_each(|uid| manager.start_follower(uid));
        manager
    }

    /// Opens the sockets for device plugins and monitoring agents. A failure, as on a full disk, must not keep other
    /// pods from running.
    pub(crate) fn serve(self: &Arc<Self>, root: &Path, pods: Weak<Pods>) {
        let plugin_dir = root.join("device-plugins");
        for (directory, handler) in [
            (plugin_dir.clone(), plugins::handler(Arc::clone(self), plugin_dir)),
            (root.join("pod-resources"), pod_resources::handler(Arc::clone(self), pods)),
        ] {
            if let Err(error) = listen(&directory, handler) {
                tracing::error!(directory = %directory.display(), %error, "cannot create kubelet.sock for device plugins");
            }
        }
    }

    /// Makes all devices of a pod ready. The caller retries on error.
    pub(crate) async fn prepare(self: &Arc<Self>, pod: &Pod) -> Result<(), DeviceError> {
        let uid = PodRef::from_pod(pod).uid;
        if !may_use_devices(pod) || self.records.is_ready(&uid) {
            return Ok(());
        }
        let _guard = self.find_lock(&uid).lock_owned().await;
        self.state().waiting.insert(uid.clone());
        self.prepare_claims(pod).await?;
        self.allocate(pod).await?;
        self.write_record(&uid, true).await?;
        self.state().waiting.remove(&uid);
        self.start_follower(&uid);
        Ok(())
    }

    /// Releases the devices of a pod whose processes have exited. The caller retries on error.
    pub(crate) async fn release(&self, uid: &str) -> Result<(), DeviceError> {
        self.state().waiting.remove(uid);
        if !self.state().pods.contains_key(uid) {
            return Ok(());
        }
        let _guard = self.find_lock(uid).lock_owned().await;
        self.records.clear_ready(uid)?;
        self.unprepare_claims(uid).await?;
        self.records.remove(uid)?;
        self.state().pods.remove(uid);
        self.pod_devices_changed.send_replace(());
        self.retry_waiting_pods();
        Ok(())
    }

    /// Adds a container's devices to its configuration. Blocks.
    pub(crate) fn inject(
        &self,
        uid: &str,
        container: &Container,
        config: &mut ContainerConfig,
    ) -> Result<(), CdiError> {
        let devices = self.devices_of(uid);
        let mut cdi_names = Vec::new();
        for assignment in &devices.assignments {
            if assignment.container != container.name {
                continue;
            }
            // As in the kubelet, a plugin's variables override those of the image but not those of the pod.
            let mut edits = assignment.edits.clone();
            edits.env.retain(|entry| {
                !sets_variable(container, entry.split('=').next().unwrap_or_default())
            });
            edits.apply(config).map_err(CdiError::PluginEdits)?;
            cdi_names.extend(&assignment.cdi_names);
        }
        let claimed = devices.claims.iter().flat_map(|claim| claim.devices_of(container));
        cdi_names.extend(claimed.flat_map(|device| &device.cdi_names));
        cdi::inject(&self.cdi_dirs, &cdi_names, config)
    }

    fn devices_of(&self, uid: &str) -> PodDevices {
        self.state().pods.get(uid).cloned().unwrap_or_default()
    }

    fn update<T>(&self, uid: &str, change: impl FnOnce(&mut PodDevices) -> T) -> T {
        change(self.state().pods.entry(uid.to_owned()).or_default())
    }

    async fn write_record(&self, uid: &str, is_ready: bool) -> Result<(), DeviceRecordError> {
        let records = self.records.clone();
        let devices = self.update(uid, |devices| devices.clone());
        let uid = uid.to_owned();
        let written = podium_tasks::spawn_blocking(move || records.write(&uid, devices, is_ready));
        written.await?
    }

    /// Returns the lock of a pod or a claim. That of a claim keeps one pod from preparing it while another unprepares
    /// it.
    fn find_lock(&self, uid: &str) -> Arc<tokio::sync::Mutex<()>> {
        let locks = &mut self.state().locks;
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(uid).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(uid.to_owned(), Arc::downgrade(&lock));
        lock
    }

    fn retry_waiting_pods(&self) {
        for uid in &self.state().waiting {
            // The receiver is only dropped when the process exits.
            let _ended = self.retries.send(uid.clone());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Poisoning is harmless: no lock holder leaves partial updates.
        self.state.lock_unpoisoned()
    }
}

fn sets_variable(container: &Container, name: &str) -> bool {
    container.env.iter().flatten().any(|variable| variable.name == name)
}

fn may_use_devices(pod: &Pod) -> bool {
    let limits =
        spec::containers(pod).filter_map(|container| container.resources.as_ref()?.limits.as_ref());
    pod.spec.as_ref().is_some_and(|spec| spec.resource_claims.is_some())
        || limits.flatten().any(|(name, _)| is_extended(name))
}

/// Removes all sockets in a directory, which tells device plugins to register again, and serves `kubelet.sock` there.
fn listen(directory: &Path, handler: Handler) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    for (_, path) in disk_usage::entries(directory) {
        if path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
            let _removed_by_its_plugin = fs::remove_file(path);
        }
    }
    server::serve(&directory.join("kubelet.sock"), handler)
}
