//! Schema-driven defaulting and validation of custom resources.

use jiff::Timestamp;
use serde_json::Value;

use super::Scale;
use super::columns::Columns;
use crate::object::{self, at, ensure_map};
use crate::resource::Rules;
use crate::schema::Schema;
use crate::schema::structural::{HEAD, check_bounds};
use crate::table::Column;
use crate::validation::{Path, Report};

pub(super) struct CustomResourceRules {
    schema: Schema,
    has_status: bool,
    scale: Option<Scale>,
    columns: Columns,
}

impl CustomResourceRules {
    /// Builds the rules for an entry of `spec.versions` with this schema.
    pub(super) fn new(schema: Schema, version: &Value) -> Self {
        let has_status = version["subresources"]["status"].is_object();
        Self {
            schema,
            has_status,
            scale: Scale::from_version(version),
            columns: Columns::from_version(version),
        }
    }
}

impl Rules for CustomResourceRules {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(node) = self.schema.structure() {
            node.set_defaults(object);
        }
    }

    /// Resets the initial status to the schema's default, if any.
    fn prepare_create(&self, object: &mut Value) {
        if self.has_status && ensure_map(object).remove("status").is_some() {
            self.set_defaults(object);
        }
    }

    /// Restores the stored metadata, which a status update cannot change.
    fn prepare_subresource(&self, _: &str, new: &mut Value, old: &Value) {
        let annotations = at(old, &["metadata"]).get("annotations").cloned();
        object::set_metadata(new, "annotations", annotations);
    }

    /// Treats any change outside metadata as a new generation, because a custom resource need not have a spec.
    fn changes_generation(&self, new: &Value, old: &Value) -> bool {
        let names =
            [new, old].into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys());
        names
            .filter(|name| !HEAD.contains(&name.as_str()))
            .any(|name| new.get(name) != old.get(name))
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let Some(node) = self.schema.structure() else { return };
        if !check_bounds(report, object) {
            return;
        }
        node.validate(report, &Path::Root, object, old);
        if let Some(scale) = &self.scale {
            scale.validate(report, object, false);
        }
    }

    fn validate_subresource(&self, report: &mut Report, part: &str, object: &Value, old: &Value) {
        let Some(node) = self.schema.structure() else { return };
        if !check_bounds(report, object) {
            return;
        }
        if let Some(node) = node.property(part)
            && let Some(value) = object.get(part)
        {
            node.validate(report, &Path::Root.child(part), value, old.get(part));
        }
        if let Some(scale) = &self.scale {
            scale.validate(report, object, true);
        }
    }

    fn columns(&self) -> Vec<Column> {
        self.columns.all()
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        self.columns.cells(object, now)
    }
}
