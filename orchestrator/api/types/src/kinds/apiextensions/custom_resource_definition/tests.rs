use serde_json::{Value, json};

use crate::crd::tests::{crd, lines};
use crate::resource::of;
use crate::schema::{FieldValidation, check};
use crate::{strategy, validation};

const SCHEMA: &str = "spec.versions[0].schema.openAPIV3Schema";

fn created(crd: Value) -> Value {
    let resource = of("CustomResourceDefinition");
    let mut crd = check(&resource.kind, crd, FieldValidation::Strict).expect("a definition").object;
    resource.rules().set_defaults(&mut crd);
    strategy::prepare_create(&resource.definition, &mut crd);
    crd
}

fn causes(crd: Value) -> Vec<String> {
    lines(&validation::create(&of("CustomResourceDefinition").definition, &created(crd)))
}

fn plain() -> Value {
    crd(json!({"type": "object", "properties": {"size": {"type": "integer"}}}))
}

/// Replaces the value at a path of field names and indexes.
fn with(mut crd: Value, path: &str, value: &Value) -> Value {
    let place = path.split('/').fold(&mut crd, |place, step| match step.parse::<usize>() {
        Ok(index) => &mut place[index],
        Err(_) => &mut place[step],
    });
    *place = value.clone();
    crd
}

fn assert_cause(found: &[String], beginning: &str) {
    assert!(found.iter().any(|it| it.starts_with(beginning)), "{beginning}: {found:#?}");
}

/// Each case is a spec schema and the expected error text after its path.
fn assert_rejected(cases: &Value) {
    for case in cases.as_array().expect("cases") {
        let expected = format!("{SCHEMA}.properties[spec]{}", case[1].as_str().expect("a cause"));
        assert_cause(&causes(crd(case[0].clone())), &expected);
    }
}

#[test]
fn crd_names_versions_and_conversion_are_validated() {
    assert_eq!(causes(plain()), [""; 0]);
    let webhook = |client: Value| json!({"strategy": "Webhook", "webhook": {"clientConfig": client, "conversionReviewVersions": ["v1"]}});
    let service = json!({"service": {"name": "a", "namespace": "b", "path": "/convert"}});
    assert_eq!(causes(with(plain(), "spec/conversion", &webhook(service))), [""; 0]);
    for (path, value, cause) in [
        ("metadata/name", json!("other"), "metadata.name: Invalid"),
        ("spec/group", json!("example"), "spec.group: Invalid"),
        ("spec/group", json!("podium.dev"), "spec.group: Forbidden"),
        (
            "spec/group",
            json!("a.k8s.io"),
            "metadata.annotations[api-approved.kubernetes.io]: Required",
        ),
        ("spec/scope", json!("World"), "spec.scope: Unsupported"),
        ("spec/names/kind", json!("A\"B"), "spec.names.kind: Invalid"),
        ("spec/names/listKind", json!("Widget"), "spec.names.listKind: Invalid"),
        ("spec/names/shortNames", json!(["W"]), "spec.names.shortNames[0]: Invalid"),
        ("spec/preserveUnknownFields", json!(true), "spec.preserveUnknownFields: Invalid"),
        ("spec/versions", json!([]), "spec.versions: Invalid"),
        (
            "spec/conversion",
            json!({"strategy": "Webhook"}),
            "spec.conversion.webhook.clientConfig: Required",
        ),
        (
            "spec/conversion",
            webhook(json!({"url": "http://a"})),
            "spec.conversion.webhook.clientConfig.url: Invalid",
        ),
    ] {
        assert_cause(&causes(with(plain(), path, &value)), cause);
    }
}

#[test]
fn crd_version_fields_are_validated() {
    for (path, value, cause) in [
        ("name", json!("V1"), "name: Invalid"),
        ("schema", json!({}), "schema.openAPIV3Schema: Required"),
        ("deprecationWarning", json!("old"), "deprecationWarning: Invalid"),
        (
            "subresources/scale",
            json!({"specReplicasPath": ".a"}),
            "subresources.scale.specReplicasPath: Invalid",
        ),
        (
            "additionalPrinterColumns",
            json!([{"type": "text"}]),
            "additionalPrinterColumns[0].type: Invalid",
        ),
        (
            "selectableFields",
            json!([{"jsonPath": ".spec"}]),
            "selectableFields[0].jsonPath: Invalid",
        ),
        (
            "selectableFields",
            json!([{"jsonPath": ".spec.none"}]),
            "selectableFields[0].jsonPath: Invalid",
        ),
        (
            "selectableFields",
            vec![json!({"jsonPath": ".spec.size"}); 2].into(),
            "selectableFields[1].jsonPath: Duplicate",
        ),
    ] {
        let found = causes(with(plain(), &format!("spec/versions/0/{path}"), &value));
        assert_cause(&found, &format!("spec.versions[0].{cause}"));
    }
    for (path, value, cause) in [
        ("type", json!("string"), "type: Invalid"),
        ("anyOf", json!([{"required": ["spec"]}]), "anyOf: Forbidden"),
        (
            "not",
            json!({"properties": {"other": {}}}),
            "properties[other]: Required value: because it is defined in",
        ),
        (
            "properties/metadata",
            json!({"type": "object", "required": ["labels"]}),
            "properties[metadata]: Forbidden",
        ),
        (
            "properties/kind",
            json!({"type": "string", "default": "A"}),
            "properties[kind].default: Forbidden",
        ),
    ] {
        let path = format!("spec/versions/0/schema/openAPIV3Schema/{path}");
        assert_cause(&causes(with(plain(), &path, &value)), &format!("{SCHEMA}.{cause}"));
    }
}

