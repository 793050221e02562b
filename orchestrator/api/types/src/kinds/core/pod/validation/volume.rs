//! Validation of a pod's volumes and volume mounts.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{environment, pvcs};
use crate::kinds::certificates::{cluster_trust_bundle, pod_certificate_request};
use crate::kinds::core::persistent_volume::validate_nfs;
use crate::names;
use crate::validation::selector::validate_label_selector;
use crate::validation::token::validate_seconds as validate_token_seconds;
use crate::validation::{Path, Report, items, signer, text};
use crate::{object, quantity};

/// The volume sources that nodes support.
const SOURCES: [&str; 11] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "hostPath",
    "image",
    "nfs",
    "persistentVolumeClaim",
    "projected",
    "secret",
];
const HOST_PATH_TYPES: [&str; 8] = [
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];
/// The output path fields of a `podCertificate` source.
const CREDENTIAL_FILES: [&str; 3] = ["credentialBundlePath", "keyPath", "certificateChainPath"];
const MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";

/// Validates the volumes and returns all their names, valid or not, for checking mounts.
pub(super) fn validate_volumes<'a>(
    report: &mut Report,
    list: &Path<'_>,
    spec: &'a Value,
) -> BTreeSet<&'a str> {
    let mut seen_names = BTreeSet::new();
    for (index, volume) in items(spec, "volumes").iter().enumerate() {
        let path = list.index(index);
        let name = text(volume, "name");
        if name.is_empty() {
            report.required(&path.child("name"), "");
        } else {
            report.reasons(&path.child("name"), name, names::dns_label(name));
            if !seen_names.insert(name) {
                report.duplicate(&path.child("name"), name);
            }
        }
        let sources =
            volume.as_object().into_iter().flatten().filter(|(field, _)| *field != "name");
        let mut count = 0_usize;
        for (field, source) in sources {
            count += 1;
            let path = path.child(field);
            if count > 1 {
                report.forbidden(&path, "may not specify more than 1 volume type");
            } else if SOURCES.contains(&field.as_str()) {
                validate_source(report, &path, field, source);
            } else {
                report.reject_unimplemented(&path);
            }
        }
        if count == 0 {
            report.required(&path, "must specify a volume type");
        }
    }
    seen_names
}

/// Applies the volume rules that hold for a pod but not for a template.
pub(super) fn validate_pod_volumes(report: &mut Report, pod: &Value) {
    let claim_name = |volume| format!("{}-{}", object::name(pod), text(volume, "name"));
    let ephemeral =
        items(&pod["spec"], "volumes").iter().filter(|volume| volume["ephemeral"].is_object());
    let generated: BTreeSet<_> = ephemeral.map(claim_name).collect();
    report.check_each(
        &Path::Root.child("spec"),
        &pod["spec"],
        "volumes",
        |report, path, volume| {
            if volume["image"].is_object() && text(&volume["image"], "reference").is_empty() {
                report.required(&path.child("image.reference"), "");
            }
            if volume["ephemeral"].is_object() && claim_name(volume).len() > names::SUBDOMAIN_BYTES
            {
                let detail = "the generated PVC name (pod name plus volume name) is too long";
                report.ratcheted().invalid(&path.child("name"), text(volume, "name"), detail);
            }
            let claim = text(&volume["persistentVolumeClaim"], "claimName");
            if generated.contains(claim) {
                let detail = "must not reference a PVC that gets created for an ephemeral volume";
                report.ratcheted().invalid(
                    &path.child("persistentVolumeClaim.claimName"),
                    claim,
                    detail,
                );
            }
        },
    );
}

