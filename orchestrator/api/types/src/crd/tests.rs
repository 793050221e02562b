//! Tests of pruning, defaulting and validation of custom resources.

mod properties;
mod values;

use serde_json::{Value, json};

use super::{definitions, expressions, priority, prune};
use crate::resource::{Resource, ResourceDefinition, of};
use crate::schema::{Cursor, FieldValidation, Granularity, check, decode};
use crate::selector::FieldSelector;
use crate::validation::{self, Cause};
use crate::{object, strategy};

/// A Widget CRD with this `spec` schema and a status subresource.
pub(crate) fn crd(spec: Value) -> Value {
    let status =
        json!({"type": "object", "properties": {"ready": {"type": "integer", "maximum": 9}}});
    let mut schema = json!({"type": "object", "properties": {"status": status}});
    schema["properties"]["spec"] = spec;
    let mut crd = json!({"metadata": {"name": "widgets.example.org"}, "spec": {
        "group": "example.org", "scope": "Cluster", "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{
            "name": "v1", "served": true, "storage": true,
            "schema": {"openAPIV3Schema": schema}, "subresources": {"status": {}},
        }],
    }});
    of("CustomResourceDefinition").rules().set_defaults(&mut crd);
    crd
}

pub(crate) fn lines(causes: &[Cause]) -> Vec<String> {
    causes.iter().map(ToString::to_string).collect()
}

fn widgets(spec: Value) -> ResourceDefinition {
    definitions(&crd(spec), 1).remove(0)
}

fn widget(spec: Value) -> Value {
    Value::from_iter([("metadata", json!({"name": "w"})), ("spec", spec)])
}

/// Prunes an object and applies its defaults.
fn read(definition: &ResourceDefinition, object: Value) -> Value {
    let kind = &definition.versions[0].kind;
    let mut object = check(kind, object, FieldValidation::Ignore).expect("an object").object;
    definition.rules.set_defaults(&mut object);
    object
}

fn fields(properties: Value) -> Value {
    Value::from_iter([("type", json!("object")), ("properties", properties)])
}

#[test]
fn unknown_fields_are_pruned_and_reported() {
    let known = fields(json!({"a": {"type": "number"}}));
    let widgets = widgets(fields(json!({
        "list": {"type": "array", "items": known},
        "map": {"type": "object", "additionalProperties": known},
        "open": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"shut": known}},
        "inner": {"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"spec": known}},
        "time": {"type": "string", "format": "date-time"},
    })));
    let body = r#"{"metadata": {"name": "w", "x": 1}, "x": 1, "spec": {
        "list": [{"a": 1.0, "x": 1}], "map": {"k": {"a": 0.5, "x": 1}}, "time": "2026-01-01T01:00:00.50+01:00",
        "open": {"y": 1, "y": [{"z": null}], "shut": {"x": 1}},
        "inner": {"kind": "K", "apiVersion": "v1", "metadata": {"name": "i", "x": 1}, "x": 1}
    }}"#;
    let decoded =
        decode(&widgets.versions[0].kind, body.as_bytes(), FieldValidation::Warn).expect("JSON");
    let expected = widget(json!({
        "list": [{"a": 1}], "map": {"k": {"a": 0.5}}, "time": "2026-01-01T01:00:00.50+01:00",
        "open": {"y": [{"z": null}], "shut": {}},
        "inner": {"kind": "K", "apiVersion": "v1", "metadata": {"name": "i"}},
    }));
    assert_eq!(decoded.object, expected);
    let unknown = [
        "metadata",
        "spec.inner.metadata",
        "spec.inner",
        "spec.list[0]",
        "spec.map.k",
        "spec.open.shut",
    ];
    let mut told = vec![r#"duplicate field "spec.open.y""#.to_owned()];
    told.extend(unknown.map(|place| format!(r#"unknown field "{place}.x""#)));
    told.push(r#"unknown field "x""#.to_owned());
    assert_eq!(decoded.warnings, told);

    let mut stored: Value = serde_json::from_str(body).expect("JSON");
    prune(&widgets, &mut stored);
    assert_eq!((&stored["spec"], &stored["metadata"]["x"]), (&expected["spec"], &json!(1)));
}

#[test]
fn nulls_are_dropped_or_defaulted_unless_nullable() {
    let number = json!({"type": "integer", "default": 1});
    let widgets = widgets(fields(json!({
        "absent": number, "null": number, "given": number,
        "plain": {"type": "integer"},
        "nullable": {"type": "integer", "nullable": true, "default": 1},
        "list": {"type": "array", "items": number},
        "deep": {"type": "object", "default": {}, "properties": {"a": number}},
        "unsaid": {"type": "object", "properties": {"a": number}},
    })));
    let sent =
        json!({"null": null, "given": 0, "plain": null, "nullable": null, "list": [null, 2]});
    let expected = json!({"absent": 1, "null": 1, "given": 0, "nullable": null, "list": [1, 2], "deep": {"a": 1}});
    assert_eq!(read(&widgets, widget(sent))["spec"], expected);
}

#[test]
fn defaulting_has_a_memory_limit() {
    let item = fields(json!({"a": {"type": "string", "default": "x".repeat(100_000)}}));
    let widgets = widgets(json!({"type": "array", "items": item}));
    let object = read(&widgets, widget(vec![json!({}); 10_000].into()));
    let filled = object["spec"].as_array().expect("items").iter().filter(|it| it["a"].is_string());
    assert!(filled.count() < 200);
    let refused = lines(&validation::create(&widgets, &object));
    assert_eq!(refused, ["<nil>: Too long: with its defaults the object has too many parts"]);
}

#[test]
fn status_is_updated_separately_and_other_changes_bump_generation() {
    let widgets = widgets(fields(json!({"list": {"type": "array", "items": {"type": "string"}}})));
    let mut old = widget(json!({}));
    old["status"] = json!({"ready": 1});
    strategy::prepare_create(&widgets, &mut old);
    assert_eq!((old.get("status"), object::generation(&old)), (None, 1));
    let change = |part, change: fn(&mut Value)| {
        let mut new = old.clone();
        change(&mut new);
        strategy::prepare_update(&widgets, &mut new, &old, part);
        new
    };
    assert_eq!(change(None, |it| it["status"]["ready"] = json!(2)), old);
    assert_eq!(
        object::generation(&change(None, |it| it["metadata"]["labels"]["a"] = json!("b"))),
        1
    );
    assert_eq!(object::generation(&change(None, |it| it["spec"]["list"] = json!([]))), 2);
    assert_eq!(object::generation(&change(None, |it| it["beside"] = json!(1))), 2);
    assert_eq!(change(Some("status"), |it| it["metadata"]["annotations"]["a"] = json!("b")), old);
    let new = change(Some("status"), |it| it["status"]["ready"] = json!(10));
    let causes = validation::update_subresource(&widgets, "status", &new, &old);
    assert_eq!((causes.len(), causes[0].field.as_str()), (1, "status.ready"));
}

#[test]
fn preserved_unknown_fields_have_field_managers() {
    let set =
        json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}});
    let widgets = widgets(
        json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {
            "sets": {"type": "object", "additionalProperties": set},
            "inner": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true},
        }}),
    );
    let parts = |path: &[&str]| {
        Cursor::root(&widgets.versions[0].kind.schema).walk(path).map(Cursor::parts)
    };
    assert_eq!(parts(&["spec", "other"]), Some(Granularity::Any));
    assert_eq!(parts(&["spec", "sets"]), Some(Granularity::Entries));
    assert_eq!(parts(&["spec", "sets", "a"]), Some(Granularity::Values));
    assert_eq!(parts(&["spec", "inner", "metadata", "finalizers"]), Some(Granularity::Values));
    assert_eq!(parts(&["other"]), None);
}

