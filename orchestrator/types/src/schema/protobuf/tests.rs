use std::fs;
use std::path::{Path, PathBuf};

use proptest::prelude::*;
use serde_json::{Value, json};

use super::{MAGIC, ProtobufError, read_protobuf};
use crate::kind::Kind;
use crate::kinds;
use crate::resource::of;
use crate::schema::tree::{Shape, Tree};
use crate::schema::{FieldValidation, check};

/// Fields that are younger than the samples, which are of 1.37's first beta.
const YOUNGER: [&str; 1] = ["runningInUserNamespace"];

/// Objects with a value in every field, as Kubernetes encodes them: `testdata/HEAD/*.pb` of k8s.io/api.
fn sample(name: &str) -> Vec<u8> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/protobuf");
    let path: PathBuf = folder.join(format!("{name}.pb"));
    fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn sample_of(kind: &Kind) -> Vec<u8> {
    let group = if kind.group.is_empty() { "core" } else { &kind.group };
    sample(&format!("{group}.{}.{}", kind.version, kind.name))
}

/// Notes the fields that do not hold what the samples have there: texts are made of the names of their fields.
fn compare(shape: &Shape, value: &Value, name: &str, path: &str, wrong: &mut Vec<String>) {
    let right = match shape {
        Shape::String | Shape::IntOrString => *value == format!("{name}Value"),
        Shape::Object(index) => {
            for field in Tree::built_in().ty(*index).fields() {
                let (name, path) = (&field.name, format!("{path}.{}", field.name));
                if !YOUNGER.contains(&&**name) && field.wire.way != 0 {
                    compare(&field.shape, &value[&**name], name, &path, wrong);
                }
            }
            value.is_object()
        }
        Shape::List(shape) => {
            compare(shape, &value[0], name, path, wrong);
            value.is_array()
        }
        // Nobody has put a time into the only map of times.
        Shape::Map(shape) if **shape == Shape::Time => value.is_object(),
        Shape::Map(shape) => {
            compare(shape, &value[&format!("{name}Key")], name, path, wrong);
            value.is_object()
        }
        Shape::Bool => *value == true,
        Shape::Int32 | Shape::Int64 => value.as_i64().is_some_and(|number| number > 0),
        Shape::Bytes | Shape::Time | Shape::MicroTime | Shape::Quantity => value.is_string(),
        Shape::Any | Shape::Double => !value.is_null(),
    };
    if !right {
        wrong.push(format!("{path}: {value}"));
    }
}

#[test]
fn every_field_of_every_kind_is_read_from_what_kubernetes_writes() {
    let travelling = [
        Kind::built_in("authentication.k8s.io", "v1", "TokenRequest"),
        Kind::built_in("autoscaling", "v1", "Scale"),
        Kind::built_in("", "v1", "Binding"),
        Kind::built_in("policy", "v1", "Eviction"),
        Kind::new("", "v1", "DeleteOptions", Kind::machinery("DeleteOptions").schema),
    ];
    let served = kinds::served().iter().map(|resource| &*resource.kind);
    let mut wrong = Vec::new();
    for kind in served.chain(&travelling).filter(|kind| kind.schema.has_protobuf()) {
        let object = read_protobuf(kind, &sample_of(kind))
            .unwrap_or_else(|error| panic!("{kind:?}: {error}"));
        compare(kind.schema.root(), &object, "", &kind.name, &mut wrong);
        assert_eq!(
            (&object["kind"], &object["apiVersion"]),
            (&json!(kind.name), &json!(kind.api_version()))
        );
        check(kind, object, FieldValidation::Strict)
            .unwrap_or_else(|error| panic!("{kind:?}: {error}"));
    }
    assert_eq!(wrong, Vec::<String>::new());
    let custom: Vec<_> =
        kinds::served().iter().filter(|it| !it.kind.schema.has_protobuf()).collect();
    let own =
        [kinds::resources::CLUSTER_UPGRADES, kinds::resources::MACHINES, kinds::resources::PEOPLE];
    assert_eq!(custom, own.map(|resource| kinds::stored(&resource).expect("served")));
}

