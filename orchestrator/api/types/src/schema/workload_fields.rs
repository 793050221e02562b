//! Tests that Podium does not silently ignore any field of a workload kind. `workload_fields.txt` lists every field and
//! how Podium handles it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Value, json};

use super::tree::{FieldType, Tree};
use crate::resource::Resource;
use crate::{kinds, validation};

#[derive(Clone, Copy)]
enum Class {
    /// The field is implemented. Holds the path of the source file that reads it.
    Implemented(&'static str),
    Refused,
    NoEffect,
}

/// A type and one of its fields.
type Key = (&'static str, &'static str);

fn classes() -> BTreeMap<Key, Class> {
    let mut classes = BTreeMap::new();
    let mut owner = "";
    for line in include_str!("workload_fields.txt").lines().filter(|line| !line.starts_with('#')) {
        let Some((class, fields)) = line.trim().split_once(": ") else {
            owner = line;
            continue;
        };
        let class = match class.strip_prefix("implemented in ") {
            Some(file) => Class::Implemented(file),
            None if class == "refused" => Class::Refused,
            None if class.starts_with("no effect (") => Class::NoEffect,
            None => panic!("unknown class: {line}"),
        };
        for field in fields.split(' ') {
            assert!(
                classes.insert((owner, field), class).is_none(),
                "{owner}.{field} is listed twice"
            );
        }
    }
    classes
}

/// One occurrence of a field in a kind.
struct Occurrence {
    key: Key,
    /// The field's path as validation prints it, such as `spec.containers[0].name`.
    path: String,
    shape: &'static FieldType,
}

/// Lists the fields below `shape`. The fields of an object that is rejected or has no effect need no classification of
/// their own.
fn walk(
    shape: &FieldType,
    path: &str,
    classes: &BTreeMap<Key, Class>,
    occurrences: &mut Vec<Occurrence>,
) {
    match shape {
        FieldType::List(item) | FieldType::Map(item) => {
            walk(item, &format!("{path}[0]"), classes, occurrences);
        }
        FieldType::Object(index) => {
            let ty = Tree::built_in().ty(*index);
            let has_metadata = ty.field("metadata").is_some();
            for field in ty.fields() {
                let key = (ty.name(), &*field.name);
                if has_metadata && ["apiVersion", "kind", "metadata", "status"].contains(&key.1) {
                    continue;
                }
                let path =
                    if path.is_empty() { key.1.to_owned() } else { format!("{path}.{}", key.1) };
                if matches!(classes.get(&key), Some(Class::Implemented(_))) {
                    walk(&field.shape, &path, classes, occurrences);
                }
                occurrences.push(Occurrence { key, path, shape: &field.shape });
            }
        }
        _ => {}
    }
}

fn contains_pod_spec(shape: &FieldType, seen: &mut BTreeSet<usize>) -> bool {
    match shape {
        FieldType::List(item) | FieldType::Map(item) => contains_pod_spec(item, seen),
        FieldType::Object(index) if seen.insert(*index) => {
            let ty = Tree::built_in().ty(*index);
            ty.name() == "PodSpec"
                || ty.fields().iter().any(|field| contains_pod_spec(&field.shape, seen))
        }
        _ => false,
    }
}

/// Every field of every served kind that contains a pod spec.
fn occurrences(classes: &BTreeMap<Key, Class>) -> Vec<(&'static Resource, Occurrence)> {
    let mut occurrences = Vec::new();
    for resource in kinds::served().iter().filter(|resource| !resource.kind.schema.is_custom()) {
        let root = resource.kind.schema.root();
        let mut fields = Vec::new();
        if contains_pod_spec(root, &mut BTreeSet::new()) {
            walk(root, "", classes, &mut fields);
        }
        occurrences.extend(fields.into_iter().map(|field| (&**resource, field)));
    }
    occurrences
}

/// Returns a non-empty value of this type.
fn sample(shape: &FieldType) -> Value {
    match shape {
        FieldType::Bool => json!(true),
        FieldType::Int32 | FieldType::Int64 => json!(1),
        FieldType::List(item) => json!([sample(item)]),
        FieldType::Map(item) => json!({"key": sample(item)}),
        FieldType::Object(index) => {
            let fields = Tree::built_in().ty(*index).fields().iter();
            fields.map(|field| (field.name.to_string(), sample(&field.shape))).collect()
        }
        _ => json!("1"),
    }
}

#[test]
fn every_workload_field_is_classified() {
    let classes = classes();
    let served: BTreeSet<Key> = occurrences(&classes).iter().map(|(_, field)| field.key).collect();
    let missing: Vec<_> = served.iter().filter(|key| !classes.contains_key(*key)).collect();
    assert!(missing.is_empty(), "implement or refuse, and add to workload_fields.txt: {missing:?}");
    let stale: Vec<_> = classes.keys().filter(|key| !served.contains(*key)).collect();
    assert!(stale.is_empty(), "no served kind has these fields: {stale:?}");
}

#[test]
fn validation_agrees_with_the_classification() {
    let classes = classes();
    let mut wrong = BTreeMap::new();
    for (resource, Occurrence { key, path, shape }) in occurrences(&classes) {
        let object = path.rsplit('.').fold(sample(shape), |mut value, name| {
            match name.strip_suffix("[0]") {
                Some("initContainers") => {
                    // Only sidecars may have probes and hooks.
                    value["restartPolicy"] = json!("Always");
                    json!({"initContainers": [value]})
                }
                Some(name) => json!({name: [value]}),
                None => json!({name: value}),
            }
        });
        let mut causes = validation::create(&resource.definition, &object);
        causes.retain(|cause| cause.field == path);
        let has = |text: &str| causes.iter().any(|cause| cause.message.contains(text));
        let agrees = match classes.get(&key) {
            Some(Class::Refused) => has("Forbidden"),
            _ => !has("not supported by Podium"),
        };
        if !agrees {
            wrong.insert(key, format!("{} {path}: {causes:?}", resource.kind.name));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn implemented_fields_are_read_by_the_named_file() {
    let normalized = |name: &str| name.replace('_', "").to_lowercase();
    let mut words = BTreeMap::new();
    let mut unread = Vec::new();
    for ((owner, field), class) in classes() {
        let Class::Implemented(file) = class else { continue };
        let words: &BTreeSet<String> = words.entry(file).or_insert_with(|| {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(file);
            let source = std::fs::read_to_string(path).expect(file);
            let code = source.lines().take_while(|line| !line.ends_with("mod tests {"));
            code.filter(|line| !line.trim_start().starts_with("//"))
                .flat_map(|line| {
                    line.split(|character: char| !character.is_alphanumeric() && character != '_')
                })
                .map(normalized)
                .collect()
        });
        if !words.contains(&normalized(field)) {
            unread.push(format!("{owner}.{field} in {file}"));
        }
    }
    assert!(unread.is_empty(), "{unread:#?}");
}
