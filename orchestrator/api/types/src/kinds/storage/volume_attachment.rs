//! VolumeAttachment: a request for a CSI driver to attach a volume to a node, and its result.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::defaults::set_default;
use crate::object::{bool_at, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::table::{AGE, Column, NAME, age_cell, name, string, text};
use crate::validation::{Path, Report};
use crate::{GroupResource, names};

/// The API resource `volumeattachments.storage.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("storage.k8s.io", "volumeattachments");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        returns_deleted: true,
        unconditional_update: false,
        ..ResourceDefinition::new(RESOURCE, "VolumeAttachment", Attachment)
    }
}

struct Attachment;

impl Rules for Attachment {
    fn metadata_of_status(&self) -> &'static [&'static str] {
        &[]
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({"attached": false}));
    }

    fn prepare_subresource(&self, _: &str, new: &mut Value, _: &Value) {
        set_default(child_mut(ensure_map(new), "status"), "attached", false);
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        if let Some(old) = old {
            report.immutable(&path, spec, &old["spec"]);
        }
        if old.is_none() {
            report.driver_name(&path, spec, "attacher");
        } else if spec["attacher"].as_str().is_none_or(str::is_empty) {
            report.required(&path.child("attacher"), "");
        }
        report.syntax(&path.child("nodeName"), &spec["nodeName"], names::dns_subdomain);
        let path = path.child("source");
        let source = &spec["source"];
        if source["inlineVolumeSpec"].is_null() && source["persistentVolumeName"].is_null() {
            report.required(&path, "must specify persistentVolumeName");
        } else if source["inlineVolumeSpec"].is_null() {
            let volume = &source["persistentVolumeName"];
            report.name(&path.child("persistentVolumeName"), volume, names::dns_subdomain);
        } else {
            report.reject_unimplemented(&path.child("inlineVolumeSpec"));
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let status = Path::Root.child("status");
        for field in ["attachError", "detachError"] {
            let path = status.child(field);
            let error = &object["status"][field];
            report.ratcheted().max_bytes(&path, error, "message", 1024);
            report.not_negative(&path.child("errorCode"), &error["errorCode"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            Column {
                format: NAME.format,
                ..string("Attacher", "CSI driver that attaches the volume.")
            },
            string("PV", "PersistentVolume to attach."),
            string("Node", "Node to which the volume is attached."),
            Column::new("boolean", "Attached", "Whether the volume is attached."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![
            name(object),
            text(object, &["spec", "attacher"], ""),
            text(object, &["spec", "source", "persistentVolumeName"], ""),
            text(object, &["spec", "nodeName"], ""),
            bool_at(object, &["status", "attached"]).into(),
            age_cell(object, now),
        ]
    }
}
