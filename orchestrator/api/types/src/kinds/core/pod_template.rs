//! PodTemplate defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::kinds::core::pod;
use crate::object::{at, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{Column, NAME, name, pairs, string};
use crate::validation::{Path, Report};
use crate::workload;

/// The API resource `podtemplates`.
pub const RESOURCE: GroupResource = GroupResource::new("", "podtemplates");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        has_generation: true,
        returns_deleted: true,
        ..ResourceDefinition::new(RESOURCE, "PodTemplate", PodTemplate)
    }
}

struct PodTemplate;

impl Rules for PodTemplate {
    fn set_defaults(&self, object: &mut Value) {
        let template = child_mut(ensure_map(object), "template");
        pod::set_template_defaults(template);
    }

    fn changes_generation(&self, new: &Value, old: &Value) -> bool {
        new.get("template") != old.get("template")
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        workload::warn_of_template(report, object, old, "template");
        workload::validate_template(report, &Path::Root.child("template"), &object["template"]);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Containers", "The names of the containers in the template."),
            string("Images", "The images of the containers in the template."),
            string("Pod Labels", "Labels of the pods created from the template."),
        ]
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        let template = at(object, &["template"]);
        let [containers, images] = workload::container_cells(template);
        let labels = pairs(at(template, &["metadata", "labels"]));
        vec![name(object), containers, images, Value::from(labels)]
    }
}
