//! StorageClass defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::Value;

use crate::defaults::{set_default, text as text_or};
use crate::object::{self, bool_at, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{self, AGE, Column, NAME, age_cell, string};
use crate::validation::selector::deprecated_node_label;
use crate::validation::{Path, Report, entries, items};
use crate::{GroupResource, names, storage};

/// The API resource `storageclasses.storage.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("storage.k8s.io", "storageclasses");

/// Kubernetes' limits on driver parameters.
const PARAMETERS_MAX: usize = 512;
const PARAMETERS_BYTES_MAX: usize = 256 << 10;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        returns_deleted: true,
        ..ResourceDefinition::new(RESOURCE, "StorageClass", StorageClass).short(&["sc"])
    }
}

struct StorageClass;

impl Rules for StorageClass {
    fn set_defaults(&self, object: &mut Value) {
        text_or(ensure_map(object), "reclaimPolicy", "Delete");
        set_default(ensure_map(object), "volumeBindingMode", "Immediate");
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        let lower = |name: &str| names::qualified_name(&name.to_lowercase());
        report.name(&root.child("provisioner"), &object["provisioner"], lower);
        validate_parameters(report, object);
        report.one_of(
            &root.child("reclaimPolicy"),
            &object["reclaimPolicy"],
            &["Delete", "Retain"],
        );
        let modes = ["Immediate", "WaitForFirstConsumer"];
        report.one_of(&root.child("volumeBindingMode"), &object["volumeBindingMode"], &modes);
        report.unique(&root, object, "allowedTopologies", Some("matchLabelExpressions"));
        for (index, term) in items(object, "allowedTopologies").iter().enumerate() {
            validate_topology(report, &root.child("allowedTopologies").index(index), term);
        }
        let Some(old) = old else { return };
        forbid_updates(report, object, old, &["parameters", "provisioner", "reclaimPolicy"]);
        let field = "volumeBindingMode";
        report.immutable(&root.child(field), &object[field], &old[field]);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Provisioner", "Provisioner that creates the volumes."),
            string("ReclaimPolicy", "Action taken when a volume is released from its claim."),
            string("VolumeBindingMode", "Whether binding waits for the claim's first pod."),
            string("AllowVolumeExpansion", "Whether claims can be expanded."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let mark = if storage::is_default(object) { " (default)" } else { "" };
        vec![
            format!("{}{mark}", object::name(object)).into(),
            table::text(object, &["provisioner"], ""),
            table::text(object, &["reclaimPolicy"], ""),
            table::text(object, &["volumeBindingMode"], ""),
            bool_at(object, &["allowVolumeExpansion"]).into(),
            age_cell(object, now),
        ]
    }
}

/// Validates the driver parameters of a StorageClass or a VolumeAttributesClass.
pub(super) fn validate_parameters(report: &mut Report, class: &Value) {
    let path = Path::Root.child("parameters");
    let pairs = || entries(class, "parameters");
    if pairs().count() > PARAMETERS_MAX {
        report.too_many(&path, pairs().count(), PARAMETERS_MAX);
    }
    if pairs().any(|(key, _)| key.is_empty()) {
        report.invalid(&path, "", "field can not be empty.");
    }
    let bytes: usize =
        pairs().map(|(key, value)| key.len() + value.as_str().map_or(0, str::len)).sum();
    if bytes > PARAMETERS_BYTES_MAX {
        report.too_long(&path, &format!("may not be more than {PARAMETERS_BYTES_MAX} bytes"));
    }
}

pub(super) fn forbid_updates(report: &mut Report, new: &Value, old: &Value, fields: &[&str]) {
    for field in fields.iter().filter(|field| new[**field] != old[**field]) {
        report.forbidden(&Path::Root.child(field), &format!("updates to {field} are forbidden."));
    }
}

fn validate_topology(report: &mut Report, path: &Path<'_>, term: &Value) {
    report.unique(path, term, "matchLabelExpressions", Some("key"));
    let list = path.child("matchLabelExpressions");
    if items(term, "matchLabelExpressions").is_empty() {
        report.required(&list, "");
    }
    for (index, expression) in items(term, "matchLabelExpressions").iter().enumerate() {
        let path = list.index(index);
        report.syntax(&path.child("key"), &expression["key"], names::qualified_name);
        if let Some(notice) = expression["key"].as_str().and_then(deprecated_node_label) {
            report.warn(&path.child("key"), &notice);
        }
        report.unique(&path, expression, "values", None);
        if items(expression, "values").is_empty() {
            report.required(&path.child("values"), "");
        }
    }
}
