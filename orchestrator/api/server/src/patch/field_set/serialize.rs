//! Generates the list of all fields of a JSON object in the FieldsV1 format of `metadata.managedFields`, in a single
//! pass over the serialized or parsed object.
//!
//! It runs on every read of an object whose managed fields are stored in compact form (see `compact_managers`), so it
//! writes text directly instead of building a tree.

use std::borrow::Cow;
use std::fmt;

use podium_types::Kind;
use podium_types::schema::{Cursor, Granularity, ItemKey};
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::Value;

use super::path_element;

/// Metadata fields that cannot be owned, because they identify the object or are set by the server.
pub(in crate::patch) const UNOWNED_METADATA: [&str; 11] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "clusterName",
    "generation",
    "managedFields",
    "name",
    "namespace",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// The operation that determines ownership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::patch) enum ManagerOperation {
    /// Apply: the manager owns the fields that it specifies.
    Applied,
    /// Update: the manager also owns the structs, maps and lists that it adds.
    Written,
}

impl ManagerOperation {
    /// Returns true if the manager owns this field itself, and not only its children.
    fn owns_container(self, field: Cursor<'_>, is_parent_new: bool) -> bool {
        self == Self::Written && (is_parent_new || !field.is_always_serialized())
    }
}

/// The fields of an object, as FieldsV1.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::patch) struct SerializedFields {
    /// All fields except those of the status subresource.
    pub(in crate::patch) main: String,
    /// The fields of the status subresource, if there is one.
    pub(in crate::patch) status: String,
}

/// Generates an object's field sets. `has_status` is true if its kind has a status subresource.
pub(in crate::patch) fn serialize_field_sets<'de, D: Deserializer<'de>>(
    kind: &Kind,
    has_status: bool,
    operation: ManagerOperation,
    object: D,
) -> Result<SerializedFields, D::Error> {
    let mut field_sets =
        SerializedFields { main: String::with_capacity(1024) + "{", status: "{".to_owned() };
    object.deserialize_map(RootVisitor {
        kind,
        has_status,
        operation,
        field_sets: &mut field_sets,
    })?;
    field_sets.main.push('}');
    field_sets.status.push('}');
    Ok(field_sets)
}

/// Generates the field set of a written value. `entry` is true inside a list or map.
pub(super) fn value_field_set(cursor: Cursor<'_>, entry: bool, value: &Value) -> Option<String> {
    let mut out = String::new();
    let operation = ManagerOperation::Written;
    let entry = entry || operation.owns_container(cursor, false);
    let seed = Seed { cursor, entry, keys: None, metadata: false, operation, out: &mut out };
    seed.deserialize(value).is_ok_and(|is_member| is_member).then_some(out)
}

struct RootVisitor<'o, 'a> {
    kind: &'a Kind,
    has_status: bool,
    operation: ManagerOperation,
    field_sets: &'o mut SerializedFields,
}

impl<'de> Visitor<'de> for RootVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    /// Writes the field set of each top-level field, to the status set or the main one. `self.entry` means that the
    /// path of the value itself is in the set.
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let root = Cursor::root(&self.kind.schema);
        while let Some(Key(name)) = map.next_key()? {
            // As in Kubernetes, the immutable spec of a CertificateSigningRequest has no field manager.
            let is_csr_spec = name == "spec"
                && self.kind.name == "CertificateSigningRequest"
                && !root.is_custom();
            let is_unowned = is_csr_spec || matches!(&*name, "apiVersion" | "kind");
            let cursor = if is_unowned { None } else { root.field(&name) };
            let Some(cursor) = cursor else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let is_status = self.has_status && name == "status";
            let out =
                if is_status { &mut self.field_sets.status } else { &mut self.field_sets.main };
            let metadata = name == "metadata";
            let entry = !metadata && self.operation.owns_container(cursor, false);
            let seed = Seed { cursor, entry, keys: None, metadata, operation: self.operation, out };
            seed.write_field(&name, 0, &mut map)?;
        }
        Ok(())
    }
}

/// The name of a JSON field, borrowed from the input where possible.
struct Key<'de>(Cow<'de, str>);

impl<'de> Deserialize<'de> for Key<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct KeyVisitor;
        impl<'de> Visitor<'de> for KeyVisitor {
            type Value = Key<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a name")
            }

            fn visit_borrowed_str<E>(self, name: &'de str) -> Result<Key<'de>, E> {
                Ok(Key(Cow::Borrowed(name)))
            }

            fn visit_str<E>(self, name: &str) -> Result<Key<'de>, E> {
                Ok(Key(Cow::Owned(name.to_owned())))
            }
        }
        deserializer.deserialize_str(KeyVisitor)
    }
}

