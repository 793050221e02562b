//! MutatingAdmissionPolicy: CEL expressions that mutate an object before it is stored.

use serde_json::Value;

use super::validating_admission_policy::{Policy, cluster_scoped, require_non_blank};
use crate::GroupResource;
use crate::resource::ResourceDefinition;
use crate::schema::{MergeMarker, by};
use crate::validation::{Path, Report, items, text};

/// The API resource `mutatingadmissionpolicies.admissionregistration.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("admissionregistration.k8s.io", "mutatingadmissionpolicies");

const MERGE: &[MergeMarker] = &[("MutatingAdmissionPolicySpec", "matchConditions", by("name"))];
/// Each patch type and the field that holds its expression.
const PATCH_TYPES: [(&str, &str); 2] =
    [("ApplyConfiguration", "applyConfiguration"), ("JSONPatch", "jsonPatch")];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let rules = Policy { list: "mutations", column: "Mutations", validate_spec };
    let definition =
        cluster_scoped(ResourceDefinition::new(RESOURCE, "MutatingAdmissionPolicy", rules));
    ResourceDefinition { merge_markers: MERGE, ..definition }
}

/// Validates the fields that only a mutating policy has.
fn validate_spec(report: &mut Report, path: &Path<'_>, spec: &Value) {
    reject_deletions(report, &path.child("matchConstraints"), &spec["matchConstraints"]);
    let policy_path = path.child("reinvocationPolicy");
    match text(spec, "reinvocationPolicy") {
        "" => report.required(&policy_path, ""),
        _ => report.one_of(&policy_path, &spec["reinvocationPolicy"], &["IfNeeded", "Never"]),
    }
    let list = path.child("mutations");
    let mutations = items(spec, "mutations");
    if mutations.is_empty() {
        report.required(&list, "mutations must contain at least one item");
    }
    for (index, mutation) in mutations.iter().enumerate() {
        let path = list.index(index);
        let patch_type = text(mutation, "patchType");
        report.one_of(
            &path.child("patchType"),
            &patch_type.into(),
            &PATCH_TYPES.map(|(name, _)| name),
        );
        for (name, field) in PATCH_TYPES {
            if name == patch_type {
                require_non_blank(report, &path.child(field), &mutation[field], "expression");
            } else if !mutation[field].is_null() {
                let detail = format!("must not be specified when patchType is {patch_type}");
                report.forbidden(&path.child(field), &detail);
            }
        }
    }
}

/// Rejects DELETE rules, because a deletion has no object to mutate.
pub(super) fn reject_deletions(report: &mut Report, path: &Path<'_>, resources: &Value) {
    for (index, rule) in items(resources, "resourceRules").iter().enumerate() {
        if let Some(delete) =
            items(rule, "operations").iter().find(|operation| *operation == "DELETE")
        {
            let supported = ["*", "CONNECT", "CREATE", "UPDATE"];
            let rules = path.child("resourceRules");
            report.not_supported(&rules.index(index).child("operations"), delete, &supported);
        }
    }
}
