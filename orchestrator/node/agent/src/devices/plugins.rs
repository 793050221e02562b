//! Device plugin API (`deviceplugin/v1beta1`): registration, device health, and the assignment of devices to
//! containers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use podium_plugin_api::client::{CallError, Service};
use podium_plugin_api::device_plugin::{self as api, Empty};
use podium_plugin_api::server::Handler;
use podium_plugin_api::{Code, GrpcError, decode, encode};
use podium_pod_lifecycle::resources::Resources;
use podium_types::k8s::api::core::v1::{Container, Pod};
use podium_types::names;
use podium_types::quantity::Quantity;
use podium_types::requirements::is_extended;
use tokio::task::AbortHandle;

use super::cdi::{ContainerEdits, DeviceNode, Mount};
use super::record::{Assignment, DeviceRecordError};
use super::{DeviceManager, DeviceResource, State};
use crate::interface::PodRef;
use crate::node::MachineInfo;
use crate::plugin_watcher::{BACKOFF_INITIAL, BACKOFF_MAX};

const VERSION: &str = "v1beta1";
/// Timeout for calls to a device plugin. Matches the kubelet's for PreStartContainer, the slowest call.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A failure to register or watch a device plugin, or to give a container its devices.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PluginError {
    #[error("version: {0:?} is not supported; use {version}", version = VERSION)]
    UnsupportedVersions(Vec<String>),
    #[error("resource_name: {0:?} is not an extended resource name, such as example.com/gpu")]
    InvalidResourceName(String),
    #[error("resource_name: {0} is defined by machine.devices in the machine config")]
    ResourceInMachineConfig(String),
    #[error(transparent)]
    Call(CallError),
    #[error(transparent)]
    Watch(#[from] GrpcError),
    #[error(transparent)]
    Record(#[from] DeviceRecordError),
    #[error("cannot allocate {resource} for container {container}: {source}")]
    Allocate { resource: String, container: String, source: AssignError },
    #[error("the device for {resource} is unplugged, or machine.devices no longer selects it")]
    Unplugged { resource: String },
    #[error("the device plugin for {resource} is not running")]
    NotRunning { resource: String },
}

/// The reason why a container gets no devices of a resource.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AssignError {
    #[error("its device plugin is not running, and machine.devices does not define it")]
    NoProvider,
    #[error("not enough healthy devices: requested {requested}, available {available}")]
    NotEnoughDevices { requested: usize, available: usize },
    #[error(transparent)]
    Call(CallError),
    #[error("the device plugin's Allocate response has no container_responses")]
    EmptyResponse,
}

/// An extended resource that belongs to a device plugin or to the machine config.
#[derive(Default)]
pub(super) struct Resource {
    /// The plugin, while it is connected.
    plugin: Option<Plugin>,
    /// Set if the resource belongs to the machine config.
    pub(super) configured: Option<DeviceResource>,
    /// The latest device list, by device ID.
    pub(super) devices: BTreeMap<String, api::Device>,
    /// The task of the newest registration. Only that task may update the other fields.
    task: Option<AbortHandle>,
}

#[derive(Clone)]
struct Plugin {
    service: Service,
    options: api::DevicePluginOptions,
}

impl Resource {
    pub(super) fn healthy(&self) -> impl Iterator<Item = &String> {
        let is_served = self.plugin.is_some() || self.configured.is_some();
        self.devices
            .values()
            .filter(move |device| is_served && device.health == "Healthy")
            .map(|device| &device.ID)
    }
}

/// One container's request for one resource.
struct Request<'a> {
    pod_uid: &'a str,
    container: &'a str,
    resource: &'a str,
    count: usize,
    /// The pod's init containers that exit before this container starts, and whose devices it can therefore reuse.
    exited: &'a [&'a str],
    /// The pod's containers that start after this one. Any devices assigned to them are from an earlier attempt or
    /// boot.
    later: &'a [&'a Container],
}

/// The IDs of the healthy devices that a container may use.
struct Candidates {
    /// The devices that its pod already holds, the container's own first.
    already_assigned: Vec<String>,
    free: Vec<String>,
}

/// Builds the Registration service for the plugins whose sockets are in `directory`.
pub(super) fn handler(manager: Arc<DeviceManager>, directory: PathBuf) -> Handler {
    Arc::new(move |method, request| {
        if method != "/v1beta1.Registration/Register" {
            return Err(GrpcError::unimplemented(method));
        }
        let request: api::RegisterRequest = decode(request)?;
        let socket = directory.join(request.endpoint.trim_start_matches('/'));
        let result = manager.register_plugin(&request.resource_name, &[request.version], socket);
        result.map_err(|error| GrpcError::Status {
            code: Code::InvalidArgument,
            message: error.to_string(),
        })?;
        Ok(encode(&Empty::new()))
    })
}

