//! Decoding of custom resources, which are parsed as arbitrary JSON and then pruned.
//!
//! Values are kept as sent, and validation reports the invalid ones. Only `metadata` is decoded against a fixed schema,
//! as it is for built-in kinds.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::context::{Context, FieldProblem, Step};
use super::{DecodeError, Decoded, FieldValidation, Seed};
use crate::schema::compile::METADATA;
use crate::schema::structural::{HEAD, Node, settle_numbers};
use crate::schema::tree::Tree;
use crate::validation::Path;

pub(super) fn decode(
    node: &Node,
    bytes: &[u8],
    validation: FieldValidation,
) -> Result<Decoded, DecodeError> {
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let mut context = Context::new(Tree::built_in());
    let object = Any { path: &Path::Root, context: &mut context }
        .deserialize(&mut deserializer)
        .and_then(|object| deserializer.end().map(|()| object))
        .map_err(|error| DecodeError::Syntax(error.to_string()))?;
    finish(node, object, context, validation)
}

pub(super) fn check(
    node: &Node,
    object: Value,
    validation: FieldValidation,
) -> Result<Decoded, DecodeError> {
    finish(node, object, Context::new(Tree::built_in()), validation)
}

/// Silently prunes unknown fields, except in the value's own metadata.
pub(crate) fn prune(node: &Node, value: &mut Value) {
    prune_at(node, value, &Path::Root, false, &mut Context::new(Tree::built_in()));
}

fn finish(
    node: &Node,
    mut object: Value,
    mut context: Context<'_>,
    validation: FieldValidation,
) -> Result<Decoded, DecodeError> {
    let Value::Object(map) = &mut object else {
        return Err(DecodeError::Type("the body is not an object".to_owned()));
    };
    decode_metadata(map, &Path::Root, &mut context);
    prune_at(node, &mut object, &Path::Root, false, &mut context);
    context.finish(Some(object), validation)
}

/// Prunes unknown fields of a value. `keeps_unknown` is true if the value is an item of a list that preserves unknown
/// fields.
fn prune_at(
    node: &Node,
    value: &mut Value,
    path: &Path<'_>,
    keeps_unknown: bool,
    context: &mut Context<'_>,
) {
    let keeps_unknown = keeps_unknown || node.preserves;
    match value {
        Value::Object(map) => {
            if node.is_resource && !matches!(path, Path::Root) {
                decode_metadata(map, path, context);
            }
            map.retain(|name, value| match node.field(name) {
                _ if node.is_resource && HEAD.contains(&name.as_str()) => !value.is_null(),
                Some(node) if value.is_null() => node.nullable || node.default.is_some(),
                Some(node) => {
                    prune_at(node, value, &path.child(name), false, context);
                    true
                }
                None if keeps_unknown => {
                    settle_numbers(value);
                    true
                }
                None => {
                    context.report_path(FieldProblem::Unknown, &path.child(name));
                    false
                }
            });
        }
        Value::Array(items) => {
            let empty_schema = Node::default();
            let node = node.items.as_deref().unwrap_or(&empty_schema);
            for (index, item) in items.iter_mut().enumerate() {
                prune_at(node, item, &path.index(index), keeps_unknown, context);
            }
        }
        _ => settle_numbers(value),
    }
}

fn decode_metadata(object: &mut Map<String, Value>, path: &Path<'_>, context: &mut Context<'_>) {
    let Some((name, submitted)) = object.remove_entry("metadata") else { return };
    context.path.push(Step::Key(path.child("metadata").to_string()));
    let decoded = Seed { shape: Tree::built_in().root(METADATA), context }.deserialize(submitted);
    context.path.pop();
    object.extend(decoded.ok().flatten().map(|metadata| (name, metadata)));
}

/// Deserializes arbitrary JSON and reports duplicate fields.
struct Any<'a, 't> {
    path: &'a Path<'a>,
    context: &'a mut Context<'t>,
}

impl<'de> DeserializeSeed<'de> for Any<'_, '_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Any<'_, '_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        loop {
            let path = self.path.index(list.len());
            match items.next_element_seed(Any { path: &path, context: &mut *self.context })? {
                Some(item) => list.push(item),
                None => return Ok(Value::Array(list)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(name) = map.next_key::<String>()? {
            let path = self.path.child(&name);
            if object.contains_key(&name) {
                self.context.report_path(FieldProblem::Duplicate, &path);
            }
            let value = map.next_value_seed(Any { path: &path, context: &mut *self.context })?;
            object.insert(name, value);
        }
        Ok(Value::Object(object))
    }
}
