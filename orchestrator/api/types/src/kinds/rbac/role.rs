//! Role (RBAC): permissions within one namespace, granted through bindings.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::rule;
use crate::GroupResource;
use crate::names;
use crate::object::str_at;
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{Column, NAME, name};
use crate::validation::Report;

/// The API resource `roles.rbac.authorization.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("rbac.authorization.k8s.io", "roles");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::new(RESOURCE, "Role", Role)
}

struct Role;

impl Rules for Role {
    fn name_errors(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        rule::validate(report, object, true);
    }

    fn columns(&self) -> Vec<Column> {
        columns()
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        cells(object)
    }
}

pub(super) fn columns() -> Vec<Column> {
    vec![NAME, Column::new("date", "Created At", "Creation time.")]
}

pub(super) fn cells(object: &Value) -> Vec<Value> {
    let created = str_at(object, &["metadata", "creationTimestamp"]).unwrap_or_default();
    vec![name(object), json!(created)]
}
