//! A Pod, as the stack commands read it. The pods of a stack have one container.

use std::sync::LazyLock;

use serde::Deserialize;
use serde_json::Value;

use super::{Conditions, Metadata};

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
    pub(crate) node_name: String,
    pub(crate) restart_policy: String,
    pub(crate) host_network: bool,
    pub(crate) image_pull_secrets: Value,
    pub(crate) node_selector: Value,
    pub(crate) affinity: Affinity,
    containers: Vec<Container>,
    volumes: Vec<Volume>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Affinity {
    pub(crate) node_affinity: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Container {
    pub(crate) image: String,
    pub(crate) image_pull_policy: Option<String>,
    pub(crate) ports: Vec<ContainerPort>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerPort {
    pub(crate) name: Option<String>,
    pub(crate) container_port: i32,
    pub(crate) host_port: Option<i32>,
    pub(crate) protocol: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Volume {
    persistent_volume_claim: Option<ClaimSource>,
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
    pub(crate) conditions: Conditions,
    pub(crate) container_statuses: Vec<ContainerStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerStatus {
    #[serde(rename = "containerID")]
    pub(crate) container_id: String,
    #[serde(rename = "imageID")]
    pub(crate) image_id: String,
    pub(crate) restart_count: u64,
    /// Whether it has passed its startup probe.
    pub(crate) started: Option<bool>,
    pub(crate) state: ContainerState,
    pub(crate) last_state: ContainerState,
}

/// The fields of `waiting` and `terminated` are empty in the other states.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerState {
    pub(crate) waiting: StateDetails,
    pub(crate) running: Option<StateDetails>,
    pub(crate) terminated: StateDetails,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StateDetails {
    pub(crate) reason: Option<String>,
    pub(crate) message: String,
    pub(crate) exit_code: Option<i32>,
}

impl Pod {
    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    /// Returns the first container, or an empty one.
    pub(crate) fn container(&self) -> &Container {
        static EMPTY: LazyLock<Container> = LazyLock::new(Container::default);
        self.spec.containers.first().unwrap_or(&EMPTY)
    }

    /// Returns the first container's status, which is empty until the node has reported it.
    pub(crate) fn container_status(&self) -> &ContainerStatus {
        static EMPTY: LazyLock<ContainerStatus> = LazyLock::new(ContainerStatus::default);
        self.status.container_statuses.first().unwrap_or(&EMPTY)
    }

    pub(crate) fn list_claims(&self) -> impl Iterator<Item = &str> {
        let sources = self.spec.volumes.iter().flat_map(|volume| &volume.persistent_volume_claim);
        sources.map(|source| source.claim_name.as_str())
    }
}

impl ContainerStatus {
    pub(crate) fn is_running(&self) -> bool {
        self.state.running.is_some()
    }

    pub(crate) fn is_waiting_for(&self, reasons: &[&str]) -> bool {
        self.state.waiting.reason.as_deref().is_some_and(|reason| reasons.contains(&reason))
    }
}
