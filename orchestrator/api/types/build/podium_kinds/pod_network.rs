//! OpenAPI schema of PodNetwork, which expands the cluster CIDR.

use serde_json::{Value, json};

use super::{METADATA, object, own, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> [(&'static str, Value); 2] {
    let kind = object(
        "PodNetwork expands the cluster CIDR, from which each node gets a /24 for its pods.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: PodNetwork."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is cluster."},
            "spec": own("PodNetworkSpec", "Pod address range."),
        }),
    );
    let cidr = "IPv4 CIDR that contains cluster.podCIDR from the machine config and no address that is used for anything else.";
    let spec = object("PodNetworkSpec sets the pod address range.", &json!({"cidr": text(cidr)}));
    [("PodNetwork", kind), ("PodNetworkSpec", spec)]
}