#[test]
fn crd_schema_must_be_structural() {
    let (text, either) =
        (json!({"type": "string"}), json!([{"type": "integer"}, {"type": "string"}]));
    for good in [
        json!({"x-kubernetes-int-or-string": true, "anyOf": either}),
        json!({"x-kubernetes-int-or-string": true, "allOf": [{"anyOf": either}, {"pattern": "%$"}]}),
        json!({"type": "object", "properties": {"a": text}, "oneOf": [{"required": ["a"]}], "default": {"a": "b"}}),
    ] {
        assert_eq!(causes(crd(good)), [""; 0]);
    }
    assert_rejected(&json!([
        [{}, ".type: Required value: must not be empty for specified object fields"],
        [{"type": "null"}, ".type: Unsupported"],
        [{"type": "array"}, ".items: Required"],
        [{"type": "array", "items": [text]}, ".items: Forbidden"],
        [{"type": "array", "items": text, "uniqueItems": true}, ".uniqueItems: Forbidden"],
        [{"type": "object", "$ref": "#/a"}, ".$ref: Forbidden"],
        [{"type": "object", "properties": {"a": text}, "additionalProperties": false}, ".additionalProperties: Forbidden"],
        [{"type": "string", "anyOf": [text]}, ".anyOf[0].type: Forbidden"],
        [{"type": "string", "not": {"default": ""}}, ".not.default: Forbidden"],
        [{"type": "string", "pattern": "(?=a)"}, ".pattern: Invalid"],
        [{"type": "string", "default": 1}, ".default: Invalid"],
        [{"type": "object", "default": {"a": 1}}, r#".default: Invalid value: {"a":1}: must not have unknown fields"#],
    ]));
}

#[test]
fn crd_list_map_keys_and_cel_rules_are_validated() {
    let item = json!({"type": "object", "properties": {"a": {"type": "string"}}});
    let keyed = |keys: Value| json!({"type": "array", "items": item, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": keys});
    let ruled = |rule: Value| json!({"type": "string", "x-kubernetes-validations": [rule]});
    assert_eq!(
        causes(crd(ruled(json!({"rule": "self==oldSelf", "optionalOldSelf": true})))),
        [""; 0]
    );
    assert_rejected(&json!([
        [keyed(json!([])), ".x-kubernetes-list-map-keys: Required"],
        [keyed(json!(["b"])), ".x-kubernetes-list-map-keys: Invalid"],
        [keyed(json!(["a"])), ".items.properties[a].default: Required"],
        [{"type": "array", "items": item, "x-kubernetes-list-type": "set"}, ".items.x-kubernetes-map-type: Invalid"],
        [{"type": "string", "x-kubernetes-map-type": "atomic"}, ".type: Invalid"],
        [{"type": "object", "x-kubernetes-embedded-resource": true}, ".properties: Required"],
        [{"type": "object", "x-kubernetes-preserve-unknown-fields": false}, ".x-kubernetes-preserve-unknown-fields: Invalid"],
        [ruled(json!({"rule": " "})), ".x-kubernetes-validations[0].rule: Required"],
        [ruled(json!({"rule": "true", "fieldPath": ".a"})), ".x-kubernetes-validations[0].fieldPath: Invalid"],
        [ruled(json!({"rule": "true", "reason": "Why"})), ".x-kubernetes-validations[0].reason: Unsupported"],
        [{"type": "array", "items": ruled(json!({"rule": "self == oldSelf"}))}, ".items.x-kubernetes-validations[0].rule: Invalid"],
    ]));
}

#[test]
fn crd_version_cannot_be_removed_while_in_stored_versions() {
    let definition = &of("CustomResourceDefinition").definition;
    let change = |old: &Value, path: &str, value: Value| {
        let mut new = with(old.clone(), path, &value);
        strategy::prepare_update(definition, &mut new, old, None);
        (lines(&validation::update(definition, &new, old)), new)
    };
    let first = created(plain());
    assert_eq!(first["status"]["storedVersions"], json!(["v1"]));
    let v1 = &first["spec"]["versions"][0];
    let v2 = with(v1.clone(), "name", &json!("v2"));
    let both = json!([with(v1.clone(), "storage", &json!(false)), v2]);
    let (found, second) = change(&first, "spec/versions", both);
    assert_eq!((found.len(), &second["status"]["storedVersions"]), (0, &json!(["v1", "v2"])));
    assert_cause(
        &change(&second, "spec/versions", json!([v2])).0,
        "status.storedVersions[0]: Invalid",
    );
    let migrated = with(second, "status/storedVersions", &json!(["v2"]));
    assert_eq!(change(&migrated, "spec/versions", json!([v2])).0, [""; 0]);

    assert_cause(
        &change(&first, "spec/names/plural", json!("others")).0,
        "spec.names.plural: Invalid",
    );
    assert_eq!(change(&first, "spec/scope", json!("Namespaced")).0, [""; 0]);
    let established =
        with(first, "status/conditions", &json!([{"type": "Established", "status": "True"}]));
    assert_cause(&change(&established, "spec/scope", json!("Namespaced")).0, "spec.scope: Invalid");
}
