//! ValidatingAdmissionPolicyBinding: binds a validating policy to resources, parameters and enforcement actions.

use jiff::Timestamp;
use serde_json::Value;

use super::matching;
use super::validating_admission_policy::{RULES, cluster_scoped};
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{self, AGE, Column, NAME, UNSET, age_cell, name, string};
use crate::validation::selector::validate_label_selector;
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, LabelSelector, names};

/// The API resource `validatingadmissionpolicybindings.admissionregistration.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("admissionregistration.k8s.io", "validatingadmissionpolicybindings");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let rules = Binding { validate_spec: validate_actions };
    cluster_scoped(ResourceDefinition::new(RESOURCE, "ValidatingAdmissionPolicyBinding", rules))
}

/// Defaulting and validation for both policy binding kinds.
pub(super) struct Binding {
    /// Kind-specific validation of the spec.
    pub(super) validate_spec: fn(&mut Report, &Path<'_>, &Value),
}

impl Rules for Binding {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(Value::Object(resources)) = object.pointer_mut("/spec/matchResources") {
            matching::set_defaults(resources, &RULES);
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        report.name(&path.child("policyName"), &spec["policyName"], names::dns_subdomain);
        matching::validate(report, &path.child("matchResources"), &spec["matchResources"], &RULES);
        if !spec["paramRef"].is_null() {
            validate_parameters(report, &path.child("paramRef"), &spec["paramRef"]);
        }
        (self.validate_spec)(report, &path, spec);
    }

    fn columns(&self) -> Vec<Column> {
        let policy = string("PolicyName", "Name of the bound policy.");
        vec![NAME, policy, string("ParamRef", "Reference to the parameters."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let reference = &object["spec"]["paramRef"];
        let parameters = match (text(reference, "namespace"), text(reference, "name")) {
            _ if reference.is_null() => UNSET.to_owned(),
            (_, "") => LabelSelector::from_object(&reference["selector"])
                .map(|selector| selector.to_string())
                .unwrap_or_default(),
            ("", name) => format!("*/{name}"),
            (namespace, name) => format!("{namespace}/{name}"),
        };
        let policy = table::text(object, &["spec", "policyName"], "");
        vec![name(object), policy, parameters.into(), age_cell(object, now)]
    }
}

/// Validates a binding's `paramRef`.
fn validate_parameters(report: &mut Report, path: &Path<'_>, reference: &Value) {
    match (text(reference, "name"), &reference["selector"]) {
        ("", Value::Null) => report.required(path, "one of name or selector must be specified"),
        ("", selector) => validate_label_selector(report, &path.child("selector"), selector),
        (name, Value::Null) => report.reasons(&path.child("name"), name, names::path_segment(name)),
        _ => report.forbidden(&path.child("name"), "name and selector are mutually exclusive"),
    }
    if !text(reference, "namespace").is_empty() {
        report.name(&path.child("namespace"), &reference["namespace"], names::dns_label);
    }
    let path = path.child("parameterNotFoundAction");
    let action = &reference["parameterNotFoundAction"];
    if action.is_null() || action == "" {
        return report.required(&path, "");
    }
    report.one_of(&path, action, &["Allow", "Deny"]);
}

fn validate_actions(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let path = path.child("validationActions");
    let actions = items(spec, "validationActions");
    if actions.is_empty() {
        report.required(&path, "at least one validation action is required");
    }
    let mut seen = std::collections::BTreeSet::new();
    for (index, action) in actions.iter().enumerate() {
        report.one_of(&path.index(index), action, &["Audit", "Deny", "Warn"]);
        if !seen.insert(action.as_str().unwrap_or_default()) {
            report.duplicate(&path.index(index), action.clone());
        }
    }
    if seen.contains("Deny") && seen.contains("Warn") {
        report.invalid(&path, actions.to_vec(), "must not contain both Deny and Warn");
    }
}
