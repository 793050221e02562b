//! Field sets in the FieldsV1 format of `metadata.managedFields`.
//!
//! A set is a trie of path elements: a field (`f:spec`), a keyed list item (`k:{"name":"c"}`) or a set value (`v:"a"`).
//! A member's children are members only if listed too. In JSON, `{}` is a member without children, and `.` marks a
//! member that has children.

pub(super) mod path_element;
pub(super) mod serialize;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;

use podium_types::schema::Cursor;
use serde::de::{Deserialize, Deserializer, Error as _, IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Value};

/// A set of field paths.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSet {
    /// Whether the path of this tree node is itself in the set.
    is_member: bool,
    /// The subsets below this tree node, by path element. Empty subsets are not stored.
    children: BTreeMap<String, FieldSet>,
}

/// The empty set.
pub(super) static NONE: FieldSet = FieldSet { is_member: false, children: BTreeMap::new() };

impl FieldSet {
    /// Returns the set that contains only the path of this tree node.
    pub(super) fn member() -> Self {
        Self { is_member: true, children: BTreeMap::new() }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.is_member && self.children.is_empty()
    }

    /// Returns true if the path of this tree node is itself in the set.
    pub(super) fn is_member(&self) -> bool {
        self.is_member
    }

    /// Returns the subset under a path element.
    pub(super) fn child(&self, element: &str) -> &Self {
        self.children.get(element).unwrap_or(&NONE)
    }

    /// Adds a subset under a path element.
    pub(super) fn put(&mut self, element: String, fields: Self) {
        if fields.is_empty() {
            return;
        }
        match self.children.entry(element) {
            Entry::Vacant(vacant) => {
                vacant.insert(fields);
            }
            Entry::Occupied(mut present) => present.get_mut().unite(&fields),
        }
    }

    /// Set union, in place.
    pub fn unite(&mut self, other: &Self) {
        self.is_member |= other.is_member;
        for (element, fields) in &other.children {
            match self.children.get_mut(element) {
                Some(present) => present.unite(fields),
                None => drop(self.children.insert(element.clone(), fields.clone())),
            }
        }
    }

    /// Set difference, in place.
    pub fn subtract(&mut self, other: &Self) {
        self.is_member &= !other.is_member;
        self.children.retain(|element, fields| {
            if let Some(other) = other.children.get(element) {
                fields.subtract(other);
            }
            !fields.is_empty()
        });
    }

    /// Removes the given paths and all their descendants.
    pub(super) fn forget(&mut self, removed: &Self) {
        self.children.retain(|element, fields| match removed.children.get(element) {
            Some(removed) if removed.is_member => false,
            Some(removed) => {
                fields.forget(removed);
                !fields.is_empty()
            }
            None => true,
        });
    }

    /// Returns the intersection.
    #[must_use]
    pub fn common(&self, other: &Self) -> Self {
        let both = |(element, fields): (&String, &Self)| {
            let common = fields.common(other.children.get(element)?);
            (!common.is_empty()).then(|| (element.clone(), common))
        };
        Self {
            is_member: self.is_member && other.is_member,
            children: self.children.iter().filter_map(both).collect(),
        }
    }

    /// Returns all paths in display form, such as `.spec.containers[name="c"].image`.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.add_paths("", &mut paths);
        paths
    }

    fn add_paths(&self, prefix: &str, paths: &mut Vec<String>) {
        if self.is_member {
            paths.push(prefix.to_owned());
        }
        for (element, fields) in &self.children {
            fields.add_paths(&format!("{prefix}{}", path_element::display(element)), paths);
        }
    }

    /// Serializes to FieldsV1.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut map = Map::new();
        if self.is_member && !self.children.is_empty() {
            map.insert(".".to_owned(), Value::Object(Map::new()));
        }
        map.extend(
            self.children.iter().map(|(element, fields)| (element.clone(), fields.to_json())),
        );
        Value::Object(map)
    }

    /// Parses FieldsV1. Returns `None` if it is malformed.
    #[must_use]
    pub fn from_json(fields: &Value) -> Option<Self> {
        Self::deserialize(fields).ok().map(Self::of_root)
    }

    /// Parses an object's FieldsV1 text that this crate generated.
    pub(super) fn from_generated(text: &str) -> Self {
        serde_json::from_str(text).map(Self::of_root).unwrap_or_default()
    }

    /// Returns the fields of a written value. `is_entry` is true inside a list or map.
    pub(super) fn of_value(cursor: Cursor<'_>, is_entry: bool, value: &Value) -> Self {
        let text = serialize::value_field_set(cursor, is_entry, value);
        // This crate has just generated the text, so it parses. No text means that the value has no fields to own.
        text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    /// Converts the set into that of a top-level object. The root path is never in the set, so a top-level `{}` is the
    /// empty set.
    fn of_root(self) -> Self {
        Self { is_member: false, ..self }
    }
}

