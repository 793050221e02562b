//! Server-side apply tests against a reference model that tracks only each path's value and owners.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::resource::DefaultRules;
use podium_types::schema::Schema;
use podium_types::{GroupResource, Kind, kinds, object};
use proptest::prelude::*;
use serde_json::{Map, Value, json};

use super::super::compact_managers::{managers_of, to_stored};
use super::{ApplyRequest, Conflict, FieldManager, Managers, ResourceDefinition, apply};

fn widget() -> ResourceDefinition {
    let number = json!({"type": "integer"});
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
        "a": number, "b": number,
        "map": {"type": "object", "additionalProperties": number},
        "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
        "one": {"type": "array", "items": number},
        "list": {
            "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
            "items": {"type": "object", "properties": {"name": {"type": "string"}, "x": number, "y": number}},
        },
    }}}});
    let schema = Schema::custom("org.example.v1.Widget".to_owned(), schema);
    let kind = Kind::new("example.org", "v1", "Widget", schema);
    ResourceDefinition::from_kind(GroupResource::new("example.org", "widgets"), kind, DefaultRules)
}

fn with_spec(spec: Value) -> Value {
    let metadata = json!({"name": "w", "creationTimestamp": "2026-11-21T10:00:00Z"});
    json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": metadata, "spec": spec})
}

/// Returns the value at each path that a field manager can own.
fn leaves(object: &Value) -> BTreeMap<String, Value> {
    let mut leaves = BTreeMap::new();
    for (name, value) in object["spec"].as_object().into_iter().flatten() {
        let items = value.as_array().into_iter().flatten();
        match name.as_str() {
            "map" => {
                let entries = value.as_object().into_iter().flatten();
                leaves.extend(entries.map(|(k, v)| (format!(".spec.map.{k}"), v.clone())));
            }
            "set" => leaves.extend(items.map(|it| (format!(".spec.set[={it}]"), Value::Null))),
            "list" => {
                for item in items {
                    let path = format!(".spec.list[name={}]", item["name"]);
                    let fields = item.as_object().into_iter().flatten();
                    leaves.extend(fields.map(|(k, v)| (format!("{path}.{k}"), v.clone())));
                    leaves.insert(path, Value::Null);
                }
            }
            _ => drop(leaves.insert(format!(".spec.{name}"), value.clone())),
        }
    }
    leaves
}

type Owner = (String, bool);

#[derive(Default)]
struct Model {
    values: BTreeMap<String, Value>,
    owners: BTreeMap<String, BTreeSet<Owner>>,
}

impl Model {
    fn set(&mut self, path: &str, value: &Value, owner: &Owner) {
        let owners = self.owners.entry(path.to_owned()).or_default();
        if self.values.insert(path.to_owned(), value.clone()).as_ref() != Some(value) {
            owners.clear();
        }
        owners.insert(owner.clone());
    }

    /// Removes a path and everything below it.
    fn remove(&mut self, path: &str) {
        let is_below = |other: &str| other == path || other.starts_with(&format!("{path}."));
        self.values.retain(|other, _| !is_below(other));
        self.owners.retain(|other, _| !is_below(other));
    }

    fn write(&mut self, owner: &Owner, object: &BTreeMap<String, Value>) {
        let gone: Vec<_> =
            self.values.keys().filter(|it| !object.contains_key(*it)).cloned().collect();
        gone.iter().for_each(|path| self.remove(path));
        for (path, value) in object {
            if self.values.get(path) != Some(value) {
                self.set(path, value, owner);
            }
        }
    }

    fn apply(
        &mut self,
        owner: &Owner,
        said: &BTreeMap<String, Value>,
        force: bool,
    ) -> Result<(), BTreeSet<String>> {
        let others =
            |path: &String| self.owners.get(path).is_some_and(|it| it.iter().any(|it| it != owner));
        let differs = |(path, value): &(&String, &Value)| self.values.get(*path) != Some(value);
        let conflicts: BTreeSet<_> =
            said.iter().filter(differs).map(|(path, _)| path.clone()).filter(others).collect();
        if !force && !conflicts.is_empty() {
            return Err(conflicts);
        }
        let mut last = Vec::new();
        for (path, owners) in &mut self.owners {
            if owners.remove(owner) && !said.contains_key(path) && owners.is_empty() {
                last.push(path.clone());
            }
        }
        last.iter().for_each(|path| self.remove(path));
        said.iter().for_each(|(path, value)| self.set(path, value, owner));
        Ok(())
    }

