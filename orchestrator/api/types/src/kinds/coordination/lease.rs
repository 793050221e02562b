//! Lease validation and table columns.

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::object::{at, i64_at};
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{AGE, Column, NAME, age_cell, name, string, text};
use crate::validation::{Path, Report};

/// The API resource `leases.coordination.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("coordination.k8s.io", "leases");

/// The Lease in `kube-system` that identifies the cluster's leader.
pub const LEADER: &str = "podium-leader";
/// Annotation on the leader's Lease that describes the controllers' backlog. It is present only while the controllers
/// are overloaded.
pub const BEHIND: &str = "podium.dev/behind";

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        unconditional_update: false,
        ..ResourceDefinition::new(RESOURCE, "Lease", Lease)
    }
}

struct Lease;

impl Rules for Lease {
    /// Drops the fields of coordinated leader election, which is disabled by default in Kubernetes.
    fn set_defaults(&self, object: &mut Value) {
        if let Some(Value::Object(spec)) = object.get_mut("spec") {
            spec.remove("preferredHolder");
            spec.remove("strategy");
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let root = Path::Root;
        let path = root.child("spec");
        let spec = at(object, &["spec"]);
        if i64_at(spec, &["leaseDurationSeconds"]).is_some_and(|seconds| seconds <= 0) {
            report.invalid(
                &path.child("leaseDurationSeconds"),
                spec["leaseDurationSeconds"].clone(),
                "must be greater than 0",
            );
        }
        report.not_negative(&path.child("leaseTransitions"), &spec["leaseTransitions"]);
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("Holder", "Holder of the lease."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), text(object, &["spec", "holderIdentity"], ""), age_cell(object, now)]
    }
}
