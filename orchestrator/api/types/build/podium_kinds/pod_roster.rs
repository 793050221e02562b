//! The schema of what nodes know of each other's pods.

use serde_json::{Value, json};

use super::{METADATA, list, number, object, own, text};

/// By their short names.
pub(super) fn definitions() -> [(&'static str, Value); 4] {
    let string = json!({"type": "string"});
    let kind = object(
        "PodRoster tells all nodes what NetworkPolicies need to know of one node's pods. The cluster writes it while there are policies.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: PodRoster."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is that of the node."},
            "identities": list(&own("PodIdentity", "Pods that are alike."), "The node's pods."),
        }),
    );
    let identity = object(
        "PodIdentity is pods that no policy can tell apart.",
        &json!({
            "namespace": text("Their namespace."),
            "labels": {"type": "object", "additionalProperties": string, "description": "Their labels that policies ask for."},
            "otherLabels": list(&string, "The keys of their other labels."),
            "ports": list(&own("NamedPort", "A port."), "Their ports that policies name."),
            "pods": list(&own("RosterPod", "A pod."), "Who they are."),
        }),
    );
    let port = object(
        "NamedPort is a port of a container that has a name.",
        &json!({
            "name": text("Its name."),
            "protocol": text("TCP, UDP or SCTP."),
            "port": number("int32", "Its number."),
        }),
    );
    let pod = object(
        "RosterPod is a pod with its addresses.",
        &json!({
            "uid": text("Its uid; none for the node's gateway."),
            "addresses": list(&string, "Those in its node's ranges."),
        }),
    );
    [("PodRoster", kind), ("PodIdentity", identity), ("NamedPort", port), ("RosterPod", pod)]
}
