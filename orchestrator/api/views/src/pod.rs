//! A Pod, with its readiness, its termination and its claims.

use std::borrow::Cow;
use std::net::IpAddr;

use jiff::Timestamp;
use podium_types::storage::ephemeral_claim_name;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::{
    Conditions, Container, ContainerPort, ContainerStatus, Named, Object, ResourceRequirements,
    Time,
};

/// A pod, or a pod template.
pub type Pod = Object<PodSpec, PodStatus>;

views! {
    struct PodSpec {
        /// Empty until the pod is scheduled.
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
        resources: ResourceRequirements,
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
        required as "requiredDuringSchedulingIgnoredDuringExecution": NodeSelector,
        /// For a copy to another pod.
        json as ".": Value,
    }

    struct NodeSelector {
        node_selector_terms: Vec<NodeSelectorTerm>,
    }

    struct NodeSelectorTerm {
        match_expressions: Vec<NodeRequirement>,
        match_fields: Vec<NodeRequirement>,
        /// For `LabelSelector::from_object`, and for the scheduler's own type.
        json as ".": Value,
    }

    struct NodeRequirement {
        key: String,
        operator: String,
        values: Vec<String>,
    }

    struct Volume {
        name: String,
        ephemeral: Option<IgnoredAny>,
        persistent_volume_claim: Option<ClaimSource>,
        host_path: Option<Directory>,
        nfs: Option<Directory>,
    }

    struct ClaimSource {
        claim_name: Option<String>,
    }

    struct Directory {
        path: String,
    }

    struct PodStatus {
        phase: String,
        reason: String,
        message: String,
        conditions: Conditions,
        start_time: Time,
        host_ip as "hostIP": Option<String>,
        pod_ip as "podIP": String,
        pod_ips as "podIPs": Vec<PodIp>,
        init_container_statuses: Vec<ContainerStatus>,
        container_statuses: Vec<ContainerStatus>,
    }

    struct PodIp {
        ip: String,
    }
}

/// A pod's status columns, as in `kubectl get pods`.
#[derive(Debug, Serialize)]
pub struct PodState {
    pub namespace: String,
    pub name: String,
    /// The pod phase, or a container's waiting reason.
    pub status: String,
    pub ready: usize,
    pub containers: usize,
    pub restarts: i64,
}

/// Whether a pod in this phase will never run again.
pub fn is_terminal_phase(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

impl Pod {
    pub fn is_ready(&self) -> bool {
        self.status.conditions.ready().is_true()
    }

    /// Returns when the pod last became ready, if it is ready.
    pub fn find_ready_time(&self) -> Option<Timestamp> {
        self.status.conditions.ready().transition_time().filter(|_| self.is_ready())
    }

    pub fn has_terminated(&self) -> bool {
        is_terminal_phase(&self.status.phase)
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.status.pod_ips.iter().filter_map(|entry| entry.ip.parse().ok())
    }

    /// Lists the names of all its PVCs in the order of its volumes, including those of ephemeral volumes.
    pub fn list_claims(&self) -> impl Iterator<Item = Cow<'_, str>> {
        self.spec.volumes.iter().filter_map(|volume| volume.find_claim_name(self.name()))
    }

    /// Returns the PVC that the volume with this name refers to.
    pub fn find_claim(&self, volume: &str) -> Option<&str> {
        self.spec.volumes.iter().find(|other| other.name == volume)?.named_claim()
    }

    /// Lists the paths of the machine that a container may write to.
    pub fn list_written_host_paths(&self) -> impl Iterator<Item = &str> {
        self.spec
            .list_written_volumes()
            .filter_map(|volume| Some(&*volume.host_path.as_ref()?.path))
    }

    pub fn summarize(&self) -> PodState {
        let containers = &self.status.container_statuses;
        let waiting = containers.iter().flat_map(|container| &container.state.waiting);
        let mut waiting_reasons = waiting.map(|waiting| &waiting.reason);
        let status: &str = if self.metadata.is_terminating() {
            "Terminating"
        } else {
            waiting_reasons.rfind(|reason| !reason.is_empty()).unwrap_or(&self.status.phase)
        };
        PodState {
            namespace: self.metadata.namespace.clone(),
            name: self.metadata.name.clone(),
            status: status.to_owned(),
            ready: containers.iter().filter(|container| container.ready).count(),
            containers: self.spec.containers.len(),
            restarts: containers.iter().map(|container| container.restart_count).sum(),
        }
    }
}

impl PodSpec {
    /// The init containers, and then the others.
    pub fn all_containers(&self) -> impl Iterator<Item = &Container> {
        self.init_containers.iter().chain(&self.containers)
    }

    pub fn declared_ports(&self) -> impl Iterator<Item = &ContainerPort> {
        self.all_containers().flat_map(|container| &container.ports)
    }

    /// Lists the PVCs that the spec names. Unlike those of ephemeral volumes, they outlast the pod.
    pub fn list_named_claims(&self) -> impl Iterator<Item = &str> {
        self.volumes.iter().filter_map(Volume::named_claim)
    }

    /// Lists the volumes that a container may write to.
    pub fn list_written_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| {
            let mut mounts = self.all_containers().flat_map(|container| &container.volume_mounts);
            mounts.any(|mount| mount.name == volume.name && !mount.read_only)
        })
    }
}

impl Volume {
    pub fn named_claim(&self) -> Option<&str> {
        self.persistent_volume_claim.as_ref()?.claim_name.as_deref()
    }

    /// Returns the name of the PVC behind this volume of the pod `pod_name`.
    pub fn find_claim_name(&self, pod_name: &str) -> Option<Cow<'_, str>> {
        if self.ephemeral.is_some() {
            return Some(ephemeral_claim_name(pod_name, &self.name).into());
        }
        self.named_claim().map(Cow::from)
    }
}