/// Writes a value's field set: `{}` or its children. Returns whether it wrote anything.
struct Seed<'o, 'a> {
    cursor: Cursor<'a>,
    /// Whether the value's own path is in the field set. True for a map or list entry, and for a field that an update
    /// adds.
    entry: bool,
    /// The merge keys, if the value is a list item. The item's path element is written before its fields.
    keys: Option<&'a [ItemKey]>,
    metadata: bool,
    operation: ManagerOperation,
    out: &'o mut String,
}

impl<'a> Seed<'_, 'a> {
    /// Writes a field's path element and its children, if any. `start` is the output offset at which the parent begins.
    fn write_field<'de, A: MapAccess<'de>>(
        self,
        name: &str,
        start: usize,
        map: &mut A,
    ) -> Result<(), A::Error> {
        let Seed { cursor, entry, keys, metadata, operation, out } = self;
        let before = out.len();
        push_name(out, start, name);
        let seed = Seed { cursor, entry, keys, metadata, operation, out: &mut *out };
        if !map.next_value_seed(seed)? {
            out.truncate(before);
        }
        Ok(())
    }

    fn child(&mut self, cursor: Cursor<'a>, entry: bool) -> Seed<'_, 'a> {
        let entry = entry || self.operation.owns_container(cursor, self.entry);
        let operation = self.operation;
        let out = &mut *self.out;
        Seed { cursor, entry, keys: None, metadata: false, operation, out }
    }

    /// Starts writing a map or list, and returns its output offset.
    fn open(&mut self) -> usize {
        let start = self.out.len();
        self.out.push_str(if self.entry { r#"{".":{}"# } else { "{" });
        start
    }

    /// Finishes writing the map or list that begins at offset `start`. Returns whether it adds anything to the field
    /// set.
    fn close(self, start: usize) -> bool {
        let is_member = self.entry || self.out.len() > start + 1;
        self.out.push('}');
        is_member
    }

    /// Rewrites the map or list that begins at offset `start` as a value without children.
    fn close_empty(self, start: usize) {
        self.out.truncate(start);
        self.out.push_str("{}");
    }

    /// Finishes writing the list item that begins at offset `start`, and inserts its path element before it.
    fn close_item(self, start: usize, keys: &[ItemKey], key_values: &[(Cow<'_, str>, Value)]) {
        let find_value =
            |name: &str| key_values.iter().find(|(key, _)| key == name).map(|(_, value)| value);
        // A string always has a JSON form.
        let element =
            serde_json::to_string(&path_element::keyed(keys, find_value)).unwrap_or_default();
        let has_no_children = self.out.len() == start + r#"{".":{}"#.len();
        if has_no_children {
            self.out.truncate(start + 1);
        }
        self.out.push('}');
        self.out.insert_str(start, &(element + ":"));
    }

    fn leaf(self) -> bool {
        self.out.push_str("{}");
        self.keys.is_none()
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_, '_> {
    type Value = bool;

    /// Writes an atomic value as a leaf, and visits any other. Returns whether the value is in the field set.
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        if self.keys.is_none() && self.cursor.parts() == Granularity::Atomic {
            if self.operation == ManagerOperation::Written
                && !self.entry
                && self.cursor.is_always_serialized()
            {
                // In Go, this field already existed with its zero value, so an update owns it only if it is not zero.
                let is_zero = is_zero(&Value::deserialize(deserializer)?);
                return Ok(!is_zero && self.leaf());
            }
            IgnoredAny::deserialize(deserializer)?;
            return Ok(self.leaf());
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seed<'_, '_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<bool, E> {
        Ok(self.leaf())
    }

    fn visit_bool<E>(self, _: bool) -> Result<bool, E> {
        Ok(self.leaf())
    }

    fn visit_i64<E>(self, _: i64) -> Result<bool, E> {
        Ok(self.leaf())
    }

    fn visit_u64<E>(self, _: u64) -> Result<bool, E> {
        Ok(self.leaf())
    }

    fn visit_f64<E>(self, _: f64) -> Result<bool, E> {
        Ok(self.leaf())
    }

    fn visit_str<E>(self, _: &str) -> Result<bool, E> {
        Ok(self.leaf())
    }

    /// Writes the field set of a list: one child per item, unless the list is atomic. Returns whether it adds anything.
    /// `self.entry` means that the path of the list itself is in the set.
    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<bool, A::Error> {
        let granularity = self.cursor.parts();
        if !matches!(granularity, Granularity::Values | Granularity::Items(_)) {
            while items.next_element::<IgnoredAny>()?.is_some() {}
            return Ok(self.leaf());
        }
        let start = self.open();
        let mut is_empty = true;
        let mut item_starts = Vec::new();
        loop {
            let item_start = self.out.len();
            // An item with merge keys writes its own `k:` element. An item of a set is written here, as a `v:` element.
            let is_member = if let (Granularity::Items(keys), Some(cursor)) =
                (granularity, self.cursor.item())
            {
                push_comma(self.out, start);
                let item = Seed { keys: Some(keys), ..self.child(cursor, true) };
                let Some(is_member) = items.next_element_seed(item)? else {
                    self.out.truncate(item_start);
                    break;
                };
                is_member
            } else {
                let Some(value) = items.next_element::<Value>()? else { break };
                push_comma(self.out, start);
                self.out.push_str(&format!("{}:{{}}", Value::from(path_element::value(&value))));
                true
            };
            if is_member {
                item_starts.push(item_start);
            } else {
                self.out.truncate(item_start);
            }
            is_empty = false;
        }
        // `item_starts` has the output offset of each item, which is needed to merge items with the same key.
        if item_starts.len() > 1 && self.operation == ManagerOperation::Written {
            collapse_duplicates(self.out, &item_starts);
        }
        if !is_empty {
            return Ok(self.close(start));
        }
        // Applying an empty list makes no claim on other managers' items.
        let is_member = self.entry || self.operation == ManagerOperation::Written;
        self.close_empty(start);
        Ok(is_member)
    }

    /// Writes the field set of a struct or map, preceded by its path element if it is a list item. Returns whether it
    /// adds anything.
    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<bool, A::Error> {
        let granularity = self.cursor.parts();
        let keys = self.keys;
        let metadata = self.metadata;
        let start = self.open();
        let mut is_empty = true;
        let mut key_values = Vec::new();
        // The fields that Go serializes even when unset, less those that the input has.
        let mut unset = self.cursor.unset_fields();
        while let Some(Key(name)) = map.next_key()? {
            is_empty = false;
            unset.remove(&name);
            // The value of a merge key is collected for the path element of the list item.
            if keys.into_iter().flatten().any(|key| key.name == name) {
                if granularity == Granularity::Fields {
                    push_name(self.out, start, &name);
                    self.out.push_str("{}");
                }
                key_values.push((name, map.next_value::<Value>()?));
                continue;
            }
            let cursor = match granularity {
                Granularity::Fields if metadata && UNOWNED_METADATA.contains(&&*name) => None,
                Granularity::Fields | Granularity::Entries => self.cursor.field(&name),
                Granularity::Any => Some(self.cursor),
                Granularity::Atomic | Granularity::Values | Granularity::Items(_) => None,
            };
            let Some(cursor) = cursor else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let is_map_entry = granularity != Granularity::Fields;
            self.child(cursor, is_map_entry).write_field(&name, start, &mut map)?;
        }
        // kube-apiserver compares Go structs, so whoever adds one also owns its zero values.
        if self.operation == ManagerOperation::Written
            && self.entry
            && granularity == Granularity::Fields
        {
            for name in unset.names() {
                is_empty = false;
                push_name(self.out, start, name);
                self.out.push_str("{}");
            }
        }
        if let Some(keys) = keys {
            self.close_item(start, keys, &key_values);
            return Ok(true);
        }
        if !is_empty {
            return Ok(self.close(start));
        }
        let is_owned = self.entry || self.operation == ManagerOperation::Applied;
        self.close_empty(start);
        Ok(is_owned)
    }
}

fn is_zero(value: &Value) -> bool {
    value.is_null()
        || *value == ""
        || *value == 0
        || *value == false
        || value.as_object().is_some_and(serde_json::Map::is_empty)
}

fn push_comma(out: &mut String, start: usize) {
    if out.len() > start + 1 {
        out.push(',');
    }
}

/// Writes `"f:name":`, preceded by a comma unless it is the first field of the map that begins at offset `start`.
fn push_name(out: &mut String, start: usize, name: &str) {
    push_comma(out, start);
    if name.bytes().any(|byte| byte < b' ' || byte == b'"' || byte == b'\\') {
        out.push_str(&Value::from(path_element::field(name)).to_string());
    } else {
        out.push_str("\"f:");
        out.push_str(name);
        out.push('"');
    }
    out.push(':');
}

/// Rewrites the list items at the end of `out` so that items with the same key are owned as one value. Each item has
/// the form `"k:{KEY}":FIELDS`, and begins at an offset in `item_starts`.
fn collapse_duplicates(out: &mut String, item_starts: &[usize]) {
    let ends = item_starts.iter().copied().skip(1).chain([out.len()]);
    let mut items = std::collections::BTreeMap::new();
    for (start, end) in item_starts.iter().zip(ends) {
        // Quotes inside the key are escaped.
        let Some((key, fields)) = out[*start..end].trim_start_matches(',').split_once("}\":")
        else {
            return;
        };
        items.entry(key).and_modify(|earlier| *earlier = "{}").or_insert(fields);
    }
    if items.len() == item_starts.len() {
        return;
    }
    let rewritten: Vec<String> =
        items.iter().map(|(key, fields)| format!("{key}}}\":{fields}")).collect();
    let first = item_starts[0];
    let separator_length = usize::from(out[first..].starts_with(','));
    out.replace_range(first + separator_length.., &rewritten.join(","));
}

#[cfg(test)]
mod tests {
    use podium_types::kinds;
    use serde_json::{Value, json};

    use super::{ManagerOperation, serialize_field_sets};

    fn field_sets(kind: &str, operation: ManagerOperation, object: &Value) -> (Value, Value) {
        let resource = kinds::served().iter().find(|it| it.kind.name == kind).expect("served");
        let in_memory =
            serialize_field_sets(&resource.kind, true, operation, object).expect("an object");
        let text = object.to_string();
        let mut bytes = serde_json::Deserializer::from_str(&text);
        assert_eq!(
            serialize_field_sets(&resource.kind, true, operation, &mut bytes).expect("JSON"),
            in_memory
        );
        let parsed = |text: &str| serde_json::from_str(text).expect("what is told is JSON");
        (parsed(&in_memory.main), parsed(&in_memory.status))
    }

    #[test]
    fn pod_field_set_matches_kubernetes() {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "p", "uid": "u", "generateName": "p-", "labels": {"a\"b": "1"},
                "ownerReferences": [{"uid": "1", "name": "r", "kind": "K", "apiVersion": "v1"}]},
            "spec": {
                "containers": [{
                    "image": "i", "name": "c", "args": ["x"], "resources": {"limits": {"cpu": "1"}}, "securityContext": {},
                    "ports": [{"containerPort": 80}], "env": [],
                }],
                "nodeSelector": {"a": "b"}, "tolerations": [{"key": "k"}], "imagePullSecrets": [{"name": "s"}],
            },
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "lastProbeTime": null}]},
        });
        let written = json!({
            "f:metadata": {
                "f:generateName": {}, "f:labels": {".": {}, "f:a\"b": {}},
                "f:ownerReferences": {".": {}, "k:{\"uid\":\"1\"}": {}},
            },
            "f:spec": {
                "f:containers": {"k:{\"name\":\"c\"}": {
                    ".": {}, "f:args": {}, "f:env": {}, "f:image": {}, "f:name": {}, "f:securityContext": {},
                    "f:resources": {".": {}, "f:limits": {".": {}, "f:cpu": {}}},
                    "f:ports": {".": {}, "k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}}},
                }},
                "f:imagePullSecrets": {".": {}, "k:{\"name\":\"s\"}": {}}, "f:nodeSelector": {}, "f:tolerations": {},
            },
        });
        let status = json!({"f:status": {"f:phase": {}, "f:conditions": {".": {}, "k:{\"type\":\"Ready\"}": {
            ".": {}, "f:type": {}, "f:lastProbeTime": {}, "f:lastTransitionTime": {}, "f:status": {},
        }}}});
        assert_eq!(field_sets("Pod", ManagerOperation::Written, &pod), (written, status));
        let is_member = field_sets("Pod", ManagerOperation::Applied, &pod).0;
        let container = &is_member["f:spec"]["f:containers"]["k:{\"name\":\"c\"}"];
        assert_eq!(is_member["f:metadata"]["f:labels"], json!({"f:a\"b": {}}));
        assert_eq!(container["f:resources"], json!({"f:limits": {"f:cpu": {}}}));
        assert_eq!((container.get("f:env"), &container["."]), (None, &json!({})));
    }

    #[test]
    fn empty_object_has_no_fields() {
        let bare = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c", "finalizers": []}});
        assert_eq!(
            field_sets("ConfigMap", ManagerOperation::Applied, &bare),
            (json!({}), json!({}))
        );
        let empty = json!({"metadata": {"name": "c"}, "data": {}});
        assert_eq!(
            field_sets("ConfigMap", ManagerOperation::Applied, &empty).0,
            json!({"f:data": {}})
        );
    }
}
