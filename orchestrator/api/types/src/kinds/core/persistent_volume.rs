//! PersistentVolume (PV) defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::persistent_volume_claim::{
    phase, short_modes, validate_shared, validate_size, warn_of_class_annotation,
};
use super::pod::{validate_host_path, validate_node_selector, warn_of_node_terms};
use crate::defaults::{round_quantities, set_default, text as text_or};
use crate::object::{self, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::storage::{self, VOLUME_PROTECTION};
use crate::table::{self, AGE, Column, NAME, UNSET, age_cell, name, string};
use crate::validation::{Path, Report, entries, items, text};
use crate::{GroupResource, names};

/// The API resource `persistentvolumes`.
pub const RESOURCE: GroupResource = GroupResource::new("", "persistentvolumes");

/// The volume sources that nodes support.
const SOURCES: [&str; 4] = ["csi", "hostPath", "local", "nfs"];
/// The spec fields that are not volume sources.
const GENERAL: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    POLICY,
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];
const POLICY: &str = "persistentVolumeReclaimPolicy";
/// The fields of a CSI volume source that reference a Secret, one for each CSI operation.
const SECRETS: [&str; 5] = [
    "controllerExpandSecretRef",
    "controllerPublishSecretRef",
    "nodeExpandSecretRef",
    "nodePublishSecretRef",
    "nodeStageSecretRef",
];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        returns_deleted: true,
        ..ResourceDefinition::new(RESOURCE, "PersistentVolume", Volume).short(&["pv"])
    }
}

struct Volume;