    fn owned(&self) -> BTreeMap<Owner, BTreeSet<String>> {
        let mut owned = BTreeMap::<_, BTreeSet<_>>::new();
        for (path, owners) in &self.owners {
            for owner in owners {
                owned.entry(owner.clone()).or_default().insert(path.clone());
            }
        }
        owned
    }
}

/// Returns owned paths, excluding maps and lists themselves, which the model does not track.
fn owned(managers: &Managers) -> BTreeMap<Owner, BTreeSet<String>> {
    let containers = [".spec", ".spec.map", ".spec.set", ".spec.list"];
    let leaf = |path: &String| !containers.contains(&path.as_str());
    let of = |entry: &super::Entry| {
        let paths: BTreeSet<_> = entry.fields.paths().into_iter().filter(leaf).collect();
        (!paths.is_empty()).then(|| ((entry.manager.clone(), entry.applies), paths))
    };
    managers.0.iter().filter_map(of).collect()
}

#[derive(Debug, Clone)]
enum Operation {
    Apply { who: u8, said: Value, force: bool },
    Write { who: u8, object: Value },
}

fn specs() -> impl Strategy<Value = Value> {
    let number = || prop::option::weighted(0.4, 0..3_i32);
    let item = prop::option::of((number(), number()));
    let set = prop::sample::subsequence(vec!["u", "v", "w"], 0..=3).prop_shuffle();
    let scalars = (number(), number(), number());
    (scalars, [number(), number()], set, [item.clone(), item], any::<bool>()).prop_map(
        |((a, b, one), map, set, list, turned)| {
            let mut spec = Map::new();
            let mut put =
                |name: &str, value: Option<Value>| value.map(|it| spec.insert(name.to_owned(), it));
            put("a", a.map(Value::from));
            put("b", b.map(Value::from));
            put("one", one.map(|it| json!([it])));
            let entries =
                ["k", "l"].iter().zip(map).filter_map(|(k, v)| Some(((*k).to_owned(), v?.into())));
            let map: Map<_, _> = entries.collect();
            put("map", (!map.is_empty()).then_some(Value::Object(map)));
            put("set", (!set.is_empty()).then(|| json!(set)));
            let items = ["n", "o"].iter().zip(list).filter_map(|(name, item)| {
                let (x, y) = item?;
                let fields = [
                    ("name", Some(json!(name))),
                    ("x", x.map(Value::from)),
                    ("y", y.map(Value::from)),
                ];
                Some(
                    fields
                        .into_iter()
                        .filter_map(|(k, v)| Some((k.to_owned(), v?)))
                        .collect::<Value>(),
                )
            });
            let mut items: Vec<Value> = items.collect();
            if turned {
                items.reverse();
            }
            put("list", (!items.is_empty()).then_some(Value::Array(items)));
            Value::Object(spec)
        },
    )
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let applied = (0..3_u8, specs(), any::<bool>());
    let deed = prop_oneof![
        3 => applied.prop_map(|(who, spec, force)| Operation::Apply { who, said: with_spec(spec), force }),
        1 => (0..3_u8, specs()).prop_map(|(who, spec)| Operation::Write { who, object: with_spec(spec) }),
    ];
    prop::collection::vec(deed, 1..12)
}

