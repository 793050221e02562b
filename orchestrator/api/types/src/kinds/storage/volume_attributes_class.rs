//! VolumeAttributesClass: volume parameters, such as throughput, that a CSI driver can modify while the volume is in
//! use.

use jiff::Timestamp;
use serde_json::Value;

use super::storage_class;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::storage::ATTRIBUTES_PROTECTION;
use crate::table::{AGE, Column, NAME, age_cell, name, string, text};
use crate::validation::{Path, Report, entries};
use crate::{GroupResource, names, object};

/// The API resource `volumeattributesclasses.storage.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("storage.k8s.io", "volumeattributesclasses");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        returns_deleted: true,
        ..ResourceDefinition::new(RESOURCE, "VolumeAttributesClass", AttributesClass)
            .short(&["vac"])
    }
}

struct AttributesClass;

impl Rules for AttributesClass {
    fn prepare_create(&self, object: &mut Value) {
        object::add_finalizer(object, ATTRIBUTES_PROTECTION);
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        report.name(&root.child("driverName"), &object["driverName"], |name| {
            names::qualified_name(&name.to_lowercase())
        });
        if entries(object, "parameters").next().is_none() {
            report.required(&root.child("parameters"), "must contain at least one key/value pair");
        }
        storage_class::validate_parameters(report, object);
        let Some(old) = old else { return };
        storage_class::forbid_updates(report, object, old, &["driverName", "parameters"]);
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("DriverName", "CSI driver that interprets the parameters."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), text(object, &["driverName"], ""), age_cell(object, now)]
    }
}
