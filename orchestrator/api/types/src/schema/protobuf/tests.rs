mod sample;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::write::{protobuf_envelope, write_protobuf};
use super::{MAGIC, ProtobufError, read_protobuf};
use crate::kind::Kind;
use crate::kinds;
use crate::resource::of;
use crate::schema::{FieldValidation, check};
use sample::sample;

/// All kinds that clients can send as protobuf.
fn all() -> Vec<Kind> {
    let travelling = [
        Kind::built_in("authentication.k8s.io", "v1", "TokenRequest"),
        Kind::built_in("autoscaling", "v1", "Scale"),
        Kind::built_in("", "v1", "Binding"),
        Kind::built_in("policy", "v1", "Eviction"),
        Kind::meta("DeleteOptions"),
    ];
    let served = kinds::served().iter().map(|resource| (*resource.kind).clone());
    served.chain(travelling).filter(|kind| kind.schema.has_protobuf()).collect()
}

#[test]
fn only_podium_and_metrics_kinds_lack_protobuf() {
    for resource in kinds::served() {
        let kind = &resource.kind;
        let has_none = matches!(&*kind.group, "podium.dev" | "metrics.k8s.io");
        assert_eq!(kind.schema.has_protobuf(), !has_none, "{resource:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn random_objects_of_every_kind_round_trip_through_protobuf(seed: u64) {
        for kind in all() {
            let (object, body) = sample(&kind, seed);
            prop_assert_eq!(read_protobuf(&kind, &body), Ok(object.clone()), "{}", kind.name);
            prop_assert_eq!(round_trip(&kind, &object), Ok(object.clone()), "{}", kind.name);
            prop_assert!(check(&kind, object, FieldValidation::Strict).is_ok(), "{}", kind.name);
        }
    }
}

fn round_trip(kind: &Kind, object: &Value) -> Result<Value, ProtobufError> {
    let message = write_protobuf(kind, object.to_string().as_bytes())?;
    read_protobuf(
        kind,
        &[protobuf_envelope(kind.api_version(), &kind.name, message.len()), message].concat(),
    )
}

#[test]
fn encoder_keeps_escapes_long_values_and_early_times() {
    let kind = &of("Lease").kind;
    for (length, time) in
        [(120, "1969-12-31T23:59:59.250000Z"), (20_000, "1970-01-01T00:00:00.000000Z")]
    {
        let annotations = json!({"a\"\\": "\n\u{1}é\\", "empty": "", "long": "x".repeat(length)});
        let lease = json!({"apiVersion": kind.api_version(), "kind": "Lease",
            "metadata": {"annotations": annotations}, "spec": {"renewTime": time, "leaseTransitions": 0}});
        assert_eq!(round_trip(kind, &lease), Ok(lease));
    }
}

#[test]
fn encoder_omits_nulls_and_unknown_fields_and_names_a_wrong_type() {
    let kind = &of("Pod").kind;
    let pod = json!({"later": [{"a": "]"}], "metadata": {"creationTimestamp": null, "name": "n"}});
    assert_eq!(
        round_trip(kind, &pod),
        Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "n"}}))
    );
    let error = round_trip(kind, &json!({"spec": {"priority": "high"}})).expect_err("a string");
    assert_eq!(
        error.to_string(),
        r#"protobuf: the field has the wrong type (in field "spec.priority")"#
    );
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
fn protobuf_zero_values_of_unset_fields_are_omitted() {
    // replicas: 0, paused: false, minReadySeconds: 0
    let spec = [1 << 3, 0, 7 << 3, 0, 5 << 3, 0];
    let object = read_protobuf(&of("Deployment").kind, &body(&message(&[(2, &spec)])));
    assert_eq!(object, Ok(json!({"spec": {"replicas": 0}})));
}

#[test]
fn unknown_protobuf_fields_are_reported_unless_empty() {
    // Field 15 is 1, and field 16 is 0.
    let metadata = [message(&[(1, b"a")]), vec![15 << 3, 1, 0x80, 1, 0]].concat();
    let kind = &of("ConfigMap").kind;
    let object = read_protobuf(kind, &body(&message(&[(1, &metadata)]))).expect("a message");
    assert_eq!(object, json!({"metadata": {"name": "a", "15": null}}));
    let error = check(kind, object, FieldValidation::Strict).expect_err("one is unknown");
    assert_eq!(error.to_string(), r#"strict decoding error: unknown field "metadata.15""#);
}

#[test]
fn protobuf_errors_name_the_problem() {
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
fn body_of_another_kind_yields_only_type_meta() {
    let pod = read_protobuf(&of("ConfigMap").kind, &sample(&of("Pod").kind, 1).1);
    assert_eq!(pod, Ok(json!({"apiVersion": "v1", "kind": "Pod"})));
}

proptest! {
    #[test]
    fn protobuf_decoder_never_panics(
        bytes in prop::collection::vec(any::<u8>(), 0..200),
        kind in prop::sample::select(kinds::served()),
    ) {
        let _ = read_protobuf(&kind.kind, &body(&bytes[..bytes.len().min(100)]));
        let _ = read_protobuf(&kind.kind, &[MAGIC, &bytes].concat());
    }

    #[test]
    fn corrupted_protobuf_never_panics_decoder_or_check(
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        kind in prop::sample::select(all()),
        seed: u64,
    ) {
        let kind = &kind;
        let (_, mut bytes) = sample(kind, seed);
        for (place, byte) in damage {
            *place.get_mut(&mut bytes) = byte;
        }
        if let Ok(object) = read_protobuf(kind, &bytes) {
            let _ = check(kind, object, FieldValidation::Strict);
        }
    }
}
