//! OpenAPI schema of MachineOperation, a drained reboot, shutdown or removal of machines.

use serde_json::{Value, json};

use super::{flag, kind, list, number, object, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> [(&'static str, Value); 3] {
    let names = |description: &str| list(&json!({"type": "string"}), description);
    let description = "MachineOperation drains machines and reboots them, shuts them down or removes them, one at a time. Deleting it cancels the rest.";
    let spec = json!({
        "action": text("Reboot, Shutdown or Remove."),
        "machines": names("Machine names, in order."),
        "timeoutSeconds": number("int32", "Time limit for each step, such as a drain or a boot. Defaults to 900."),
        "acceptedRisks": names("Confirmed consequences of a removal: FewerVoters, FewerReplicas, VolumeLoss or Unreachable."),
        "stopInPlace": flag("Whether a pod that fits no other machine stops with its machine, despite its PodDisruptionBudget or volume."),
    });
    let status = json!({
        "phase": text("Running, Succeeded, Failed or TimedOut."),
        "message": text("What the operation waits for, or why it has stopped."),
        "done": names("The machines that are finished."),
        "unacceptedRisks": names("The consequences for which a removal has failed, because acceptedRisks lacks them."),
        "blockedSince": text("Since when the next machine could not be spared."),
    });
    let name_rule = "free";
    [
        (
            "MachineOperation",
            kind(
                "MachineOperation",
                description,
                name_rule,
                ["The request. Immutable.", "The progress."],
            ),
        ),
        (
            "MachineOperationSpec",
            object("MachineOperationSpec is an action and its machines.", &spec),
        ),
        (
            "MachineOperationStatus",
            object("MachineOperationStatus is the progress of an operation.", &status),
        ),
    ]
}
