//! MachineOperation (`podium.dev/v1`, cluster-scoped): a drained reboot, shutdown or removal of machines, one at a
//! time.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::GroupResource;
use crate::object::{self, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource, SystemWrites};
use crate::table::{self, AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, text};

/// The API resource `machineoperations.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "machineoperations");
/// The Machine annotation with its [`Disruption`] as JSON.
pub const DISRUPTION: &str = "podium.dev/disruption";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MachineOperation {
    pub metadata: ObjectMeta,
    pub spec: MachineOperationSpec,
    pub status: MachineOperationStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MachineOperationSpec {
    pub action: MachineAction,
    pub machines: Vec<String>,
    pub timeout_seconds: Option<u32>,
    /// Whether a pod that fits no other machine stops with its machine, despite its PodDisruptionBudget or volume.
    pub stop_in_place: bool,
    /// The consequences of a removal that the user has confirmed.
    pub accepted_risks: Vec<RemovalRisk>,
}

/// A consequence of a machine's removal that needs a confirmation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemovalRisk {
    /// No machine can replace the voter.
    FewerVoters,
    /// No machine can take a replica of a volume.
    FewerReplicas,
    /// The machine has the only copy of a volume or snapshot.
    VolumeLoss,
    /// The machine is not Ready, so it may still run its pods.
    Unreachable,
}

const REMOVAL_RISKS: [&str; 4] = ["FewerVoters", "FewerReplicas", "VolumeLoss", "Unreachable"];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MachineOperationStatus {
    pub phase: OperationPhase,
    pub message: String,
    pub done: Vec<String>,
    pub blocked_since: Option<Timestamp>,
    /// The risks for which a removal has failed, because the spec does not accept them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unaccepted_risks: Vec<RemovalRisk>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationPhase {
    #[default]
    Running,
    Succeeded,
    Failed,
    TimedOut,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineAction {
    /// The trial of a MachineConfigPatch, which has no MachineOperation.
    #[default]
    Patch,
    Reboot,
    Shutdown,
    /// Moves the machine's vote, replicas and pods away, shuts it down, and deletes its Node and Machine.
    Remove,
}

/// The planned work on one machine. It is on the Machine, so that it still counts after its operation is deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Disruption {
    pub action: MachineAction,
    /// The UID of its MachineOperation.
    pub operation: String,
    pub step: DisruptionStep,
    /// The start of the step.
    pub since: Timestamp,
    /// The boot that a reboot or shutdown ends.
    pub boot: String,
    /// The number of serving pods before the drain, by the UID of each workload with a pod on the machine.
    pub serving: BTreeMap<String, usize>,
    /// What a requested patch waits for.
    pub message: String,
    /// Whether a voter that is being removed may leave without a replacement.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_lower_voters: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DisruptionStep {
    #[default]
    Requested,
    Draining,
    /// The action may be carried out.
    Granted,
    /// The machine is back, and its pods are starting.
    Recovering,
}

impl Disruption {
    /// Reads a Machine's annotation. An invalid one counts as absent.
    #[must_use]
    pub fn read(machine: &Value) -> Option<Self> {
        serde_json::from_str(object::annotation(machine, DISRUPTION)?).ok()
    }

    /// Whether a machine in this boot must reboot or shut down now.
    #[must_use]
    pub fn ends_boot(&self, boot: &str) -> bool {
        self.step == DisruptionStep::Granted
            && self.action != MachineAction::Patch
            && self.boot == boot
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "MachineOperation", OperationRules)
    }
}

struct OperationRules;

impl Rules for OperationRules {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        if !["Reboot", "Shutdown", "Remove"].contains(&text(spec, "action")) {
            report.invalid(
                &path.child("action"),
                text(spec, "action"),
                "must be Reboot, Shutdown or Remove",
            );
        }
        if list_at(spec, &["machines"]).is_empty() {
            report.required(&path.child("machines"), "");
        }
        if spec["action"] == "Remove" && list_at(spec, &["machines"]).len() > 1 {
            report.forbidden(&path.child("machines"), "must name one machine for a removal");
        }
        check_risks(report, &path, spec, "acceptedRisks");
        if spec["timeoutSeconds"].as_i64().is_some_and(|seconds| seconds < 1) {
            report.forbidden(&path.child("timeoutSeconds"), "must be at least 1");
        }
        if old.is_some_and(|old| old["spec"] != *spec) {
            report.forbidden(&path, "may not change: create another operation");
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let path = Path::Root.child("status");
        let status = &object["status"];
        let phases = ["Running", "Succeeded", "Failed", "TimedOut"];
        report.one_of(&path.child("phase"), &status["phase"], &phases);
        check_risks(report, &path, status, "unacceptedRisks");
        if let Some(time) = status["blockedSince"].as_str()
            && time.parse::<Timestamp>().is_err()
        {
            report.invalid(&path.child("blockedSince"), time, "must be an RFC 3339 time");
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Action", "Reboot, Shutdown or Remove."),
            string("Phase", "The state."),
            string("Message", "What it waits for."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let fields = [["spec", "action"], ["status", "phase"], ["status", "message"]];
        let [action, phase, message] = fields.map(|path| table::text(object, &path, ""));
        vec![name(object), action, phase, message, age_cell(object, now)]
    }
}

fn check_risks(report: &mut Report, parent_path: &Path<'_>, parent: &Value, field: &'static str) {
    let path = parent_path.child(field);
    for (index, risk) in list_at(parent, &[field]).iter().enumerate() {
        report.one_of(&path.index(index), risk, &REMOVAL_RISKS);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn status_that_controllers_cannot_read_is_refused() {
        let list_invalid_fields = |status: Value| -> Vec<String> {
            let mut report = Report::default();
            OperationRules.validate_status(&mut report, &json!({"status": status}));
            report.into_causes().into_iter().map(|cause| cause.field).collect()
        };
        let blocked = json!({"phase": "Running", "blockedSince": "2026-11-21T10:00:00.5Z"});
        assert_eq!(list_invalid_fields(blocked), [""; 0]);
        assert_eq!(list_invalid_fields(json!({"blockedSince": null})), [""; 0]);
        assert_eq!(list_invalid_fields(json!({"phase": "Paused"})), ["status.phase"]);
        assert_eq!(list_invalid_fields(json!({"blockedSince": "today"})), ["status.blockedSince"]);
    }
}
