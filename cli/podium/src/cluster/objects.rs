//! Accessors for API objects that several commands share.

use serde_json::Value;

use crate::connect::Api;

/// API path of the Machine collection.
pub(crate) const MACHINES: &str = "/apis/podium.dev/v1/machines";
/// API path of the Node collection.
pub(crate) const NODES: &str = "/api/v1/nodes";
const LEADER: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/podium-leader";

/// A pod's status columns, as in `kubectl get pods`.
#[derive(Debug, serde::Serialize)]
pub(crate) struct PodState {
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// The pod phase, or a container's waiting reason.
    pub(crate) status: String,
    pub(crate) ready: usize,
    pub(crate) containers: usize,
    pub(crate) restarts: i64,
}

impl PodState {
    pub(crate) fn of(pod: &Value) -> Self {
        let statuses = list(pod, "/status/containerStatuses");
        let ends = pod.pointer("/metadata/deletionTimestamp").is_some();
        let mut waiting = statuses.iter().map(|it| text(it, "/state/waiting/reason"));
        let status = waiting.rfind(|it| !it.is_empty()).unwrap_or(text(pod, "/status/phase"));
        Self {
            namespace: text(pod, "/metadata/namespace").to_owned(),
            name: text(pod, "/metadata/name").to_owned(),
            status: if ends { "Terminating" } else { status }.to_owned(),
            ready: statuses.iter().filter(|it| it["ready"] == true).count(),
            containers: list(pod, "/spec/containers").len(),
            restarts: statuses.iter().filter_map(|it| it["restartCount"].as_i64()).sum(),
        }
    }
}

/// Returns the holder of the leader Lease, if any.
pub(crate) fn leader(api: &Api) -> Option<String> {
    let lease = api.read(LEADER).ok()?;
    Some(text(&lease, "/spec/holderIdentity").to_owned()).filter(|leader| !leader.is_empty())
}

/// Returns whether a Machine is a voter.
pub(crate) fn votes(machine: &Value) -> bool {
    machine["status"]["voter"] == true
}

/// Returns a Machine's address, or an empty string if it has not reported one.
pub(crate) fn address(machine: &Value) -> &str {
    let found = list(machine, "/status/addresses").iter().find(|it| it["type"] == "InternalIP");
    found.map(|it| text(it, "/address")).unwrap_or_default()
}

/// Returns the string at a JSON pointer, or an empty string.
pub(crate) fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the array at a JSON pointer, or an empty slice.
pub(crate) fn list<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}
