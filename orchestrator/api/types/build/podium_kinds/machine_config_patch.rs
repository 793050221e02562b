//! OpenAPI schema of MachineConfigPatch, a change to the configs of several machines.

use serde_json::{Value, json};

use super::{METADATA, list, object, own, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> [(&'static str, Value); 2] {
    let kind = object(
        "MachineConfigPatch is a change that the cluster applies once to the config of each machine that it selects.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: MachineConfigPatch."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata. Patches apply in the order of their names."},
            "spec": own("MachineConfigPatchSpec", "The change and its machines. Immutable."),
        }),
    );
    let spec = json!({
        "machines": list(&json!({"type": "string"}), "Machine names. If empty, any name is selected."),
        "selector": text("Label selector for the machines' Nodes, such as rack=a. If empty, any labels are selected."),
        "patch": text("A part of a machine config, as YAML."),
        "secretName": text("Instead of patch, a Secret in kube-system that has it under the key patch."),
        "secretDigest": text("The SHA-256 of that value in hexadecimal, so that a changed Secret changes no machine."),
    });
    [
        ("MachineConfigPatch", kind),
        (
            "MachineConfigPatchSpec",
            object("MachineConfigPatchSpec is a change and its machines.", &spec),
        ),
    ]
}
