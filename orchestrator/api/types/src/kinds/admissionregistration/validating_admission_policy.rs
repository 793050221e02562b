//! ValidatingAdmissionPolicy: CEL expressions that a request must satisfy. A policy has no effect until it is bound.
//!
//! Also contains the code shared with mutating policies. The API server compiles the expressions separately, in the CEL
//! worker.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::Value;

use super::matching;
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, UNSET, age_cell, integer, name, string};
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, defaults, names};

/// The API resource `validatingadmissionpolicies.admissionregistration.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("admissionregistration.k8s.io", "validatingadmissionpolicies");

/// The fields of a `MatchResources` that hold lists of rules.
pub(super) const RULES: [&str; 2] = ["resourceRules", "excludeResourceRules"];
const MERGE: &[MergeMarker] = &[
    ("ValidatingAdmissionPolicySpec", "matchConditions", by("name")),
    ("ValidatingAdmissionPolicySpec", "variables", by("name")),
];
const CEL_KEYWORDS: &str = "as break const continue else false for function if import in let loop namespace null package return true var void while";
const REASONS: [&str; 3] = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
/// Maximum number of `auditAnnotations`, as in Kubernetes.
const ANNOTATIONS_MAX: usize = 20;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let rules = Policy { list: "validations", column: "Validations", validate_spec };
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        merge_markers: MERGE,
        ..cluster_scoped(ResourceDefinition::new(RESOURCE, "ValidatingAdmissionPolicy", rules))
    }
}

/// Applies the settings common to admission policies and bindings.
pub(super) fn cluster_scoped(mut definition: ResourceDefinition) -> ResourceDefinition {
    definition.names.categories = vec!["api-extensions".into()];
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        unconditional_update: false,
        ..definition
    }
}

/// Defaulting and validation for both admission policy kinds.
pub(super) struct Policy {
    /// The spec field that lists the validations or mutations.
    pub(super) list: &'static str,
    pub(super) column: &'static str,
    /// Kind-specific validation of the spec.
    pub(super) validate_spec: fn(&mut Report, &Path<'_>, &Value),
}

impl Rules for Policy {
    fn metadata_of_status(&self) -> &'static [&'static str] {
        &[]
    }

    fn set_defaults(&self, object: &mut Value) {
        let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
        defaults::set_default(spec, "failurePolicy", "Fail");
        if let Some(constraints) = spec.get_mut("matchConstraints").and_then(Value::as_object_mut) {
            matching::set_defaults(constraints, &RULES);
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        report.one_of(&path.child("failurePolicy"), &spec["failurePolicy"], &["Fail", "Ignore"]);
        if !spec["paramKind"].is_null() {
            let path = path.child("paramKind");
            let kind = &spec["paramKind"];
            report.name(&path.child("apiVersion"), &kind["apiVersion"], check_api_version);
            report.name(&path.child("kind"), &kind["kind"], names::kind);
        }
        let constraints_path = path.child("matchConstraints");
        let constraints = &spec["matchConstraints"];
        if constraints.is_null() {
            report.required(&constraints_path, "");
        } else if items(constraints, "resourceRules").is_empty() {
            report.required(&constraints_path.child("resourceRules"), "");
        }
        matching::validate(report, &constraints_path, constraints, &RULES);
        matching::validate_conditions(report, &path, spec);
        validate_variables(report, &path.child("variables"), items(spec, "variables"));
        (self.validate_spec)(report, &path, spec);
    }

    fn prepare_create(&self, object: &mut Value) {
        // Only a validating policy has a status.
        if self.list == "validations" {
            object["status"] = serde_json::json!({});
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let path = Path::Root.child("status");
        let status = &object["status"];
        report.standard_conditions(&path, status);
        report.check_each(
            &path.child("typeChecking"),
            &status["typeChecking"],
            "expressionWarnings",
            |report, path, warning| {
                for field in ["fieldRef", "warning"] {
                    require_non_blank(report, path, warning, field);
                }
            },
        );
    }

    fn columns(&self) -> Vec<Column> {
        let parameters = string("ParamKind", "Kind of the policy's parameters.");
        vec![NAME, integer(self.column, "Number of entries in the policy."), parameters, AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let parameters = match &object["spec"]["paramKind"] {
            Value::Null => UNSET.to_owned(),
            kind => format!("{}/{}", text(kind, "apiVersion"), text(kind, "kind")),
        };
        let count = items(&object["spec"], self.list).len();
        vec![name(object), count.into(), parameters.into(), age_cell(object, now)]
    }
}

/// Requires a non-blank string field.
pub(super) fn require_non_blank(report: &mut Report, path: &Path<'_>, owner: &Value, field: &str) {
    if text(owner, field).trim().is_empty() {
        report.required(&path.child(field), "");
    }
}

/// Returns the errors in a `version` or `group/version`.
fn check_api_version(api_version: &str) -> Vec<String> {
    match api_version.split_once('/') {
        None => names::dns_1035_label(api_version),
        Some(("", version)) => names::dns_1035_label(version),
        Some((group, version)) => {
            [names::dns_subdomain(group), names::dns_1035_label(version)].concat()
        }
    }
}

/// Returns the errors in the name of a CEL variable.
fn check_identifier(name: &str) -> Vec<String> {
    let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && !name.starts_with(|first: char| first.is_ascii_digit())
        && !CEL_KEYWORDS.split(' ').any(|keyword| keyword == name);
    if is_valid { Vec::new() } else { vec!["name is not a valid CEL identifier".to_owned()] }
}

fn validate_variables(report: &mut Report, path: &Path<'_>, variables: &[Value]) {
    let mut seen = BTreeSet::new();
    for (index, variable) in variables.iter().enumerate() {
        let path = path.index(index);
        report.name(&path.child("name"), &variable["name"], check_identifier);
        if !seen.insert(text(variable, "name")) {
            report.duplicate(&path.child("name"), text(variable, "name"));
        }
        require_non_blank(report, &path, variable, "expression");
    }
}

/// Validates the fields that only a validating policy has: `validations` and `auditAnnotations`.
fn validate_spec(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let validations = items(spec, "validations");
    let annotations = items(spec, "auditAnnotations");
    let list = path.child("validations");
    if validations.is_empty() && annotations.is_empty() {
        for field in ["validations", "auditAnnotations"] {
            report.required(
                &path.child(field),
                "validations or auditAnnotations must contain at least one item",
            );
        }
    }
    for (index, validation) in validations.iter().enumerate() {
        let path = list.index(index);
        let message = text(validation, "message");
        require_non_blank(report, &path, validation, "expression");
        if !message.is_empty() && message.trim().is_empty() {
            report.invalid(&path.child("message"), message, "must be non-empty if specified");
        }
        if message.trim().contains(['\n', '\r']) {
            report.invalid(&path.child("message"), message, "message must not contain line breaks");
        }
        report.one_of(&path.child("reason"), &validation["reason"], &REASONS);
    }
    let list = path.child("auditAnnotations");
    let mut seen = BTreeSet::new();
    if annotations.len() > ANNOTATIONS_MAX {
        report.too_many(&list, annotations.len(), ANNOTATIONS_MAX);
    }
    for (index, annotation) in annotations.iter().enumerate() {
        let path = list.index(index);
        // The key will be prefixed with the policy's name and a slash.
        report.syntax(&path.child("key"), &annotation["key"], |key| {
            names::qualified_name(&format!("policy/{key}"))
        });
        if !seen.insert(text(annotation, "key")) {
            report.duplicate(&path.child("key"), text(annotation, "key"));
        }
        require_non_blank(report, &path, annotation, "valueExpression");
    }
}
