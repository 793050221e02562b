//! Of what parts a value has owners of their own, when several clients apply one object.
//!
//! Kubernetes says it in the comments of its types, and a custom kind in its schema. Which part of an object is whose is kept in
//! `metadata.managedFields`; the names of parts there follow from this.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::merge::Merge;
use super::tree::{FieldType, Tree, Type};
use crate::kind::Name;

/// A field by which the items of a list are told apart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemKey {
    /// `containerPort`
    pub name: Name,
    /// What it is in an item that does not say it.
    pub default: Option<Value>,
}

/// What has owners of its own in a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Granularity<'a> {
    /// Nothing: the value has one owner.
    Whole,
    /// Each field of an object.
    Fields,
    /// What stands under each key of a map.
    Entries,
    /// Each value of a set.
    Values,
    /// The items of a list and what is in them. Their keys are in the order of their names.
    Items(&'a [ItemKey]),
    /// What the value, which may be anything, suggests: objects are maps, all else is whole.
    Any,
}

/// What is said of a field, or of a list's items.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Owners {
    /// Nothing: objects and maps have parts, lists have none.
    #[default]
    Usual,
    Whole,
    Values,
    Items(Arc<[ItemKey]>),
}

impl Owners {
    /// What comes of it for a shape.
    pub(super) fn parts<'a>(
        &'a self,
        shape: &FieldType,
        ty: impl Fn(usize) -> &'a Type,
    ) -> Granularity<'a> {
        match (shape, self) {
            (FieldType::Any, Self::Usual) => Granularity::Any,
            (FieldType::Object(index), Self::Usual) if !ty(*index).whole => {
                let is_map = ty(*index).fields().is_empty() && ty(*index).others.is_some();
                if is_map { Granularity::Entries } else { Granularity::Fields }
            }
            (FieldType::Map(_), Self::Usual) => Granularity::Entries,
            (FieldType::List(_), Self::Values) => Granularity::Values,
            (FieldType::List(_), Self::Items(keys)) => Granularity::Items(keys),
            _ => Granularity::Whole,
        }
    }

    /// As OpenAPI documents say it of a field of this shape: the names of marks and their values.
    fn marks(&self, shape: &FieldType) -> Vec<(&'static str, Value)> {
        let list = "x-kubernetes-list-type";
        match (shape, self) {
            (FieldType::List(_), Self::Items(keys)) => {
                let keys = keys.iter().map(|key| Value::from(&*key.name)).collect();
                vec![(list, "map".into()), ("x-kubernetes-list-map-keys", keys)]
            }
            (FieldType::List(_), Self::Values) => vec![(list, "set".into())],
            (FieldType::List(_), Self::Usual | Self::Whole) => vec![(list, "atomic".into())],
            (_, Self::Whole) => vec![(WHOLE, "atomic".into())],
            _ => Vec::new(),
        }
    }

    /// Items told apart by fields.
    pub(super) fn items(mut keys: Vec<ItemKey>) -> Self {
        keys.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Self::Items(keys.into())
    }

    /// What follows from the way in which strategic merge patches treat a list, where nothing else is said.
    fn of_merge(merge: Merge) -> Self {
        match merge {
            Merge { merge: true, key: Some(key), .. } => {
                Self::items(vec![ItemKey { name: key.into(), default: None }])
            }
            Merge { merge: true, key: None, .. } => Self::Values,
            Merge { merge: false, .. } => Self::Usual,
        }
    }
}

/// How documents say that an object or a map has one owner.
const WHOLE: &str = "x-kubernetes-map-type";

/// Marks the schema of a built-in type with what has owners of its own in it.
pub(crate) fn mark(definition: &str, schema: &mut Map<String, Value>) {
    let Some(ty) = Tree::built_in().named(definition) else { return };
    if ty.whole {
        schema.insert(WHOLE.to_owned(), "atomic".into());
    }
    let Some(Value::Object(properties)) = schema.get_mut("properties") else { return };
    for field in ty.fields() {
        if let Some(Value::Object(schema)) = properties.get_mut(&*field.name) {
            let marks = field.owners.marks(&field.shape).into_iter();
            schema.extend(marks.map(|(name, value)| (name.to_owned(), value)));
        }
    }
}

/// What `build/owners.txt` says, by type.
#[derive(Default)]
struct OwnershipMarkers {
    whole: bool,
    fields: BTreeMap<&'static str, Owners>,
}

/// Completes types of the built-in tree with what is said of them.
pub(super) fn complete(types: &mut [Type]) {
    let said = read(include_str!("../../build/owners.txt"));
    for ty in types {
        let own = !ty.definition.starts_with("io.k8s.");
        let said = said.get(&*ty.definition);
        ty.whole = said.is_some_and(|said| said.whole);
        for field in ty.fields_mut() {
            let owners = said.and_then(|said| said.fields.get(&*field.name).cloned());
            let follows = || field.merge.filter(|_| own).map(Owners::of_merge);
            field.owners = owners.or_else(follows).unwrap_or_default();
        }
    }
}

