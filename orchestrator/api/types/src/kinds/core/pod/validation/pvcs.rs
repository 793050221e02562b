//! Validation of a pod's PVC, generic ephemeral and inline CSI volumes, and of its raw block devices.

use serde_json::Value;

use crate::kinds::core::persistent_volume_claim::validate_spec;
use crate::names;
use crate::validation::{Path, Report, entries, items, metadata, text};

/// Validates a `persistentVolumeClaim` source.
pub(super) fn validate_claim_source(report: &mut Report, path: &Path<'_>, source: &Value) {
    report.name(&path.child("claimName"), &source["claimName"], names::path_segment);
}

/// Validates an `ephemeral` source.
pub(super) fn validate_ephemeral_source(report: &mut Report, path: &Path<'_>, source: &Value) {
    let path = path.child("volumeClaimTemplate");
    let template = &source["volumeClaimTemplate"];
    if template.is_null() {
        return report.required(&path, "");
    }
    let meta_path = path.child("metadata");
    metadata::validate_labels(report, &meta_path.child("labels"), &template["metadata"]["labels"]);
    metadata::validate_annotations(report, &meta_path.child("annotations"), &template["metadata"]);
    for (field, value) in entries(template, "metadata") {
        if !["annotations", "labels"].contains(&field) && !value.is_null() {
            report.forbidden(&meta_path.child(field), "cannot be set");
        }
    }
    validate_spec(report, &path.child("spec"), &template["spec"]);
}

/// Validates a `csi` source.
pub(super) fn validate_csi_source(report: &mut Report, path: &Path<'_>, source: &Value) {
    report.driver_name(path, source, "driver");
    let path = path.child("nodePublishSecretRef");
    let secret = &source["nodePublishSecretRef"];
    if !secret.is_null() {
        report.name(&path.child("name"), &secret["name"], names::dns_subdomain);
    }
}

/// Validates the `volumeDevices` of all containers.
pub(super) fn validate_devices(report: &mut Report, path: &Path<'_>, spec: &Value) {
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for (index, container) in items(spec, list).iter().enumerate() {
            let list = path.child(list);
            validate_container_devices(
                report,
                &list.index(index).child("volumeDevices"),
                container,
                spec,
            );
        }
    }
}

/// Requires each of a container's raw block devices to be unique, also among its mounts, and backed by a PVC.
fn validate_container_devices(
    report: &mut Report,
    list: &Path<'_>,
    container: &Value,
    spec: &Value,
) {
    let devices = items(container, "volumeDevices");
    let mounts = items(container, "volumeMounts");
    for (index, device) in devices.iter().enumerate() {
        let path = list.index(index);
        for (field, mount_field) in [("name", "name"), ("devicePath", "mountPath")] {
            let path = path.child(field);
            let value = text(device, field);
            if value.is_empty() {
                report.required(&path, "");
            } else if devices.iter().take(index).any(|other| text(other, field) == value) {
                report.invalid(&path, value, "must be unique");
            } else if mounts.iter().any(|mount| text(mount, mount_field) == value) {
                report.invalid(&path, value, "must not already exist in volumeMounts");
            }
        }
        let name = text(device, "name");
        let device_path = text(device, "devicePath");
        if device_path.split('/').any(|part| part == "..") {
            report.invalid(
                &path.child("devicePath"),
                device_path,
                "can not contain backsteps ('..')",
            );
        }
        match items(spec, "volumes").iter().find(|volume| text(volume, "name") == name) {
            None => report.not_found(&path.child("name"), name),
            Some(volume)
                if volume["persistentVolumeClaim"].is_null() && volume["ephemeral"].is_null() =>
            {
                let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                report.invalid(&path.child("name"), name, detail);
            }
            Some(_) => {}
        }
    }
}