impl DeviceManager {
    /// Starts watching a device plugin's device list. The plugin replaces an earlier one for the same resource.
    pub(crate) fn register_plugin(
        self: &Arc<Self>,
        name: &str,
        versions: &[String],
        socket: PathBuf,
    ) -> Result<(), PluginError> {
        if !versions.iter().any(|version| version == VERSION) {
            return Err(PluginError::UnsupportedVersions(versions.to_vec()));
        }
        if !is_extended(name) || !names::qualified_name(name).is_empty() {
            return Err(PluginError::InvalidResourceName(name.to_owned()));
        }
        if self.is_configured(name) {
            return Err(PluginError::ResourceInMachineConfig(name.to_owned()));
        }
        let service = Service { socket, name: "v1beta1.DevicePlugin", timeout: CALL_TIMEOUT };
        let mut state = self.state();
        let task =
            podium_tasks::spawn(Arc::clone(self).follow(name.to_owned(), service)).abort_handle();
        if let Some(earlier) =
            state.resources.entry(name.to_owned()).or_default().task.replace(task)
        {
            earlier.abort();
        }
        tracing::info!(resource = name, "device plugin registered");
        Ok(())
    }

    /// Watches a plugin's device list. Reconnects for as long as the socket exists, and for at least a minute, because
    /// a plugin may register before it listens.
    async fn follow(self: Arc<Self>, name: String, service: Service) {
        let mut backoff = BACKOFF_INITIAL;
        while backoff < BACKOFF_MAX || service.socket.exists() {
            let error = self.list_and_watch(&name, &service).await.err();
            if backoff == BACKOFF_INITIAL {
                let error = error.as_ref().map(PluginError::to_string);
                tracing::warn!(resource = name, error, "device plugin disconnected");
            }
            self.update_resource(&name, |resource| resource.plugin = None);
            tokio::time::sleep(backoff).await;
            backoff = BACKOFF_MAX.min(backoff.saturating_mul(2));
        }
        self.update_resource(&name, |resource| resource.devices.clear());
    }

    /// Connects to the plugin of the resource `name`, and applies each device list that it sends until the stream ends.
    async fn list_and_watch(&self, name: &str, service: &Service) -> Result<(), PluginError> {
        let options = service
            .call("GetDevicePluginOptions", Empty::new())
            .await
            .map_err(PluginError::Call)?;
        let plugin = Plugin { service: service.clone(), options };
        let (records, resource) = (self.records.clone(), name.to_owned());
        podium_tasks::spawn_blocking(move || records.add_resource(&resource))
            .await
            .map_err(DeviceRecordError::Task)??;
        let mut lists =
            service.open("ListAndWatch", encode(&Empty::new())).await.map_err(PluginError::Call)?;
        while let Some(list) = lists.message().await? {
            let list: api::ListAndWatchResponse = decode(&list)?;
            self.update_resource(name, |resource| {
                resource.plugin = Some(plugin.clone());
                resource.devices =
                    list.devices.into_iter().map(|device| (device.ID.clone(), device)).collect();
            });
        }
        Ok(())
    }

    /// Applies `change` to a resource, unless the calling task follows a plugin that has been replaced. If the number
    /// of devices or of healthy ones changes, reports the new capacity and retries waiting pods.
    fn update_resource(&self, name: &str, change: impl FnOnce(&mut Resource)) {
        let mut state = self.state();
        let is_followed_by_this_task = |resource: &&mut Resource| {
            resource.task.as_ref().map(AbortHandle::id) == tokio::task::try_id()
        };
        let Some(resource) = state.resources.get_mut(name).filter(is_followed_by_this_task) else {
            return;
        };
        let count_devices =
            |resource: &Resource| (resource.devices.len(), resource.healthy().count());
        let old_counts = count_devices(resource);
        change(resource);
        if count_devices(resource) != old_counts {
            drop(state);
            self.capacity_changed.notify_one();
            self.retry_waiting_pods();
        }
    }

    /// Adds all devices to the node's capacity, and the healthy ones to its allocatable resources.
    pub(crate) fn advertise(&self, facts: &mut MachineInfo) {
        // The API stores 1000 as `1k`, and any other spelling would look like a change.
        let quantity =
            |count: usize| Quantity::from_value(count.try_into().unwrap_or(i64::MAX)).to_string();
        for (name, resource) in &self.state().resources {
            facts.capacity.insert(name.clone(), quantity(resource.devices.len()));
            facts.allocatable.insert(name.clone(), quantity(resource.healthy().count()));
        }
    }

