//! The objects of a built-in volume whose file a command has put on a machine.

use serde_json::{Value, json};

/// Builds an Allotment or a ReplicatedVolume.
pub(crate) fn build_storage(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "podium.dev/v1", "kind": kind, "metadata": {"name": name, "finalizers": ["podium.dev/bytes"]}, "spec": spec})
}

/// Builds the `nodeAffinity` of the PersistentVolume of a local volume.
pub(crate) fn build_affinity(machine: &str) -> Value {
    let requirement =
        json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]});
    json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [requirement]}]}})
}
