//! ValidatingWebhookConfiguration: admission webhooks that can reject a request. MutatingWebhookConfiguration reuses
//! this defaulting and validation.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::Value;

use super::matching;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, age_cell, integer, name};
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, defaults, names, object};

/// The API resource `validatingwebhookconfigurations.admissionregistration.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("admissionregistration.k8s.io", "validatingwebhookconfigurations");

/// The supported AdmissionReview versions, which differ only in name.
pub const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

const KIND: &str = "ValidatingWebhookConfiguration";
const MERGE: &[MergeMarker] =
    &[(KIND, "webhooks", by("name")), ("ValidatingWebhook", "matchConditions", by("name"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    Webhooks { mutate: false }.definition(RESOURCE, KIND, MERGE)
}

/// Defaulting and validation for both webhook configuration kinds.
pub(super) struct Webhooks {
    pub(super) mutate: bool,
}

impl Webhooks {
    pub(super) fn definition(
        self,
        resource: GroupResource,
        kind: &'static str,
        merge_marks: &'static [MergeMarker],
    ) -> ResourceDefinition {
        let mut definition = ResourceDefinition::new(resource, kind, self);
        definition.names.categories = vec!["api-extensions".into()];
        ResourceDefinition {
            scope: Scope::Cluster,
            has_generation: true,
            unconditional_update: false,
            merge_markers: merge_marks,
            ..definition
        }
    }
}

impl Rules for Webhooks {
    fn set_defaults(&self, object: &mut Value) {
        for webhook in defaults::list_items_mut(object::ensure_map(object), "webhooks") {
            matching::set_defaults(webhook, &["rules"]);
            matching::set_client_defaults(webhook);
            defaults::set_default(webhook, "failurePolicy", "Fail");
            defaults::set_default(webhook, "timeoutSeconds", 10);
            if self.mutate {
                defaults::set_default(webhook, "reinvocationPolicy", "Never");
            }
        }
    }

    fn changes_generation(&self, new: &Value, old: &Value) -> bool {
        new["webhooks"] != old["webhooks"]
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let list = Path::Root.child("webhooks");
        let mut seen = BTreeSet::new();
        for (index, webhook) in items(object, "webhooks").iter().enumerate() {
            let path = list.index(index);
            let name = text(webhook, "name");
            report.name(&path.child("name"), &webhook["name"], check_fully_qualified);
            if !name.is_empty() && !seen.insert(name) {
                report.duplicate(&path.child("name"), name);
            }
            matching::validate(report, &path, webhook, &["rules"]);
            matching::validate_conditions(report, &path, webhook);
            matching::validate_client_config(report, &path, webhook);
            validate_call_options(report, &path, webhook);
            validate_review_versions(report, &path.child("admissionReviewVersions"), webhook);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, integer("Webhooks", "Number of webhooks."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), items(object, "webhooks").len().into(), age_cell(object, now)]
    }
}

fn check_fully_qualified(name: &str) -> Vec<String> {
    let mut reasons = names::dns_subdomain(name);
    if name.split('.').count() < 3 {
        reasons.push("should be a domain with at least three segments separated by dots".into());
    }
    reasons
}

/// Validates a webhook's failure policy, reinvocation policy, side effects and timeout.
fn validate_call_options(report: &mut Report, path: &Path<'_>, webhook: &Value) {
    for (field, supported) in [
        ("failurePolicy", ["Fail", "Ignore"]),
        ("reinvocationPolicy", ["IfNeeded", "Never"]),
        ("sideEffects", ["None", "NoneOnDryRun"]),
    ] {
        report.one_of(&path.child(field), &webhook[field], &supported);
    }
    if webhook["sideEffects"].is_null() {
        report.required(&path.child("sideEffects"), "must specify one of None, NoneOnDryRun");
    }
    if let Some(seconds) =
        webhook["timeoutSeconds"].as_i64().filter(|seconds| !(1..=30).contains(seconds))
    {
        let detail = "the timeout value must be between 1 and 30 seconds";
        report.invalid(&path.child("timeoutSeconds"), seconds, detail);
    }
}

fn validate_review_versions(report: &mut Report, path: &Path<'_>, webhook: &Value) {
    let versions = items(webhook, "admissionReviewVersions");
    let supported = REVIEW_VERSIONS.join(", ");
    if versions.is_empty() {
        return report.required(path, &format!("must specify one of {supported}"));
    }
    let mut seen = BTreeSet::new();
    for (index, version) in versions.iter().filter_map(Value::as_str).enumerate() {
        report.reasons(&path.index(index), version, names::dns_1035_label(version));
        if !seen.insert(version) {
            report.invalid(&path.index(index), version, "duplicate version");
        }
    }
    if !REVIEW_VERSIONS.iter().any(|version| seen.contains(version)) {
        report.invalid(
            path,
            versions.to_vec(),
            &format!("must include at least one of {supported}"),
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::validation;

    /// Returns the invalid fields of a minimal webhook with the given overrides.
    fn invalid_fields(overrides: &Value) -> Vec<String> {
        let mut webhook = json!({
            "name": "a.example.com", "clientConfig": {"url": "https://example.com/a"},
            "sideEffects": "None", "admissionReviewVersions": ["v2", "v1"],
        });
        object::ensure_map(&mut webhook).extend(overrides.as_object().cloned().unwrap_or_default());
        let mut object = json!({"metadata": {"name": "c"}, "webhooks": [webhook]});
        let definition = definition();
        definition.rules.set_defaults(&mut object);
        let causes = validation::create(&definition, &object);
        causes.iter().map(|cause| cause.field.replace("webhooks[0].", "")).collect()
    }

    #[test]
    fn webhook_validation_names_the_invalid_field() {
        let rule = |resources: Value| json!({"rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": resources}]});
        let url = |url: &str| json!({"clientConfig": {"url": url}});
        let path = |path: &str| json!({"clientConfig": {"service": {"namespace": "n", "name": "s", "path": path}}});
        let condition = json!({"name": "c", "expression": "true"});
        for (overrides, field) in [
            (json!({}), ""),
            (rule(json!(["*", "pods/status"])), ""),
            (path("/a/b.c/"), ""),
            (json!({"name": "example.com"}), "name"),
            (json!({"sideEffects": "Some"}), "sideEffects"),
            (json!({"sideEffects": null}), "sideEffects"),
            (json!({"timeoutSeconds": 31}), "timeoutSeconds"),
            (json!({"admissionReviewVersions": ["v2"]}), "admissionReviewVersions"),
            (json!({"matchConditions": [condition, condition]}), "matchConditions[1].name"),
            (json!({"clientConfig": {}}), "clientConfig"),
            (url("http://example.com"), "clientConfig.url"),
            (url("https://me@example.com"), "clientConfig.url"),
            (url("https://example.com/?a"), "clientConfig.url"),
            (path("a"), "clientConfig.service.path"),
            (path("/a//b"), "clientConfig.service.path"),
            (rule(json!([])), "rules[0].resources"),
            (rule(json!(["*", "pods"])), "rules[0].resources"),
            (rule(json!(["pods/*", "pods/log"])), "rules[0].resources[1]"),
        ] {
            assert_eq!(invalid_fields(&overrides).join(" "), field, "{overrides}");
        }
    }
}
