//! Validation of CRD names, versions and conversion settings. Schemas are validated in [`super::schema`].

use std::collections::BTreeSet;

use serde_json::Value;

use super::schema::{Schemas, resolve};
use crate::crd::columns::{FORMATS, TYPES};
use crate::crd::schema_of;
use crate::kinds::admissionregistration::matching;
use crate::kinds::certificates::pem;
use crate::object::{self, list_at};
use crate::schema::structural::check_bounds;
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
    let spec = &crd["spec"];
    let path = Path::Root.child("spec");
    if !check_bounds(report, crd) {
        return;
    }
    validate_approval(report, crd, old);
    // An unchanged spec is not revalidated, so that a CRD's finalizers can always be removed.
    if old.is_some_and(|old| old["spec"] == *spec) {
        return;
    }
    match old {
        Some(old) => validate_immutable(report, &path, spec, old),
        None => validate_name(report, crd),
    }
    validate_group(report, &path.child("group"), text(spec, "group"));
    require_enum(report, &path.child("scope"), &spec["scope"], &["Cluster", "Namespaced"]);
    let names_path = path.child("names");
    let names = &spec["names"];
    for field in ["plural", "singular", "kind", "listKind"] {
        if text(names, field).is_empty() {
            report.required(&names_path.child(field), "");
        }
    }
    validate_kind_names(report, &names_path, names);
    if spec["preserveUnknownFields"] == true {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        report.invalid(&path.child("preserveUnknownFields"), true, detail);
    }
    validate_versions(report, &path.child("versions"), items(spec, "versions"));
    validate_conversion(report, &path.child("conversion"), &spec["conversion"]);
    if let Some(old) = old {
        validate_ca_bundle(report, crd, old);
    }
    validate_stored_versions(report, crd);
}

/// Validates the CRD names that are set.
pub(super) fn validate_kind_names(report: &mut Report, path: &Path<'_>, crd_names: &Value) {
    for field in ["plural", "singular", "kind", "listKind"] {
        let path = path.child(field);
        let name = text(crd_names, field);
        if name.is_empty() {
            continue;
        }
        if matches!(field, "plural" | "singular") {
            report.reasons(&path, name, names::dns_1035_label(name));
        } else {
            report.reasons(&path, name, names::kind(name));
        }
    }
    if !text(crd_names, "kind").is_empty() && crd_names["kind"] == crd_names["listKind"] {
        let detail = "kind and listKind may not be the same";
        report.invalid(&path.child("listKind"), text(crd_names, "kind"), detail);
    }
    for field in ["shortNames", "categories"] {
        for (index, name) in items(crd_names, field).iter().enumerate() {
            report.syntax(&path.child(field).index(index), name, names::dns_1035_label);
        }
    }
}

fn validate_name(report: &mut Report, crd: &Value) {
    let name = object::name(crd);
    let spec = &crd["spec"];
    if !name.is_empty()
        && name != format!("{}.{}", text(&spec["names"], "plural"), text(spec, "group"))
    {
        let detail = r#"must be spec.names.plural+"."+spec.group"#;
        report.invalid(&Path::Root.child("metadata").child("name"), name, detail);
    }
}

fn validate_immutable(report: &mut Report, path: &Path<'_>, spec: &Value, old: &Value) {
    let old_spec = &old["spec"];
    let names = path.child("names");
    report.immutable(&path.child("group"), &spec["group"], &old_spec["group"]);
    report.immutable(
        &names.child("plural"),
        &spec["names"]["plural"],
        &old_spec["names"]["plural"],
    );
    // Before the CRD is established it has no objects, so a conflicting kind can still be renamed.
    if table::condition(old, "Established") == Some(true) {
        report.immutable(&path.child("scope"), &spec["scope"], &old_spec["scope"]);
        report.immutable(&names.child("kind"), &spec["names"]["kind"], &old_spec["names"]["kind"]);
    }
}

