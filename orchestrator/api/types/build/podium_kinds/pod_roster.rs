//! OpenAPI schema of PodRoster, the per-node list of pod identities for NetworkPolicy enforcement.

use serde_json::{Value, json};

use super::{METADATA, list, number, object, own, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> [(&'static str, Value); 4] {
    let string = json!({"type": "string"});
    let kind = object(
        "PodRoster publishes the identities of one node's pods to all nodes for NetworkPolicy enforcement. The \
         cluster maintains it while policies exist.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: PodRoster."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is that of the node."},
            "identities": list(&own("PodIdentity", "Pods with the same identity."), "The node's pods."),
        }),
    );
    let identity = object(
        "PodIdentity is a group of pods that no NetworkPolicy can distinguish.",
        &json!({
            "namespace": text("Namespace of the pods."),
            "labels": {"type": "object", "additionalProperties": string, "description": "Pod labels that policies select on."},
            "otherLabels": list(&string, "Keys of the pods' other labels."),
            "ports": list(&own("NamedPort", "A port."), "Named ports that policies refer to."),
            "pods": list(&own("RosterPod", "A pod."), "Pods with this identity."),
        }),
    );
    let port = object(
        "NamedPort is a named container port.",
        &json!({
            "name": text("Port name."),
            "protocol": text("TCP, UDP or SCTP."),
            "port": number("int32", "Port number."),
        }),
    );
    let pod = object(
        "RosterPod is a pod with its addresses.",
        &json!({
            "uid": text("UID of the pod; empty for the node's gateway."),
            "addresses": list(&string, "Pod IPs within the node's pod CIDRs."),
        }),
    );
    [("PodRoster", kind), ("PodIdentity", identity), ("NamedPort", port), ("RosterPod", pod)]
}
