//! PriorityClass defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::defaults::set_default;
use crate::object::{self, bool_at, ensure_map, i64_at};
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{AGE, Column, NAME, age_cell, integer, name, number, string, text};
use crate::validation::{Path, Report};

/// The API resource `priorityclasses.scheduling.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("scheduling.k8s.io", "priorityclasses");

/// The built-in classes, which rank above all user-defined ones.
pub const SYSTEM: [(&str, i64); 2] =
    [("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];
const SYSTEM_PREFIX: &str = "system-";
const HIGHEST: i64 = 1_000_000_000;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        ..ResourceDefinition::new(RESOURCE, "PriorityClass", PriorityClass).short(&["pc"])
    }
}

struct PriorityClass;

impl Rules for PriorityClass {
    fn set_defaults(&self, object: &mut Value) {
        set_default(ensure_map(object), "preemptionPolicy", "PreemptLowerPriority");
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        let value = i64_at(object, &["value"]).unwrap_or_default();
        if object::name(object).starts_with(SYSTEM_PREFIX) {
            if let Err(error) = check_system(object, value) {
                let detail = format!(
                    "priority class names with '{SYSTEM_PREFIX}' prefix are reserved for system use only. error: {error}"
                );
                report.forbidden(&root.child("metadata").child("name"), &detail);
            }
        } else if value > HIGHEST {
            let detail = format!("maximum allowed value of a user defined priority is {HIGHEST}");
            report.forbidden(&root.child("value"), &detail);
        }
        let policy = &object["preemptionPolicy"];
        report.required_one_of(
            &root.child("preemptionPolicy"),
            policy,
            &["Never", "PreemptLowerPriority"],
        );
        let Some(old) = old else { return };
        if i64_at(old, &["value"]).unwrap_or_default() != value {
            report.forbidden(&root.child("value"), "may not be changed in an update.");
        }
        report.immutable(&root.child("preemptionPolicy"), policy, &old["preemptionPolicy"]);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            integer("Value", "Pod priority; higher values take precedence."),
            Column::new(
                "boolean",
                "Global-Default",
                "Whether this is the default for pods without a class.",
            ),
            AGE,
            string("PreemptionPolicy", "Whether pods of this class preempt lower-priority pods."),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![
            name(object),
            number(object, &["value"]),
            Value::from(bool_at(object, &["globalDefault"])),
            age_cell(object, now),
            text(object, &["preemptionPolicy"], ""),
        ]
    }
}

/// Why a class may not have the system prefix.
#[derive(Debug, thiserror::Error)]
enum SystemClassError<'a> {
    #[error("{name} is not a known system priority class")]
    Unknown { name: &'a str },
    #[error("value of {name} PriorityClass must be {expected}")]
    Value { name: &'a str, expected: i64 },
    #[error("globalDefault of {name} PriorityClass must be false")]
    GlobalDefault { name: &'a str },
}

/// Allows the system prefix only for the built-in classes, with their fixed values.
fn check_system(object: &Value, value: i64) -> Result<(), SystemClassError<'_>> {
    let name = object::name(object);
    let Some(&(_, expected)) = SYSTEM.iter().find(|(system_name, _)| *system_name == name) else {
        return Err(SystemClassError::Unknown { name });
    };
    if value != expected {
        return Err(SystemClassError::Value { name, expected });
    }
    if bool_at(object, &["globalDefault"]) {
        return Err(SystemClassError::GlobalDefault { name });
    }
    Ok(())
}
