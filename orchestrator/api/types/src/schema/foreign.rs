//! Fields that a later version of Podium has stored and this one does not know.
//!
//! While a cluster goes from one version to the next, and when it goes back, objects are written by servers of both. Clients of the older
//! one send back what it has read, without what it did not know; that must not take it away.

use serde_json::Value;

use super::tree::{Shape, Tree};
use super::{Schema, Source};

/// Puts back into an object what the stored one has and its kind does not know. What is in the items of lists is lost with them: nobody
/// can say which item of the new list an old one has become. Custom kinds know all that they have.
pub fn keep_foreign(schema: &Schema, object: &mut Value, stored: &Value) {
    if let Source::BuiltIn(_) = schema.0 {
        keep(schema.tree(), schema.root(), object, stored);
    }
}

fn keep(tree: &Tree, shape: &Shape, object: &mut Value, stored: &Value) {
    let (Value::Object(object), Value::Object(stored)) = (object, stored) else { return };
    match shape {
        Shape::Object(index) => {
            let ty = tree.ty(*index);
            for (name, value) in stored {
                match (ty.field(name), object.get_mut(name)) {
                    (Some(field), Some(object)) => keep(tree, &field.shape, object, value),
                    (Some(_), None) | (None, Some(_)) => {}
                    (None, None) => drop(object.insert(name.clone(), value.clone())),
                }
            }
        }
        Shape::Map(values) => {
            for (key, value) in stored {
                if let Some(object) = object.get_mut(key) {
                    keep(tree, values, object, value);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::keep_foreign;
    use crate::resource::of;

    #[test]
    fn what_a_later_version_has_stored_outlives_a_write() {
        let stored = json!({
            "metadata": {"name": "n1", "labels": {"a": "b"}, "later": 1},
            "spec": {"identityKey": "AA==", "os": {"version": "0.2.0", "later": {"x": [1]}}, "later": true},
            "status": {"phases": [{"name": "disk", "later": 1}]},
        });
        let mut object = json!({
            "metadata": {"name": "n1"},
            "spec": {"os": {"version": "0.3.0"}},
            "status": {"phases": [{"name": "disk"}]},
        });
        keep_foreign(&of("Machine").kind.schema, &mut object, &stored);
        let expected = json!({
            "metadata": {"name": "n1", "later": 1},
            "spec": {"os": {"version": "0.3.0", "later": {"x": [1]}}, "later": true},
            "status": {"phases": [{"name": "disk"}]},
        });
        assert_eq!(object, expected, "what is known and not sent is gone");
    }
}
