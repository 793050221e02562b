//! Field ownership granularity for server-side apply: atomic, set and map list types, and atomic or granular maps.
//!
//! Kubernetes declares it in comment markers on its types, and a CRD in its schema. It determines the field paths that
//! `metadata.managedFields` records.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::merge::Merge;
use super::tree::{FieldType, Tree, Type};
use crate::kind::Name;

/// A key field of an associative list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemKey {
    /// The field's name, such as `containerPort`.
    pub name: Name,
    /// The value to assume for an item that omits this field.
    pub default: Option<Value>,
}

/// The parts of a value that field managers can own separately in server-side apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Granularity<'a> {
    /// The value is owned only as a whole.
    Atomic,
    /// Each field of an object.
    Fields,
    /// Each entry of a map.
    Entries,
    /// Each value of a set.
    Values,
    /// Each list item and its contents. The key fields are sorted by name.
    Items(&'a [ItemKey]),
    /// Deduced from an untyped value: objects are maps, and everything else is atomic.
    Any,
}

/// The declared list type or map type of a field or of a list's items.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Owners {
    /// Undeclared: objects and maps are granular, and lists are atomic.
    #[default]
    Usual,
    /// A struct whose fields have their own owners, although its type is atomic elsewhere.
    Granular,
    Atomic,
    Values,
    Items(Arc<[ItemKey]>),
}

impl Owners {
    /// Returns the ownership granularity that this declaration gives to a field of the given type.
    pub(super) fn parts<'a>(
        &'a self,
        shape: &FieldType,
        ty: impl Fn(usize) -> &'a Type,
    ) -> Granularity<'a> {
        match (shape, self) {
            (FieldType::Any, Self::Usual) => Granularity::Any,
            (FieldType::Object(index), Self::Usual) if !ty(*index).atomic => {
                let is_map = ty(*index).fields().is_empty() && ty(*index).additional.is_some();
                if is_map { Granularity::Entries } else { Granularity::Fields }
            }
            (FieldType::Object(_), Self::Granular) => Granularity::Fields,
            (FieldType::Map(_), Self::Usual) => Granularity::Entries,
            (FieldType::List(_), Self::Values) => Granularity::Values,
            (FieldType::List(_), Self::Items(keys)) => Granularity::Items(keys),
            _ => Granularity::Atomic,
        }
    }

    /// Returns the OpenAPI extensions, with their values, that express this declaration for a field of the given type.
    fn marks(&self, shape: &FieldType) -> Vec<(&'static str, Value)> {
        let list = "x-kubernetes-list-type";
        match (shape, self) {
            (FieldType::List(_), Self::Items(keys)) => {
                let keys = keys.iter().map(|key| Value::from(&*key.name)).collect();
                vec![(list, "map".into()), ("x-kubernetes-list-map-keys", keys)]
            }
            (FieldType::List(_), Self::Values) => vec![(list, "set".into())],
            (FieldType::List(_), Self::Usual | Self::Atomic) => vec![(list, "atomic".into())],
            (_, Self::Granular) => vec![(MAP_TYPE_EXTENSION, "granular".into())],
            (_, Self::Atomic) => vec![(MAP_TYPE_EXTENSION, "atomic".into())],
            _ => Vec::new(),
        }
    }

    /// An associative list with these key fields.
    pub(super) fn items(mut keys: Vec<ItemKey>) -> Self {
        keys.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Self::Items(keys.into())
    }

    /// Derives an undeclared list type from the strategic merge patch strategy.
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

/// The OpenAPI extension that marks an object or a map as atomic.
const MAP_TYPE_EXTENSION: &str = "x-kubernetes-map-type";

/// Adds the list type and map type extensions to a built-in type's schema.
pub(crate) fn mark(definition: &str, schema: &mut Map<String, Value>) {
    let Some(ty) = Tree::built_in().named(definition) else { return };
    if ty.atomic {
        schema.insert(MAP_TYPE_EXTENSION.to_owned(), "atomic".into());
    }
    let Some(Value::Object(properties)) = schema.get_mut("properties") else { return };
    for field in ty.fields() {
        if let Some(Value::Object(schema)) = properties.get_mut(&*field.name) {
            let marks = field.owners.marks(&field.shape).into_iter();
            schema.extend(marks.map(|(name, value)| (name.to_owned(), value)));
        }
    }
}