fn validate_group(report: &mut Report, path: &Path<'_>, group: &str) {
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

/// Requires the approval annotation on a CRD in one of Kubernetes' own groups, unless an update leaves it unchanged.
fn validate_approval(report: &mut Report, crd: &Value, old: Option<&Value>) {
    let group = format!(".{}", text(&crd["spec"], "group"));
    let approval = object::annotation(crd, APPROVAL);
    if ![".k8s.io", ".kubernetes.io"].iter().any(|suffix| group.ends_with(suffix))
        || old.is_some_and(|old| object::annotation(old, APPROVAL) == approval)
    {
        return;
    }
    let metadata = Path::Root.child("metadata");
    let annotations = metadata.child("annotations");
    let detail = format!("protected groups must have approval annotation {APPROVAL:?}");
    match approval.unwrap_or_default() {
        "" => report.required(&annotations.key(APPROVAL), &detail),
        approval if approval.starts_with("unapproved") => {}
        approval
            if approval
                .split_once("://")
                .is_some_and(|(scheme, rest)| !scheme.is_empty() && !rest.is_empty()) => {}
        approval => {
            let detail =
                format!("{detail} with either a URL or a reason starting with \"unapproved\"");
            report.invalid(&annotations.key(APPROVAL), approval, &detail);
        }
    }
}

fn validate_versions(report: &mut Report, path: &Path<'_>, versions: &[Value]) {
    if versions.len() > VERSIONS_MAX {
        return report.too_many(path, versions.len(), VERSIONS_MAX);
    }
    let version_names: Vec<&str> = versions.iter().map(|version| text(version, "name")).collect();
    if version_names.iter().collect::<BTreeSet<_>>().len() < version_names.len() {
        report.invalid(path, version_names.clone(), "must contain unique version names");
    }
    if versions.iter().filter(|version| version["storage"] == true).count() != 1 {
        report.invalid(
            path,
            version_names,
            "must have exactly one version marked as storage version",
        );
    }
    let mut schemas = Schemas::default();
    for (index, version) in versions.iter().enumerate() {
        let path = path.index(index);
        let schema = schema_of(version);
        report.syntax(&path.child("name"), &version["name"], names::dns_1035_label);
        validate_deprecation_warning(report, &path.child("deprecationWarning"), version);
        let has_status = version["subresources"]["status"].is_object();
        schemas.validate(
            report,
            &path.child("schema").child("openAPIV3Schema"),
            schema,
            has_status,
        );
        if let Some(scale) = version["subresources"].get("scale") {
            validate_scale(report, &path.child("subresources").child("scale"), scale);
        }
        for (index, column) in items(version, "additionalPrinterColumns").iter().enumerate() {
            validate_column(report, &path.child("additionalPrinterColumns").index(index), column);
        }
        validate_selectable_fields(report, &path.child("selectableFields"), version);
    }
}

fn validate_deprecation_warning(report: &mut Report, path: &Path<'_>, version: &Value) {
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

/// Validates the JSON paths of the scale subresource.
fn validate_scale(report: &mut Report, path: &Path<'_>, scale: &Value) {
    for (field, prefixes, description) in [
        ("specReplicasPath", &[".spec."][..], ".spec"),
        ("statusReplicasPath", &[".status."], ".status"),
        ("labelSelectorPath", &[".spec.", ".status."], "either .spec or .status"),
    ] {
        let path = path.child(field);
        let json_path = text(scale, field);
        if json_path.is_empty() {
            if field != "labelSelectorPath" {
                report.required(&path, "");
            }
        } else if !prefixes.iter().any(|prefix| json_path.starts_with(prefix)) {
            report.invalid(&path, json_path, &format!("should be a json path under {description}"));
        } else if json_path.matches('.').count() > PATH_NAMES_MAX {
            report.too_many(&path, json_path.matches('.').count(), PATH_NAMES_MAX);
        }
    }
}

/// Validates an entry of `additionalPrinterColumns`.
fn validate_column(report: &mut Report, path: &Path<'_>, column: &Value) {
    report.name(&path.child("name"), &column["name"], |_| Vec::new());
    for (field, supported) in [("type", &TYPES[..]), ("format", &FORMATS)] {
        let detail = format!("must be one of {}", supported.join(","));
        match text(column, field) {
            "" if field == "type" => report.required(&path.child(field), &detail),
            value if value.is_empty() || supported.contains(&value) => {}
            value => report.invalid(&path.child(field), value, &detail),
        }
    }
    report.name(&path.child("jsonPath"), &column["jsonPath"], |path| {
        let reason = "must be a simple json path starting with .";
        if path.starts_with('.') { Vec::new() } else { vec![reason.to_owned()] }
    });
}

/// Requires each selectable field to be a distinct string, boolean or integer in the version's schema.
fn validate_selectable_fields(report: &mut Report, path: &Path<'_>, version: &Value) {
    let fields = items(version, "selectableFields");
    let mut seen = BTreeSet::new();
    if fields.len() > SELECTABLE_MAX {
        return report.too_many(path, fields.len(), SELECTABLE_MAX);
    }
    for (index, field) in fields.iter().enumerate() {
        let path = path.index(index);
        let json_path = text(field, "jsonPath");
        let path = path.child("jsonPath");
        match resolve(schema_of(version), json_path).map(|schema| text(schema, "type")) {
            _ if json_path.is_empty() => report.required(&path, ""),
            _ if json_path.split('.').nth(1) == Some("metadata") => {
                report.invalid(&path, json_path, "must not point to fields in metadata");
            }
            _ if json_path.contains('[') => {
                report.invalid(
                    &path,
                    json_path,
                    "is an invalid path: array notation is not allowed",
                );
            }
            None => {
                report.invalid(
                    &path,
                    json_path,
                    "is an invalid path: does not refer to a valid field",
                );
            }
            Some("string" | "boolean" | "integer") if seen.insert(json_path) => {}
            Some("string" | "boolean" | "integer") => report.duplicate(&path, json_path),
            Some(_) => {
                let detail = "must point to a field of type string, boolean or integer";
                report.invalid(&path, json_path, detail);
            }
        }
    }
}

fn validate_conversion(report: &mut Report, path: &Path<'_>, conversion: &Value) {
    require_enum(report, &path.child("strategy"), &conversion["strategy"], &["None", "Webhook"]);
    let path = path.child("webhook");
    let webhook = &conversion["webhook"];
    let review_versions = items(webhook, "conversionReviewVersions");
    if conversion["strategy"] != "Webhook" {
        if !webhook["clientConfig"].is_null() || !review_versions.is_empty() {
            report.forbidden(&path, "should not be set when strategy is not set to Webhook");
        }
        return;
    }
    matching::validate_client_config(report, &path, webhook);
    let path = path.child("conversionReviewVersions");
    let mut seen = BTreeSet::new();
    for (index, version) in review_versions.iter().enumerate() {
        report.syntax(&path.index(index), version, names::dns_1035_label);
        if !seen.insert(version.as_str()) {
            report.invalid(&path.index(index), version.clone(), "duplicate version");
        }
    }
    if review_versions.is_empty() {
        report.required(&path, "");
    } else if !review_versions.iter().any(|version| version == "v1" || version == "v1beta1") {
        report.invalid(&path, review_versions, "must include at least one of v1, v1beta1");
    }
}

/// Requires every version in `status.storedVersions` to remain in the spec.
fn validate_stored_versions(report: &mut Report, crd: &Value) {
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
fn require_enum(report: &mut Report, path: &Path<'_>, value: &Value, supported: &[&str]) {
    if value.as_str().is_none_or(str::is_empty) {
        report.required(path, "");
    } else {
        report.one_of(path, value, supported);
    }
}

/// Rejects an update that replaces a valid CA bundle with an invalid one. A new CRD may have a placeholder, which a CA
/// injector replaces.
fn validate_ca_bundle(report: &mut Report, new: &Value, old: &Value) {
    let is_usable = |crd: &Value| {
        let bundle = text(&crd["spec"]["conversion"]["webhook"]["clientConfig"], "caBundle");
        bundle.is_empty() || pem::is_encoded_bundle(bundle)
    };
    if is_usable(old) && !is_usable(new) {
        let path = Path::Root.child("spec.conversion.webhook.clientConfig.caBundle");
        report.invalid(&path, pem::OMITTED, "must contain PEM certificates");
    }
}
