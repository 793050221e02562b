//! Sets of fields of an object, as `metadata.managedFields` tells them: FieldsV1.
//!
//! A set is a tree. A step leads to a field (`f:spec`), to the item of a list that has these keys (`k:{"name":"c"}`), or to a
//! value of a set (`v:"a"`). A place is in the set by itself; what is below it is in it only if it is named too. FieldsV1 is the
//! same tree in JSON: `{}` is a place without anything below, and `.` stands for a place that has something below.

pub(super) mod path_element;
pub(super) mod serialize;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;

use podium_types::schema::Cursor;
use serde::de::{Deserialize, Deserializer, Error as _, IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Value};

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSet {
    /// Whether this place is in the set.
    own: bool,
    /// By step. None of them is empty.
    below: BTreeMap<String, FieldSet>,
}

/// A set without anything in it.
pub(super) static NONE: FieldSet = FieldSet { own: false, below: BTreeMap::new() };

impl FieldSet {
    /// Only this place.
    pub(super) fn this() -> Self {
        Self { own: true, below: BTreeMap::new() }
    }

    /// Whether nothing is in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.own && self.below.is_empty()
    }

    /// Whether the place itself is in it.
    pub(super) fn has_this(&self) -> bool {
        self.own
    }

    /// What is in it behind a step.
    pub(super) fn behind(&self, step: &str) -> &Self {
        self.below.get(step).unwrap_or(&NONE)
    }

    /// Adds what is behind a step.
    pub(super) fn put(&mut self, step: String, fields: Self) {
        if fields.is_empty() {
            return;
        }
        match self.below.entry(step) {
            Entry::Vacant(place) => {
                place.insert(fields);
            }
            Entry::Occupied(mut present) => present.get_mut().unite(&fields),
        }
    }

    /// Adds all of another set.
    pub fn unite(&mut self, other: &Self) {
        self.own |= other.own;
        for (step, fields) in &other.below {
            match self.below.get_mut(step) {
                Some(present) => present.unite(fields),
                None => drop(self.below.insert(step.clone(), fields.clone())),
            }
        }
    }

    /// Takes out what is in another set.
    pub fn subtract(&mut self, other: &Self) {
        self.own &= !other.own;
        self.below.retain(|step, fields| {
            if let Some(other) = other.below.get(step) {
                fields.subtract(other);
            }
            !fields.is_empty()
        });
    }

    /// Takes out places that are gone, and all that was below them.
    pub(super) fn forget(&mut self, gone: &Self) {
        self.below.retain(|step, fields| match gone.below.get(step) {
            Some(gone) if gone.own => false,
            Some(gone) => {
                fields.forget(gone);
                !fields.is_empty()
            }
            None => true,
        });
    }

    /// What is in both sets.
    #[must_use]
    pub fn common(&self, other: &Self) -> Self {
        let both = |(step, fields): (&String, &Self)| {
            let common = fields.common(other.below.get(step)?);
            (!common.is_empty()).then(|| (step.clone(), common))
        };
        Self { own: self.own && other.own, below: self.below.iter().filter_map(both).collect() }
    }

    /// Every place in it, as people are told: `.spec.containers[name="c"].image`.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.add_paths("", &mut paths);
        paths
    }

    fn add_paths(&self, way: &str, paths: &mut Vec<String>) {
        if self.own {
            paths.push(way.to_owned());
        }
        for (step, fields) in &self.below {
            fields.add_paths(&format!("{way}{}", path_element::shown(step)), paths);
        }
    }

    /// FieldsV1.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut map = Map::new();
        if self.own && !self.below.is_empty() {
            map.insert(".".to_owned(), Value::Object(Map::new()));
        }
        map.extend(self.below.iter().map(|(step, fields)| (step.clone(), fields.to_json())));
        Value::Object(map)
    }

    /// Reads FieldsV1; `None` if it is none.
    #[must_use]
    pub fn from_json(fields: &Value) -> Option<Self> {
        Self::deserialize(fields).ok().map(Self::of_root)
    }

    /// Those of an object, as they were told here.
    pub(super) fn of_told(text: &str) -> Self {
        serde_json::from_str(text).map(Self::of_root).unwrap_or_default()
    }

    /// Those of a value that is written to a place, in a list or a map (`entry`) or another object.
    pub(super) fn of_value(place: Cursor<'_>, entry: bool, value: &Value) -> Self {
        let told = serialize::tell_value(place, entry, value);
        told.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    /// The object itself is never in a set: `{}` as a whole is nothing.
    fn of_root(self) -> Self {
        Self { own: false, ..self }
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
                fields.own = true;
                continue;
            }
            let step = path_element::read(text)
                .ok_or_else(|| A::Error::custom("a step is none of f:, k:, v: and i:"))?;
            fields.put(step, map.next_value()?);
        }
        fields.own |= fields.below.is_empty();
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
    fn a_set_is_the_same_in_json_and_says_its_places() {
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
    fn what_is_gone_takes_along_what_was_below() {
        let mut set = fields(&json!({"f:a": {"f:b": {"f:c": {}}, "f:d": {}}, "f:e": {}}));
        set.forget(&fields(&json!({"f:a": {"f:b": {}}, "f:e": {"f:x": {}}})));
        assert_eq!(set.to_json(), json!({"f:a": {"f:d": {}}, "f:e": {}}));
    }

    /// Sets of a few places, so that they meet.
    fn some() -> impl Strategy<Value = FieldSet> {
        let places = prop::collection::vec(prop::collection::vec("[ab]", 1..4), 0..6);
        places.prop_map(|places| {
            let mut set = FieldSet::default();
            for place in places {
                let at_end = FieldSet::this();
                let whole = place.iter().rev().fold(at_end, |below, name| {
                    let mut fields = FieldSet::default();
                    fields.put(format!("f:{name}"), below);
                    fields
                });
                set.unite(&whole);
            }
            set
        })
    }

    proptest! {
        #[test]
        fn sets_behave_like_sets_of_paths(a in some(), b in some()) {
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
