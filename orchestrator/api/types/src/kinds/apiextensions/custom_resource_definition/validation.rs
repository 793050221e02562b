//! Validation of CRD names, versions and conversion settings. Schemas are validated in [`super::schema`].

use std::collections::BTreeSet;

use serde_json::Value;

use super::schema::{Schemas, resolve};
use crate::crd::columns::{FORMATS, TYPES};
use crate::crd::schema_of;
use crate::kinds::admissionregistration::matching;
use crate::kinds::certificates::pem;
use crate::object::{self, list_at};
use crate::schema::structural::is_bounded;
use crate::validation::{Path, Report, items, text};
use crate::{kinds, names, table};

/// Annotation that records the API approval of a CRD in a Kubernetes-owned group.
const APPROVAL: &str = "api-approved.kubernetes.io";
/// Maximum number of versions in a CRD. Each adds a discovery entry and an OpenAPI document. Real CRDs have only a few.
const VERSIONS_MAX: usize = 100;
const SELECTABLE_MAX: usize = 8;
const WARNING_BYTES: usize = 256;
/// Maximum number of segments in a scale subresource path. Scaling creates one level of nesting for each.
const PATH_NAMES_MAX: usize = 32;

pub(super) fn validate(report: &mut Report, crd: &Value, old: Option<&Value>) {
    let (spec, path) = (&crd["spec"], Path::Root.child("spec"));
    if !is_bounded(report, crd) {
        return;
    }
    approval(report, crd, old);
    // An unchanged spec is not revalidated, so that a CRD's finalizers can always be removed.
    if old.is_some_and(|old| old["spec"] == *spec) {
        return;
    }
    match old {
        Some(old) => immutable(report, &path, spec, old),
        None => name(report, crd),
    }
    group(report, &path.child("group"), text(spec, "group"));
    required_enum(report, &path.child("scope"), &spec["scope"], &["Cluster", "Namespaced"]);
    let (names_path, names) = (path.child("names"), &spec["names"]);
    for field in ["plural", "singular", "kind", "listKind"] {
        if text(names, field).is_empty() {
            report.required(&names_path.child(field), "");
        }
    }
    kind_names(report, &names_path, names);
    if spec["preserveUnknownFields"] == true {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        report.invalid(&path.child("preserveUnknownFields"), true, detail);
    }
    versions(report, &path.child("versions"), items(spec, "versions"));
    conversion(report, &path.child("conversion"), &spec["conversion"]);
    if let Some(old) = old {
        ca_bundle(report, crd, old);
    }
    stored_versions(report, crd);
}

/// Validates the CRD names that are set.
pub(super) fn kind_names(report: &mut Report, path: &Path<'_>, given: &Value) {
    for field in ["plural", "singular", "kind", "listKind"] {
        let (path, name) = (path.child(field), text(given, field));
        if name.is_empty() {
            continue;
        }
        if matches!(field, "plural" | "singular") {
            report.reasons(&path, name, names::dns_1035_label(name));
        } else {
            report.reasons(&path, name, names::kind(name));
        }
    }
    if !text(given, "kind").is_empty() && given["kind"] == given["listKind"] {
        let detail = "kind and listKind may not be the same";
        report.invalid(&path.child("listKind"), text(given, "kind"), detail);
    }
    for field in ["shortNames", "categories"] {
        for (index, name) in items(given, field).iter().enumerate() {
            report.syntax(&path.child(field).index(index), name, names::dns_1035_label);
        }
    }
}

fn name(report: &mut Report, crd: &Value) {
    let (name, spec) = (object::name(crd), &crd["spec"]);
    if !name.is_empty()
        && name != format!("{}.{}", text(&spec["names"], "plural"), text(spec, "group"))
    {
        let detail = r#"must be spec.names.plural+"."+spec.group"#;
        report.invalid(&Path::Root.child("metadata").child("name"), name, detail);
    }
}

fn immutable(report: &mut Report, path: &Path<'_>, spec: &Value, old: &Value) {
    let (before, names) = (&old["spec"], path.child("names"));
    report.immutable(&path.child("group"), &spec["group"], &before["group"]);
    report.immutable(&names.child("plural"), &spec["names"]["plural"], &before["names"]["plural"]);
    // Before the CRD is established it has no objects, so a conflicting kind can still be renamed.
    if table::condition(old, "Established") == Some(true) {
        report.immutable(&path.child("scope"), &spec["scope"], &before["scope"]);
        report.immutable(&names.child("kind"), &spec["names"]["kind"], &before["names"]["kind"]);
    }
}

