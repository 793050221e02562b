//! A container and its status, as commands read them.

use serde::Deserialize;
use serde::de::IgnoredAny;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Container {
    pub(crate) name: String,
    pub(crate) image: String,
    pub(crate) image_pull_policy: Option<String>,
    pub(crate) ports: Vec<ContainerPort>,
    pub(crate) env: Vec<Variable>,
    pub(crate) env_from: Vec<IgnoredAny>,
    pub(crate) volume_mounts: Vec<VolumeMount>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerPort {
    pub(crate) name: Option<String>,
    pub(crate) container_port: i32,
    pub(crate) host_port: Option<i32>,
    #[serde(rename = "hostIP")]
    pub(crate) host_ip: Option<String>,
    pub(crate) protocol: String,
}

impl ContainerPort {
    /// Whether it is open only on the machine's loopback address.
    pub(crate) fn is_loopback(&self) -> bool {
        self.host_ip.as_deref() == Some("127.0.0.1")
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Variable {
    pub(crate) name: String,
    pub(crate) value: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeMount {
    pub(crate) name: String,
    pub(crate) mount_path: String,
    pub(crate) sub_path: String,
    pub(crate) read_only: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerStatus {
    #[serde(rename = "containerID")]
    pub(crate) container_id: String,
    #[serde(rename = "imageID")]
    pub(crate) image_id: String,
    pub(crate) ready: bool,
    pub(crate) restart_count: i64,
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

impl ContainerStatus {
    pub(crate) fn is_running(&self) -> bool {
        self.state.running.is_some()
    }

    pub(crate) fn is_waiting_for(&self, reasons: &[&str]) -> bool {
        self.state.waiting.reason.as_deref().is_some_and(|reason| reasons.contains(&reason))
    }
}