/// Validates a volume source. `kind` is one of [`SOURCES`].
fn validate_source(report: &mut Report, path: &Path<'_>, kind: &str, source: &Value) {
    report.ratcheted().reject_unimplemented_if_set(path, source, "defaultUser");
    match kind {
        "emptyDir" => {
            if source["mode"] != 0o777 {
                report.ratcheted().reject_unimplemented_if_set(path, source, "mode");
            }
            if !text(source, "medium").starts_with("HugePages-") {
                report.one_of(
                    &path.child("medium"),
                    &source["medium"],
                    &["", "HugePages", "Memory"],
                );
            }
            let limit = quantity::from_value(&source["sizeLimit"]);
            if limit.is_some_and(crate::Quantity::is_negative) {
                report.forbidden(&path.child("sizeLimit"), "must be greater than or equal to 0");
            }
        }
        "hostPath" => validate_host_path(report, path, source),
        "persistentVolumeClaim" => pvcs::validate_claim_source(report, path, source),
        "ephemeral" => pvcs::validate_ephemeral_source(report, path, source),
        "csi" => pvcs::validate_csi_source(report, path, source),
        "nfs" => validate_nfs(report, path, source),
        "image" => {
            let policies = ["Always", "IfNotPresent", "Never"];
            report.one_of(&path.child("pullPolicy"), &source["pullPolicy"], &policies);
        }
        "configMap" => validate_files(report, path, "name", source),
        "secret" => validate_files(report, path, "secretName", source),
        "downwardAPI" => {
            validate_mode(report, &path.child("defaultMode"), &source["defaultMode"]);
            validate_downward_api(report, path, source);
        }
        _ => validate_projected(report, path, source),
    }
}

/// Validates the host path source of a pod or a PersistentVolume.
pub(crate) fn validate_host_path(report: &mut Report, path: &Path<'_>, source: &Value) {
    let directory = text(source, "path");
    if directory.is_empty() {
        report.required(&path.child("path"), "");
    } else if directory.split('/').any(|part| part == "..") {
        report.invalid(&path.child("path"), directory, "must not contain '..'");
    }
    report.one_of(&path.child("type"), &source["type"], &HOST_PATH_TYPES);
}

/// Validates a ConfigMap or Secret volume source. `name_field` is the field that names the object.
fn validate_files(report: &mut Report, path: &Path<'_>, name_field: &str, source: &Value) {
    if text(source, name_field).is_empty() {
        report.required(&path.child(name_field), "");
    }
    validate_mode(report, &path.child("defaultMode"), &source["defaultMode"]);
    for (index, item) in items(source, "items").iter().enumerate() {
        let list = path.child("items");
        let path = list.index(index);
        if text(item, "key").is_empty() {
            report.required(&path.child("key"), "");
        }
        validate_file_path(report, &path.child("path"), text(item, "path"));
        validate_mode(report, &path.child("mode"), &item["mode"]);
        report.ratcheted().reject_unimplemented_if_set(&path, item, "user");
    }
}

fn validate_downward_api(report: &mut Report, path: &Path<'_>, source: &Value) {
    // Kubernetes reports most errors without the item's index.
    report.check_each(path, source, "items", |report, item_path, item| {
        validate_file_path(report, &path.child("path"), text(item, "path"));
        validate_mode(report, &path.child("mode"), &item["mode"]);
        report.ratcheted().reject_unimplemented_if_set(item_path, item, "user");
        let field = &item["fieldRef"];
        let resource = &item["resourceFieldRef"];
        if !field.is_null() {
            environment::validate_api_version(report, &item_path.child("fieldRef"), field);
            environment::validate_field_reference(
                report,
                &path.child("fieldRef"),
                field,
                &environment::FILE_FIELDS,
            );
            if !resource.is_null() {
                let detail = "fieldRef and resourceFieldRef can not be specified simultaneously";
                report.invalid(path, item.clone(), detail);
            }
        } else if resource.is_null() {
            report.required(path, "one of fieldRef and resourceFieldRef is required");
        } else if text(resource, "containerName").is_empty() {
            report.required(&path.child("resourceFieldRef.containerName"), "");
        } else {
            environment::validate_resource_reference(
                report,
                &path.child("resourceFieldRef"),
                resource,
            );
        }
    });
}

