//! A Pod, as commands read it.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Conditions, Container, ContainerStatus, Metadata};

/// A pod, or a pod template.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Pod {
    pub(crate) metadata: Metadata,
    pub(crate) spec: PodSpec,
    pub(crate) status: PodStatus,
}

/// The fields of type [`Value`] are only copied to other pods.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    /// Empty until the pod is scheduled.
    pub(crate) node_name: String,
    pub(crate) restart_policy: String,
    pub(crate) host_network: bool,
    pub(crate) image_pull_secrets: Value,
    pub(crate) node_selector: Value,
    pub(crate) affinity: Affinity,
    pub(crate) scheduling_gates: Vec<IgnoredAny>,
    pub(crate) containers: Vec<Container>,
    volumes: Vec<Volume>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Affinity {
    pub(crate) node_affinity: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Volume {
    name: String,
    persistent_volume_claim: Option<ClaimSource>,
    host_path: Option<HostPath>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct HostPath {
    path: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimSource {
    claim_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodStatus {
    pub(crate) phase: String,
    pub(crate) message: String,
    #[serde(rename = "hostIP")]
    pub(crate) host_ip: Option<String>,
    #[serde(rename = "podIP")]
    pub(crate) pod_ip: String,
    #[serde(rename = "podIPs")]
    pub(crate) pod_ips: Vec<PodIp>,
    pub(crate) conditions: Conditions,
    pub(crate) container_statuses: Vec<ContainerStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct PodIp {
    pub(crate) ip: String,
}

/// A pod's status columns, as in `kubectl get pods`.
#[derive(Debug, Serialize)]
pub(crate) struct PodState {
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// The pod phase, or a container's waiting reason.
    pub(crate) status: String,
    pub(crate) ready: usize,
    pub(crate) containers: usize,
    pub(crate) restarts: i64,
}

impl Pod {
    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(crate) fn list_claims(&self) -> impl Iterator<Item = &str> {
        let sources = self.spec.volumes.iter().flat_map(|volume| &volume.persistent_volume_claim);
        sources.map(|source| source.claim_name.as_str())
    }

    /// Returns the claim of the volume with this name.
    pub(crate) fn find_claim(&self, volume: &str) -> Option<&str> {
        let volume = self.spec.volumes.iter().find(|other| other.name == volume)?;
        Some(&volume.persistent_volume_claim.as_ref()?.claim_name)
    }

    /// Lists the paths of the machine that a container may write to.
    pub(crate) fn list_written_host_paths(&self) -> impl Iterator<Item = &str> {
        let mounts = self.spec.containers.iter().flat_map(|container| &container.volume_mounts);
        let written = self.spec.volumes.iter().filter(move |volume| {
            mounts.clone().any(|mount| mount.name == volume.name && !mount.read_only)
        });
        written.filter_map(|volume| Some(volume.host_path.as_ref()?.path.as_str()))
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.status.conditions.is_true("Ready")
    }

    pub(crate) fn has_terminated(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    pub(crate) fn summarize(&self) -> PodState {
        let containers = &self.status.container_statuses;
        let mut waiting_reasons =
            containers.iter().filter_map(|container| container.state.waiting.reason.as_ref());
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
