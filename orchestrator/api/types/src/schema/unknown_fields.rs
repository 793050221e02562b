//! Preserves the fields of a stored object that a newer Podium release wrote and that this release does not know.
//!
//! Decoding and typed clients both drop the fields that they do not know. During an upgrade or a rollback, an update
//! must not remove such fields from the stored object.

use serde_json::{Map, Value};

use super::{Cursor, Granularity, Schema};

/// For lists that have no keys in the schema: the item type, and the field that identifies an item.
const ITEM_KEYS: [(&str, &str); 9] = [
    ("BGPSession", "node"),
    ("BootPhase", "name"),
    ("Condition", "type"),
    ("ContainerStatus", "name"),
    ("CopyOrder", "id"),
    ("CopyStatus", "id"),
    ("Extender", "name"),
    ("OsRefusal", "check"),
    ("Room", "disk"),
];

/// The fields of an object that this release's built-in schema does not know. Custom resources have none, because their
/// schema is the same on every server.
#[derive(Debug, Clone, Copy)]
pub struct UnknownFields<'a> {
    schema: &'a Schema,
    additional: &'a [(&'a str, &'a str)],
}

impl<'a> UnknownFields<'a> {
    #[must_use]
    pub fn new(schema: &'a Schema) -> Self {
        Self { schema, additional: &[] }
    }

    /// Also treats these fields (type and name) as unknown, for a client that is older than the server.
    #[must_use]
    pub fn including(self, additional: &'a [(&'a str, &'a str)]) -> Self {
        Self { additional, ..self }
    }

    #[must_use]
    pub fn occur_in(self, object: &Value) -> bool {
        !self.schema.is_custom() && self.occur_at(Cursor::root(self.schema), object)
    }

    /// Copies the unknown fields of `source` into `object`. Skips those whose parent or list item no longer exists in
    /// `object`.
    pub fn preserve(self, object: &mut Value, source: &Value) {
        if self.occur_in(source) {
            self.copy(Cursor::root(self.schema), object, source);
        }
    }

    fn is_unknown(self, parent: Cursor<'_>, name: &str) -> bool {
        let Some(ty) = parent.type_name() else { return false };
        parent.field(name).is_none() || self.additional.contains(&(ty, name))
    }

    fn occur_at(self, cursor: Cursor<'_>, value: &Value) -> bool {
        match value {
            Value::Object(fields) => fields.iter().any(|(name, value)| {
                self.is_unknown(cursor, name)
                    || cursor.field(name).is_some_and(|child| self.occur_at(child, value))
            }),
            Value::Array(items) => cursor
                .item()
                .is_some_and(|item| items.iter().any(|value| self.occur_at(item, value))),
            _ => false,
        }
    }

    fn copy(self, cursor: Cursor<'_>, value: &mut Value, source: &Value) {
        match (value, source) {
            (Value::Object(fields), Value::Object(source)) => {
                self.copy_fields(cursor, fields, source);
            }
            (Value::Array(items), Value::Array(source)) => self.copy_items(cursor, items, source),
            _ => {}
        }
    }

    fn copy_fields(
        self,
        cursor: Cursor<'_>,
        fields: &mut Map<String, Value>,
        source: &Map<String, Value>,
    ) {
        for (name, source) in source {
            let child = cursor.field(name);
            if let (Some(child), Some(value)) = (child, fields.get_mut(name)) {
                self.copy(child, value, source);
            } else if self.is_unknown(cursor, name)
                || child.is_some_and(|child| self.looks_empty(child, source))
            {
                fields.entry(name).or_insert_with(|| source.clone());
            }
        }
    }

    /// Whether a struct has only unknown fields. Podium's typed clients may omit it without meaning to remove it.
    fn looks_empty(self, cursor: Cursor<'_>, value: &Value) -> bool {
        let fields =
            value.as_object().filter(|fields| cursor.is_podium_type() && !fields.is_empty());
        fields.is_some_and(|fields| fields.keys().all(|name| self.is_unknown(cursor, name)))
    }

    /// Copies unknown fields between list items, which are paired by their keys, in order. In a list without keys, only
    /// unchanged items are paired.
    fn copy_items(self, list: Cursor<'_>, items: &mut [Value], source: &[Value]) {
        let Some(cursor) = list.item() else { return };
        if !source.iter().any(|item| self.occur_at(cursor, item)) {
            return;
        }
        let keys: Vec<&str> = match list.parts() {
            Granularity::Items(keys) => keys.iter().map(|key| &*key.name).collect(),
            _ => ITEM_KEYS
                .iter()
                .filter(|(item_type, _)| Some(*item_type) == cursor.type_name())
                .map(|(_, key)| *key)
                .collect(),
        };
        let is_pair = |item: &Value, source: &Value| {
            if !keys.is_empty() {
                return keys.iter().all(|key| item[key] == source[key]);
            }
            let mut restored = item.clone();
            self.copy(cursor, &mut restored, source);
            restored == *source
        };
        let mut unpaired: Vec<&Value> = source.iter().collect();
        for item in items {
            if let Some(index) = unpaired.iter().position(|source| is_pair(item, source)) {
                self.copy(cursor, item, unpaired.remove(index));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resource::of;

    fn preserved(mut object: Value, stored: &Value) -> Value {
        UnknownFields::new(&of("Machine").kind.schema).preserve(&mut object, stored);
        object
    }

    #[test]
    fn unknown_fields_stay_and_known_fields_can_be_removed() {
        let stored = json!({
            "metadata": {"name": "n1", "labels": {"a": "b"}, "later": 1},
            "spec": {"identityKey": "AA==", "os": {"version": "0.2.0", "later": {"x": [1]}}, "later": true},
            "status": {"os": {"later": 1}, "storeKey": {"number": 1, "later": 1}},
        });
        let object =
            json!({"metadata": {"name": "n1"}, "spec": {"os": {"version": "0.3.0"}}, "status": {}});
        let expected = json!({
            "metadata": {"name": "n1", "later": 1},
            "spec": {"os": {"version": "0.3.0", "later": {"x": [1]}}, "later": true},
            "status": {"os": {"later": 1}},
        });
        assert_eq!(preserved(object, &stored), expected);
    }

    #[test]
    fn list_items_are_paired_by_key_or_by_content() {
        let stored = json!({"status": {
            "conditions": [{"type": "A", "later": 1}, {"type": "B", "later": 2}],
            "room": [{"disk": "a", "later": 3}, {"disk": "b", "later": 4}],
            "addresses": [{"address": "a", "later": 5}, {"address": "b", "later": 6}],
        }});
        let object = json!({"status": {
            "conditions": [{"type": "B", "status": "True"}],
            "room": [{"disk": "b", "bytes": 1}, {"disk": "c"}],
            "addresses": [{"address": "b"}, {"address": "c"}],
        }});
        let mut expected = object.clone();
        for (list, later) in [("conditions", 2), ("room", 4), ("addresses", 6)] {
            expected["status"][list][0]["later"] = json!(later);
        }
        assert_eq!(preserved(object, &stored), expected);
    }
}
