//! DeviceClass (Dynamic Resource Allocation, DRA): a named set of similar devices. The kinds in this group are stored for drivers, but pods
//! cannot claim devices yet.

use serde_json::Value;

use crate::GroupResource;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::validation::{Path, Report, items, text};

/// `deviceclasses.resource.k8s.io`
pub const RESOURCE: GroupResource = GroupResource::new("resource.k8s.io", "deviceclasses");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        counts_generations: true,
        returns_deleted: true,
        ..ResourceDefinition::new(RESOURCE, "DeviceClass", DeviceClass)
    }
}

struct DeviceClass;

impl Rules for DeviceClass {
    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        selectors(report, &Path::Root.child("spec"), &object["spec"]);
    }
}

/// Requires a CEL expression in each selector of a class or a request.
pub(super) fn selectors(report: &mut Report, path: &Path<'_>, owner: &Value) {
    for (index, selector) in items(owner, "selectors").iter().enumerate() {
        if text(&selector["cel"], "expression").is_empty() {
            report.required(
                &path.child("selectors").index(index).child("cel").child("expression"),
                "",
            );
        }
    }
}
