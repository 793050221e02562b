//! Node registration and status updates (as in the kubelet). Creates this machine's Node and Machine objects and keeps
//! them current.
//!
//! This module sends no heartbeats, which never enter the Raft log. The objects are written only when they are out of
//! date, and the Ready condition reflects this process's components.

mod cloud_provider;
mod labels_and_taints;

use std::net::IpAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use podium_agent::{Agent, MachineInfo, NodePressure};
use podium_api::Status;
use podium_api::authentication::admin_keys;
use podium_api::authentication::client_certificate::AdminKey;
use podium_api::host_traits::Clock;
use podium_init::protocol::Status as MachineStatus;
use podium_node_common::events;
use podium_node_health::problem_detector::NodeProblem;
use podium_node_network::overlay::OverlayEndpoint;
use podium_pki::service_account_tokens;
use podium_types::kind::resources;
use podium_types::problem::{CLONE_ADDRESS, PORT_RULES};
use podium_types::requirements::is_extended;
use podium_types::{ObjectKey, OsStatus, Severity, Step, StoreKey, object};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::watch;

use podium_api::client::{ApiError, JoinRequest, SharedClient};

pub(crate) use labels_and_taints::LabelsAndTaints;

/// Interval for syncing the Node status. Images and pressure rarely change, and checking is cheap.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Retry interval while the Node and Machine cannot be written, at startup or without a leader.
const RETRY: Duration = Duration::from_millis(200);

/// The reported boot time is rewritten only if it changes by at least this much. Clock drift stays below that for
/// months, and uptime needs no more precision.
const BOOT_TIME_TOLERANCE: Duration = Duration::from_secs(60);

/// A pressure condition. As in the kubelet, Event reasons have the prefix `Node` and condition reasons the prefix
/// `Kubelet`.
struct Pressure {
    condition: &'static str,
    is_active: fn(&NodePressure) -> bool,
    /// The reason (without its prefix) and the message to report while the resource is low.
    short: (&'static str, &'static str),
    enough: (&'static str, &'static str),
}

const PRESSURES: [Pressure; 3] = [
    Pressure {
        condition: "MemoryPressure",
        is_active: |node| node.memory,
        short: ("HasInsufficientMemory", "the node is short of memory"),
        enough: ("HasSufficientMemory", "the node has sufficient memory available"),
    },
    Pressure {
        condition: "DiskPressure",
        is_active: |node| node.disk,
        short: ("HasDiskPressure", "the disk of images and volumes is nearly full"),
        enough: ("HasNoDiskPressure", "the node has no disk pressure"),
    },
    Pressure {
        condition: "PIDPressure",
        is_active: |node| node.pids,
        short: ("HasInsufficientPID", "the node is short of process ids"),
        enough: ("HasSufficientPID", "the node has sufficient process ids available"),
    },
];

/// A transition of a pressure condition.
#[derive(Debug, PartialEq, Eq)]
struct PressureChange {
    short: bool,
    reason: String,
    message: &'static str,
}

fn pressure_changes(before: NodePressure, now: NodePressure) -> Vec<PressureChange> {
    let changed = PRESSURES
        .iter()
        .filter(|pressure| (pressure.is_active)(&before) != (pressure.is_active)(&now));
    let change = |pressure: &Pressure| {
        let short = (pressure.is_active)(&now);
        let (reason, message) = if short { pressure.short } else { pressure.enough };
        PressureChange { short, reason: format!("Node{reason}"), message }
    };
    changed.map(change).collect()
}