impl<'de> Deserialize<'de> for FieldSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Tree)
    }
}

struct Tree;

impl<'de> Visitor<'de> for Tree {
    type Value = FieldSet;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("fields in the form of FieldsV1")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<FieldSet, A::Error> {
        let mut fields = FieldSet::default();
        while let Some(text) = map.next_key::<String>()? {
            if text == "." {
                map.next_value::<IgnoredAny>()?;
                fields.is_member = true;
                continue;
            }
            let element = path_element::read(text).ok_or_else(|| {
                A::Error::custom("a path element must start with f:, k:, v: or i:")
            })?;
            fields.put(element, map.next_value()?);
        }
        fields.is_member |= fields.children.is_empty();
        Ok(fields)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::FieldSet;

    fn fields(json: &serde_json::Value) -> FieldSet {
        FieldSet::from_json(json).expect("FieldsV1")
    }

    #[test]
    fn field_set_round_trips_and_lists_its_paths() {
        let text = json!({
            "f:metadata": {"f:labels": {".": {}, "f:a/b": {}}, "f:finalizers": {"v:\"x\"": {}}},
            "f:spec": {"f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}}}},
        });
        let set = fields(&text);
        assert_eq!(set.to_json(), text);
        assert_eq!(
            set.paths(),
            [
                ".metadata.finalizers[=\"x\"]",
                ".metadata.labels",
                ".metadata.labels.a/b",
                ".spec.ports[port=80,protocol=\"TCP\"]",
                ".spec.ports[port=80,protocol=\"TCP\"].port",
            ]
        );
        let other = json!({"f:spec": {"f:ports": {"k:{\"protocol\": \"TCP\", \"port\": 80}": {}}}});
        assert_eq!(fields(&other).common(&set).paths(), [".spec.ports[port=80,protocol=\"TCP\"]"]);
        assert!(fields(&json!({})).is_empty());
        assert_eq!(FieldSet::from_json(&json!({"spec": {}})), None);
        assert_eq!(FieldSet::from_json(&json!([])), None);
    }

    #[test]
    fn removing_a_path_removes_its_descendants() {
        let mut set = fields(&json!({"f:a": {"f:b": {"f:c": {}}, "f:d": {}}, "f:e": {}}));
        set.forget(&fields(&json!({"f:a": {"f:b": {}}, "f:e": {"f:x": {}}})));
        assert_eq!(set.to_json(), json!({"f:a": {"f:d": {}}, "f:e": {}}));
    }

    /// Generates random field sets from a small number of paths, so that the sets overlap.
    fn some() -> impl Strategy<Value = FieldSet> {
        let places = prop::collection::vec(prop::collection::vec("[ab]", 1..4), 0..6);
        places.prop_map(|places| {
            let mut set = FieldSet::default();
            for cursor in places {
                let at_end = FieldSet::member();
                let whole = cursor.iter().rev().fold(at_end, |children, name| {
                    let mut fields = FieldSet::default();
                    fields.put(format!("f:{name}"), children);
                    fields
                });
                set.unite(&whole);
            }
            set
        })
    }

    proptest! {
        #[test]
        fn field_set_operations_match_those_on_sets_of_paths(a in some(), b in some()) {
            use std::collections::BTreeSet;
            let paths = |set: &FieldSet| set.paths().into_iter().collect::<BTreeSet<_>>();
            let (mut both, mut rest) = (a.clone(), a.clone());
            both.unite(&b);
            rest.subtract(&b);
            prop_assert_eq!(paths(&both), &paths(&a) | &paths(&b));
            prop_assert_eq!(paths(&rest), &paths(&a) - &paths(&b));
            prop_assert_eq!(paths(&a.common(&b)), &paths(&a) & &paths(&b));
            prop_assert_eq!(fields(&a.to_json()), a);
        }
    }
}