/// Validates the sources of a projected volume, whose files must have distinct paths.
fn validate_projected(report: &mut Report, volume_path: &Path<'_>, source: &Value) {
    validate_mode(report, &volume_path.child("defaultMode"), &source["defaultMode"]);
    let all_files = projected_files(source);
    let mut taken = BTreeSet::new();
    report.check_each(volume_path, source, "sources", |report, path, projection| {
        for (kind, source) in projection.as_object().into_iter().flatten() {
            let path = path.child(kind);
            match kind.as_str() {
                "configMap" | "secret" => validate_files(report, &path, "name", source),
                "downwardAPI" => validate_downward_api(report, &path, source),
                "serviceAccountToken" => {
                    validate_token_seconds(
                        report,
                        &path.child("expirationSeconds"),
                        &source["expirationSeconds"],
                    );
                    validate_file_path(report, &volume_path.child("path"), text(source, "path"));
                    report.reject_unimplemented_if_set(&path, source, "user");
                }
                "clusterTrustBundle" => validate_trust_bundle(report, &path, source, &all_files),
                "podCertificate" => validate_certificate(report, &path, source, &all_files),
                _ => report.reject_unimplemented(&path),
            }
            for file in items(source, "items").iter().map(|item| text(item, "path")) {
                if !file.is_empty() && !taken.insert(file) {
                    report.ratcheted().invalid(volume_path, file, "conflicting duplicate paths");
                }
            }
        }
        if projection.as_object().is_some_and(|projection| projection.len() > 1) {
            report.forbidden(path, "may not specify more than 1 volume type");
        }
    });
}

/// Validates a `clusterTrustBundle` projection. `all_files` are the paths of the whole volume.
fn validate_trust_bundle(report: &mut Report, path: &Path<'_>, source: &Value, all_files: &[&str]) {
    report.exactly_one(path, source, &["name", "signerName"]);
    if !source["name"].is_null() {
        report.required_syntax(
            &path.child("name"),
            &source["name"],
            cluster_trust_bundle::name_reasons,
        );
        if !source["labelSelector"].is_null() {
            report.forbidden(&path.child("labelSelector"), "may only be set with signerName");
        }
    } else if let Some(name) = source["signerName"].as_str() {
        signer::validate_name(report, &path.child("signerName"), name);
        validate_label_selector(report, &path.child("labelSelector"), &source["labelSelector"]);
    }
    validate_unique_file(report, &path.child("path"), text(source, "path"), all_files);
    report.reject_unimplemented_if_set(path, source, "user");
}

/// Validates a `podCertificate` projection. `all_files` are the paths of the whole volume.
fn validate_certificate(report: &mut Report, path: &Path<'_>, source: &Value, all_files: &[&str]) {
    pod_certificate_request::validate_source(report, path, source);
    let key_path = path.child("keyType");
    let supported = ["ECDSAP256", "ECDSAP384", "ED25519"];
    match text(source, "keyType") {
        "" => report.not_supported(&key_path, &"".into(), &supported),
        other @ ("ECDSAP521" | "RSA3072" | "RSA4096") => {
            let detail =
                format!("{other} is not supported by Podium yet; {} are", supported.join(", "));
            report.forbidden(&key_path, &detail);
        }
        _ => report.one_of(&key_path, &source["keyType"], &supported),
    }
    let mut file_fields =
        CREDENTIAL_FILES.into_iter().filter(|field| !text(source, field).is_empty()).peekable();
    if file_fields.peek().is_none() {
        report.required(path, &format!("must specify one of {}", CREDENTIAL_FILES.join(", ")));
    }
    file_fields.for_each(|field| {
        validate_unique_file(report, &path.child(field), text(source, field), all_files);
    });
    report.reject_unimplemented_if_set(path, source, "user");
}

/// All output paths of a projected volume, including duplicates.
fn projected_files(volume: &Value) -> Vec<&str> {
    let parts = items(volume, "sources").iter().filter_map(Value::as_object);
    let sources = parts.flat_map(serde_json::Map::values);
    let holders = sources.flat_map(|source| items(source, "items").iter().chain([source]));
    let fields = || CREDENTIAL_FILES.into_iter().chain(["path"]);
    holders.flat_map(|holder| fields().filter_map(move |field| holder[field].as_str())).collect()
}