/// Inputs for the Node and Machine objects.
pub(crate) struct Registration {
    pub(crate) client: SharedClient,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) agent: Agent,
    pub(crate) clone_guard: Arc<podium_membership::clone_guard::CloneGuard>,
    pub(crate) peers: Arc<podium_peer::Peers>,
    pub(crate) name: String,
    pub(crate) pod_cidr: String,
    /// The machine's public identity key (SubjectPublicKeyInfo, DER).
    pub(crate) identity: Vec<u8>,
    /// Whether the machine is currently a voter.
    pub(crate) voter: Box<dyn Fn() -> bool + Send + Sync>,
    /// Whether the machine is a voter or a learner.
    pub(crate) has_store: bool,
    pub(crate) machine: MachineStatus,
    pub(crate) addresses: watch::Receiver<Vec<IpAddr>>,
    pub(crate) overlay: OverlayEndpoint,
    /// The boot slot contents and upgrade progress.
    pub(crate) os: watch::Receiver<OsStatus>,
    /// The status of the store's encryption key.
    pub(crate) store_key: watch::Receiver<Option<StoreKey>>,
    /// Labels and taints from hardware and config. Applied only once the config is committed, because the node cannot
    /// remove a taint.
    pub(crate) marks: LabelsAndTaints,
    /// The config settings that other machines must have too.
    pub(crate) shared_settings: Vec<String>,
    pub(crate) admin_key: AdminKey,
    pub(crate) key_revision: watch::Receiver<Option<u64>>,
    /// The value of the annotation [`PORT_RULES`].
    pub(crate) port_rules: Option<String>,
    pub(crate) config_committed: watch::Receiver<bool>,
    /// The pods' grace period, once the machine is shutting down.
    pub(crate) shutdown: watch::Receiver<Option<Duration>>,
    /// Whether a cloud-controller-manager initializes the Node.
    pub(crate) in_cloud: bool,
    /// The current node problems, each reported as a condition.
    pub(crate) problems: watch::Receiver<Vec<NodeProblem>>,
    /// The path MTU to peers, if lower than the interface MTU.
    pub(crate) path_mtu: watch::Receiver<Option<u16>>,
}