fn read(text: &'static str) -> BTreeMap<&'static str, OwnershipMarkers> {
    let mut all = BTreeMap::<_, OwnershipMarkers>::new();
    let mut present = "";
    for line in text.lines() {
        let mut words = line.trim_start().split(' ');
        let name = words.next().unwrap_or_default();
        if !line.starts_with(' ') {
            present = name;
            all.entry(present).or_default().whole = words.next() == Some("whole");
            continue;
        }
        let words: Vec<_> = words.collect();
        let owners = match words[..] {
            ["whole"] => Owners::Whole,
            ["set"] => Owners::Values,
            _ => Owners::items(words.into_iter().map(key).collect()),
        };
        all.entry(present).or_default().fields.insert(name, owners);
    }
    all
}

/// Reads `protocol="TCP"`.
fn key(text: &'static str) -> ItemKey {
    let (name, default) =
        text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
    let default = default.map(|text| serde_json::from_str(text).expect("JSON in owners.txt"));
    ItemKey { name: name.into(), default }
}

/// What the schema of a custom kind says of a value.
pub(super) fn of_custom(schema: &Value) -> Owners {
    let text = |mark: &str| schema[mark].as_str();
    match (text("x-kubernetes-list-type"), text("x-kubernetes-map-type")) {
        (Some("set"), _) => Owners::Values,
        (Some("map"), _) => {
            let keys = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten();
            let key = |name: &str| ItemKey {
                name: Name::Owned(name.to_owned()),
                default: schema["items"]["properties"][name].get("default").cloned(),
            };
            Owners::items(keys.filter_map(Value::as_str).map(key).collect())
        }
        (_, Some("atomic")) => Owners::Whole,
        _ => Owners::Usual,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Granularity, ItemKey};
    use crate::resource::of;
    use crate::schema::{Cursor, Schema};

    fn parts<'a>(schema: &'a Schema, path: &[&str]) -> Granularity<'a> {
        Cursor::root(schema).walk(path).expect("a field").parts()
    }

    #[test]
    fn parts_are_those_that_kubernetes_names() {
        let pod = &of("Pod").kind.schema;
        let key = |name: &'static str, default| ItemKey { name: name.into(), default };
        for (path, expected) in [
            (&["spec"][..], Granularity::Fields),
            (&["spec", "containers"], Granularity::Items(&[key("name", None)])),
            (
                &["spec", "containers", "ports"],
                Granularity::Items(&[
                    key("containerPort", None),
                    key("protocol", Some(json!("TCP"))),
                ]),
            ),
            (&["spec", "containers", "args"], Granularity::Whole),
            (&["spec", "containers", "resources", "limits"], Granularity::Entries),
            (&["spec", "nodeSelector"], Granularity::Whole),
            (&["spec", "tolerations"], Granularity::Whole),
            (&["metadata", "labels"], Granularity::Entries),
            (&["metadata", "finalizers"], Granularity::Values),
            (&["metadata", "ownerReferences"], Granularity::Items(&[key("uid", None)])),
            (&["metadata", "name"], Granularity::Whole),
        ] {
            assert_eq!(parts(pod, path), expected, "{path:?}");
        }
        let references = Cursor::root(pod).walk(&["metadata", "ownerReferences"]);
        let reference = references.and_then(Cursor::item).expect("items");
        assert_eq!(reference.parts(), Granularity::Whole, "the type says it of itself");
        let machine = &of("Machine").kind.schema;
        assert_eq!(
            parts(machine, &["status", "conditions"]),
            Granularity::Items(&[key("type", None)])
        );
    }

    #[test]
    fn a_custom_kind_says_it_in_its_schema() {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
            "ports": {
                "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["port"],
                "items": {"type": "object", "properties": {"port": {"type": "integer", "default": 80}}},
            },
            "names": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
            "one": {"type": "object", "x-kubernetes-map-type": "atomic", "properties": {"a": {"type": "string"}}},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        }}}});
        let schema = Schema::custom("org.example.v1.Widget".to_owned(), schema);
        let port = ItemKey { name: "port".into(), default: Some(json!(80)) };
        assert_eq!(parts(&schema, &["spec", "ports"]), Granularity::Items(&[port]));
        assert_eq!(parts(&schema, &["spec", "names"]), Granularity::Values);
        assert_eq!(parts(&schema, &["spec", "one"]), Granularity::Whole);
        assert_eq!(parts(&schema, &["spec", "free"]), Granularity::Any);
        assert_eq!(parts(&schema, &["metadata", "finalizers"]), Granularity::Values);
    }
}
