//! What several commands ask of a cluster's objects.

use serde_json::Value;

use crate::connect::Api;

/// Where the API has machines.
pub(crate) const MACHINES: &str = "/apis/podium.dev/v1/machines";
/// And nodes.
pub(crate) const NODES: &str = "/api/v1/nodes";
const LEADER: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/podium-leader";

/// How a pod is, as `kubectl get pods` says it.
#[derive(Debug, serde::Serialize)]
pub(crate) struct PodState {
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// Its phase, or what a container waits for.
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

/// The machine that leads the cluster; there may be none, and then there is no lease.
pub(crate) fn leader(api: &Api) -> Option<String> {
    let lease = api.read(LEADER).ok()?;
    Some(text(&lease, "/spec/holderIdentity").to_owned()).filter(|leader| !leader.is_empty())
}

/// Whether a machine keeps the cluster's state.
pub(crate) fn votes(machine: &Value) -> bool {
    machine["status"]["voter"] == true
}

/// Where a machine is in its network; empty if it has not said.
pub(crate) fn address(machine: &Value) -> &str {
    let found = list(machine, "/status/addresses").iter().find(|it| it["type"] == "InternalIP");
    found.map(|it| text(it, "/address")).unwrap_or_default()
}

/// A field that is text; empty if it is not there.
pub(crate) fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// A field that is a list; empty if it is not there.
pub(crate) fn list<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}
