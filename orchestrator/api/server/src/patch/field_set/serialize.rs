//! Tells in FieldsV1 which fields an object has: one pass over its JSON, which may be bytes or in memory.
//!
//! This stands in the way of every object that is read whose managers are kept briefly, so it makes text, and no tree.

use std::borrow::Cow;
use std::fmt;

use podium_types::Kind;
use podium_types::schema::{Cursor, Granularity, ItemKey};
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::Value;

use super::path_element;

/// Fields of metadata that belong to nobody: they say which object it is, or the server writes them.
pub(in crate::patch) const NOBODYS: [&str; 11] = [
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

/// Who comes to own fields by an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::patch) enum ManagerOperation {
    /// Somebody who applies it: they own what they say.
    Said,
    /// Somebody who writes it whole: they also own that there are maps and lists.
    Written,
}

/// The fields of an object, as FieldsV1.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::patch) struct SerializedFields {
    /// All but the status, if that is written apart.
    pub(in crate::patch) main: String,
    /// The status, if it is written apart.
    pub(in crate::patch) status: String,
}

/// Tells the fields of an object of a kind. `apart`: whether its status is written apart.
pub(in crate::patch) fn tell<'de, D: Deserializer<'de>>(
    kind: &Kind,
    apart: bool,
    manner: ManagerOperation,
    object: D,
) -> Result<SerializedFields, D::Error> {
    let mut told = SerializedFields { main: "{".to_owned(), status: "{".to_owned() };
    object.deserialize_map(Object { kind, apart, manner, told: &mut told })?;
    told.main.push('}');
    told.status.push('}');
    Ok(told)
}

/// Tells the fields of a value that is written to a place, in a list or a map (`entry`) or another object.
pub(super) fn tell_value(place: Cursor<'_>, entry: bool, value: &Value) -> Option<String> {
    let mut out = String::new();
    let manner = ManagerOperation::Written;
    let seed = Seed { place, entry, keys: None, metadata: false, manner, out: &mut out };
    seed.deserialize(value).is_ok_and(|said| said).then_some(out)
}

struct Object<'o, 'a> {
    kind: &'a Kind,
    apart: bool,
    manner: ManagerOperation,
    told: &'o mut SerializedFields,
}

impl<'de> Visitor<'de> for Object<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let root = Cursor::root(&self.kind.schema);
        while let Some(Key(name)) = map.next_key()? {
            let place = root.field(&name).filter(|_| !matches!(&*name, "apiVersion" | "kind"));
            let Some(place) = place else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let status = self.apart && name == "status";
            let out = if status { &mut self.told.status } else { &mut self.told.main };
            let metadata = name == "metadata";
            let seed = Seed { place, entry: false, keys: None, metadata, manner: self.manner, out };
            seed.behind(&name, 0, &mut map)?;
        }
        Ok(())
    }
}

/// A name in an object, copied only if it has to be.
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

/// Writes what is in a value: `{}`, or its parts in braces. Gives whether there was anything to say.
struct Seed<'o, 'a> {
    place: Cursor<'a>,
    /// Whether it stands in a map or a list, and so is a part of its own.
    entry: bool,
    /// For an item of a list: by what it is told apart. Its step is written in front of it.
    keys: Option<&'a [ItemKey]>,
    metadata: bool,
    manner: ManagerOperation,
    out: &'o mut String,
}

