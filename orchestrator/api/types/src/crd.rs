//! Custom resources: builds an API resource from each version of a CustomResourceDefinition (CRD).
//!
//! Each CRD version becomes its own [`ResourceDefinition`], the same type that describes a built-in kind. The API
//! server decides which CRDs are served, converts between versions and runs CEL rules. CRD objects themselves are
//! validated in `kinds::apiextensions`.

pub(crate) mod columns;
mod json_path;
pub mod naming;
mod rules;
mod scale;

use std::sync::Arc;

use serde_json::Value;

use crate::GroupResource;
use crate::kind::{Kind, Name, domain_name};
use crate::object::{self, at};
use crate::resource::{ResourceDefinition, Scope, Subresource};
use crate::schema::structural::{RULES, walk, walk_mut};
use crate::schema::{self, Schema};
use crate::selector::Field;
use crate::validation::{Path, items, text};

pub use scale::Scale;

/// The CRD-specific settings of one version.
#[derive(Debug, Clone)]
pub struct Version {
    /// Whether the API serves this version.
    pub served: bool,
    /// Whether this is the storage version.
    pub stored: bool,
    /// The store revision of the CRD that this was built from.
    pub revision: u64,
    /// The CRD's UID.
    pub uid: String,
    /// The warning sent to clients, if the version is deprecated.
    pub warning: Option<String>,
    /// `spec.conversion.webhook`, if the conversion strategy is Webhook.
    pub webhook: Option<Value>,
    /// The schema without its descriptions, if it has CEL rules anywhere.
    pub rules: Option<Arc<Value>>,
    /// The scale subresource's paths, if it is enabled.
    pub scale: Option<Scale>,
}

/// One definition for each entry of `spec.versions`, served or not. Schemas are compiled when they are first used.
#[must_use]
pub fn definitions(crd: &Value, revision: u64) -> Vec<ResourceDefinition> {
    let versions = items(&crd["spec"], "versions").iter();
    versions.map(|version| build_definition(crd, version, revision)).collect()
}

/// Silently prunes unknown fields, except in metadata. Used for objects from the store and from conversion webhooks.
pub fn prune(definition: &ResourceDefinition, object: &mut Value) {
    if let Some(node) = definition.versions[0].kind.schema.structure() {
        schema::prune(node, object);
    }
}

/// Returns the field path and source of every CEL rule and message expression in a CRD.
#[must_use]
pub fn expressions(crd: &Value) -> Vec<(String, String)> {
    let mut expressions = Vec::new();
    for (index, version) in items(&crd["spec"], "versions").iter().enumerate() {
        let root = format!("spec.versions[{index}].schema.openAPIV3Schema");
        walk(schema_of(version), &Path::Root.child(&root), &mut |schema, path| {
            for (index, rule) in items(schema, RULES).iter().enumerate() {
                for field in ["rule", "messageExpression"] {
                    let expression = text(rule, field);
                    if !expression.is_empty() {
                        let path = format!("{path}.{RULES}[{index}].{field}");
                        expressions.push((path, expression.to_owned()));
                    }
                }
            }
        });
    }
    expressions
}

/// Returns a sort key that is greater for the version that clients should prefer. In descending order: `v2`, `v1`,
/// `v2beta1`, `v1alpha2`, `v1alpha1`, then all others from `a` to `z`.
#[must_use]
pub fn priority(version: &str) -> impl Ord + '_ {
    let number = |text: &str| text.parse::<u64>().ok();
    let rank = version.strip_prefix('v').and_then(|rest| {
        for (level, word) in ["alpha", "beta"].into_iter().enumerate() {
            if let Some((major, minor)) = rest.split_once(word) {
                return Some((level, number(major)?, number(minor)?));
            }
        }
        Some((2, number(rest)?, 0))
    });
    (rank, std::cmp::Reverse(version))
}

/// The schema in an entry of `spec.versions`.
pub(crate) fn schema_of(version: &Value) -> &Value {
    at(version, &["schema", "openAPIV3Schema"])
}

