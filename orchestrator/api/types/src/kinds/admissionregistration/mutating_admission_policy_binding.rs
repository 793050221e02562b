//! MutatingAdmissionPolicyBinding: binds a mutating policy to resources and parameters.

use serde_json::Value;

use super::mutating_admission_policy::reject_deletions;
use super::validating_admission_policy::cluster_scoped;
use super::validating_admission_policy_binding::Binding;
use crate::GroupResource;
use crate::resource::ResourceDefinition;
use crate::validation::{Path, Report};

/// The API resource `mutatingadmissionpolicybindings.admissionregistration.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("admissionregistration.k8s.io", "mutatingadmissionpolicybindings");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    cluster_scoped(ResourceDefinition::new(
        RESOURCE,
        "MutatingAdmissionPolicyBinding",
        Binding { validate_spec },
    ))
}

fn validate_spec(report: &mut Report, path: &Path<'_>, spec: &Value) {
    reject_deletions(report, &path.child("matchResources"), &spec["matchResources"]);
}