    /// Assigns devices to each container, in start order. Extended resources that never had a plugin need no devices.
    pub(super) async fn allocate(&self, pod: &Pod) -> Result<(), PluginError> {
        let uid = PodRef::from_pod(pod).uid;
        let mut exited_init_containers = Vec::new();
        let containers: Vec<&Container> = crate::pod::spec::containers(pod).collect();
        let init_containers =
            pod.spec.as_ref().and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default();
        let mut remaining = &containers[..];
        while let Some((container, later)) = remaining.split_first() {
            let limits =
                container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
            let limits = limits.map(Resources::from).unwrap_or_default();
            let resources: Vec<String> = self.state().resources.keys().cloned().collect();
            for resource in &resources {
                if let Ok(count @ 1..) = usize::try_from(limits.get(resource)) {
                    let container = container.name.as_str();
                    let request = Request {
                        pod_uid: &uid,
                        container,
                        resource,
                        count,
                        exited: &exited_init_containers,
                        later,
                    };
                    let result = self.assign(&request).await;
                    result.map_err(|source| PluginError::Allocate {
                        resource: resource.clone(),
                        container: container.to_owned(),
                        source,
                    })?;
                }
            }
            // An init container that is not a sidecar exits, so later containers can reuse its devices.
            if container.restart_policy.as_deref() != Some("Always")
                && init_containers
                    .iter()
                    .any(|init_container| init_container.name == container.name)
            {
                exited_init_containers.push(container.name.as_str());
            }
            remaining = later;
        }
        Ok(())
    }

    /// Reserves the devices of one resource for one container. For a plugin's resource, also calls Allocate and stores
    /// the container edits that it returns.
    async fn assign(&self, request: &Request<'_>) -> Result<(), AssignError> {
        if self.is_configured(request.resource) {
            return self.state().reserve(request, &[]).map(drop);
        }
        let plugin = self.plugin(request.resource).ok_or(AssignError::NoProvider)?;
        let candidates = self.state().find_candidates(request)?;
        let mut preferred = Vec::new();
        if plugin.options.get_preferred_allocation_available
            && candidates.already_assigned.len() < request.count
        {
            preferred = plugin.get_preferred_allocation(candidates, request.count).await?;
        }
        let devices_ids = self.state().reserve(request, &preferred)?;
        let container_requests =
            vec![api::ContainerAllocateRequest { devices_ids, ..Default::default() }];
        let call = api::AllocateRequest { container_requests, ..Default::default() };
        let mut response: api::AllocateResponse =
            plugin.service.call("Allocate", call).await.map_err(AssignError::Call)?;
        let response = response.container_responses.pop().ok_or(AssignError::EmptyResponse)?;
        // `reserve` has appended the assignment.
        self.update(request.pod_uid, |pod| {
            if let Some(reserved) = pod.assignments.last_mut() {
                reserved.cdi_names = list_cdi_names(&response);
                reserved.edits = to_container_edits(response);
            }
        });
        Ok(())
    }

    /// Checks that the container's configured devices are present, and calls PreStartContainer on the plugins that
    /// require it.
    pub(crate) async fn pre_start(&self, uid: &str, container: &str) -> Result<(), PluginError> {
        if let Some(resource) = self.state().find_missing(uid, container) {
            return Err(PluginError::Unplugged { resource });
        }
        for assignment in self.devices_of(uid).assignments {
            if assignment.container == container && assignment.needs_pre_start {
                let missing = || PluginError::NotRunning { resource: assignment.resource.clone() };
                let plugin = self.plugin(&assignment.resource).ok_or_else(missing)?;
                let request = api::PreStartContainerRequest {
                    devices_ids: assignment.ids,
                    ..Default::default()
                };
                let _: api::PreStartContainerResponse = plugin
                    .service
                    .call("PreStartContainer", request)
                    .await
                    .map_err(PluginError::Call)?;
            }
        }
        Ok(())
    }

    fn is_configured(&self, name: &str) -> bool {
        self.state().resources.get(name).is_some_and(|resource| resource.configured.is_some())
    }

    fn plugin(&self, resource: &str) -> Option<Plugin> {
        self.state().resources.get(resource)?.plugin.clone()
    }
}

