//! Tests that the field tree, the patch merge strategies and the typed views agree.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::tree::{Field, FieldType, Tree};
use super::{FieldValidation, check, merge_of};
use crate::k8s::DeepMerge;
use crate::k8s::api::{authentication, autoscaling, core, policy};
use crate::k8s::apimachinery::pkg::apis::meta;
use crate::kind::Kind;
use crate::kinds;
use crate::kinds::podium::cluster_upgrade::ClusterUpgrade;
use crate::kinds::podium::machine::Machine;
use crate::kinds::podium::scheduler_profile::SchedulerProfile;
use crate::kinds::typed::{Visitor, visit_all};
use crate::object::{from_value, to_value};

/// String fields that are enums in the corresponding Rust type, each with a valid value.
const WORDS: [(&str, &str, &str); 4] = [
    ("MachineSpec", "voting", "Allowed"),
    ("OsStatus", "phase", "Staged"),
    ("PersistentVolumeClaim", "apiVersion", "v1"),
    ("PersistentVolumeClaim", "kind", "PersistentVolumeClaim"),
];

/// Builds a value with every field set. `text` makes different values distinguishable.
fn full(shape: &FieldType, text: &str) -> Value {
    match shape {
        FieldType::Any => json!({"any": text}),
        FieldType::String => json!(text),
        FieldType::Bool => json!(true),
        FieldType::Int32 | FieldType::Int64 => json!(text.len()),
        FieldType::Double => json!(0.5),
        FieldType::Bytes => json!("AAAA"),
        FieldType::Time => json!("2026-11-21T10:00:00Z"),
        FieldType::MicroTime => json!("2026-11-21T10:00:00.000000Z"),
        FieldType::Quantity => json!("500m"),
        FieldType::IntOrString => json!(text),
        FieldType::List(items) => json!([full(items, text)]),
        FieldType::Map(values) => json!({text: full(values, text)}),
        FieldType::Object(index) | FieldType::Either(index, _) => {
            let ty = Tree::built_in().ty(*index);
            // JSON schemas are recursive, so stop at the second level.
            let text = match (ty.name(), text) {
                ("JSONSchemaProps", "") => return json!({}),
                ("JSONSchemaProps", _) => "",
                _ => text,
            };
            let value = |field: &Field| {
                let is_here =
                    |(of, name, _): &&(&str, &str, &str)| *of == ty.name() && *name == field.name;
                let word = WORDS.iter().find(is_here).map(|(_, _, word)| json!(word));
                word.unwrap_or_else(|| full(&field.shape, text))
            };
            let fields = ty.fields().iter();
            Value::Object(fields.map(|field| (field.name.to_string(), value(field))).collect())
        }
    }
}

fn full_object(kind: &Kind) -> Value {
    let mut object = full(kind.schema.root(), "a");
    object["apiVersion"] = json!(kind.api_version());
    object["kind"] = json!(kind.name);
    object
}

fn kind_of<T: k8s_openapi::Resource>() -> &'static Kind {
    let found = kinds::of_kind(T::GROUP, T::VERSION, T::KIND);
    &found.unwrap_or_else(|| panic!("{} {} is not served", T::API_VERSION, T::KIND)).kind
}

/// Asserts that an object with every field set is unchanged by decoding and by a round trip through its Rust type.
fn survives<T: Serialize + DeserializeOwned>(kind: &Kind) {
    let object = full_object(kind);
    let decoded = check(kind, object.clone(), FieldValidation::Strict)
        .unwrap_or_else(|error| panic!("{kind:?}: {error}"));
    assert_eq!(decoded.object, object, "{kind:?}");
    let view = from_value::<T>(&object).expect("the typed view takes the object");
    let mut viewed = to_value(&view).expect("JSON");
    // DeleteOptions does not set these fields itself.
    viewed["apiVersion"] = object["apiVersion"].clone();
    viewed["kind"] = object["kind"].clone();
    assert_eq!(viewed, object, "{kind:?}");
}

struct RoundTripCheck;

impl Visitor for RoundTripCheck {
    fn visit<T>(&mut self)
    where
        T: k8s_openapi::Resource + DeepMerge + Serialize + DeserializeOwned,
    {
        survives::<T>(kind_of::<T>());
    }
}

#[test]
fn fully_populated_objects_round_trip_through_typed_views() {
    visit_all(&mut RoundTripCheck);
    survives::<Machine>(kind_of::<Machine>());
    survives::<SchedulerProfile>(&Kind::built_in("podium.dev", "v1", "SchedulerProfile"));
    survives::<ClusterUpgrade>(&Kind::built_in("podium.dev", "v1", "ClusterUpgrade"));
    survives::<autoscaling::v1::Scale>(&Kind::built_in("autoscaling", "v1", "Scale"));
    let request = Kind::built_in("authentication.k8s.io", "v1", "TokenRequest");
    survives::<authentication::v1::TokenRequest>(&request);
    survives::<core::v1::Binding>(&Kind::built_in("", "v1", "Binding"));
    survives::<policy::v1::Eviction>(&Kind::built_in("policy", "v1", "Eviction"));
    survives::<meta::v1::Status>(&Kind::meta("Status"));
    survives::<meta::v1::DeleteOptions>(&Kind::meta("DeleteOptions"));
}

/// The result of merging two values of a list field.
#[derive(Debug, PartialEq, Eq)]
enum MergeOutcome {
    Replaced,
    Merged,
}

