//! Tests of each schema validation keyword and its error message.

use serde_json::{Value, json};

use super::{fields, lines, read, widget, widgets};
use crate::validation;

fn causes(schema: &Value, spec: &Value) -> Vec<String> {
    let widgets = widgets(schema.clone());
    lines(&validation::create(&widgets, &read(&widgets, widget(spec.clone()))))
}

/// Each case is a schema, a valid value, an invalid value and the suffix of the first error.
fn check(cases: &Value) {
    for case in cases.as_array().expect("cases") {
        assert_eq!(causes(&case[0], &case[1]), [""; 0], "{case}");
        let found = causes(&case[0], &case[2]);
        let expected = case[3].as_str().expect("a message");
        assert!(found.first().is_some_and(|it| it.ends_with(expected)), "{case}: {found:?}");
    }
}

#[test]
fn scalar_errors_match_kubernetes_wording() {
    check(&json!([
        [{"type": "integer"}, 2.0, "2", r#"spec: Invalid value: "string": spec in body must be of type integer: "string""#],
        [{"type": "integer"}, -1, 0.5, r#"must be of type integer: "number""#],
        [{"type": "integer", "format": "int32"}, 2_147_483_647, 2_147_483_648_u32, "must be of type int32: 2147483648"],
        [{"x-kubernetes-int-or-string": true}, "1%", true, r#"must be of type integer,string: "boolean""#],
        [{"type": "number", "minimum": 1}, 1, 0.5, "spec: Invalid value: 0.5: spec in body should be greater than or equal to 1"],
        [{"type": "number", "minimum": 1, "exclusiveMinimum": true}, 1.5, 1, "should be greater than 1"],
        [{"type": "number", "maximum": 1}, 1, 2, "should be less than or equal to 1"],
        [{"type": "number", "maximum": 1, "exclusiveMaximum": true}, 0, 1, "should be less than 1"],
        [{"type": "number", "multipleOf": 0.1}, 0.3, 0.35, "should be a multiple of 0.1"],
        [{"type": "integer", "multipleOf": 2}, -4, 9_007_199_254_740_993_u64, "should be a multiple of 2"],
    ]));
    check(&json!([
        [{"type": "string", "enum": ["Great", "Down"]}, "Down", "Up", r#"spec: Unsupported value: "Up": supported values: "Great", "Down""#],
        [{"type": "number", "enum": [1.0]}, 1, 2, r#"supported values: "1""#],
        [{"type": "string", "minLength": 2}, "ab", "ä", "should be at least 2 chars long"],
        [{"type": "string", "maxLength": 2}, "ää", "abc", "spec: Too long: may not be more than 2 bytes"],
        [{"type": "string", "pattern": "^a+$"}, "aa", "ab", "spec in body should match '^a+$'"],
        [{"type": "string", "format": "date"}, "2026-01-01", "today", r#"must be of type date: "today""#],
    ]));
}

#[test]
fn list_and_object_errors_match_kubernetes_wording() {
    let (text, pair) = (
        json!({"type": "string"}),
        fields(json!({"a": {"type": "integer"}, "b": {"type": "integer"}})),
    );
    let inner = json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    let pod = json!({"apiVersion": "v1", "kind": "Pod"});
    check(&json!([
        [{"type": "array", "items": text}, ["a"], ["a", null], r#"spec[1] in body must be of type string: "null""#],
        [{"type": "array", "items": text, "minItems": 1}, ["a"], [], "Invalid value: 0: spec in body should have at least 1 items"],
        [{"type": "array", "items": text, "maxItems": 2}, ["a", "a"], ["a", "b", "c"], "spec: Too many: 3: must have at most 2 items"],
        [{"type": "array", "items": text, "x-kubernetes-list-type": "set"}, ["a", "b"], ["a", "a"], r#"spec[1]: Duplicate value: "a""#],
        [{"type": "array", "items": pair, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["a"]},
            [{"a": 1}, {"a": 2}], [{"a": 1}, {"a": 1, "b": 2}], r#"spec[1]: Duplicate value: {"a":1}"#],
    ]));
    check(&json!([
        [{"type": "object", "additionalProperties": text, "required": ["a"]}, {"a": ""}, {"a": null}, "spec.a: Required value"],
        [{"type": "object", "additionalProperties": text, "minProperties": 1}, {"a": ""}, {}, "should have at least 1 properties"],
        [{"type": "object", "additionalProperties": text, "maxProperties": 0}, {}, {"a": ""}, "must have at most 0 items"],
        [{"type": "object", "additionalProperties": false}, {}, {"a": 1}, "spec.a in body is a forbidden property"],
        [inner, pod, {"apiVersion": "v1"}, "spec.kind: Required value"],
        [inner, pod, {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a/b"}}, "may not contain '/'"],
    ]));
}

#[test]
fn schema_combinators_count_matching_alternatives() {
    let (low, even) = (json!({"maximum": 5}), json!({"multipleOf": 2}));
    check(&json!([
        [{"type": "integer", "allOf": [low, even]}, 4, 3, r#""spec" must validate all the schemas (allOf)"#],
        [{"type": "integer", "anyOf": [low, even]}, 8, 7, "must validate at least one schema (anyOf)"],
        [{"type": "integer", "oneOf": [low, even]}, 3, 4, "(oneOf). Found 2 valid alternatives"],
        [{"type": "integer", "oneOf": [low, even]}, 8, 7, "(oneOf). Found none valid"],
        [{"type": "integer", "not": {"anyOf": [low, even]}}, 7, 8, "must not validate the schema (not)"],
    ]));
}

#[test]
fn ratcheting_accepts_unchanged_invalid_values() {
    let small = json!({"type": "integer", "maximum": 1});
    let item = fields(json!({"key": {"type": "string"}, "a": small, "b": small}));
    let widgets = widgets(fields(json!({
        "a": small, "b": small,
        "keyed": {"type": "array", "items": item, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["key"]},
        "plain": {"type": "array", "items": small},
    })));
    let old = widget(json!({"a": 5, "keyed": [{"key": "k", "a": 5}], "plain": [5]}));
    let refused = |field: &str, value: Value| {
        let mut new = old.clone();
        new["spec"][field] = value;
        validation::update(&widgets, &new, &old).into_iter().map(|it| it.field).collect::<Vec<_>>()
    };
    assert_eq!(refused("b", json!(1)), [""; 0]);
    assert_eq!(refused("a", json!(4)), ["spec.a"]);
    assert_eq!(refused("keyed", json!([{"key": "new"}, {"key": "k", "a": 5, "b": 1}])), [""; 0]);
    assert_eq!(refused("keyed", json!([{"key": "new", "a": 5}])), ["spec.keyed[0].a"]);
    assert_eq!(refused("plain", json!([5, 1])), ["spec.plain[0]"]);
}

#[test]
fn validation_limits_error_count_and_cost() {
    let list = |item: Value| json!({"type": "array", "items": item});
    assert_eq!(causes(&list(json!({"type": "string"})), &vec![1; 5000].into()).len(), 100);
    let costly = json!({"type": "string", "anyOf": vec![json!({"format": "date"}); 1000]});
    let found = causes(&costly, &"a".repeat(1_000_000).into());
    assert_eq!(found, ["<nil>: Forbidden: the value takes too long to be validated by its schema"]);
    let deep = (0..100).fold(json!(1), |inner, _| json!([inner]));
    let found = causes(&json!({"x-kubernetes-preserve-unknown-fields": true}), &deep);
    assert_eq!(found, ["<nil>: Forbidden: may not have more than 100 levels"]);
}
