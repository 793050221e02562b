//! MachineConfigPatch (`podium.dev/v1`, cluster-scoped): a change that the leader applies once to the config of each
//! selected machine.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::GroupResource;
use crate::object::{self, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, SystemWrites};
use crate::selector::LabelSelector;
use crate::table::{self, AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, text};

/// The API resource `machineconfigpatches.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "machineconfigpatches");
/// The Machine annotation with its [`PatchProgress`] as JSON.
pub const PROGRESS: &str = "podium.dev/config-patches";
/// The annotation of a patch that is kept even if a router, DNS server or mirror becomes unreachable.
pub const FORCE: &str = "podium.dev/force";
/// The annotation of a patch with the time after which a machine reverts it, unless it is confirmed.
pub const REVERT_SECONDS: &str = "podium.dev/revert-after-seconds";

/// The annotation of a patch with the comma-separated names in `spec.machines` whose machines have been removed. A later
/// machine with such a name is another one, so the patch does not apply to it.
pub const REMOVED_MACHINES: &str = "podium.dev/removed-machines";

/// What the leader knows about the patches of one machine. Patches are identified by UID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PatchProgress {
    /// The config digest at the last check.
    pub digest: String,
    /// The patches that selected the machine at the last check.
    pub checked: Vec<String>,
    pub applied: Vec<String>,
    /// The fields that have since been changed away from the applied patches.
    pub drift: Vec<String>,
    /// Why the remaining patches were not applied.
    pub failure: Option<String>,
    pub trial: Option<PatchTrial>,
}

/// A patched config that has not been confirmed. It is stored because applying it may restart the leader itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PatchTrial {
    pub digest: String,
    /// The connectivity checks that already failed with the old config.
    pub failed_before: Vec<String>,
}

impl PatchProgress {
    /// Reads a Machine's annotation.
    pub fn read(machine: &Value) -> serde_json::Result<Self> {
        serde_json::from_str(object::annotation(machine, PROGRESS).unwrap_or("{}"))
    }
}

/// Whether a patch applies to the machine with this Node.
#[must_use]
pub fn selects(patch: &Value, node: &Value) -> bool {
    let has_no_names = list_at(patch, &["spec", "machines"]).is_empty();
    (has_no_names || names_machine(patch, object::name(node)))
        && LabelSelector::parse(text(&patch["spec"], "selector"))
            .is_ok_and(|selector| selector.matches(node))
}

fn names_machine(patch: &Value, machine: &str) -> bool {
    let removed = object::annotation(patch, REMOVED_MACHINES).unwrap_or_default();
    list_at(patch, &["spec", "machines"]).iter().any(|name| name == machine)
        && !removed.split(',').any(|name| name == machine)
}

/// Records in a patch that a machine was removed. Returns whether the patch names it, and has therefore changed.
pub fn record_removal(patch: &mut Value, machine: &str) -> bool {
    if !names_machine(patch, machine) {
        return false;
    }
    let names = match object::annotation(patch, REMOVED_MACHINES) {
        Some(earlier) => format!("{earlier},{machine}"),
        None => machine.to_owned(),
    };
    patch["metadata"]["annotations"][REMOVED_MACHINES] = names.into();
    true
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "MachineConfigPatch", PatchRules)
    }
}

struct PatchRules;

impl Rules for PatchRules {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        if !text(spec, "secretName").is_empty() {
            if text(spec, "secretDigest").is_empty() {
                report.required(&path.child("secretDigest"), "");
            }
            if !text(spec, "patch").is_empty() {
                report.forbidden(&path.child("patch"), "may not be set together with secretName");
            }
        } else if text(spec, "patch").is_empty() {
            report.required(&path.child("patch"), "");
        }
        if let Err(error) = LabelSelector::parse(text(spec, "selector")) {
            report.invalid(&path.child("selector"), text(spec, "selector"), &error.to_string());
        }
        if old.is_some_and(|old| old["spec"] != *spec) {
            report.forbidden(&path, "may not change: create another patch");
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Machines", "Selected machine names."),
            string("Selector", "Selected Node labels."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let names: Vec<&str> =
            list_at(object, &["spec", "machines"]).iter().filter_map(Value::as_str).collect();
        let names = if names.is_empty() { "<any>".to_owned() } else { names.join(",") };
        vec![
            name(object),
            names.into(),
            table::text(object, &["spec", "selector"], "<any>"),
            age_cell(object, now),
        ]
    }
}
