//! Compares two versions of an object and returns the differences as sets of field paths, which are used to update
//! `metadata.managedFields`.

use std::collections::BTreeMap;

use podium_types::Kind;
use podium_types::schema::{Cursor, Granularity};
use serde_json::{Map, Value};

use super::field_set::FieldSet;
use super::field_set::path_element;
use super::field_set::serialize::UNOWNED_METADATA;

/// The fields that differ between two versions of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// Added or modified fields.
    pub(super) written: FieldSet,
    /// Removed fields, including their descendants.
    pub(super) removed: FieldSet,
}

/// Returns true if two objects differ in any field that a field manager can own.
pub(crate) fn differ(old: &Value, new: &Value) -> bool {
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { return old != new };
    let are_equal = |old: &Map<String, Value>, new: &Map<String, Value>, except: &[&str]| {
        let is_compared = |name: &str| !except.contains(&name);
        new.iter().all(|(name, value)| !is_compared(name) || old.get(name) == Some(value))
            && old.keys().all(|name| !is_compared(name) || new.contains_key(name))
    };
    let empty = Map::new();
    let metadata = |object| metadata_of(object).unwrap_or(&empty);
    !are_equal(metadata(old), metadata(new), &UNOWNED_METADATA)
        || !are_equal(old, new, &["metadata"])
}

impl Changes {
    /// Diffs two versions of an object, ignoring fields that cannot be owned.
    pub(super) fn between(kind: &Kind, old: &Value, new: &Value) -> Self {
        let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else {
            return Self::default();
        };
        let root = Cursor::root(&kind.schema);
        let mut changes = Self::default();
        changes.compare_fields(root, old, new, &["apiVersion", "kind", "metadata"]);
        let empty = Map::new();
        if let Some(cursor) = root.field("metadata") {
            let mut in_metadata = Self::default();
            let metadata = |object| metadata_of(object).unwrap_or(&empty);
            in_metadata.compare_fields(cursor, metadata(old), metadata(new), &UNOWNED_METADATA);
            changes.put(path_element::field("metadata"), in_metadata);
        }
        changes
    }

    /// Whether nothing has changed.
    pub(super) fn is_empty(&self) -> bool {
        self.written.is_empty() && self.removed.is_empty()
    }

    fn put(&mut self, element: String, below: Self) {
        if !below.removed.is_empty() {
            self.removed.put(element.clone(), below.removed);
        }
        self.written.put(element, below.written);
    }

    /// Records the differences between two values at the schema position `cursor`.
    fn compare(&mut self, cursor: Cursor<'_>, old: &Value, new: &Value) {
        if old == new {
            return;
        }
        match (cursor.parts(), old, new) {
            (
                Granularity::Fields | Granularity::Entries | Granularity::Any,
                Value::Object(old),
                Value::Object(new),
            ) => self.compare_fields(cursor, old, new, &[]),
            (Granularity::Values, Value::Array(old), Value::Array(new)) => {
                for value in new.iter().filter(|value| !old.contains(value)) {
                    self.written.put(path_element::value(value), FieldSet::member());
                }
                for value in old.iter().filter(|value| !new.contains(value)) {
                    self.removed.put(path_element::value(value), FieldSet::member());
                }
            }
            (Granularity::Items(keys), Value::Array(old), Value::Array(new)) => {
                let element = |item: &Value| path_element::item(keys, item);
                self.compare_items(
                    cursor,
                    &group_by_element(old, element),
                    &group_by_element(new, element),
                );
            }
            // An atomic value, or one whose type changed, is written as a whole.
            _ => self.written.unite(&FieldSet::member()),
        }
    }

    /// Records the differences between the fields of two maps, other than those in `except`.
    fn compare_fields(
        &mut self,
        cursor: Cursor<'_>,
        old: &Map<String, Value>,
        new: &Map<String, Value>,
        except: &[&str],
    ) {
        let granularity = cursor.parts();
        let child_cursor = |name: &str| match granularity {
            Granularity::Any => Some(cursor),
            _ => cursor.field(name),
        };
        let is_compared = |name: &str| !except.contains(&name);
        for (name, value) in new.iter().filter(|(name, _)| is_compared(name)) {
            // Fields unknown to this release have no owner.
            let Some(cursor) = child_cursor(name) else { continue };
            let mut changes = Self::default();
            match old.get(name) {
                Some(before) => changes.compare(cursor, before, value),
                None => {
                    let is_map_entry = granularity != Granularity::Fields;
                    changes.written = FieldSet::of_value(cursor, is_map_entry, value);
                }
            }
            self.put(path_element::field(name), changes);
        }
        for name in old.keys().filter(|name| is_compared(name) && !new.contains_key(*name)) {
            // Go serializes some fields even when they are unset. Kubernetes then sees a write of null or zero, and not
            // a removal, unless the value was already zero.
            let is_reset = old[name] != 0
                && child_cursor(name).is_some_and(|field| {
                    field.is_always_serialized() && field.parts() == Granularity::Atomic
                });
            let changes = if is_reset { &mut self.written } else { &mut self.removed };
            changes.put(path_element::field(name), FieldSet::member());
        }
    }

    /// Records the differences between two keyed lists, whose items are grouped by path element.
    fn compare_items(
        &mut self,
        cursor: Cursor<'_>,
        old: &BTreeMap<String, Vec<&Value>>,
        new: &BTreeMap<String, Vec<&Value>>,
    ) {
        let Some(cursor) = cursor.item() else { return };
        for (element, items) in new {
            let mut changes = Self::default();
            match (old.get(element).map(Vec::as_slice), &items[..]) {
                (Some([old]), [new]) => changes.compare(cursor, old, new),
                // Items with duplicate keys are treated as one.
                (Some(old), new) if old != new => changes.written = FieldSet::member(),
                (Some(_), _) => {}
                (None, [_, _, ..]) => changes.written = FieldSet::member(),
                (None, [new]) => changes.written = FieldSet::of_value(cursor, true, new),
                (None, []) => {}
            }
            self.put(element.clone(), changes);
        }
        for element in old.keys().filter(|element| !new.contains_key(*element)) {
            self.removed.put(element.clone(), FieldSet::member());
        }
    }
}

fn metadata_of(object: &Map<String, Value>) -> Option<&Map<String, Value>> {
    object.get("metadata")?.as_object()
}

fn group_by_element(
    items: &[Value],
    element: impl Fn(&Value) -> String,
) -> BTreeMap<String, Vec<&Value>> {
    let mut group_by_element = BTreeMap::<_, Vec<_>>::new();
    for item in items {
        group_by_element.entry(element(item)).or_default().push(item);
    }
    group_by_element
}