fn group(report: &mut Report, path: &Path<'_>, group: &str) {
    if group.is_empty() {
        return report.required(path, "");
    }
    report.reasons(path, group, names::dns_subdomain(group));
    if !group.contains('.') {
        report.invalid(path, group, "should be a domain with at least one dot");
    } else if kinds::served().iter().any(|resource| resource.kind.group == group) {
        report.forbidden(path, &format!("the group {group} is served by Podium itself"));
    }
}

fn approval(report: &mut Report, crd: &Value, old: Option<&Value>) {
    let group = format!(".{}", text(&crd["spec"], "group"));
    let approved = object::annotation(crd, APPROVAL);
    if ![".k8s.io", ".kubernetes.io"].iter().any(|own| group.ends_with(own))
        || old.is_some_and(|old| object::annotation(old, APPROVAL) == approved)
    {
        return;
    }
    let metadata = Path::Root.child("metadata");
    let annotations = metadata.child("annotations");
    let detail = format!("protected groups must have approval annotation {APPROVAL:?}");
    match approved.unwrap_or_default() {
        "" => report.required(&annotations.key(APPROVAL), &detail),
        approved if approved.starts_with("unapproved") => {}
        approved
            if approved
                .split_once("://")
                .is_some_and(|it| !it.0.is_empty() && !it.1.is_empty()) => {}
        approved => {
            let detail =
                format!("{detail} with either a URL or a reason starting with \"unapproved\"");
            report.invalid(&annotations.key(APPROVAL), approved, &detail);
        }
    }
}

fn versions(report: &mut Report, path: &Path<'_>, versions: &[Value]) {
    if versions.len() > VERSIONS_MAX {
        return report.too_many(path, versions.len(), VERSIONS_MAX);
    }
    let all: Vec<&str> = versions.iter().map(|version| text(version, "name")).collect();
    if all.iter().collect::<BTreeSet<_>>().len() < all.len() {
        report.invalid(path, all.clone(), "must contain unique version names");
    }
    if versions.iter().filter(|version| version["storage"] == true).count() != 1 {
        report.invalid(path, all, "must have exactly one version marked as storage version");
    }
    let mut schemas = Schemas::default();
    for (index, version) in versions.iter().enumerate() {
        let (path, schema) = (path.index(index), schema_of(version));
        report.syntax(&path.child("name"), &version["name"], names::dns_1035_label);
        warning(report, &path.child("deprecationWarning"), version);
        let has_status = version["subresources"]["status"].is_object();
        schemas.validate(
            report,
            &path.child("schema").child("openAPIV3Schema"),
            schema,
            has_status,
        );
        if let Some(given) = version["subresources"].get("scale") {
            scale(report, &path.child("subresources").child("scale"), given);
        }
        for (index, given) in items(version, "additionalPrinterColumns").iter().enumerate() {
            column(report, &path.child("additionalPrinterColumns").index(index), given);
        }
        selectable(report, &path.child("selectableFields"), version);
    }
}

fn warning(report: &mut Report, path: &Path<'_>, version: &Value) {
    let Some(warning) = version["deprecationWarning"].as_str() else { return };
    let detail = match warning.len() {
        _ if version["deprecated"] != true => "can only be set for deprecated versions".to_owned(),
        0 => "must not be an empty string".to_owned(),
        bytes if bytes > WARNING_BYTES => format!("must be <= {WARNING_BYTES} characters long"),
        _ if warning.contains(char::is_control) => {
            "must only contain printable UTF-8 characters".to_owned()
        }
        _ => return,
    };
    report.invalid(path, warning, &detail);
}

fn scale(report: &mut Report, path: &Path<'_>, scale: &Value) {
    for (field, parts, under) in [
        ("specReplicasPath", &[".spec."][..], ".spec"),
        ("statusReplicasPath", &[".status."], ".status"),
        ("labelSelectorPath", &[".spec.", ".status."], "either .spec or .status"),
    ] {
        let (path, given) = (path.child(field), text(scale, field));
        if given.is_empty() {
            if field != "labelSelectorPath" {
                report.required(&path, "");
            }
        } else if !parts.iter().any(|part| given.starts_with(part)) {
            report.invalid(&path, given, &format!("should be a json path under {under}"));
        } else if given.matches('.').count() > PATH_NAMES_MAX {
            report.too_many(&path, given.matches('.').count(), PATH_NAMES_MAX);
        }
    }
}

fn column(report: &mut Report, path: &Path<'_>, column: &Value) {
    report.name(&path.child("name"), &column["name"], |_| Vec::new());
    for (field, known) in [("type", &TYPES[..]), ("format", &FORMATS)] {
        let detail = format!("must be one of {}", known.join(","));
        match text(column, field) {
            "" if field == "type" => report.required(&path.child(field), &detail),
            given if given.is_empty() || known.contains(&given) => {}
            given => report.invalid(&path.child(field), given, &detail),
        }
    }
    report.name(&path.child("jsonPath"), &column["jsonPath"], |path| {
        let reason = "must be a simple json path starting with .";
        if path.starts_with('.') { Vec::new() } else { vec![reason.to_owned()] }
    });
}