/// Builds the API resource for one entry of a CRD's `spec.versions`.
fn build_definition(crd: &Value, version: &Value, revision: u64) -> ResourceDefinition {
    let spec = &crd["spec"];
    let names = &crd["spec"]["names"];
    let to_name = |name: &str| Name::Owned(name.to_owned());
    let group = text(spec, "group");
    let name = text(version, "name");
    let kind = text(names, "kind");
    let schema = Schema::custom(domain_name(group, name, kind), schema_of(version));
    let mut kind = Kind::new(to_name(group), to_name(name), to_name(kind), schema.clone());
    if let Some(name) = names["listKind"].as_str() {
        kind = kind.with_list_kind(to_name(name));
    }
    let custom = version_settings(crd, version, revision);
    let status = version["subresources"]["status"].is_object().then(Subresource::status);
    let scale = custom.scale.as_ref().map(|_| Subresource::scale());
    let resource =
        GroupResource { group: to_name(group), resource: to_name(text(names, "plural")) };
    let mut definition = ResourceDefinition {
        scope: if spec["scope"] == "Cluster" { Scope::Cluster } else { Scope::Namespaced },
        subresources: status.into_iter().chain(scale).collect(),
        unconditional_update: false,
        has_generation: true,
        custom: Some(Arc::new(custom)),
        ..ResourceDefinition::from_kind(
            resource,
            kind,
            rules::CustomResourceRules::new(schema, version),
        )
    };
    let read_names =
        |field| items(names, field).iter().filter_map(Value::as_str).map(to_name).collect();
    definition.names.short = read_names("shortNames");
    definition.names.categories = read_names("categories");
    if let Some(singular) = names["singular"].as_str() {
        definition.names.singular = to_name(singular);
    }
    definition.selectable(items(version, "selectableFields").iter().map(selectable_field).collect())
}

fn version_settings(crd: &Value, version: &Value, revision: u64) -> Version {
    let conversion = &crd["spec"]["conversion"];
    Version {
        served: version["served"] == true,
        stored: version["storage"] == true,
        revision,
        uid: object::uid(crd).to_owned(),
        warning: (version["deprecated"] == true)
            .then(|| deprecation_warning(&crd["spec"], version)),
        webhook: (conversion["strategy"] == "Webhook").then(|| conversion["webhook"].clone()),
        rules: extract_rules_schema(schema_of(version)).map(Arc::new),
        scale: Scale::from_version(version),
    }
}

/// Returns the CRD's deprecation warning, or a default that recommends the highest-priority version if that ranks above
/// this one.
fn deprecation_warning(spec: &Value, version: &Value) -> String {
    if let Some(warning) = version["deprecationWarning"].as_str() {
        return warning.to_owned();
    }
    let group = text(spec, "group");
    let kind = text(&spec["names"], "kind");
    let name = text(version, "name");
    let versions = items(spec, "versions").iter();
    let versions =
        versions.filter(|candidate| candidate["served"] == true && candidate["deprecated"] != true);
    let best = versions.map(|candidate| text(candidate, "name")).max_by_key(|name| priority(name));
    let better = best.filter(|best| priority(best) > priority(name));
    let advice = better.map(|better| format!("; use {group}/{better} {kind}")).unwrap_or_default();
    format!("{group}/{name} {kind} is deprecated{advice}")
}

/// Returns the schema without its documentation keywords, or `None` if it has no CEL rules.
fn extract_rules_schema(schema: &Value) -> Option<Value> {
    let mut has_rules = false;
    walk(schema, &Path::Root, &mut |schema, _| has_rules |= !items(schema, RULES).is_empty());
    let mut schema = has_rules.then(|| schema.clone())?;
    walk_mut(&mut schema, &mut |schema| {
        schema
            .retain(|keyword, _| !["description", "title", "example"].contains(&keyword.as_str()));
    });
    Some(schema)
}

fn selectable_field(field: &Value) -> Field {
    let name = text(field, "jsonPath").trim_start_matches('.').to_owned();
    Field::read_by(name, |object, name| {
        match name.split('.').fold(object, |parent, name| &parent[name]) {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        }
    })
}

#[cfg(test)]
pub(crate) mod tests;
