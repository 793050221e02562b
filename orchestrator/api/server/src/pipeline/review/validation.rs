//! Validation of SubjectAccessReview and its variants.

use podium_types::validation::{Cause, CauseReason};
use podium_types::{names, object};
use serde_json::Value;

/// Maximum number of validation errors reported, to limit the size of the response.
const CAUSES_MAX: usize = 100;

#[derive(Default)]
struct Causes(Vec<Cause>);

/// Validates an access review whose zero values have been removed. `namespace` is set only for a
/// LocalSubjectAccessReview. `needs_subject` requires the spec to name a user or group.
pub(super) fn access_review(review: &Value, needs_subject: bool, namespace: &str) -> Vec<Cause> {
    let spec = &review["spec"];
    let mut causes = Causes::default();
    let resource = &spec["resourceAttributes"];
    let non_resource = &spec["nonResourceAttributes"];
    if resource.is_null() && non_resource.is_null() {
        let detail = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
        causes.invalid("spec.resourceAttributes", resource, detail);
    } else if !resource.is_null() && !non_resource.is_null() {
        let detail = "cannot be specified in combination with resourceAttributes";
        causes.invalid("spec.nonResourceAttributes", non_resource, detail);
    }
    if needs_subject && spec["user"].is_null() && spec["groups"].is_null() {
        causes.invalid("spec.user", &"".into(), "at least one of user or group must be specified");
    }
    for (name, is_label_selector) in [("fieldSelector", false), ("labelSelector", true)] {
        if let Some(selector) = resource.get(name) {
            causes.check_selector(
                &format!("spec.resourceAttributes.{name}"),
                selector,
                is_label_selector,
            );
        }
    }
    let mut fields = review["metadata"].as_object().into_iter().flatten();
    if fields.any(|(name, _)| name != "namespace") {
        let detail = if namespace.is_empty() {
            "must be empty"
        } else {
            "must be empty except for namespace"
        };
        causes.invalid("metadata", &review["metadata"], detail);
    }
    if !namespace.is_empty() {
        let requested = resource["namespace"].as_str().unwrap_or_default();
        if !resource.is_null() && requested != namespace {
            causes.invalid(
                "spec.resourceAttributes.namespace",
                &requested.into(),
                "must match metadata.namespace",
            );
        }
        if !non_resource.is_null() {
            causes.invalid(
                "spec.nonResourceAttributes",
                non_resource,
                "disallowed on this kind of request",
            );
        }
    }
    causes.0
}

impl Causes {
    /// Validates a field selector, or a label selector if `is_label_selector` is set.
    fn check_selector(&mut self, path: &str, selector: &Value, is_label_selector: bool) {
        let raw = &selector["rawSelector"];
        let requirements = object::list_at(selector, &["requirements"]);
        if raw.is_null() && requirements.is_empty() {
            let detail =
                format!("when {path} is specified, requirements or rawSelector is required");
            self.required(format!("{path}.requirements"), &detail);
        } else if !raw.is_null() && !requirements.is_empty() {
            self.invalid(
                &format!("{path}.rawSelector"),
                raw,
                "may not specified at the same time as requirements",
            );
        }
        for (index, requirement) in requirements.iter().enumerate() {
            self.check_requirement(
                &format!("{path}.requirements[{index}]"),
                requirement,
                is_label_selector,
            );
        }
    }

    /// Validates a selector requirement. Unknown operators are allowed, because authorizers ignore them.
    fn check_requirement(&mut self, path: &str, requirement: &Value, is_label_selector: bool) {
        let key = requirement["key"].as_str().unwrap_or_default();
        let values = object::list_at(requirement, &["values"]);
        match (requirement["operator"].as_str(), values) {
            (Some("In" | "NotIn"), []) => self.required(
                format!("{path}.values"),
                "must be specified when `operator` is 'In' or 'NotIn'",
            ),
            (Some("Exists" | "DoesNotExist"), [_, ..]) => {
                let message =
                    "Forbidden: may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                self.push(CauseReason::Forbidden, format!("{path}.values"), message.to_owned());
            }
            _ => {}
        }
        if is_label_selector {
            for detail in names::qualified_name(key) {
                self.invalid(&format!("{path}.key"), &key.into(), &detail);
            }
            for (index, value) in values.iter().enumerate() {
                for detail in names::label_value(value.as_str().unwrap_or_default()) {
                    self.invalid(&format!("{path}.values[{index}]"), value, &detail);
                }
            }
        } else if key.is_empty() {
            self.required(format!("{path}.key"), "must be specified");
        }
    }

    fn invalid(&mut self, field: &str, value: &Value, detail: &str) {
        self.push(
            CauseReason::Invalid,
            field.to_owned(),
            format!("Invalid value: {value}: {detail}"),
        );
    }

    fn required(&mut self, field: String, detail: &str) {
        self.push(CauseReason::Required, field, format!("Required value: {detail}"));
    }

    fn push(&mut self, reason: CauseReason, field: String, message: String) {
        if self.0.len() < CAUSES_MAX {
            self.0.push(Cause { reason, field, message });
        }
    }
}