impl Rules for Volume {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        text_or(spec, POLICY, "Retain");
        set_default(spec, "volumeMode", "Filesystem");
        round_quantities(spec, &["capacity"]);
        if let Some(Value::Object(directory)) = spec.get_mut("hostPath") {
            set_default(directory, "type", "");
        }
        text_or(child_mut(ensure_map(object), "status"), "phase", "Pending");
    }

    fn prepare_create(&self, object: &mut Value) {
        let mut status = json!({"phase": "Pending"});
        if let Some(now) = object["metadata"].get("creationTimestamp") {
            status["lastPhaseTransitionTime"] = now.clone();
        }
        ensure_map(object).insert("status".to_owned(), status);
        object::add_finalizer(object, VOLUME_PROTECTION);
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        validate_shared(report, &path, spec);
        if let Some(storage) = spec["capacity"].get("storage") {
            validate_size(report, &path.child("capacity").key("storage"), storage);
        } else if entries(spec, "capacity").next().is_none() {
            report.required(&path.child("capacity"), "");
            report.not_supported(&path.child("capacity"), &Value::Null, &["storage"]);
        }
        for (name, _) in entries(spec, "capacity").filter(|(name, _)| *name != "storage") {
            report.not_supported(&path.child("capacity"), &name.into(), &["storage"]);
        }
        match text(spec, POLICY) {
            "Recycle" => report.forbidden(
                &path.child(POLICY),
                "Recycle is not supported by Podium; Delete and Retain are",
            ),
            _ => report.one_of(&path.child(POLICY), &spec[POLICY], &["Delete", "Retain"]),
        }
        validate_source(report, &path, spec);
        validate_affinity(report, &path.child("nodeAffinity"), spec);
        let class = "volumeAttributesClassName";
        if spec[class] == "" {
            report.ratcheted().required(&path.child(class), "an empty string is disallowed");
        }
        warn_of_node_terms(
            report,
            &path.child("nodeAffinity.required"),
            &spec["nodeAffinity"]["required"],
        );
        let key = "volume.beta.kubernetes.io/mount-options";
        if object::annotation(object, key).is_some() {
            report.warn(
                &Path::Root.child("metadata.annotations").key(key),
                r#"deprecated since v1.31; use "mountOptions" attribute instead"#,
            );
        }
        warn_of_class_annotation(report, object);
        if let Some(old) = old {
            validate_update(report, &path, spec, &old["spec"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Capacity", "Capacity of the volume."),
            string("Access Modes", "Access modes of the volume."),
            string("Reclaim Policy", "Action taken when the volume is released from its claim."),
            string("Status", "Phase of the volume."),
            string("Claim", "Bound PersistentVolumeClaim."),
            string("StorageClass", "StorageClass of the volume."),
            string("VolumeAttributesClass", "VolumeAttributesClass of the volume."),
            string("Reason", "Reason for a failure."),
            AGE,
            string("VolumeMode", "Filesystem or Block.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let claim = &object["spec"]["claimRef"];
        let claim = claim
            .is_object()
            .then(|| format!("{}/{}", text(claim, "namespace"), text(claim, "name")));
        vec![
            name(object),
            table::text(object, &["spec", "capacity", "storage"], ""),
            short_modes(&object["spec"]),
            table::text(object, &["spec", POLICY], ""),
            phase(object),
            claim.unwrap_or_default().into(),
            storage::class_of(object).into(),
            table::text(object, &["spec", "volumeAttributesClassName"], UNSET),
            table::text(object, &["status", "reason"], ""),
            age_cell(object, now),
            table::text(object, &["spec", "volumeMode"], UNSET),
        ]
    }
}

/// Rejects changes to the immutable parts of a spec.
fn validate_update(report: &mut Report, path: &Path<'_>, spec: &Value, old: &Value) {
    let class = "volumeAttributesClassName";
    if spec[class].is_null() && !text(old, class).is_empty() {
        report.ratcheted().forbidden(&path.child(class), "may not be removed");
    }
    for field in SOURCES {
        // The Secret for expansion may be added after creation.
        let mut source = spec[field].clone();
        if old[field][SECRETS[0]].is_null()
            && let Some(fields) = source.as_object_mut()
        {
            fields.remove(SECRETS[0]);
        }
        if source != old[field] {
            report.forbidden(
                &path.child("persistentvolumesource"),
                &format!("spec.{field} is immutable after creation"),
            );
        }
    }
    report.immutable(&path.child("volumeMode"), &spec["volumeMode"], &old["volumeMode"]);
    if !old["nodeAffinity"].is_null() {
        report.immutable(&path.child("nodeAffinity"), &spec["nodeAffinity"], &old["nodeAffinity"]);
    }
}

/// Requires exactly one supported volume source, and settings that suit it.
fn validate_source(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let fields = spec.as_object().into_iter().flatten();
    let mut sources = fields.filter(|(field, _)| !GENERAL.contains(&field.as_str()));
    let Some((kind, source)) = sources.next() else {
        return report.required(path, "must specify a volume type");
    };
    for (other, _) in sources {
        if SOURCES.contains(&other.as_str()) {
            report.forbidden(&path.child(other), "may not specify more than 1 volume type");
        } else {
            report.reject_unimplemented(&path.child(other));
        }
    }
    let source_path = path.child(kind);
    match kind.as_str() {
        "csi" => validate_csi(report, &source_path, source),
        "hostPath" | "local" => validate_host_path(report, &source_path, source),
        "nfs" => validate_nfs(report, &source_path, source),
        _ => {
            let detail = format!("not supported by Podium yet; {} are", SOURCES.join(", "));
            report.forbidden(&source_path, &detail);
        }
    }
    if kind == "hostPath" && !items(spec, "mountOptions").is_empty() {
        report.forbidden(
            &path.child("mountOptions"),
            "may not specify mount options for this volume type",
        );
    }
    if matches!(kind.as_str(), "hostPath" | "nfs") && spec["volumeMode"] == "Block" {
        report.invalid(
            &path.child("volumeMode"),
            "Block",
            "only csi and local volumes support block mode",
        );
    }
    if kind != "csi" && !spec["volumeAttributesClassName"].is_null() {
        report.required(
            &path.child("csi"),
            "has to be specified when using volumeAttributesClassName",
        );
    }
}

fn validate_csi(report: &mut Report, path: &Path<'_>, source: &Value) {
    report.driver_name(path, source, "driver");
    if text(source, "volumeHandle").is_empty() {
        report.required(&path.child("volumeHandle"), "");
    }
    for field in SECRETS.into_iter().filter(|field| source[*field].is_object()) {
        let path = path.child(field);
        let secret = &source[field];
        report.name(&path.child("name"), &secret["name"], names::dns_subdomain);
        report.name(&path.child("namespace"), &secret["namespace"], names::dns_label);
    }
}

/// Validates the `nfs` source of a PersistentVolume or a pod.
pub(crate) fn validate_nfs(report: &mut Report, path: &Path<'_>, source: &Value) {
    // The server name is passed to the kernel in a comma-separated option list.
    report.name(&path.child("server"), &source["server"], |server| {
        let is_plain = server
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || ".-_:[]".contains(character));
        Vec::from_iter((!is_plain).then(|| "must be a host name or an address".to_owned()))
    });
    report.required_syntax(&path.child("path"), &source["path"], |directory| {
        Vec::from_iter((!directory.starts_with('/')).then(|| "must be an absolute path".to_owned()))
    });
}

fn validate_affinity(report: &mut Report, path: &Path<'_>, spec: &Value) {
    match (&spec["nodeAffinity"], &spec["nodeAffinity"]["required"]) {
        (Value::Null, _) if spec["local"].is_object() => {
            report.required(path, "Local volume requires node affinity");
        }
        (Value::Null, _) => {}
        (_, Value::Null) => {
            report.required(&path.child("required"), "must specify required node constraints");
        }
        (_, required) => validate_node_selector(report, &path.child("required"), required),
    }
}