impl State {
    /// Returns the devices that a container may use. Fails if there are fewer than it requests. `held` are those that
    /// its pod has and no container that runs at the same time uses, the container's own first.
    fn find_candidates(&self, request: &Request<'_>) -> Result<Candidates, AssignError> {
        let mut container_ids = BTreeSet::new();
        let mut reusable_ids = BTreeSet::new();
        let mut taken_ids = BTreeSet::new();
        for (uid, pod) in &self.pods {
            let is_same_pod = uid == request.pod_uid;
            for assignment in &pod.assignments {
                if assignment.resource != request.resource {
                    continue;
                }
                let holder = assignment.container.as_str();
                let is_idle = request.exited.contains(&holder)
                    || request.later.iter().any(|container| container.name == holder);
                if is_same_pod && holder == request.container {
                    container_ids.extend(&assignment.ids);
                } else if is_same_pod && is_idle {
                    reusable_ids.extend(&assignment.ids);
                } else {
                    taken_ids.extend(assignment.ids.iter().map(String::as_str));
                }
            }
        }
        let resource = self.resources.get(request.resource);
        let mut available =
            resource.map(|resource| resource.list_free(&taken_ids)).unwrap_or_default();
        if available.len() < request.count {
            return Err(AssignError::NotEnoughDevices {
                requested: request.count,
                available: available.len(),
            });
        }
        available.sort_by_key(|id| !container_ids.contains(id));
        let (held, free) = available
            .into_iter()
            .partition(|id| container_ids.contains(id) || reusable_ids.contains(id));
        Ok(Candidates { already_assigned: held, free })
    }

    /// Selects the devices for a container and records the assignment. A preferred device is skipped if another pod has
    /// taken it in the meantime.
    fn reserve(
        &mut self,
        request: &Request<'_>,
        preferred: &[String],
    ) -> Result<Vec<String>, AssignError> {
        let Candidates { already_assigned: held, mut free } = self.find_candidates(request)?;
        let preferred: BTreeSet<&String> = preferred.iter().collect();
        free.sort_by_key(|id| !preferred.contains(id));
        let ids: Vec<String> = held.into_iter().chain(free).take(request.count).collect();
        let plugin =
            self.resources.get(request.resource).and_then(|resource| resource.plugin.as_ref());
        let assignments = &mut self.pods.entry(request.pod_uid.to_owned()).or_default().assignments;
        assignments.retain(|earlier| {
            earlier.container != request.container || earlier.resource != request.resource
        });
        assignments.push(Assignment {
            container: request.container.to_owned(),
            resource: request.resource.to_owned(),
            ids: ids.clone(),
            needs_pre_start: plugin.is_some_and(|plugin| plugin.options.pre_start_required),
            ..Assignment::default()
        });
        Ok(ids)
    }
}

impl Plugin {
    async fn get_preferred_allocation(
        &self,
        Candidates { already_assigned: held, free }: Candidates,
        count: usize,
    ) -> Result<Vec<String>, AssignError> {
        let container_requests = vec![api::ContainerPreferredAllocationRequest {
            available_deviceIDs: [held.clone(), free].concat(),
            must_include_deviceIDs: held,
            allocation_size: count.try_into().unwrap_or(i32::MAX),
            ..Default::default()
        }];
        let request = api::PreferredAllocationRequest { container_requests, ..Default::default() };
        let mut response: api::PreferredAllocationResponse = self
            .service
            .call("GetPreferredAllocation", request)
            .await
            .map_err(AssignError::Call)?;
        Ok(response.container_responses.pop().unwrap_or_default().deviceIDs)
    }
}

/// Returns the CDI devices of a response. Older plugins list them in annotations.
fn list_cdi_names(response: &api::ContainerAllocateResponse) -> Vec<String> {
    let annotated = response.annotations.iter().filter(|(key, _)| key.starts_with("cdi.k8s.io/"));
    let annotated = annotated.flat_map(|(_, names)| names.split(',')).map(str::to_owned);
    response.cdi_devices.iter().map(|device| device.name.clone()).chain(annotated).collect()
}

fn to_container_edits(response: api::ContainerAllocateResponse) -> ContainerEdits {
    let to_node = |device: api::DeviceSpec| DeviceNode {
        path: device.container_path,
        host_path: device.host_path,
        permissions: device.permissions,
        ..DeviceNode::default()
    };
    let to_mount = |mount: api::Mount| Mount {
        host_path: mount.host_path,
        container_path: mount.container_path,
        options: mount.read_only.then(|| "ro".to_owned()).into_iter().collect(),
    };
    ContainerEdits {
        env: response.envs.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        device_nodes: response.devices.into_iter().map(to_node).collect(),
        mounts: response.mounts.into_iter().map(to_mount).collect(),
        ..ContainerEdits::default()
    }
}