impl Registration {
    /// Keeps the Node and Machine objects up to date. Sets `registered` once the Node is Ready in the API.
    pub(crate) async fn run(mut self, registered: watch::Sender<bool>) -> ! {
        let mut pressure = NodePressure::default();
        loop {
            let facts = self.agent.node_info().await;
            self.report_pressure(pressure, facts.pressure).await;
            pressure = facts.pressure;
            let wait = match self.write(&facts).await {
                Ok(()) => {
                    registered.send_if_modified(|is_registered| {
                        let is_changed = !*is_registered;
                        *is_registered = true;
                        is_changed
                    });
                    SYNC_INTERVAL
                }
                Err(error) => {
                    tracing::debug!(refusal = %error, "this node is not registered yet");
                    RETRY
                }
            };
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                Ok(()) = self.addresses.changed() => {}
                () = self.agent.devices_changed() => {}
                Ok(()) = self.os.changed() => {}
                Ok(()) = self.store_key.changed() => {}
                Ok(()) = self.key_revision.changed() => {}
                Ok(()) = self.config_committed.changed() => {}
                Ok(()) = self.shutdown.changed() => {}
                Ok(()) = self.problems.changed() => {}
                Ok(()) = self.path_mtu.changed() => {}
            }
        }
    }

    /// Reports pressure transitions on the console and as Events.
    async fn report_pressure(&self, before: NodePressure, now: NodePressure) {
        for change in pressure_changes(before, now) {
            if change.short {
                tracing::warn!("{}", change.message);
            } else {
                tracing::info!("{}", change.message);
            }
            let message = format!("Node {} status is now: {}", self.name, change.reason);
            let event = events::node_event(&self.name, Severity::Normal, &change.reason, message);
            events::record(&self.client, &*self.clock, &event).await;
        }
    }

    /// Creates the Machine and the Node if they are missing, and brings both up to date.
    async fn write(&self, facts: &MachineInfo) -> Result<(), ApiError> {
        let addresses = self.addresses.borrow().clone();
        let key = ObjectKey::new(resources::MACHINES, "", self.name.clone());
        let desired = self.build_machine(facts, &addresses);
        let current = self.ensure(&key, &desired).await?;
        if let Ok(machine) = podium_types::from_value(&current) {
            self.clone_guard
                .confirm(&podium_uplink::machine_directory::entry(&machine).addresses)
                .await;
        }
        // A Ready Node receives pods, so its Machine publishes the overlay endpoint at the same time.
        let (node, machine) = tokio::join!(
            self.write_node(facts, &addresses),
            self.write_machine(&key, current, desired, &addresses)
        );
        node.and(machine)
    }

    async fn write_node(&self, facts: &MachineInfo, addresses: &[IpAddr]) -> Result<(), ApiError> {
        let key = ObjectKey::new(resources::NODES, "", self.name.clone());
        let desired = self.build_node(facts, addresses);
        let node = self.ensure(&key, &desired).await?;
        // Apply labels and taints before the Node becomes Ready and receives pods.
        let node = self.update_metadata(&key, node, facts).await?;
        self.update_status(&key, node, desired).await
    }

    /// Updates the Machine's overlay endpoint, and then its status, completed with the fields that change at run time.
    async fn write_machine(
        &self,
        key: &ObjectKey,
        current: Value,
        mut desired: Value,
        addresses: &[IpAddr],
    ) -> Result<(), ApiError> {
        // Other machines inherit the API rule among these, so a config on trial does not count.
        if !*self.config_committed.borrow() {
            desired["status"]["sharedSettings"] =
                json!(object::list_at(&current, &["status", "sharedSettings"]));
        }
        desired["status"]["adminKeys"] =
            json!(admin_keys::report_configured(&current, &self.admin_key));
        if let Some(revision) = *self.key_revision.borrow() {
            desired["status"]["keyRevision"] = json!(revision);
        }
        if self.has_store && desired["status"]["voter"] == false {
            desired["status"]["learner"] = json!(true);
        }
        if self.shutdown.borrow().is_some() {
            desired["status"]["shuttingDown"] = json!(true);
        }
        let machine = self.publish_overlay_endpoint(key, current, addresses).await?;
        if let Some(store_key) = self.store_key.borrow().as_ref() {
            desired["status"]["storeKey"] = json!(store_key);
        }
        self.update_status(key, machine, desired).await
    }

    async fn read(&self, key: &ObjectKey) -> Result<Value, ApiError> {
        self.client
            .get(key)
            .await?
            .ok_or_else(|| Status::not_found(&key.resource, &key.name).into())
    }

    /// Updates an object, and returns it as stored.
    async fn update(&self, key: &ObjectKey, object: Value) -> Result<Value, ApiError> {
        self.client.call(Step::Update { key: key.clone(), subresource: None, object }).await?;
        self.read(key).await
    }

    /// Updates the labels, annotations and taints that the node sets on itself. Returns the Node as stored.
    async fn update_metadata(
        &self,
        key: &ObjectKey,
        mut node: Value,
        facts: &MachineInfo,
    ) -> Result<Value, ApiError> {
        // A separate write, because the API may reject the labels and taints of the machine config.
        if labels_and_taints::set_platform(&mut node, &facts.architecture) {
            node = self.update(key, node).await?;
        }
        let clone_address = self.peers.find_clone().map(|address| address.to_string());
        for (annotation, value) in [(CLONE_ADDRESS, &clone_address), (PORT_RULES, &self.port_rules)]
        {
            if object::annotation(&node, annotation) != value.as_deref() {
                object::set_annotation(&mut node, annotation, value.as_deref());
                node = self.update(key, node).await?;
            }
        }
        let ip_changed =
            self.in_cloud && cloud_provider::set_provided_ip(&mut node, &self.addresses.borrow());
        let marks_changed = *self.config_committed.borrow() && self.marks.apply(&mut node);
        if !ip_changed && !marks_changed {
            return Ok(node);
        }
        match self.update(key, node).await {
            Err(error) if error.is("Forbidden") || error.is("Invalid") => {
                tracing::warn!("cannot set the Node's labels and taints: {error}");
                self.read(key).await
            }
            updated => updated,
        }
    }

    /// Updates the overlay endpoint in the Machine's spec if it is out of date.
    async fn publish_overlay_endpoint(
        &self,
        key: &ObjectKey,
        mut current: Value,
        addresses: &[IpAddr],
    ) -> Result<Value, ApiError> {
        let spec = object::ensure_map(&mut current).entry("spec").or_insert_with(|| json!({}));
        let path_mtu = *self.path_mtu.borrow();
        if !self.overlay.write(object::ensure_map(spec), addresses, path_mtu) {
            return Ok(current);
        }
        self.update(key, current).await
    }

    /// Returns the object, after creating it if it does not exist.
    async fn ensure(&self, key: &ObjectKey, desired: &Value) -> Result<Value, ApiError> {
        if let Some(current) = self.client.get(key).await? {
            return Ok(current);
        }
        let step = Step::Create { resource: key.resource.clone(), object: desired.clone() };
        match self.client.call(step).await {
            Err(error) if !error.is("AlreadyExists") => Err(error),
            _ => self.read(key).await,
        }
    }

    /// Writes the object's status if it differs from the current one.
    async fn update_status(
        &self,
        key: &ObjectKey,
        mut current: Value,
        mut desired: Value,
    ) -> Result<(), ApiError> {
        Self::keep_times(&current, &mut desired);
        let mut status = desired["status"].take();
        keep_extended(&current["status"], &mut status);
        keep_volumes(&current["status"], &mut status);
        // `podium_node_storage` owns this field of the Machine status.
        if let Some(room) = current["status"].get("room") {
            status["room"] = room.clone();
        }
        if self.in_cloud && key.resource == resources::NODES {
            cloud_provider::keep(&current, &mut status);
        }
        if current.get("status") == Some(&status) {
            return Ok(());
        }
        object::ensure_map(&mut current).insert("status".to_owned(), status);
        let key = key.clone();
        let step = Step::Update { key, subresource: Some("status"), object: current };
        self.client.call(step).await.map(drop)
    }

    /// Preserves the boot time and the timestamps of unchanged conditions.
    fn keep_times(current: &Value, desired: &mut Value) {
        keep_boot(&current["status"], &mut desired["status"]);
        let old_conditions = object::list_at(current, &["status", "conditions"]);
        let Some(conditions) =
            desired.pointer_mut("/status/conditions").and_then(Value::as_array_mut)
        else {
            return;
        };
        for condition in conditions {
            let Some(old_condition) =
                old_conditions.iter().find(|old| old["type"] == condition["type"])
            else {
                continue;
            };
            if old_condition["status"] == condition["status"] {
                for field in ["lastTransitionTime", "lastHeartbeatTime"] {
                    if let Some(timestamp) = old_condition.get(field) {
                        condition[field] = timestamp.clone();
                    }
                }
            }
        }
    }

    /// Builds the Node object that describes this machine.
    fn build_node(&self, facts: &MachineInfo, addresses: &[IpAddr]) -> Value {
        let mut labels = json!({
            "kubernetes.io/hostname": self.name,
            "kubernetes.io/os": "linux",
            "kubernetes.io/arch": facts.architecture,
        });
        if (self.voter)() {
            labels["node-role.kubernetes.io/control-plane"] = json!("");
        }
        let images: Vec<Value> = facts
            .images
            .iter()
            .map(|(names, bytes)| json!({"names": names, "sizeBytes": bytes}))
            .collect();
        let machine_id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
        let system_uuid = podium_init::hardware::dmi_attribute("product_uuid");
        let mut spec = JoinRequest::node_spec(&self.name, self.in_cloud);
        spec["podCIDR"] = json!(self.pod_cidr);
        spec["podCIDRs"] = json!([self.pod_cidr]);
        json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": self.name, "labels": labels},
            "spec": spec,
            "status": {
                "addresses": node_addresses(&self.name, addresses),
                "capacity": facts.capacity,
                "allocatable": facts.allocatable,
                "conditions": self.conditions(facts),
                "declaredFeatures": [podium_pki::ca::FEATURE, service_account_tokens::FEATURE],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": podium_api::http::kubelet::PORT}},
                "features": {"supplementalGroupsPolicy": true},
                "runtimeHandlers": podium_agent::runtime_handlers(),
                "images": images,
                "nodeInfo": {
                    "architecture": facts.architecture,
                    "bootID": facts.boot_id,
                    "containerRuntimeVersion": format!("podium://{}", self.machine.version),
                    "kernelVersion": facts.kernel_version,
                    "kubeProxyVersion": "",
                    "kubeletVersion": podium_api::http::GIT_VERSION,
                    "machineID": machine_id.trim(),
                    "operatingSystem": "linux",
                    "osImage": format!("Podium {}", self.machine.version),
                    "systemUUID": if system_uuid.is_empty() { machine_id.trim() } else { &system_uuid },
                },
            },
        })
    }

    /// Builds the Node's conditions: the three kinds of pressure, the detected problems, and Ready.
    fn conditions(&self, facts: &MachineInfo) -> Vec<Value> {
        let now = format!("{:.0}", self.clock.now().wall);
        let condition = |kind: &str, is_true: bool, reason: &str, message: &str| {
            json!({"type": kind, "status": if is_true { "True" } else { "False" }, "reason": reason, "message": message,
                "lastHeartbeatTime": now, "lastTransitionTime": now})
        };
        let mut conditions = Vec::new();
        for pressure in &PRESSURES {
            let is_active = (pressure.is_active)(&facts.pressure);
            let (reason, message) = if is_active { pressure.short } else { pressure.enough };
            conditions.push(condition(
                pressure.condition,
                is_active,
                &format!("Kubelet{reason}"),
                message,
            ));
        }
        for problem in self.problems.borrow().iter() {
            conditions.push(condition(problem.condition, true, problem.reason, &problem.message));
        }
        conditions.push(condition("Ready", true, "KubeletReady", "the node runs pods"));
        conditions
    }

    /// Builds the Machine object that describes this machine.
    fn build_machine(&self, facts: &MachineInfo, addresses: &[IpAddr]) -> Value {
        let phases: Vec<Value> = self
            .machine
            .phases
            .iter()
            .map(|phase| json!({"name": phase.name, "durationMilliseconds": u64::try_from(phase.took.as_millis()).unwrap_or(u64::MAX)}))
            .collect();
        let now = self.clock.now().wall;
        let booted = now.checked_sub(facts.uptime).unwrap_or(now);
        json!({
            "apiVersion": "podium.dev/v1", "kind": "Machine",
            "metadata": {"name": self.name},
            "spec": {"identityKey": STANDARD.encode(&self.identity), "podCIDRs": [self.pod_cidr]},
            "status": {
                "addresses": node_addresses(&self.name, addresses),
                "bootID": facts.boot_id,
                "bootedAt": format!("{booted:.0}"),
                "version": self.machine.version,
                "buildProfile": podium_init::os_image::BUILD_PROFILE,
                "configDigest": self.machine.config.digest,
                "sharedSettings": self.shared_settings,
                "kernel": facts.kernel_version,
                "architecture": facts.architecture,
                "voter": (self.voter)(),
                "phases": phases,
                "os": *self.os.borrow(),
                "conditions": [{"type": "Ready", "status": "True", "reason": "NodeRegistered",
                    "message": "the node runs", "lastTransitionTime": format!("{now:.0}")}],
            },
        })
    }
}