/// A message of fields that hold bytes.
fn message(fields: &[(u8, &[u8])]) -> Vec<u8> {
    let field = |(number, bytes): &(u8, &[u8])| {
        let length = u8::try_from(bytes.len()).expect("a short field");
        [&[number << 3 | 2, length], *bytes].concat()
    };
    fields.iter().flat_map(field).collect()
}

fn body(message_of_object: &[u8]) -> Vec<u8> {
    [MAGIC, &message(&[(2, message_of_object)])].concat()
}

#[test]
fn zeros_that_nobody_has_set_are_left_out() {
    // replicas: 0, paused: false, minReadySeconds: 0
    let spec = [1 << 3, 0, 7 << 3, 0, 5 << 3, 0];
    let object = read_protobuf(&of("Deployment").kind, &body(&message(&[(2, &spec)])));
    assert_eq!(object, Ok(json!({"spec": {"replicas": 0}})));
}

#[test]
fn unknown_fields_are_found_by_the_check_unless_they_are_empty() {
    // Number 15 is 1, and number 16 is 0.
    let metadata = [message(&[(1, b"a")]), vec![15 << 3, 1, 0x80, 1, 0]].concat();
    let kind = &of("ConfigMap").kind;
    let object = read_protobuf(kind, &body(&message(&[(1, &metadata)]))).expect("a message");
    assert_eq!(object, json!({"metadata": {"name": "a", "15": null}}));
    let error = check(kind, object, FieldValidation::Strict).expect_err("one is unknown");
    assert_eq!(error.to_string(), r#"strict decoding error: unknown field "metadata.15""#);
}

#[test]
fn what_cannot_be_read_is_named() {
    let kind = &of("Deployment").kind;
    let error = |body: &[u8]| read_protobuf(kind, body).expect_err("no message").to_string();
    assert!(error(b"{}").contains("does not begin with"));
    let template = message(&[(3, &message(&[(1, &message(&[(1, b"\xff")]))]))]);
    assert_eq!(
        error(&body(&message(&[(2, &template)]))),
        r#"protobuf: the text is not UTF-8 (in field "spec.template.metadata.name")"#
    );
    assert_eq!(
        error(&body(&message(&[(2, &[1 << 3 | 2, 9])]))),
        r#"protobuf: the message is malformed, or ends too early (in field "spec")"#
    );
    let gzip = [MAGIC, &message(&[(3, b"gzip")])].concat();
    assert_eq!(read_protobuf(kind, &gzip), Err(ProtobufError::Encoding("gzip".to_owned())));
}

#[test]
fn of_another_kind_only_its_name_is_read() {
    let pod = read_protobuf(&of("ConfigMap").kind, &sample("core.v1.Pod"));
    assert_eq!(pod, Ok(json!({"apiVersion": "v1", "kind": "Pod"})));
}

proptest! {
    #[test]
    fn no_bytes_make_the_reader_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..200),
        kind in prop::sample::select(kinds::served()),
    ) {
        let _ = read_protobuf(&kind.kind, &body(&bytes[..bytes.len().min(100)]));
        let _ = read_protobuf(&kind.kind, &[MAGIC, &bytes].concat());
    }

    #[test]
    fn damaged_objects_make_neither_the_reader_nor_the_check_panic(
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        kind in prop::sample::select(kinds::served()),
    ) {
        let kind = &kind.kind;
        prop_assume!(kind.schema.has_protobuf());
        let mut bytes = sample_of(kind);
        for (place, byte) in damage {
            *place.get_mut(&mut bytes) = byte;
        }
        if let Ok(object) = read_protobuf(kind, &bytes) {
            let _ = check(kind, object, FieldValidation::Strict);
        }
    }
}
