//! From the OpenAPI schema of a custom kind to a field tree.
//!
//! Such a schema is structural: everything stands in its place, and says its type. What it does not name is dropped from
//! objects, unless it asks to keep it.

use std::collections::BTreeMap;

use serde_json::Value;

use super::owners::{self, Owners};
use super::tree::{Field, Shape, Tree, Type, Wire};
use crate::kind::Name;

const METADATA: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// The tree, and the shape of whole objects in it.
pub(super) fn compile(definition: &str, schema: &Value) -> (Tree, Shape) {
    let mut types = Types::default();
    let metadata = types.borrow(Tree::built_in().root(METADATA));
    let mut fields = types.fields(definition, schema);
    fields.retain(|field| !["apiVersion", "kind", "metadata"].contains(&&*field.name));
    fields.push(field("apiVersion", Shape::String));
    fields.push(field("kind", Shape::String));
    fields.push(field("metadata", metadata));
    let root = types.add(definition.to_owned(), fields);
    (Tree::new(types.all), root)
}

fn field(name: &str, shape: Shape) -> Field {
    let name = Name::Owned(name.to_owned());
    Field { name, shape, merge: None, owners: Owners::Usual, wire: Wire::default() }
}

#[derive(Default)]
struct Types {
    all: Vec<Type>,
    /// Types of the built-in tree, by their places there.
    borrowed: BTreeMap<usize, usize>,
}

impl Types {
    fn add(&mut self, definition: String, fields: Vec<Field>) -> Shape {
        self.all.push(Type::new(definition.into(), fields));
        Shape::Object(self.all.len() - 1)
    }

    /// The same shape with the types that it refers to in this tree.
    fn borrow(&mut self, shape: &Shape) -> Shape {
        match shape {
            Shape::List(items) => Shape::List(Box::new(self.borrow(items))),
            Shape::Map(values) => Shape::Map(Box::new(self.borrow(values))),
            Shape::Object(index) => {
                if let Some(known) = self.borrowed.get(index) {
                    return Shape::Object(*known);
                }
                let ty = Tree::built_in().ty(*index);
                // Its place is taken first: a type may refer to itself.
                self.all.push(Type::new(ty.definition.clone(), Vec::new()));
                let place = self.all.len() - 1;
                self.borrowed.insert(*index, place);
                let fields = ty.fields().iter();
                let fields = fields.map(|it| Field { shape: self.borrow(&it.shape), ..it.clone() });
                let fields = fields.collect();
                self.all[place] = Type::new(ty.definition.clone(), fields);
                self.all[place].whole = ty.whole;
                Shape::Object(place)
            }
            plain => plain.clone(),
        }
    }

    fn fields(&mut self, owner: &str, schema: &Value) -> Vec<Field> {
        let properties = schema["properties"].as_object().into_iter().flatten();
        let field = |(name, schema): (&String, &Value)| Field {
            owners: owners::of_custom(schema),
            ..field(name, self.shape(&format!("{owner}.{name}"), schema))
        };
        properties.map(field).collect()
    }

    fn shape(&mut self, path: &str, schema: &Value) -> Shape {
        let flag = |name: &str| schema[name].as_bool() == Some(true);
        if flag("x-kubernetes-int-or-string") {
            return Shape::IntOrString;
        }
        if flag("x-kubernetes-preserve-unknown-fields") {
            return Shape::Any;
        }
        match (schema["type"].as_str(), schema["format"].as_str()) {
            (Some("string"), _) => Shape::String,
            (Some("boolean"), _) => Shape::Bool,
            (Some("integer"), Some("int32")) => Shape::Int32,
            (Some("integer"), _) => Shape::Int64,
            (Some("number"), _) => Shape::Double,
            (Some("array"), _) => Shape::List(Box::new(self.shape(path, &schema["items"]))),
            (Some("object"), _) if schema["additionalProperties"].is_object() => {
                Shape::Map(Box::new(self.shape(path, &schema["additionalProperties"])))
            }
            (Some("object"), _) => {
                let fields = self.fields(path, schema);
                self.add(path.to_owned(), fields)
            }
            _ => Shape::Any,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kind::Kind;
    use crate::schema::{FieldValidation, Schema, check};

    #[test]
    fn objects_of_a_custom_kind_keep_what_its_schema_names() {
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
        let error = check(&kind, wrong, FieldValidation::Warn).expect_err("a text is no size");
        assert!(error.to_string().contains("spec.size"), "{error}");
    }
}
