//! RuntimeClass: a named runtime handler with its scheduling constraints and pod overhead.

use jiff::Timestamp;
use serde_json::Value;

use crate::kinds::core::pod;
use crate::requirements::amounts;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{AGE, Column, NAME, name, since_creation, string, text};
use crate::validation::{Path, Report, metadata};
use crate::{GroupResource, names};

/// `runtimeclasses.node.k8s.io`
pub const RESOURCE: GroupResource = GroupResource::new("node.k8s.io", "runtimeclasses");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        ..ResourceDefinition::new(RESOURCE, "RuntimeClass", RuntimeClass)
    }
}

struct RuntimeClass;

impl Rules for RuntimeClass {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("handler");
        report.name(&path, &object["handler"], names::dns_label);
        if let Some(old) = old {
            report.immutable(&path, &object["handler"], &old["handler"]);
        }
        let path = Path::Root.child("overhead");
        for (resource, amount) in amounts(&object["overhead"]["podFixed"]) {
            if amount.is_negative() {
                let detail = "must be greater than or equal to 0";
                report.invalid(&path.child("podFixed").key(&resource), amount.to_string(), detail);
            }
        }
        let (path, scheduling) = (Path::Root.child("scheduling"), &object["scheduling"]);
        metadata::labels(report, &path.child("nodeSelector"), &scheduling["nodeSelector"]);
        pod::validate_tolerations(report, &path.child("tolerations"), scheduling);
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("Handler", "Runtime handler that runs the pods."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), text(object, &["handler"], ""), since_creation(object, now)]
    }
}
