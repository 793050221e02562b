//! The view of a Pod.

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use podium_types::storage;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{Conditions, Named, Object, Time};

pub(crate) type Pod = Object<PodSpec, PodStatus>;

views! {
    struct PodSpec {
        node_name: String,
        host_network: bool,
        dns_policy: String,
        subdomain: Option<String>,
        restart_policy: String,
        service_account_name: Option<String>,
        image_pull_secrets: Vec<Named>,
        scheduler_name: Option<String>,
        scheduling_gates: Vec<Named>,
        tolerations: Vec<Toleration>,
        /// For `LabelSelector::from_map`.
        node_selector: Option<Value>,
        affinity: Affinity,
        resources: Resources,
        init_containers: Vec<Container>,
        containers: Vec<Container>,
        volumes: Vec<Volume>,
    }

    struct Toleration {
        key: String,
        operator: String,
        value: String,
        effect: String,
    }

    struct Affinity {
        node_affinity: Option<NodeAffinity>,
    }

    struct NodeAffinity {
        #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
        required: NodeSelector,
    }

    struct NodeSelector {
        /// For `LabelSelector::from_object`. [`NodeSelectorTerm`] is the view of one.
        node_selector_terms: Vec<Value>,
    }

    struct NodeSelectorTerm {
        match_expressions: Vec<NodeRequirement>,
        match_fields: Vec<NodeRequirement>,
    }

    struct NodeRequirement {
        key: String,
        operator: String,
        values: Vec<String>,
    }

    struct Resources {
        requests: BTreeMap<String, Value>,
        limits: BTreeMap<String, Value>,
    }

    struct Container {
        name: String,
        image: String,
        image_pull_policy: String,
        restart_policy: Option<String>,
        command: Vec<String>,
        args: Vec<String>,
        env: Vec<EnvVar>,
        env_from: Vec<IgnoredAny>,
        ports: Vec<ContainerPort>,
        resources: Resources,
        volume_mounts: Vec<VolumeMount>,
        volume_devices: Vec<Named>,
        startup_probe: Option<Probe>,
        readiness_probe: Option<Probe>,
        liveness_probe: Option<Probe>,
    }

    struct EnvVar {
        name: String,
        value: String,
        value_from: EnvVarSource,
    }

    struct EnvVarSource {
        secret_key_ref: Option<KeySelector>,
    }

    struct KeySelector {
        name: String,
        key: String,
    }

    struct ContainerPort {
        name: Option<String>,
        container_port: u16,
        /// Zero for none.
        host_port: u16,
    }

    struct VolumeMount {
        name: String,
        mount_path: String,
    }

    struct Probe {
        exec: Option<IgnoredAny>,
        initial_delay_seconds: i64,
        period_seconds: i64,
        failure_threshold: i64,
    }

    struct Volume {
        name: String,
        ephemeral: Option<IgnoredAny>,
        persistent_volume_claim: Option<ClaimSource>,
    }

    struct ClaimSource {
        claim_name: Option<String>,
    }

    struct PodStatus {
        phase: String,
        reason: String,
        message: String,
        conditions: Conditions,
        start_time: Time,
        #[serde(rename = "podIP")]
        pod_ip: Option<IpAddr>,
        #[serde(rename = "podIPs")]
        pod_ips: Vec<IpEntry>,
        init_container_statuses: Vec<ContainerStatus>,
        container_statuses: Vec<ContainerStatus>,
    }

    struct IpEntry {
        ip: String,
    }

    struct ContainerStatus {
        name: String,
        image: String,
        #[serde(rename = "imageID")]
        image_id: String,
        ready: bool,
        started: Option<bool>,
        restart_count: i64,
        state: ContainerState,
        last_state: ContainerState,
    }

    struct ContainerState {
        waiting: Option<WaitingState>,
        running: Option<RunningState>,
        terminated: Option<TerminatedState>,
    }

    struct WaitingState {
        reason: String,
        message: String,
    }

    struct RunningState {
        started_at: Time,
    }

    struct TerminatedState {
        exit_code: Option<i64>,
        reason: String,
        message: String,
        started_at: Time,
        finished_at: Time,
    }
}

impl Pod {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.status.pod_ips.iter().filter_map(|entry| entry.ip.parse().ok())
    }

    pub(crate) fn has_terminated(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    /// Returns when the pod last became ready, if it is ready.
    pub(crate) fn find_ready_time(&self) -> Option<Timestamp> {
        self.status.conditions.find_true("Ready")?.transition_time()
    }
}

impl PodSpec {
    /// The init containers, and then the others.
    pub(crate) fn all_containers(&self) -> impl Iterator<Item = &Container> {
        self.init_containers.iter().chain(&self.containers)
    }

    pub(crate) fn declared_ports(&self) -> impl Iterator<Item = &ContainerPort> {
        self.all_containers().flat_map(|container| &container.ports)
    }
}

impl Resources {
    pub(crate) fn find_limit(&self, resource: &str) -> Option<&str> {
        self.limits.get(resource)?.as_str()
    }
}

impl Volume {
    /// Returns the name of the PVC behind this volume of the pod `pod_name`.
    pub(crate) fn find_claim_name(&self, pod_name: &str) -> Option<String> {
        if self.ephemeral.is_some() {
            return Some(storage::ephemeral_claim_name(pod_name, &self.name));
        }
        self.persistent_volume_claim.as_ref()?.claim_name.clone()
    }
}

impl ContainerStatus {
    pub(crate) fn is_running(&self) -> bool {
        self.state.running.is_some()
    }

    /// Returns when the current run began, if the container is running.
    pub(crate) fn running_since(&self) -> Option<Timestamp> {
        self.state.running.as_ref()?.started_at.get()
    }

    pub(crate) fn has_succeeded(&self) -> bool {
        self.state.terminated.as_ref().is_some_and(|exit| exit.exit_code == Some(0))
    }
}