fn merged<T: DeepMerge + Serialize + DeserializeOwned>(first: &Value, second: &Value) -> Value {
    let mut object: T = from_value(first).expect("a typed view");
    object.merge_from(from_value(second).expect("a typed view"));
    to_value(&object).expect("JSON")
}

/// Collects the field path of every list under a type.
fn lists(index: usize, path: &[&'static str], found: &mut Vec<(Vec<&'static str>, usize)>) {
    for Field { name, shape, .. } in Tree::built_in().ty(index).fields() {
        let name: &'static str = name;
        let below: Vec<&'static str> = path.iter().copied().chain([name]).collect();
        if let FieldType::List(_) = shape {
            found.push((below.clone(), index));
        }
        if let FieldType::Object(index) = shape {
            lists(*index, &below, found);
        }
        // Descend only into lists that are merged by key. Others are replaced with all their contents.
        if let FieldType::List(items) = shape
            && let FieldType::Object(item) = items.as_ref()
            && merge_of(Tree::built_in().ty(index).name(), name)
                .is_some_and(|merge| merge.key.is_some())
        {
            lists(*item, &below, found);
        }
    }
}

/// Builds nested objects down to a list. Intermediate lists have one item with a fixed key.
fn object_with(root: usize, path: &[&'static str], list: Value) -> Value {
    let ty = Tree::built_in().ty(root);
    let (first, rest) = path.split_first().expect("a path");
    let shape = &ty.field(first).expect("a field").shape;
    let value = match (rest.is_empty(), shape) {
        (true, _) => list,
        (false, FieldType::Object(index)) => object_with(*index, rest, list),
        (false, FieldType::List(items)) => {
            let FieldType::Object(item) = items.as_ref() else { panic!("a list of objects") };
            let mut item = object_with(*item, rest, list);
            if let Some(key) = merge_of(ty.name(), first).and_then(|merge| merge.key) {
                item[key] =
                    if key == "containerPort" || key == "port" { json!(1) } else { json!("same") };
            }
            json!([item])
        }
        (false, _) => panic!("an object or a list of objects"),
    };
    Value::Object(Map::from_iter([((*first).to_owned(), value)]))
}

fn compare<T: DeepMerge + Serialize + DeserializeOwned>(kind: &Kind, different: &mut Vec<String>) {
    let FieldType::Object(root) = kind.schema.root() else { panic!("an object") };
    let mut found = Vec::new();
    lists(*root, &[], &mut found);
    for (path, owner) in found {
        let owner = Tree::built_in().ty(owner);
        let field = path.last().expect("a field");
        let shape = &owner.field(field).expect("a field").shape;
        let object = |text: &str| {
            let mut object = object_with(*root, &path, full(shape, text));
            object["apiVersion"] = json!(kind.api_version());
            object["kind"] = json!(kind.name);
            object
        };
        let both = merged::<T>(&object("a"), &object("bb"));
        let mut place = &both;
        for name in &path {
            place = &place[*name];
            if name != field || place.as_array().is_some_and(|list| list.len() == 1) {
                place = if place.is_array() { &place[0] } else { place };
            }
        }
        let put = if place.as_array().is_some_and(|list| list.len() == 2) {
            MergeOutcome::Merged
        } else {
            MergeOutcome::Replaced
        };
        let marked = if merge_of(owner.name(), field).is_some_and(|merge| merge.merge) {
            MergeOutcome::Merged
        } else {
            MergeOutcome::Replaced
        };
        if put != marked {
            let line = format!("{}.{field}: marked {marked:?}, typed {put:?}", owner.name());
            if !different.contains(&line) {
                different.push(line);
            }
        }
    }
}

/// Lists that only server-side apply merges. k8s-openapi merges them too, but a strategic merge patch replaces them.
const APPLY_ONLY: &[&str] = &[
    "CSIDriverSpec.volumeLifecycleModes",
    "CertificateSigningRequestStatus.conditions",
    "CustomResourceDefinitionStatus.conditions",
    "NodePodPreemptionPolicy.disableResizePreemption",
    "PodStatus.nodeAllocatableResourceClaimStatuses",
    "PodStatus.volumeHealth",
    "ResourceClaimStatus.devices",
    "ResourceRequirements.claims",
    "ResourceSliceSpec.skipNodeOperations",
    "StatefulSetSpec.volumeClaimTemplates",
    "UncountedTerminatedPods.failed",
    "UncountedTerminatedPods.succeeded",
    "ValidatingAdmissionPolicyBindingSpec.validationActions",
    "ValidatingAdmissionPolicyStatus.conditions",
    "VolumeHealthStatus.healthConditions",
    "VolumeMount.bindMountOptions",
];

#[derive(Default)]
struct Differences(Vec<String>);

impl Visitor for Differences {
    fn visit<T>(&mut self)
    where
        T: k8s_openapi::Resource + DeepMerge + Serialize + DeserializeOwned,
    {
        compare::<T>(kind_of::<T>(), &mut self.0);
    }
}

#[test]
fn patch_strategies_agree_with_the_typed_merge() {
    let mut different = Differences::default();
    visit_all(&mut different);
    let mut different = different.0;
    different.retain(|line| !APPLY_ONLY.iter().any(|list| line.starts_with(list)));
    assert_eq!(different, Vec::<String>::new());
}