/// Preserves extended resources that an administrator added to the capacity, and makes them allocatable.
fn keep_extended(current: &Value, status: &mut Value) {
    let capacity = current["capacity"].as_object().into_iter().flatten();
    for (name, amount) in capacity.filter(|(name, _)| is_extended(name)) {
        // The agent reports the resources of device plugins.
        if status["capacity"].get(name).is_none() {
            status["capacity"][name] = amount.clone();
            status["allocatable"][name] = amount.clone();
        }
    }
}

/// Preserves `volumesAttached`, which the leader writes, and `volumesInUse`, which the agent writes.
fn keep_volumes(current: &Value, status: &mut Value) {
    for field in ["volumesAttached", "volumesInUse"] {
        if let Some(volumes) = current.get(field) {
            status[field] = volumes.clone();
        }
    }
}

/// Preserves `bootedAt` unless the machine rebooted or the clock was set. The value is computed from the uptime, so it
/// jitters.
fn keep_boot(current: &Value, desired: &mut Value) {
    let booted = |status: &Value| status["bootedAt"].as_str()?.parse::<Timestamp>().ok();
    if let (Some(before), Some(now)) = (booted(current), booted(desired))
        && current["bootID"] == desired["bootID"]
        && now.duration_since(before).unsigned_abs() < BOOT_TIME_TOLERANCE
    {
        desired["bootedAt"] = current["bootedAt"].clone();
    }
}