/// Validates a path that must be unique among `all_files` paths of its volume.
fn validate_unique_file(report: &mut Report, path: &Path<'_>, file: &str, all_files: &[&str]) {
    validate_file_path(report, path, file);
    if all_files.iter().filter(|other| **other == file).count() > 1 {
        report.duplicate(path, file);
    }
}

fn validate_mode(report: &mut Report, path: &Path<'_>, mode: &Value) {
    if mode.as_i64().is_some_and(|mode| !(0..=0o777).contains(&mode)) {
        report.invalid(path, mode.clone(), MODE);
    }
}

/// Validates a path within a volume.
fn validate_file_path(report: &mut Report, path: &Path<'_>, file: &str) {
    if file.is_empty() {
        report.required(path, "");
        return;
    }
    require_relative_path(report, path, file);
    if file.starts_with("..") && !file.starts_with("../") && file != ".." {
        report.invalid(path, file, "must not start with '..'");
    }
}

pub(super) fn require_relative_path(report: &mut Report, path: &Path<'_>, file: &str) {
    if file.starts_with('/') {
        report.invalid(path, file, "must be a relative path");
    }
    if file.split('/').any(|part| part == "..") {
        report.invalid(path, file, "must not contain '..'");
    }
}

/// Validates a container's `volumeMounts`. `volumes` are the names of the pod's volumes.
pub(super) fn validate_mounts(
    report: &mut Report,
    list: &Path<'_>,
    container: &Value,
    volumes: &BTreeSet<&str>,
) {
    let mut taken: Vec<&str> = Vec::new();
    for (index, mount) in items(container, "volumeMounts").iter().enumerate() {
        let path = list.index(index);
        let name = text(mount, "name");
        if name.is_empty() {
            report.required(&path.child("name"), "");
        }
        if !volumes.contains(name) {
            report.not_found(&path.child("name"), name);
        }
        let mount_path = text(mount, "mountPath");
        if mount_path.is_empty() {
            report.required(&path.child("mountPath"), "");
        } else if taken.contains(&mount_path) {
            report.invalid(&path.child("mountPath"), mount_path, "must be unique");
        }
        taken.push(mount_path);
        // Kubernetes reports several fields without the mount's index.
        for field in ["subPath", "subPathExpr"] {
            require_relative_path(report, &list.child(field), text(mount, field));
        }
        if !text(mount, "subPath").is_empty() && !text(mount, "subPathExpr").is_empty() {
            report.invalid(
                &path.child("subPathExpr"),
                text(mount, "subPathExpr"),
                "subPathExpr and subPath are mutually exclusive",
            );
        }
        let propagation_modes = ["Bidirectional", "HostToContainer", "None"];
        report.one_of(
            &list.child("mountPropagation"),
            &mount["mountPropagation"],
            &propagation_modes,
        );
        if mount["mountPropagation"] == "Bidirectional"
            && container["securityContext"]["privileged"] != true
        {
            let detail =
                "Bidirectional mount propagation is available only to privileged containers";
            report.ratcheted().forbidden(&list.child("mountPropagation"), detail);
        }
        report.ratcheted().reject_unimplemented_if_set(&path, mount, "bindMountOptions");
        validate_recursive_read_only(report.ratcheted(), &list.child("recursiveReadOnly"), mount);
    }
}

fn validate_recursive_read_only(report: &mut Report, path: &Path<'_>, mount: &Value) {
    report.one_of(path, &mount["recursiveReadOnly"], &["Disabled", "Enabled", "IfPossible"]);
    if !matches!(text(mount, "recursiveReadOnly"), "Enabled" | "IfPossible") {
        return;
    }
    if mount["readOnly"] != true {
        report.forbidden(path, "may only be specified when readOnly is true");
    }
    if !matches!(text(mount, "mountPropagation"), "" | "None") {
        report.forbidden(
            path,
            "may only be specified when mountPropagation is None or not specified",
        );
    }
}
