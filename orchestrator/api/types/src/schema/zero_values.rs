//! Go zero values: their removal from written objects (`omitempty`), and semantic equality that ignores them.
//!
//! A typed Go client that reads an object and writes it back omits zero values and adds empty structs. Change detection
//! therefore compares objects with both removed.

use serde_json::Value;

use super::Schema;
use super::protobuf::is_zero;
use super::tree::{Field, FieldType, Tree};

/// Removes empty lists and maps, and zero values that mean unset. Custom resources are returned unchanged, because all
/// their fields are significant.
#[must_use]
pub fn without_zeros(schema: &Schema, object: &Value) -> Value {
    if schema.is_custom() {
        return object.clone();
    }
    strip(schema.tree(), schema.root(), object)
}

/// Removes the null fields and the zero values that Kubernetes drops when it decodes and encodes a built-in object.
///
/// Zero values that `stored` contains remain, because removing one would change a template hash or an immutable field.
/// `stored` is null for a new object.
pub fn omit_empty(schema: &Schema, object: &mut Value, stored: &Value) {
    if !schema.is_custom() {
        omit(schema.tree(), schema.root(), object, stored);
    }
}

/// Applies [`omit_empty`] to a value of type `shape`. `stored` is the value at the same place in the stored object.
fn omit(tree: &Tree, shape: &FieldType, value: &mut Value, stored: &Value) {
    match (shape, value) {
        (FieldType::Object(index) | FieldType::Either(index, _), Value::Object(object)) => {
            let ty = tree.ty(*index);
            object.retain(|name, value| {
                let Some(field) = ty.field(name) else { return true };
                omit(tree, &field.shape, value, &stored[name]);
                let is_added = stored.as_object().is_some_and(|stored| !stored.contains_key(name));
                let is_added_zero =
                    is_added && (is_empty_struct(field, value) || is_served_zero(field, value));
                !(value.is_null() || is_omitted(field, value) || is_added_zero)
            });
            // Put back the stored zero values that the client has dropped.
            for (name, value) in stored.as_object().into_iter().flatten() {
                let Some(field) = ty.field(name) else { continue };
                let is_served_as_null = field.is_always_serialized_list() && is_unset(field, value);
                if is_omitted(field, value) || is_empty_struct(field, value) || is_served_as_null {
                    object.entry(name).or_insert_with(|| value.clone());
                }
            }
        }
        (FieldType::List(shape), Value::Array(items)) => {
            for (index, item) in items.iter_mut().enumerate() {
                let stored =
                    stored.get(index).filter(|stored| stored.get("name") == item.get("name"));
                omit(tree, shape, item, stored.unwrap_or(&Value::Null));
            }
        }
        (FieldType::Map(shape), Value::Object(entries)) => {
            for (key, value) in entries {
                omit(tree, shape, value, &stored[key]);
            }
        }
        _ => {}
    }
}

fn is_empty_struct(field: &Field, value: &Value) -> bool {
    field.is_plain_struct() && value.as_object().is_some_and(serde_json::Map::is_empty)
}

/// Whether responses show this value for the absent field, so that sending it back changes nothing.
fn is_served_zero(field: &Field, value: &Value) -> bool {
    field.is_always_serialized()
        && serde_json::from_str::<Value>(field.zero_json()).is_ok_and(|zero| zero == *value)
}

fn is_omitted(field: &Field, value: &Value) -> bool {
    field.wire.omit_empty
        && match field.shape {
            // These are structs in Go, on which `omitempty` has no effect.
            FieldType::Object(_)
            | FieldType::Quantity
            | FieldType::IntOrString
            | FieldType::Any => false,
            FieldType::Bytes => value == "",
            _ => is_unset(field, value),
        }
}

/// Returns a copy of a value of type `shape` without its unset fields. Unknown fields are kept.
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn written(mut pod: Value, stored: &Value) -> Value {
        omit_empty(&Schema::built_in("io.k8s.api.core.v1.PodSpec".to_owned()), &mut pod, stored);
        pod
    }

    fn verbose() -> Value {
        json!({
            "hostNetwork": false, "nodeSelector": {}, "securityContext": {"sysctls": [], "runAsUser": 0},
            "containers": [{"name": "", "resources": {"limits": {}}, "env": [{"name": "A", "value": ""}]}],
        })
    }

    #[test]
    fn new_object_keeps_zero_values_only_in_pointer_and_required_fields() {
        let expected = json!({
            "securityContext": {"runAsUser": 0},
            "containers": [{"name": "", "resources": {}, "env": [{"name": "A"}]}],
        });
        assert_eq!(written(verbose(), &Value::Null), expected);
    }

    #[test]
    fn update_that_differs_only_in_zero_values_keeps_the_stored_template() {
        let forms = [verbose(), written(verbose(), &Value::Null)];
        for stored in &forms {
            for sent in &forms {
                assert_eq!(written(sent.clone(), stored), *stored);
            }
        }
        assert_eq!(written(json!({"hostNetwork": true}), &verbose())["hostNetwork"], true);
    }
}
