//! Compiles a CRD's OpenAPI schema into a field tree, the in-memory schema form that built-in kinds also use.
//!
//! The tree determines field ownership for server-side apply. Value constraints are in [`super::structural`].

use std::collections::BTreeMap;

use serde_json::Value;

use super::ownership::{self, Owners};
use super::structural::{EMBEDDED, HEAD, INT_OR_STRING, MAP_TYPE, PRESERVE};
use super::tree::{Field, FieldType, ProtobufField, Tree, Type};
use crate::kind::Name;

pub(super) const METADATA: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// Compiles a custom resource's schema. Returns the tree of its types and the type of the root object.
pub(super) fn compile(definition: &str, schema: &Value) -> (Tree, FieldType) {
    let mut types = Types::default();
    let root = types.compile_object(definition, schema, true);
    (Tree::new(types.compiled), root)
}

fn field(name: &str, shape: FieldType) -> Field {
    let name = Name::Owned(name.to_owned());
    Field { name, shape, merge: None, owners: Owners::Usual, wire: ProtobufField::default() }
}

#[derive(Default)]
struct Types {
    compiled: Vec<Type>,
    /// For each type copied from the built-in tree: its index there, mapped to its index in this tree.
    borrowed: BTreeMap<usize, usize>,
}

impl Types {
    /// Copies a built-in field type, and the types that it references, into this tree.
    fn copy_built_in(&mut self, shape: &FieldType) -> FieldType {
        match shape {
            FieldType::List(items) => FieldType::List(Box::new(self.copy_built_in(items))),
            FieldType::Map(values) => FieldType::Map(Box::new(self.copy_built_in(values))),
            FieldType::Object(index) => {
                if let Some(copied) = self.borrowed.get(index) {
                    return FieldType::Object(*copied);
                }
                let ty = Tree::built_in().ty(*index);
                // Reserve the index first, because a type may refer to itself.
                self.compiled.push(Type::new(ty.definition.clone(), Vec::new()));
                let copy_index = self.compiled.len() - 1;
                self.borrowed.insert(*index, copy_index);
                let fields = ty.fields().iter();
                let fields = fields.map(|field| Field {
                    shape: self.copy_built_in(&field.shape),
                    ..field.clone()
                });
                let fields = fields.collect();
                self.compiled[copy_index] = Type::new(ty.definition.clone(), fields);
                self.compiled[copy_index].atomic = ty.atomic;
                FieldType::Object(copy_index)
            }
            scalar => scalar.clone(),
        }
    }

    fn compile_field(&mut self, name: &str, schema: &Value) -> Field {
        Field { owners: ownership::of_custom(schema), ..field(name, self.compile_type(schema)) }
    }

    /// Compiles an object schema. `is_resource` is whether the object has `apiVersion`, `kind` and `metadata`.
    fn compile_object(&mut self, definition: &str, schema: &Value, is_resource: bool) -> FieldType {
        let properties = schema["properties"].as_object().into_iter().flatten();
        let declared =
            properties.filter(|(name, _)| !is_resource || !HEAD.contains(&name.as_str()));
        let mut fields: Vec<_> =
            declared.map(|(name, schema)| self.compile_field(name, schema)).collect();
        if is_resource {
            let metadata = self.copy_built_in(Tree::built_in().root(METADATA));
            let shapes = [FieldType::String, FieldType::String, metadata];
            fields.extend(HEAD.iter().zip(shapes).map(|(name, shape)| field(name, shape)));
        }
        let mut ty = Type::new(definition.to_owned().into(), fields);
        ty.atomic = schema[MAP_TYPE] == "atomic";
        let additional = &schema["additionalProperties"];
        if additional.is_object() || *additional == true || schema[PRESERVE] == true {
            ty.additional = Some(Box::new(self.compile_field("", additional)));
        }
        self.compiled.push(ty);
        FieldType::Object(self.compiled.len() - 1)
    }

    /// Compiles the schema of any value. An object that only preserves unknown fields is untyped.
    fn compile_type(&mut self, schema: &Value) -> FieldType {
        let is_resource = schema[EMBEDDED] == true;
        let is_set = |keyword: &&str| !schema[*keyword].is_null();
        let is_untyped = schema[PRESERVE] == true
            && !is_resource
            && !["properties", "additionalProperties", MAP_TYPE].iter().any(is_set);
        match schema["type"].as_str() {
            _ if schema[INT_OR_STRING] == true => FieldType::IntOrString,
            Some("string") => FieldType::String,
            Some("boolean") => FieldType::Bool,
            Some("integer") => FieldType::Int64,
            Some("number") => FieldType::Double,
            Some("array") => FieldType::List(Box::new(self.compile_type(&schema["items"]))),
            Some("object") if !is_untyped => self.compile_object("", schema, is_resource),
            _ => FieldType::Any,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kind::Kind;
    use crate::schema::{FieldValidation, Schema, check};

    #[test]
    fn custom_resource_keeps_the_fields_in_its_schema() {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
            "size": {"type": "integer"},
            "labels": {"type": "object", "additionalProperties": {"type": "string"}},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        }}}});
        let schema = Schema::custom("org.example.v1.Widget".to_owned(), schema);
        let kind = Kind::new("example.org", "v1", "Widget", schema);
        let object = json!({
            "apiVersion": "example.org/v1", "kind": "Widget",
            "metadata": {"name": "a", "ownerReferences": [{"name": "b", "foo": 1}]},
            "spec": {"size": 3, "color": "red", "labels": {"a": "b"}, "free": {"x": [1]}},
        });
        let decoded = check(&kind, object, FieldValidation::Warn).expect("it fits");
        assert_eq!(
            decoded.warnings,
            [r#"unknown field "metadata.ownerReferences[0].foo""#, r#"unknown field "spec.color""#]
        );
        assert_eq!(
            decoded.object["spec"],
            json!({"size": 3, "labels": {"a": "b"}, "free": {"x": [1]}})
        );
        let wrong = json!({"spec": {"size": "3"}});
        let kept = check(&kind, wrong.clone(), FieldValidation::Strict).expect("all is known");
        assert_eq!(kept.object, wrong, "a wrong type is for validation to find");
    }
}
