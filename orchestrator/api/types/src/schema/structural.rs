//! Compiled structural schemas of custom resources, without descriptions (KEP-2335).
//!
//! An object is pruned during decoding, then defaulted, then validated. CRD validation checks that a schema is
//! structural. This module accepts any schema and ignores invalid keywords.

mod check;
mod constraints;
mod defaults;
mod formats;
mod pattern;

use serde_json::{Map, Value};

use super::decoded_size;
use crate::validation::{Path, entries};
use constraints::Constraint;

pub(crate) use check::check_bounds;
pub(crate) use constraints::TYPES;
pub(crate) use formats::is_known_format;
pub(crate) use pattern::Patterns;

pub(crate) const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
pub(crate) const EMBEDDED: &str = "x-kubernetes-embedded-resource";
pub(crate) const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
pub(crate) const LIST_TYPE: &str = "x-kubernetes-list-type";
pub(crate) const LIST_KEYS: &str = "x-kubernetes-list-map-keys";
pub(crate) const MAP_TYPE: &str = "x-kubernetes-map-type";
pub(crate) const RULES: &str = "x-kubernetes-validations";
/// The fields that every API object has, regardless of its schema.
pub(crate) const HEAD: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Maximum estimated size of an object after defaulting: the sum of a request body's limits for maps and lists and for
/// strings.
const WEIGHT_MAX_BYTES: usize = decoded_size::BYTES_MAX + (4 << 20);

/// The schema of one value.
#[derive(Debug, Default)]
pub(crate) struct Node {
    ty: Option<&'static str>,
    constraints: Box<[Constraint]>,
    pub(super) nullable: bool,
    /// Whether unknown fields are preserved.
    pub(super) preserves: bool,
    /// Whether the value is an API object with the fields in [`HEAD`].
    pub(super) is_resource: bool,
    /// Whether any descendant has a default.
    has_defaults: bool,
    pub(super) default: Option<Box<Value>>,
    /// The declared properties and their schemas, sorted by name.
    properties: Box<[(Box<str>, Node)]>,
    /// Indexes of the properties that have a default.
    defaulted: Box<[usize]>,
    /// The schema in `additionalProperties`.
    pub(super) additional: Option<Box<Node>>,
    pub(super) items: Option<Box<Node>>,
}

impl Node {
    /// Compiles the schema of a root object.
    pub(crate) fn root(schema: &Value) -> Self {
        Self { is_resource: true, ..Self::compile(schema, &mut Patterns::default()) }
    }

    /// Compiles the schema of any value.
    pub(crate) fn compile(schema: &Value, patterns: &mut Patterns) -> Self {
        let properties = schema["properties"].as_object().into_iter().flatten();
        let mut properties: Box<[(Box<str>, Self)]> = properties
            .map(|(name, schema)| (name.as_str().into(), Self::compile(schema, patterns)))
            .collect();
        properties.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let additional = match &schema["additionalProperties"] {
            Value::Null => None,
            Value::Bool(_) => Some(Box::new(Self { nullable: true, ..Self::default() })),
            schema => Some(Box::new(Self::compile(schema, patterns))),
        };
        let items = schema.get("items").map(|schema| Box::new(Self::compile(schema, patterns)));
        let children = properties.iter().map(|(_, node)| node);
        let mut children = children.chain(additional.as_deref()).chain(items.as_deref());
        let has_defaults = children.any(|node| node.has_defaults || node.default.is_some());
        Self {
            ty: constraints::type_of(schema),
            constraints: constraints::compile(schema, patterns),
            nullable: schema["nullable"] == true,
            preserves: schema[PRESERVE] == true,
            is_resource: schema[EMBEDDED] == true,
            has_defaults,
            default: schema
                .get("default")
                .filter(|default| !default.is_null())
                .map(plain)
                .map(Box::new),
            defaulted: (0..properties.len())
                .filter(|index| properties[*index].1.default.is_some())
                .collect(),
            properties,
            additional,
            items,
        }
    }

    /// The schema of a declared property.
    pub(crate) fn property(&self, name: &str) -> Option<&Self> {
        let index =
            self.properties.binary_search_by(|(property, _)| (**property).cmp(name)).ok()?;
        Some(&self.properties[index].1)
    }

    /// The schema of a declared property, or else of additionalProperties.
    pub(super) fn field(&self, name: &str) -> Option<&Self> {
        self.property(name).or(self.additional.as_deref())
    }
}

/// Converts a float to JSON as Go does: an integral value has no fraction.
pub(super) fn number(number: f64) -> Value {
    let is_whole = number.fract() == 0.0 && number.abs() < i64::MAX as f64;
    if is_whole { (number as i64).into() } else { number.into() }
}

/// Normalizes all integral floats in a value to integers, so that equivalent values compare equal.
pub(super) fn settle_numbers(value: &mut Value) {
    match value {
        Value::Number(float) if float.is_f64() => *value = number(float.as_f64().unwrap_or(0.0)),
        Value::Array(items) => items.iter_mut().for_each(settle_numbers),
        Value::Object(map) => map.values_mut().for_each(settle_numbers),
        _ => {}
    }
}

/// Returns a copy with normalized numbers.
pub(crate) fn plain(value: &Value) -> Value {
    let mut value = value.clone();
    settle_numbers(&mut value);
    value
}

/// Visits a schema and the schemas of all nested values, each with its path.
pub(crate) fn walk(schema: &Value, path: &Path<'_>, visit: &mut dyn FnMut(&Value, &Path<'_>)) {
    visit(schema, path);
    let properties = path.child("properties");
    for (name, schema) in entries(schema, "properties") {
        walk(schema, &properties.key(name), visit);
    }
    for keyword in ["items", "additionalProperties"] {
        if schema[keyword].is_object() {
            walk(&schema[keyword], &path.child(keyword), visit);
        }
    }
}

/// Visits a schema and the schemas of all nested values mutably, in pre-order.
pub(crate) fn walk_mut(schema: &mut Value, change: &mut dyn FnMut(&mut Map<String, Value>)) {
    let Value::Object(schema) = schema else { return };
    change(schema);
    for (keyword, child) in schema {
        match (keyword.as_str(), child) {
            ("properties", Value::Object(properties)) => {
                properties.values_mut().for_each(|schema| walk_mut(schema, change));
            }
            ("items" | "additionalProperties", schema) => walk_mut(schema, change),
            _ => {}
        }
    }
}