fn selectable(report: &mut Report, path: &Path<'_>, version: &Value) {
    let (fields, mut seen) = (items(version, "selectableFields"), BTreeSet::new());
    if fields.len() > SELECTABLE_MAX {
        return report.too_many(path, fields.len(), SELECTABLE_MAX);
    }
    for (index, field) in fields.iter().enumerate() {
        let (path, given) = (path.index(index), text(field, "jsonPath"));
        let path = path.child("jsonPath");
        match resolve(schema_of(version), given).map(|schema| text(schema, "type")) {
            _ if given.is_empty() => report.required(&path, ""),
            _ if given.split('.').nth(1) == Some("metadata") => {
                report.invalid(&path, given, "must not point to fields in metadata");
            }
            _ if given.contains('[') => {
                report.invalid(&path, given, "is an invalid path: array notation is not allowed");
            }
            None => {
                report.invalid(&path, given, "is an invalid path: does not refer to a valid field");
            }
            Some("string" | "boolean" | "integer") if seen.insert(given) => {}
            Some("string" | "boolean" | "integer") => report.duplicate(&path, given),
            Some(_) => {
                let detail = "must point to a field of type string, boolean or integer";
                report.invalid(&path, given, detail);
            }
        }
    }
}

fn conversion(report: &mut Report, path: &Path<'_>, conversion: &Value) {
    required_enum(report, &path.child("strategy"), &conversion["strategy"], &["None", "Webhook"]);
    let (path, webhook) = (path.child("webhook"), &conversion["webhook"]);
    let reviews = items(webhook, "conversionReviewVersions");
    if conversion["strategy"] != "Webhook" {
        if !webhook["clientConfig"].is_null() || !reviews.is_empty() {
            report.forbidden(&path, "should not be set when strategy is not set to Webhook");
        }
        return;
    }
    matching::client_config(report, &path, webhook);
    let (path, mut seen) = (path.child("conversionReviewVersions"), BTreeSet::new());
    for (index, review) in reviews.iter().enumerate() {
        report.syntax(&path.index(index), review, names::dns_1035_label);
        if !seen.insert(review.as_str()) {
            report.invalid(&path.index(index), review.clone(), "duplicate version");
        }
    }
    if reviews.is_empty() {
        report.required(&path, "");
    } else if !reviews.iter().any(|review| review == "v1" || review == "v1beta1") {
        report.invalid(&path, reviews, "must include at least one of v1, v1beta1");
    }
}

fn stored_versions(report: &mut Report, crd: &Value) {
    let status = Path::Root.child("status");
    let versions = list_at(crd, &["spec", "versions"]);
    if list_at(crd, &["status", "storedVersions"]).is_empty()
        && !versions.iter().any(|version| version["storage"] == true)
    {
        report.invalid(
            &status.child("storedVersions"),
            Value::Null,
            "must have at least one stored version",
        );
    }
    for (index, stored) in list_at(crd, &["status", "storedVersions"]).iter().enumerate() {
        let is_listed = |version: &Value| stored == text(version, "name");
        if !versions.iter().any(is_listed) {
            let detail = format!(
                "missing from spec.versions; {stored} was a storage version, and must remain until all objects are \
                 migrated and it is removed from status.storedVersions"
            );
            report.invalid(&status.child("storedVersions").index(index), stored.clone(), &detail);
        }
    }
}

/// Requires a string that is one of `supported`.
fn required_enum(report: &mut Report, path: &Path<'_>, value: &Value, supported: &[&str]) {
    if value.as_str().is_none_or(str::is_empty) {
        report.required(path, "");
    } else {
        report.one_of(path, value, supported);
    }
}

/// Rejects an update that replaces a valid CA bundle with an invalid one. A new CRD may have a placeholder, which a CA injector replaces.
fn ca_bundle(report: &mut Report, new: &Value, old: &Value) {
    let is_usable = |crd: &Value| {
        let bundle = text(&crd["spec"]["conversion"]["webhook"]["clientConfig"], "caBundle");
        bundle.is_empty() || pem::is_encoded_bundle(bundle)
    };
    if is_usable(old) && !is_usable(new) {
        let path = Path::Root.child("spec.conversion.webhook.clientConfig.caBundle");
        report.invalid(&path, pem::OMITTED, "must contain PEM certificates");
    }
}
