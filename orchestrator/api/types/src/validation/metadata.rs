//! Validation of ObjectMeta, including object names, for all kinds.

use serde_json::Value;

use super::{Path, Report, entries, items, text};
use crate::names;
use crate::object::at;
use crate::resource::{ResourceDefinition, Scope};

const ANNOTATIONS_BYTES: usize = 256 * 1024;
const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";
/// The API groups, without `.k8s.io`, in which Kubernetes requires a domain in finalizer names.
const STRICT_FINALIZER_GROUPS: [&str; 12] = [
    "",
    "apps",
    "autoscaling",
    "batch",
    "certificates",
    "discovery",
    "flowcontrol.apiserver",
    "networking",
    "rbac.authorization",
    "resource",
    "scheduling",
    "storage",
];

/// Validates a new object's metadata, after name generation.
pub(crate) fn validate_create(
    report: &mut Report,
    definition: &ResourceDefinition,
    object: &Value,
) {
    let root = Path::Root;
    let path = root.child("metadata");
    let metadata = at(object, &["metadata"]);
    let rules = &definition.rules;
    let name = text(metadata, "name");
    let prefix = text(metadata, "generateName");
    if !prefix.is_empty() {
        // A prefix may end with a separator, because a suffix follows.
        let probe = if prefix.ends_with('-') { format!("{prefix}a") } else { prefix.to_owned() };
        report.reasons(&path.child("generateName"), prefix, rules.name_errors(&probe));
    }
    if name.is_empty() {
        report.required(&path.child("name"), "name or generateName is required");
    } else {
        report.reasons(&path.child("name"), name, rules.name_errors(name));
    }
    let namespace = text(metadata, "namespace");
    if definition.scope == Scope::Cluster {
        if !namespace.is_empty() {
            report.forbidden(&path.child("namespace"), "not allowed on this type");
        }
    } else if namespace.is_empty() {
        report.required(&path.child("namespace"), "");
    } else {
        report.reasons(&path.child("namespace"), namespace, names::dns_label(namespace));
    }
    validate_common(report, &path, metadata);
}

/// Validates the metadata in an update.
pub(crate) fn validate_update(report: &mut Report, new: &Value, old: &Value) {
    let root = Path::Root;
    let path = root.child("metadata");
    let metadata = at(new, &["metadata"]);
    let old_metadata = at(old, &["metadata"]);
    for field in [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        report.immutable(&path.child(field), at(metadata, &[field]), at(old_metadata, &[field]));
    }
    if old_metadata.get("deletionTimestamp").is_some_and(|time| !time.is_null()) {
        let old_finalizers = items(old_metadata, "finalizers");
        let added: Vec<String> = items(metadata, "finalizers")
            .iter()
            .filter(|name| !old_finalizers.contains(name))
            .map(Value::to_string)
            .collect();
        if !added.is_empty() {
            let detail = format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                added.join(", ")
            );
            report.forbidden(&path.child("finalizers"), &detail);
        }
    }
    validate_common(report, &path, metadata);
}

/// Validates the type and metadata of a resource embedded in a custom resource. The name is optional.
pub(crate) fn validate_embedded(report: &mut Report, path: &Path<'_>, object: &Value) {
    report.name(&path.child("kind"), &object["kind"], names::kind);
    report.name(&path.child("apiVersion"), &object["apiVersion"], |version| {
        let reason = format!("unexpected GroupVersion string: {version}");
        if version.matches('/').count() > 1 { vec![reason] } else { Vec::new() }
    });
    let path = path.child("metadata");
    let metadata = &object["metadata"];
    let name = text(metadata, "name");
    let namespace = text(metadata, "namespace");
    report.reasons(&path.child("name"), name, names::path_segment(name));
    if !namespace.is_empty() {
        report.reasons(&path.child("namespace"), namespace, names::dns_label(namespace));
    }
    validate_common(report, &path, metadata);
}

