//! The schema of the network of pods, where it has grown.

use serde_json::{Value, json};

use super::{METADATA, object, own, text};

/// By their short names.
pub(super) fn definitions() -> [(&'static str, Value); 2] {
    let kind = object(
        "PodNetwork makes the network larger of which each node gets a /24 for its pods.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: PodNetwork."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is cluster."},
            "spec": own("PodNetworkSpec", "Which addresses pods have."),
        }),
    );
    let cidr = "A range of IPv4 that holds cluster.podCIDR of the machine config, and no address that is used for anything else.";
    let spec =
        object("PodNetworkSpec says which addresses pods have.", &json!({"cidr": text(cidr)}));
    [("PodNetwork", kind), ("PodNetworkSpec", spec)]
}