fn node_addresses(name: &str, addresses: &[IpAddr]) -> Vec<Value> {
    let internal =
        addresses.iter().map(|address| json!({"type": "InternalIP", "address": address}));
    internal.chain([json!({"type": "Hostname", "address": name})]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_time_changes_only_after_reboot_or_clock_step() {
        let status = |id: &str, at: &str| json!({"bootID": id, "bootedAt": at});
        let kept = |known: &Value, id: &str, at: &str| {
            let mut want = status(id, at);
            keep_boot(known, &mut want);
            want["bootedAt"].as_str().unwrap_or_default().to_owned()
        };
        let known = status("a", "2026-11-21T11:00:00Z");
        assert_eq!(kept(&known, "a", "2026-11-21T10:59:59Z"), "2026-11-21T11:00:00Z");
        assert_eq!(kept(&known, "a", "1970-01-01T00:00:00Z"), "1970-01-01T00:00:00Z");
        assert_eq!(kept(&known, "b", "2026-11-21T11:00:01Z"), "2026-11-21T11:00:01Z");
        assert_eq!(kept(&json!({}), "a", "2026-11-21T11:00:01Z"), "2026-11-21T11:00:01Z");
    }

    #[test]
    fn only_pressure_transitions_are_reported() {
        let none = NodePressure::default();
        let disk = NodePressure { disk: true, ..none };
        let told = |before, now| -> Vec<(bool, String)> {
            let changes = pressure_changes(before, now).into_iter();
            changes.map(|change| (change.short, change.reason)).collect()
        };
        assert_eq!(told(none, disk), [(true, "NodeHasDiskPressure".to_owned())]);
        assert_eq!(told(disk, disk), []);
        assert_eq!(
            told(disk, NodePressure { memory: true, ..none }),
            [
                (true, "NodeHasInsufficientMemory".to_owned()),
                (false, "NodeHasNoDiskPressure".to_owned()),
            ]
        );
    }
}
