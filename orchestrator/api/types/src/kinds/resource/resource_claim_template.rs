//! ResourceClaimTemplate (Dynamic Resource Allocation): a template for per-pod ResourceClaims.

use serde_json::Value;

use super::resource_claim::{spec_defaults, validate_spec};
use crate::GroupResource;
use crate::object::{child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules};
use crate::validation::{Path, Report, metadata};

/// The API resource `resourceclaimtemplates.resource.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("resource.k8s.io", "resourceclaimtemplates");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        returns_deleted: true,
        ..ResourceDefinition::new(RESOURCE, "ResourceClaimTemplate", Template)
    }
}

struct Template;

impl Rules for Template {
    fn set_defaults(&self, object: &mut Value) {
        spec_defaults(child_mut(child_mut(ensure_map(object), "spec"), "spec"));
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        validate_template_metadata(report, &path.child("metadata"), &object["spec"]["metadata"]);
        match old {
            Some(old) => report.immutable(&path, &object["spec"], &old["spec"]),
            None => validate_spec(report, &path.child("spec"), &object["spec"]["spec"]),
        }
    }
}

fn validate_template_metadata(report: &mut Report, path: &Path<'_>, template: &Value) {
    metadata::validate_labels(report, &path.child("labels"), &template["labels"]);
    metadata::validate_annotations(report, &path.child("annotations"), template);
    for (field, value) in template.as_object().into_iter().flatten() {
        if !value.is_null() && field != "labels" && field != "annotations" {
            report.forbidden(&path.child(field), "cannot be set");
        }
    }
}
