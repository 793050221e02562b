//! Validation of a pod's references to ResourceClaims (dynamic resource allocation, KEP-4381).

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::check_each_container;
use crate::names;
use crate::validation::{Path, Report, items, text};

pub(super) fn validate(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let mut declared = BTreeSet::new();
    report.check_each(path, spec, "resourceClaims", |report, path, claim| {
        report.name(&path.child("name"), &claim["name"], names::dns_label);
        if !declared.insert(text(claim, "name")) {
            report.duplicate(&path.child("name"), text(claim, "name"));
        }
        let [has_claim_name, has_template_name] =
            ["resourceClaimName", "resourceClaimTemplateName"].map(|field| {
                report.syntax_if_set(&path.child(field), &claim[field], names::dns_subdomain);
                !claim[field].is_null()
            });
        if has_claim_name == has_template_name {
            let detail = "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`";
            report.invalid(path, claim.clone(), detail);
        }
    });
    validate_references(report, path, spec, &declared);
    check_each_container(report, path, spec, |report, path, container| {
        validate_references(report, path, container, &declared);
    });
}

/// Requires the `resources.claims` of a container or a pod spec to be distinct, and to name `declared` claims.
fn validate_references(
    report: &mut Report,
    path: &Path<'_>,
    owner: &Value,
    declared: &BTreeSet<&str>,
) {
    let mut used = BTreeMap::<_, BTreeSet<_>>::new();
    report.check_each(
        &path.child("resources"),
        &owner["resources"],
        "claims",
        |report, path, claim| {
            let name = text(claim, "name");
            let request = text(claim, "request");
            if name.is_empty() {
                return report.required(path, "");
            }
            if !request.is_empty() {
                report.syntax(&path.child("request"), &claim["request"], names::dns_label);
            }
            // An empty request stands for all requests of the claim.
            let requests = used.entry(name).or_default();
            if !requests.insert(request) || (requests.len() > 1 && requests.contains("")) {
                report.duplicate(path, name);
            }
            if !declared.contains(name) {
                report.not_found(path, name);
            }
        },
    );
}

/// Validates the records of generated claims in the status at `path`.
pub(super) fn validate_status(report: &mut Report, path: &Path<'_>, status: &Value, spec: &Value) {
    let mut seen_names = BTreeSet::new();
    report.check_each(path, status, "resourceClaimStatuses", |report, path, claim| {
        let name = text(claim, "name");
        if !items(spec, "resourceClaims").iter().any(|declared| declared["name"] == name) {
            let detail = "must match the name of an entry in `spec.resourceClaims`";
            report.invalid(&path.child("name"), name, detail);
        }
        if !seen_names.insert(name) {
            report.duplicate(&path.child("name"), name);
        }
        report.syntax_if_set(
            &path.child("resourceClaimName"),
            &claim["resourceClaimName"],
            names::dns_subdomain,
        );
    });
    let Some(extended) = status.get("extendedResourceClaimStatus") else { return };
    let path = path.child("extendedResourceClaimStatus");
    report.name(
        &path.child("resourceClaimName"),
        &extended["resourceClaimName"],
        names::dns_subdomain,
    );
    if items(extended, "requestMappings").is_empty() {
        report.required(&path.child("requestMappings"), "");
    }
    let mut mapped = BTreeSet::new();
    report.check_each(&path, extended, "requestMappings", |report, item_path, mapping| {
        let key @ [name, resource, _] =
            ["containerName", "resourceName", "requestName"].map(|field| text(mapping, field));
        let mut containers = items(spec, "containers").iter().chain(items(spec, "initContainers"));
        match containers.find(|container| container["name"] == name) {
            None => {
                report.invalid(&item_path.child("containerName"), name, "must name a container");
            }
            Some(container) if container["resources"]["requests"][resource].is_null() => {
                report.invalid(
                    &item_path.child("resourceName"),
                    resource,
                    "must be requested by the container",
                );
            }
            Some(_) => {}
        }
        report.syntax(&path.child("requestName"), &mapping["requestName"], names::dns_label);
        if !mapped.insert(key) {
            report.duplicate(&item_path.child("containerName"), name);
            report.duplicate(&item_path.child("resourceName"), resource);
        }
    });
}
