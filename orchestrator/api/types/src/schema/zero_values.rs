//! Semantic equality of objects, ignoring Go zero values.
//!
//! A typed Go client that reads an object and writes it back omits zero values and adds empty structs. Change detection therefore compares
//! objects with both removed.

use serde_json::Value;

use super::Schema;
use super::protobuf::is_zero;
use super::tree::{Field, FieldType, Tree};

/// Removes empty lists and maps, and zero values that mean unset. Custom resources are returned unchanged, because all their fields are
/// significant.
#[must_use]
pub fn without_zeros(schema: &Schema, object: &Value) -> Value {
    if schema.is_custom() {
        return object.clone();
    }
    strip(schema.tree(), schema.root(), object)
}

fn strip(tree: &Tree, shape: &FieldType, value: &Value) -> Value {
    match (shape, value) {
        (FieldType::Object(index) | FieldType::Either(index, _), Value::Object(object)) => {
            let ty = tree.ty(*index);
            let fields = object.iter().filter_map(|(name, value)| {
                let Some(field) = ty.field(name) else {
                    return Some((name.clone(), value.clone()));
                };
                let value = strip(tree, &field.shape, value);
                (!is_unset(field, &value)).then(|| (name.clone(), value))
            });
            Value::Object(fields.collect())
        }
        (FieldType::List(shape), Value::Array(items)) => {
            items.iter().map(|item| strip(tree, shape, item)).collect()
        }
        _ => value.clone(),
    }
}

fn is_unset(field: &Field, value: &Value) -> bool {
    match (&field.shape, value) {
        (FieldType::List(_), Value::Array(items)) => items.is_empty(),
        (FieldType::Map(_), Value::Object(items)) => items.is_empty(),
        (FieldType::Object(_), Value::Object(fields)) => {
            field.wire.zero_is_none && fields.is_empty()
        }
        (FieldType::Quantity, quantity) => field.wire.zero_is_none && quantity == "0",
        (_, value) => field.wire.zero_is_none && is_zero(value),
    }
}
