//! A container and its status.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::{Named, Time};

views! {
    struct Container {
        name: String,
        image: String,
        image_pull_policy: Option<String>,
        restart_policy: Option<String>,
        command: Vec<String>,
        args: Vec<String>,
        env: Vec<EnvVar>,
        env_from: Vec<IgnoredAny>,
        ports: Vec<ContainerPort>,
        resources: ResourceRequirements,
        volume_mounts: Vec<VolumeMount>,
        volume_devices: Vec<Named>,
        startup_probe: Option<Probe>,
        readiness_probe: Option<Probe>,
        liveness_probe: Option<Probe>,
    }

    /// Quantities, each a string or a number.
    struct ResourceRequirements {
        requests: BTreeMap<String, Value>,
        limits: BTreeMap<String, Value>,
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
        host_port: Option<u16>,
        host_ip as "hostIP": Option<String>,
        protocol: String,
    }

    struct VolumeMount {
        name: String,
        mount_path: String,
        sub_path: String,
        read_only: bool,
    }

    struct Probe {
        exec: Option<IgnoredAny>,
        initial_delay_seconds: i64,
        period_seconds: i64,
        failure_threshold: i64,
    }

    struct ContainerStatus {
        name: String,
        image: String,
        image_id as "imageID": String,
        container_id as "containerID": String,
        ready: bool,
        /// Whether it has passed its startup probe.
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
        exit_code: Option<i32>,
        reason: String,
        message: String,
        started_at: Time,
        finished_at: Time,
    }
}

impl ResourceRequirements {
    pub fn find_limit(&self, resource: &str) -> Option<&str> {
        self.limits.get(resource)?.as_str()
    }
}

impl ContainerPort {
    /// Whether it is open only on the machine's loopback address.
    pub fn is_loopback(&self) -> bool {
        self.host_ip.as_deref() == Some("127.0.0.1")
    }
}

impl ContainerStatus {
    pub fn is_running(&self) -> bool {
        self.state.running.is_some()
    }

    /// Returns when the current run began, if the container is running.
    pub fn running_since(&self) -> Option<Timestamp> {
        self.state.running.as_ref()?.started_at.get()
    }

    pub fn has_succeeded(&self) -> bool {
        self.state.exit_code() == Some(0)
    }

    pub fn is_waiting_for(&self, reasons: &[&str]) -> bool {
        self.state.waiting.as_ref().is_some_and(|waiting| reasons.contains(&&*waiting.reason))
    }

    /// Returns an empty string unless the container is waiting.
    pub fn waiting_message(&self) -> &str {
        self.state.waiting.as_ref().map_or("", |waiting| &waiting.message)
    }
}

impl ContainerState {
    pub fn exit_code(&self) -> Option<i32> {
        self.terminated.as_ref()?.exit_code
    }

    /// Returns why the container is waiting or has terminated, if that is reported.
    pub fn reason(&self) -> Option<&str> {
        let waiting = self.waiting.iter().map(|waiting| &*waiting.reason);
        let terminated = self.terminated.iter().map(|exit| &*exit.reason);
        waiting.chain(terminated).find(|reason| !reason.is_empty())
    }
}