/// One type's entry in `build/owners.txt`.
#[derive(Default)]
struct OwnershipMarkers {
    atomic: bool,
    fields: BTreeMap<&'static str, Owners>,
}

/// Adds the declared list and map types to the built-in tree.
pub(super) fn complete(types: &mut [Type]) {
    let declared = parse_markers(include_str!("../../build/owners.txt"));
    for ty in types {
        let is_podium_type = !ty.definition.starts_with("io.k8s.");
        let declared = declared.get(&*ty.definition);
        ty.atomic = declared.is_some_and(|declared| declared.atomic);
        for field in ty.fields_mut() {
            let owners = declared.and_then(|declared| declared.fields.get(&*field.name).cloned());
            let derived = || if is_podium_type { field.merge.map(Owners::of_merge) } else { None };
            field.owners = owners.or_else(derived).unwrap_or_default();
        }
    }
}

/// Parses `build/owners.txt`, in which each type's line is followed by an indented line for each field.
fn parse_markers(text: &'static str) -> BTreeMap<&'static str, OwnershipMarkers> {
    let mut markers = BTreeMap::<_, OwnershipMarkers>::new();
    let mut current_type = "";
    for line in text.lines() {
        let mut words = line.trim_start().split(' ');
        let name = words.next().unwrap_or_default();
        if !line.starts_with(' ') {
            current_type = name;
            markers.entry(current_type).or_default().atomic = words.next() == Some("whole");
            continue;
        }
        let words: Vec<_> = words.collect();
        let owners = match words[..] {
            ["whole"] => Owners::Atomic,
            ["granular"] => Owners::Granular,
            ["set"] => Owners::Values,
            _ => Owners::items(words.into_iter().map(parse_key).collect()),
        };
        markers.entry(current_type).or_default().fields.insert(name, owners);
    }
    markers
}

/// Parses a key field and its optional default, such as `protocol="TCP"`.
fn parse_key(text: &'static str) -> ItemKey {
    let (name, default) =
        text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
    let default = default.map(|text| serde_json::from_str(text).expect("JSON in owners.txt"));
    ItemKey { name: name.into(), default }
}

/// Reads the list or map type from a CRD schema.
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
        (_, Some("atomic")) => Owners::Atomic,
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
    fn built_in_ownership_granularity_matches_kubernetes() {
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
            (&["spec", "containers", "args"], Granularity::Atomic),
            (&["spec", "containers", "resources", "limits"], Granularity::Entries),
            (&["spec", "nodeSelector"], Granularity::Atomic),
            (&["spec", "tolerations"], Granularity::Atomic),
            (&["metadata", "labels"], Granularity::Entries),
            (&["metadata", "finalizers"], Granularity::Values),
            (&["metadata", "ownerReferences"], Granularity::Items(&[key("uid", None)])),
            (&["metadata", "name"], Granularity::Atomic),
        ] {
            assert_eq!(parts(pod, path), expected, "{path:?}");
        }
        let references = Cursor::root(pod).walk(&["metadata", "ownerReferences"]);
        let reference = references.and_then(Cursor::item).expect("items");
        assert_eq!(reference.parts(), Granularity::Atomic, "the type says it of itself");
        let machine = &of("Machine").kind.schema;
        assert_eq!(
            parts(machine, &["status", "conditions"]),
            Granularity::Items(&[key("type", None)])
        );
    }

    #[test]
    fn custom_resource_ownership_granularity_follows_its_schema() {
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
        assert_eq!(parts(&schema, &["spec", "one"]), Granularity::Atomic);
        assert_eq!(parts(&schema, &["spec", "free"]), Granularity::Any);
        assert_eq!(parts(&schema, &["metadata", "finalizers"]), Granularity::Values);
    }
}
