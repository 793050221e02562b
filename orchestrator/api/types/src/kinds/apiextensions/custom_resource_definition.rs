//! CustomResourceDefinition (CRD): a user-defined API kind. [`crate::crd`] builds the served resources from it.
//!
//! `status.storedVersions` lists every version in which objects were ever stored. Versions are added automatically, and
//! removed by a client that has migrated all objects.

mod extensions;
mod schema;
mod validation;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::object::{child_mut, ensure_map, list_at};
use crate::resource::{Deletion, ResourceDefinition, Rules, Scope, Subresource};
use crate::table::{self, Column, NAME};
use crate::validation::{Path, Report, text};
use crate::{GroupResource, defaults};

/// The API resource `customresourcedefinitions.apiextensions.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("apiextensions.k8s.io", "customresourcedefinitions");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let mut definition = ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        deletion: Deletion::Definition,
        unconditional_update: false,
        has_generation: true,
        ..ResourceDefinition::new(RESOURCE, "CustomResourceDefinition", CustomResourceDefinition)
    };
    definition.names.categories = vec!["api-extensions".into()];
    definition.short(&["crd", "crds"])
}

struct CustomResourceDefinition;

impl Rules for CustomResourceDefinition {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        if spec.get("preserveUnknownFields").is_some_and(|value| *value == false) {
            spec.remove("preserveUnknownFields");
        }
        let names = child_mut(spec, "names");
        let kind = names.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
        if !kind.is_empty() {
            defaults::text(names, "singular", &kind.to_lowercase());
            defaults::text(names, "listKind", &format!("{kind}List"));
        }
        for version in defaults::list_items_mut(spec, "versions") {
            defaults::set_default(version, "served", false);
            defaults::set_default(version, "storage", false);
        }
        defaults::set_default(spec, "conversion", json!({"strategy": "None"}));
        if let Some(Value::Object(service)) =
            object.pointer_mut("/spec/conversion/webhook/clientConfig/service")
        {
            defaults::set_default(service, "port", 443);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        let status = json!({"acceptedNames": {"kind": "", "plural": ""}});
        ensure_map(object).insert("status".to_owned(), status);
        record_stored_version(object);
    }

    fn prepare_update(&self, new: &mut Value, _: &Value) {
        record_stored_version(new);
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        validation::validate(report, object, old);
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let status = Path::Root.child("status");
        validation::validate_kind_names(
            report,
            &status.child("acceptedNames"),
            &object["status"]["acceptedNames"],
        );
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, Column::new("date", "Created At", "Creation time of the CRD.")]
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        let created = table::text(object, &["metadata", "creationTimestamp"], table::UNKNOWN);
        vec![table::name(object), created]
    }
}

fn record_stored_version(object: &mut Value) {
    let mut versions = list_at(object, &["spec", "versions"]).iter();
    let Some(version) = versions.find(|version| version["storage"] == true) else { return };
    let name = Value::from(text(version, "name"));
    let mut stored = list_at(object, &["status", "storedVersions"]).to_vec();
    if !stored.contains(&name) {
        stored.push(name);
        child_mut(ensure_map(object), "status").insert("storedVersions".to_owned(), stored.into());
    }
}

#[cfg(test)]
mod tests;
