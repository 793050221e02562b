//! A Pod, as commands read it.

use serde::{Deserialize, Serialize};

use super::{Condition, Metadata};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Pod {
    pub(crate) metadata: Metadata,
    pub(crate) spec: PodSpec,
    pub(crate) status: PodStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    /// Empty until the pod is scheduled.
    pub(crate) node_name: String,
    pub(crate) containers: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Container {
    pub(crate) name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodStatus {
    phase: String,
    #[serde(rename = "podIP")]
    pub(crate) pod_ip: String,
    #[serde(rename = "podIPs")]
    pub(crate) pod_ips: Vec<PodIp>,
    conditions: Vec<Condition>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodIp {
    pub(crate) ip: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    ready: bool,
    restart_count: i64,
    state: ContainerState,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ContainerState {
    waiting: Waiting,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Waiting {
    reason: String,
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
    pub(crate) fn is_ready(&self) -> bool {
        self.status.conditions.iter().any(Condition::is_ready)
    }

    pub(crate) fn has_terminated(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    pub(crate) fn summarize(&self) -> PodState {
        let containers = &self.status.container_statuses;
        let mut waiting_reasons =
            containers.iter().map(|container| &container.state.waiting.reason);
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
