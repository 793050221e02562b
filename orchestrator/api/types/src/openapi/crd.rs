//! OpenAPI publishing of CRD schemas: the schema as given, plus apiVersion, kind and metadata.

use serde_json::{Map, Value, json};

use super::{METADATA, REFERENCE};
use crate::object::child_mut;
use crate::schema::structural::{EMBEDDED, INT_OR_STRING, PRESERVE, walk_mut};

/// Builds the OpenAPI v3 schema.
pub(super) fn v3(mut schema: Value) -> Value {
    let metadata = json!({"allOf": [{"$ref": format!("{REFERENCE}{METADATA}")}]});
    walk_mut(&mut schema, &mut |schema| {
        if is_true(schema, INT_OR_STRING) && !schema.contains_key("allOf") {
            schema
                .entry("anyOf")
                .or_insert_with(|| json!([{"type": "integer"}, {"type": "string"}]));
        }
    });
    add_meta_fields(&mut schema, &metadata, |_| true);
    schema
}

/// Builds the OpenAPI v2 schema. Anything that v2 cannot express is left unconstrained, so that client-side validation
/// never rejects an object that the server accepts.
pub(super) fn v2(mut schema: Value) -> Value {
    if !schema.is_object() || schema[PRESERVE] == true {
        return json!({"type": "object"});
    }
    walk_mut(&mut schema, &mut |schema| {
        let is_nullable = |name: &Value| {
            let property = name.as_str().and_then(|name| schema.get("properties")?.get(name));
            let property = property.or(schema.get("additionalProperties"));
            property.is_some_and(|property| property["nullable"] == true)
        };
        let required = schema.get("required").and_then(Value::as_array).into_iter().flatten();
        let required: Vec<Value> = required.filter(|name| !is_nullable(name)).cloned().collect();
        if is_true(schema, "nullable") || is_true(schema, PRESERVE) {
            remove(schema, &["type", "items", "properties"]);
        }
        remove(schema, &["allOf", "anyOf", "oneOf", "not", "nullable", "default", "required"]);
        if !required.is_empty() {
            schema.insert("required".to_owned(), required.into());
        }
    });
    let metadata = json!({"$ref": format!("#/definitions/{METADATA}")});
    add_meta_fields(&mut schema, &metadata, |schema| schema.contains_key("type"));
    schema
}

/// Adds apiVersion, kind and metadata to the root, and to embedded resources for which `has_fields` is true.
fn add_meta_fields(
    schema: &mut Value,
    metadata: &Value,
    has_fields: fn(&Map<String, Value>) -> bool,
) {
    let mut is_root = true;
    walk_mut(schema, &mut |schema| {
        if is_root || is_true(schema, EMBEDDED) && has_fields(schema) {
            let properties = child_mut(schema, "properties");
            let mut metadata = metadata.clone();
            metadata["description"] = "Standard object's metadata.".into();
            properties.insert("metadata".to_owned(), metadata);
            for (name, description) in [
                ("apiVersion", "APIVersion defines the versioned schema of this representation."),
                ("kind", "The kind of this object."),
            ] {
                properties
                    .insert(name.to_owned(), json!({"type": "string", "description": description}));
            }
        }
        if !is_root && is_true(schema, EMBEDDED) && has_fields(schema) {
            let required = schema.entry("required").or_insert_with(|| json!([]));
            for name in ["kind", "apiVersion"].map(Value::from) {
                if let Some(required) =
                    required.as_array_mut().filter(|names| !names.contains(&name))
                {
                    required.push(name);
                }
            }
        }
        is_root = false;
    });
}

fn is_true(schema: &Map<String, Value>, keyword: &str) -> bool {
    schema.get(keyword).is_some_and(|value| *value == true)
}

fn remove(schema: &mut Map<String, Value>, keywords: &[&str]) {
    schema.retain(|keyword, _| !keywords.contains(&keyword.as_str()));
}
