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

/// Returns the field tree and the shape of the root object.
pub(super) fn compile(definition: &str, schema: &Value) -> (Tree, FieldType) {
    let mut types = Types::default();
    let root = types.object(definition, schema, true);
    (Tree::new(types.all), root)
}

fn field(name: &str, shape: FieldType) -> Field {
    let name = Name::Owned(name.to_owned());
    Field { name, shape, merge: None, owners: Owners::Usual, wire: ProtobufField::default() }
}

#[derive(Default)]
struct Types {
    all: Vec<Type>,
    /// Types copied from the built-in tree, keyed by their index there.
    borrowed: BTreeMap<usize, usize>,
}

impl Types {
    /// Copies a built-in shape and the types that it references into this tree.
    fn borrow(&mut self, shape: &FieldType) -> FieldType {
        match shape {
            FieldType::List(items) => FieldType::List(Box::new(self.borrow(items))),
            FieldType::Map(values) => FieldType::Map(Box::new(self.borrow(values))),
            FieldType::Object(index) => {
                if let Some(known) = self.borrowed.get(index) {
                    return FieldType::Object(*known);
                }
                let ty = Tree::built_in().ty(*index);
                // Reserve the index first, because a type may refer to itself.
                self.all.push(Type::new(ty.definition.clone(), Vec::new()));
                let place = self.all.len() - 1;
                self.borrowed.insert(*index, place);
                let fields = ty.fields().iter();
                let fields = fields.map(|it| Field { shape: self.borrow(&it.shape), ..it.clone() });
                let fields = fields.collect();
                self.all[place] = Type::new(ty.definition.clone(), fields);
                self.all[place].atomic = ty.atomic;
                FieldType::Object(place)
            }
            plain => plain.clone(),
        }
    }

    fn field(&mut self, name: &str, schema: &Value) -> Field {
        Field { owners: ownership::of_custom(schema), ..field(name, self.shape(schema)) }
    }

    /// `is_resource` is whether the object has apiVersion, kind and metadata.
    fn object(&mut self, definition: &str, schema: &Value, is_resource: bool) -> FieldType {
        let properties = schema["properties"].as_object().into_iter().flatten();
        let own = properties.filter(|(name, _)| !is_resource || !HEAD.contains(&name.as_str()));
        let mut fields: Vec<_> = own.map(|(name, schema)| self.field(name, schema)).collect();
        if is_resource {
            let metadata = self.borrow(Tree::built_in().root(METADATA));
            let shapes = [FieldType::String, FieldType::String, metadata];
            fields.extend(HEAD.iter().zip(shapes).map(|(name, shape)| field(name, shape)));
        }
        let mut ty = Type::new(definition.to_owned().into(), fields);
        ty.atomic = schema[MAP_TYPE] == "atomic";
        let others = &schema["additionalProperties"];
        if others.is_object() || *others == true || schema[PRESERVE] == true {
            ty.additional = Some(Box::new(self.field("", others)));
        }
        self.all.push(ty);
        FieldType::Object(self.all.len() - 1)
    }

    fn shape(&mut self, schema: &Value) -> FieldType {
        let is_resource = schema[EMBEDDED] == true;
        let is_set = |word: &&str| !schema[*word].is_null();
        let is_free = schema[PRESERVE] == true
            && !is_resource
            && !["properties", "additionalProperties", MAP_TYPE].iter().any(is_set);
        match schema["type"].as_str() {
            _ if schema[INT_OR_STRING] == true => FieldType::IntOrString,
            Some("string") => FieldType::String,
            Some("boolean") => FieldType::Bool,
            Some("integer") => FieldType::Int64,
            Some("number") => FieldType::Double,
            Some("array") => FieldType::List(Box::new(self.shape(&schema["items"]))),
            Some("object") if !is_free => self.object("", schema, is_resource),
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