proptest! {
    #[test]
    fn apply_matches_the_reference_model(deeds in operations()) {
        let definition = widget();
        let kind = definition.versions[0].kind.clone();
        let (mut live, mut managers, mut model) = (with_spec(json!({})), Managers::default(), Model::default());
        for (second, deed) in deeds.iter().enumerate() {
            let time = format!("2026-11-21T10:00:{second:02}Z");
            match deed {
                Operation::Write { who, object } => {
                    let name = format!("m{who}");
                    managers.record_update(&kind, &FieldManager { name: &name, part: "", time: &time }, &live, object);
                    live = object.clone();
                    model.write(&(name, false), &leaves(object));
                }
                Operation::Apply { who, said, force } => {
                    let name = format!("m{who}");
                    let saying = ApplyRequest { author: FieldManager { name: &name, part: "", time: &time }, configuration: said, force: *force };
                    let done = apply(&definition, &live, &managers, &saying);
                    let expected = model.apply(&(name.clone(), true), &leaves(said), *force);
                    let fields = |conflicts: Vec<Conflict>| conflicts.into_iter().map(|it| it.field).collect();
                    prop_assert_eq!(done.as_ref().map(|_| ()).map_err(|it| fields(it.clone())), expected);
                    let Ok((object, owners)) = done else { continue };
                    let later = FieldManager { time: "2027-01-01T00:00:00Z", ..saying.author };
                    let again = apply(&definition, &object, &owners, &ApplyRequest { author: later, ..saying });
                    let (same, same_owners) = again.expect("what was applied can be applied again");
                    prop_assert_eq!(&same, &object);
                    prop_assert_eq!(same_owners.to_json("v1"), owners.to_json("v1"));
                    (live, managers) = (object, owners);
                }
            }
            prop_assert_eq!(leaves(&live), model.values.clone());
            prop_assert_eq!(owned(&managers), model.owned());
            let mut stored = live.clone();
            let entries = to_stored(&definition, &managers, &stored);
            object::set_metadata(&mut stored, "managedFields", entries);
            prop_assert_eq!(managers_of(&definition, &stored).to_json("v1"), managers.to_json("v1"));
        }
    }
}

fn apply_as<'a>(name: &'a str, said: &'a Value) -> ApplyRequest<'a> {
    ApplyRequest {
        author: FieldManager { name, part: "", time: "2026-11-21T11:00:00Z" },
        configuration: said,
        force: false,
    }
}

fn config_map(data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": data})
}

fn config_maps() -> &'static ResourceDefinition {
    let found = kinds::served().iter().find(|it| it.kind.name == "ConfigMap");
    &found.expect("served").definition
}

#[test]
fn kubectl_migrates_from_client_side_apply() {
    let definition = config_maps();
    let last = config_map(json!({"a": "1", "b": "1", "c": "1"}));
    let mut live = config_map(json!({"a": "1", "b": "1", "c": "2"}));
    object::set_annotation(&mut live, super::LAST_APPLIED, Some(&last.to_string()));
    let nobody = Managers::default();
    let said = config_map(json!({"a": "2"}));
    let others = apply(definition, &live, &nobody, &apply_as("flux", &said));
    let conflict = Conflict {
        manager: "\"before-first-apply\" using v1".to_owned(),
        field: ".data.a".to_owned(),
    };
    assert_eq!(others, Err(vec![conflict]));
    let (applied, _) =
        apply(definition, &live, &nobody, &apply_as("kubectl", &said)).expect("its own");
    assert_eq!(applied["data"], json!({"a": "2", "b": "1", "c": "2"}));
    let noted = object::annotation(&applied, super::LAST_APPLIED).expect("kept up to date");
    assert_eq!(serde_json::from_str::<Value>(noted).expect("JSON"), said);
    let changed_since = config_map(json!({"a": "2", "c": "3"}));
    let refused = apply(definition, &live, &nobody, &apply_as("kubectl", &changed_since));
    assert_eq!(refused.expect_err("somebody else changed it").len(), 1);
}

#[test]
fn applied_list_order_is_kept_and_other_items_stay() {
    let definition = widget();
    let items = |names: &str| -> Vec<Value> {
        names.chars().map(|name| json!({"name": name.to_string()})).collect()
    };
    for (live, said, expected) in [
        ("ab", "xa", "xab"),
        ("ab", "x", "abx"),
        ("abc", "xc", "abxc"),
        ("amb", "ba", "mba"),
        ("", "ba", "ba"),
    ] {
        let live = with_spec(json!({"list": items(live)}));
        let said = with_spec(json!({"list": items(said)}));
        let (applied, _) = apply(&definition, &live, &Managers::default(), &apply_as("m", &said))
            .expect("applied");
        assert_eq!(applied["spec"]["list"], json!(items(expected)));
    }
}
