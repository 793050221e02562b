//! RuntimeClass: a named runtime handler with its scheduling constraints and pod overhead.

use jiff::Timestamp;
use serde_json::Value;

use crate::kinds::core::pod;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{AGE, Column, NAME, age_cell, name, string, text};
use crate::validation::selector::deprecated_node_label;
use crate::validation::{Path, Report, entries, metadata, resources};
use crate::{GroupResource, names};

/// The API resource `runtimeclasses.node.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("node.k8s.io", "runtimeclasses");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        unconditional_update: false,
        ..ResourceDefinition::new(RESOURCE, "RuntimeClass", RuntimeClass)
    }
}

struct RuntimeClass;

impl Rules for RuntimeClass {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("handler");
        report.syntax(&path, &object["handler"], names::dns_label);
        if let Some(old) = old {
            report.immutable(&path, &object["handler"], &old["handler"]);
        }
        let path = Path::Root.child("overhead");
        let overhead = || entries(&object["overhead"], "podFixed");
        for (name, amount) in overhead() {
            let map = path.child("podFixed");
            resources::validate_container_name(report, &map.key(name), name);
            resources::validate_amount(report, &map.key(name), name, amount);
        }
        if overhead().any(|(name, _)| name.starts_with("hugepages-"))
            && !overhead().any(|(name, _)| name == "cpu" || name == "memory")
        {
            report.forbidden(&path, "HugePages require cpu or memory");
        }
        let path = Path::Root.child("scheduling");
        let scheduling = &object["scheduling"];
        metadata::validate_labels(report, &path.child("nodeSelector"), &scheduling["nodeSelector"]);
        for notice in
            entries(scheduling, "nodeSelector").filter_map(|(key, _)| deprecated_node_label(key))
        {
            report.warn(&path.child("nodeSelector"), &notice);
        }
        report.unique(&path, scheduling, "tolerations", None);
        pod::validate_tolerations(report, &path.child("tolerations"), scheduling);
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("Handler", "Runtime handler that runs the pods."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), text(object, &["handler"], ""), age_cell(object, now)]
    }
}