/// Validates the labels, annotations, owner references and finalizers.
fn validate_common(report: &mut Report, path: &Path<'_>, metadata: &Value) {
    validate_labels(report, &path.child("labels"), &metadata["labels"]);
    validate_annotations(report, &path.child("annotations"), metadata);
    validate_owners(report, &path.child("ownerReferences"), metadata);
    let finalizers = items(metadata, "finalizers");
    for finalizer in finalizers.iter().filter_map(Value::as_str) {
        report.reasons(&path.child("finalizers"), finalizer, names::qualified_name(finalizer));
    }
    if [ORPHAN, FOREGROUND].iter().all(|name| finalizers.iter().any(|finalizer| finalizer == name))
    {
        let detail = format!("finalizer {ORPHAN} and {FOREGROUND} cannot be both set");
        report.invalid(&path.child("finalizers"), finalizers.to_vec(), &detail);
    }
}

/// Validates a label map at any path.
pub(crate) fn validate_labels(report: &mut Report, path: &Path<'_>, labels: &Value) {
    for (key, value) in labels.as_object().into_iter().flatten() {
        report.reasons(path, key, names::qualified_name(key));
        let value = value.as_str().unwrap_or_default();
        for reason in names::label_value(value) {
            report.invalid(path, value, &reason);
        }
    }
}

/// Validates the annotations of an object or a template.
pub(crate) fn validate_annotations(report: &mut Report, path: &Path<'_>, metadata: &Value) {
    let mut bytes = 0;
    for (key, value) in entries(metadata, "annotations") {
        report.reasons(path, key, names::qualified_name(&key.to_lowercase()));
        bytes += key.len() + value.as_str().map_or(0, str::len);
    }
    if bytes > ANNOTATIONS_BYTES {
        report.too_long(path, &format!("may not be more than {ANNOTATIONS_BYTES} bytes"));
    }
}

/// Validates `ownerReferences`, of which at most one may be the controller.
fn validate_owners(report: &mut Report, path: &Path<'_>, metadata: &Value) {
    let mut controller: Option<String> = None;
    for owner in items(metadata, "ownerReferences") {
        let version = text(owner, "apiVersion");
        if version.is_empty() || version.ends_with('/') || version.matches('/').count() > 1 {
            report.invalid(&path.child("apiVersion"), version, "version must not be empty");
        }
        for field in ["kind", "name", "uid"] {
            if text(owner, field).is_empty() {
                report.invalid(&path.child(field), "", "must not be empty");
            }
        }
        if text(owner, "kind") == "Event" && text(owner, "apiVersion") == "v1" {
            report.invalid(
                path,
                owner.clone(),
                "/v1, Kind=Event is disallowed from being an owner",
            );
        }
        if owner.get("controller").is_some_and(|flag| flag == true) {
            let name = format!("{}/{}", text(owner, "kind"), text(owner, "name"));
            if let Some(first) = &controller {
                let detail = format!(
                    r#"Only one reference can have Controller set to true. Found "true" in references for {first} and {name}"#
                );
                report.invalid(path, metadata["ownerReferences"].clone(), &detail);
            } else {
                controller = Some(name);
            }
        }
    }
}

/// Applies [`validate_finalizer_domain`] to the kinds for which Kubernetes does.
pub(super) fn validate_finalizer_domains(
    report: &mut Report,
    definition: &ResourceDefinition,
    object: &Value,
) {
    let kind = &definition.versions[0].kind;
    if STRICT_FINALIZER_GROUPS.contains(&kind.group.trim_end_matches(".k8s.io"))
        && kind.name != "Event"
    {
        report.check_each(
            &Path::Root.child("metadata"),
            &object["metadata"],
            "finalizers",
            validate_finalizer_domain,
        );
    }
}

/// Requires a domain in the name of a finalizer that Kubernetes does not define.
pub(crate) fn validate_finalizer_domain(report: &mut Report, path: &Path<'_>, name: &Value) {
    let name = name.as_str().unwrap_or_default();
    if !name.contains('/') && !["kubernetes", ORPHAN, FOREGROUND].contains(&name) {
        report.invalid(
            path,
            name,
            "name is neither a standard finalizer name nor is it fully qualified",
        );
    }
}