#[test]
fn printer_columns_and_selectable_fields_follow_their_paths() {
    let mut crd = crd(json!({"type": "object"}));
    let column = |kind: &str, path: &str| json!({"name": kind, "type": kind, "jsonPath": path});
    let version = &mut crd["spec"]["versions"][0];
    version["selectableFields"] = json!([{"jsonPath": ".spec.size"}, {"jsonPath": ".spec.color"}]);
    version["additionalPrinterColumns"] = json!([
        column("integer", ".spec.size"),
        column("boolean", ".spec.size"),
        column("string", ".spec.hosts"),
        column("date", ".spec.since"),
        column("string", ".spec["),
    ]);
    let resource = Resource::all_of(&definitions(&crd, 1).remove(0).into()).remove(0);
    let object = widget(json!({"size": 3, "hosts": ["a"], "since": "1970-01-01T00:00:00Z"}));
    let cells = resource.cells(&object, "1970-01-01T00:05:00Z".parse().expect("a time"));
    assert_eq!(Value::from(cells), json!(["w", 3, null, r#"["a"]"#, "5m", null]));
    let selects = |text| FieldSelector::parse(&resource, text).map(|it| it.matches(&object)).ok();
    assert_eq!(selects("spec.size=3,spec.color="), Some(true));
    assert_eq!((selects("spec.size!=3"), selects("spec.hosts=a")), (Some(false), None));
}

#[test]
fn version_settings_match_the_crd() {
    let rule = json!([{"rule": "self > 1", "messageExpression": "'small'"}]);
    let mut crd = crd(fields(json!({
        "description": {"type": "integer", "description": "prose", "x-kubernetes-validations": rule},
    })));
    let older = json!({"name": "v1beta1", "deprecated": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    crd["spec"]["versions"].as_array_mut().expect("versions").push(older);
    let all: Vec<_> = definitions(&crd, 7).into_iter().filter_map(|it| it.custom).collect();
    assert_eq!(
        (all[0].served, all[0].stored, all[0].revision, &all[0].warning),
        (true, true, 7, &None)
    );
    let rules = all[0].rules.as_deref().expect("it has rules");
    let expected = json!({"description": {"type": "integer", "x-kubernetes-validations": rule}});
    assert_eq!(rules["properties"]["spec"]["properties"], expected);
    assert_eq!((all[1].served, all[1].stored, &all[1].rules), (false, false, &None));
    let warning = "example.org/v1beta1 Widget is deprecated; use example.org/v1 Widget";
    assert_eq!(all[1].warning.as_deref(), Some(warning));

    let place = "spec.versions[0].schema.openAPIV3Schema.properties[spec].properties[description].x-kubernetes-validations[0]";
    let expected = [("rule", "self > 1"), ("messageExpression", "'small'")];
    assert_eq!(
        expressions(&crd),
        expected.map(|(field, text)| (format!("{place}.{field}"), text.to_owned()))
    );
    let order =
        ["v10", "v2", "v1", "v11beta2", "v3beta1", "v12alpha1", "v11alpha2", "foo1", "foo10"];
    assert!(order.is_sorted_by(|a, b| priority(a) > priority(b)));
}