impl<'a> Seed<'_, 'a> {
    /// Writes a step to a field and what is behind it, or nothing. What it stands in begins at `start`.
    fn behind<'de, A: MapAccess<'de>>(
        self,
        name: &str,
        start: usize,
        map: &mut A,
    ) -> Result<(), A::Error> {
        let Seed { place, entry, keys, metadata, manner, out } = self;
        let before = out.len();
        push_name(out, start, name);
        let seed = Seed { place, entry, keys, metadata, manner, out: &mut *out };
        if !map.next_value_seed(seed)? {
            out.truncate(before);
        }
        Ok(())
    }

    fn child(&mut self, place: Cursor<'a>, entry: bool) -> Seed<'_, 'a> {
        let (manner, out) = (self.manner, &mut *self.out);
        Seed { place, entry, keys: None, metadata: false, manner, out }
    }

    /// Opens braces; gives where, and whether the container itself is said.
    fn open(&mut self) -> (usize, bool) {
        let start = self.out.len();
        let is_struct = self.place.parts() == Granularity::Fields;
        let itself = self.entry || (self.manner == ManagerOperation::Written && !is_struct);
        self.out.push_str(if itself { r#"{".":{}"# } else { "{" });
        (start, itself)
    }

    /// Closes them. `empty`: what is said of a container that has nothing in it.
    fn close(self, (start, itself): (usize, bool), empty: Option<bool>) -> bool {
        if let Some(said) = empty {
            self.out.truncate(start);
            self.out.push_str("{}");
            return said;
        }
        let said = itself || self.out.len() > start + 1;
        self.out.push('}');
        said
    }

    fn leaf(self) -> bool {
        self.out.push_str("{}");
        self.keys.is_none()
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_, '_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        if self.keys.is_none() && self.place.parts() == Granularity::Whole {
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

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<bool, A::Error> {
        let parts = self.place.parts();
        if !matches!(parts, Granularity::Values | Granularity::Items(_)) {
            while items.next_element::<IgnoredAny>()?.is_some() {}
            return Ok(self.leaf());
        }
        let (open, mut empty) = (self.open(), true);
        loop {
            let before = self.out.len();
            let said = match (parts, self.place.item()) {
                (Granularity::Items(keys), Some(place)) => {
                    push_comma(self.out, open.0);
                    let item = Seed { keys: Some(keys), ..self.child(place, true) };
                    items.next_element_seed(item)?
                }
                _ => {
                    let value = items.next_element::<Value>()?;
                    value.map(|value| {
                        push_comma(self.out, open.0);
                        self.out.push_str(&format!(
                            "{}:{{}}",
                            Value::from(path_element::value(&value))
                        ));
                        true
                    })
                }
            };
            if said != Some(true) {
                self.out.truncate(before);
            }
            if said.is_none() {
                break;
            }
            empty = false;
        }
        // To say that a list is empty says nothing about the items of others.
        let said = self.entry || self.manner == ManagerOperation::Written;
        Ok(self.close(open, empty.then_some(said)))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<bool, A::Error> {
        let (parts, keys, metadata) = (self.place.parts(), self.keys, self.metadata);
        let front = self.out.len();
        let (open, mut empty) = (self.open(), true);
        let mut said = Vec::new();
        while let Some(Key(name)) = map.next_key()? {
            empty = false;
            if keys.into_iter().flatten().any(|key| key.name == name) {
                if parts == Granularity::Fields {
                    push_name(self.out, open.0, &name);
                    self.out.push_str("{}");
                }
                said.push((name, map.next_value::<Value>()?));
                continue;
            }
            let place = match parts {
                Granularity::Fields if metadata && NOBODYS.contains(&&*name) => None,
                Granularity::Fields | Granularity::Entries => self.place.field(&name),
                Granularity::Any => Some(self.place),
                Granularity::Whole | Granularity::Values | Granularity::Items(_) => None,
            };
            let Some(place) = place else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            self.child(place, parts != Granularity::Fields).behind(&name, open.0, &mut map)?;
        }
        if let Some(keys) = keys {
            let value = |name: &str| said.iter().find(|it| it.0 == name).map(|it| &it.1);
            let step = Value::from(path_element::keyed(keys, value)).to_string();
            let bare = self.out.len() == open.0 + r#"{".":{}"#.len();
            if bare {
                self.out.truncate(open.0 + 1);
            }
            self.out.push('}');
            self.out.insert_str(front, &format!("{step}:"));
            return Ok(true);
        }
        Ok(self.close(open, empty.then_some(true)))
    }
}

fn push_comma(out: &mut String, start: usize) {
    if out.len() > start + 1 {
        out.push(',');
    }
}

/// `"f:name":`, behind a comma if it is not the first in the braces at `start`.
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

#[cfg(test)]
mod tests {
    use podium_types::kinds;
    use serde_json::{Value, json};

    use super::{ManagerOperation, tell};

    fn told(kind: &str, manner: ManagerOperation, object: &Value) -> (Value, Value) {
        let resource = kinds::served().iter().find(|it| it.kind.name == kind).expect("served");
        let in_memory = tell(&resource.kind, true, manner, object).expect("an object");
        let text = object.to_string();
        let mut bytes = serde_json::Deserializer::from_str(&text);
        assert_eq!(tell(&resource.kind, true, manner, &mut bytes).expect("JSON"), in_memory);
        let parsed = |text: &str| serde_json::from_str(text).expect("what is told is JSON");
        (parsed(&in_memory.main), parsed(&in_memory.status))
    }

    #[test]
    fn fields_of_a_pod_are_those_that_kubernetes_tells() {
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
                "f:containers": {".": {}, "k:{\"name\":\"c\"}": {
                    ".": {}, "f:args": {}, "f:env": {}, "f:image": {}, "f:name": {}, "f:securityContext": {},
                    "f:resources": {"f:limits": {".": {}, "f:cpu": {}}},
                    "f:ports": {".": {}, "k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}}},
                }},
                "f:imagePullSecrets": {".": {}, "k:{\"name\":\"s\"}": {}}, "f:nodeSelector": {}, "f:tolerations": {},
            },
        });
        let status = json!({"f:status": {"f:phase": {}, "f:conditions": {".": {}, "k:{\"type\":\"Ready\"}": {
            ".": {}, "f:type": {}, "f:lastProbeTime": {},
        }}}});
        assert_eq!(told("Pod", ManagerOperation::Written, &pod), (written, status));
        let said = told("Pod", ManagerOperation::Said, &pod).0;
        let container = &said["f:spec"]["f:containers"]["k:{\"name\":\"c\"}"];
        assert_eq!(said["f:metadata"]["f:labels"], json!({"f:a\"b": {}}));
        assert_eq!(container["f:resources"], json!({"f:limits": {"f:cpu": {}}}));
        assert_eq!((container.get("f:env"), &container["."]), (None, &json!({})));
    }

    #[test]
    fn an_object_that_says_nothing_has_no_fields() {
        let bare = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c", "finalizers": []}});
        assert_eq!(told("ConfigMap", ManagerOperation::Said, &bare), (json!({}), json!({})));
        let empty = json!({"metadata": {"name": "c"}, "data": {}});
        assert_eq!(told("ConfigMap", ManagerOperation::Said, &empty).0, json!({"f:data": {}}));
    }
}
