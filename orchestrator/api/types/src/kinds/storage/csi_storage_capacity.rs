//! CSIStorageCapacity: a CSI driver's free capacity for a StorageClass in one topology segment.

use jiff::Timestamp;
use serde_json::Value;

use crate::kinds::core::persistent_volume_claim::require_not_negative;
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{Column, NAME, UNSET, name, string, text};
use crate::validation::selector::{
    deprecated_node_label, validate_label_selector, warn_of_node_label,
};
use crate::validation::{Path, Report, entries};
use crate::{GroupResource, names};

/// The API resource `csistoragecapacities.storage.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("storage.k8s.io", "csistoragecapacities");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        unconditional_update: false,
        ..ResourceDefinition::new(RESOURCE, "CSIStorageCapacity", Capacity)
    }
}

struct Capacity;

impl Rules for Capacity {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        report.syntax(
            &root.child("storageClassName"),
            &object["storageClassName"],
            names::dns_subdomain,
        );
        let path = root.child("nodeTopology");
        let topology = &object["nodeTopology"];
        validate_label_selector(report, &path, topology);
        report.check_each(&path, topology, "matchExpressions", |report, path, expression| {
            warn_of_node_label(report, path, expression, "key");
        });
        for (key, _) in entries(topology, "matchLabels") {
            if let Some(notice) = deprecated_node_label(key) {
                report.warn(&path.child("matchLabels").child(key), &notice);
            }
        }
        for field in ["capacity", "maximumVolumeSize"] {
            require_not_negative(report, &root.child(field), &object[field]);
        }
        let Some(old) = old else { return };
        for field in ["nodeTopology", "storageClassName"] {
            report.immutable(&root.child(field), &object[field], &old[field]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("StorageClassName", "StorageClass to which the capacity applies."),
            string("Capacity", "Available capacity."),
        ]
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        vec![
            name(object),
            text(object, &["storageClassName"], ""),
            text(object, &["capacity"], UNSET),
        ]
    }
}
