//! Tests of CRD schemas: their effect on requests, and their publication.

#[path = "schemas/openapi.rs"]
mod openapi;

use super::crds::DEFINITIONS;
use super::*;

const FOOS: &str = "/apis/example.org/v1/namespaces/default/foos";
const FOO: &str = "/apis/example.org/v1/namespaces/default/foos/a";
const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
const APPLY: (&str, &str) = ("content-type", "application/apply-patch+yaml");
const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

/// Returns a CRD whose versions all have this schema. The last is the storage version.
fn definition(group: &str, kind: &str, versions: &[&str], schema: &Value) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    let version = |name: &&str| json!({"name": name, "served": true, "storage": Some(name) == versions.last(), "schema": {"openAPIV3Schema": schema}});
    json!({"metadata": {"name": format!("{plural}.{group}")}, "spec": {
        "group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
        "versions": versions.iter().map(version).collect::<Value>(),
    }})
}

fn foos(schema: &Value) -> Value {
    definition("example.org", "Foo", &["v1"], schema)
}

fn with_spec(spec: &Value) -> Value {
    json!({"type": "object", "description": "Foo is for tests.", "properties": {"spec": spec}})
}

/// Returns a schema with `bars`, each with a required name and an optional feeling.
fn with_bars() -> Value {
    with_spec(
        &json!({"type": "object", "description": "What a Foo shall be.", "properties": {"bars": {
            "type": "array", "description": "Its bars.",
            "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
            "items": {"type": "object", "required": ["name"], "properties": {
                "name": {"type": "string", "description": "What it is called."},
                "feeling": {"type": "string", "enum": ["Great", "Down"]},
            }},
        }}}),
    )
}

/// Creates or updates a CRD.
async fn define(server: &TestServer, crd: &Value) {
    let mut crd = crd.clone();
    crd["apiVersion"] = json!("apiextensions.k8s.io/v1");
    let path = format!("{DEFINITIONS}/{}?fieldManager=test", object::name(&crd));
    let (code, _, text) = server.call("PATCH", &path, &[APPLY], &crd.to_string()).await;
    assert!(code < 300, "{text}");
}

async fn serving(crd: &Value) -> TestServer {
    let server = server().await;
    define(&server, crd).await;
    server
}

/// Applies YAML to the Foo named `a` with strict field validation. `rest` is appended to a header and starts at line 5.
async fn apply(server: &TestServer, manager: &str, rest: &str) -> (u16, Value) {
    let body = format!("apiVersion: example.org/v1\nkind: Foo\nmetadata:\n  name: a\n{rest}");
    let path = format!("{FOO}?fieldManager={manager}&fieldValidation=Strict");
    let (code, _, text) = server.call("PATCH", &path, &[APPLY], &body).await;
    (code, parsed(&text))
}

/// Creates a Foo as kubectl does.
async fn create(server: &TestServer, mut object: Value) -> (u16, Value) {
    object["metadata"]["generateName"] = json!("foo-");
    let path = format!("{FOOS}?fieldValidation=Strict");
    let (code, _, text) = server.call("POST", &path, &[], &object.to_string()).await;
    (code, parsed(&text))
}

#[track_caller]
fn assert_refused((code, status): (u16, Value), expected: u16, words: &str) {
    let message = status["message"].as_str().unwrap_or_default();
    assert!(code == expected && message.contains(words), "{code} {status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_accepts_only_schema_fields() {
    let server = serving(&foos(&with_bars())).await;
    let refused = apply(&server, "m", "unknownField: x\nspec: {bars: [{name: a}]}").await;
    assert_refused(refused, 400, ".unknownField: field not declared in schema");
    assert_eq!(apply(&server, "m", "spec: {bars: [{name: a}]}").await.0, 201);

    let (_, both) = apply(&server, "other", "spec: {bars: [{name: b, feeling: Down}]}").await;
    assert_eq!(both["spec"]["bars"], json!([{"name": "a"}, {"name": "b", "feeling": "Down"}]));
    let refused = apply(&server, "m", "spec: {bars: [{name: b, feeling: Great}]}").await;
    assert_refused(refused, 409, r#".spec.bars[name="b"].feeling"#);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_accepts_preserved_unknown_fields_but_rejects_duplicate_keys() {
    let server = serving(&foos(&json!({"type": "object", PRESERVE: true}))).await;
    let refused = apply(&server, "m", "spec:\n  foo: 1\n  foo: 2\n").await;
    assert_refused(refused, 400, r#"line 7: key "foo" already set in map"#);
    let twice = r#"{"metadata": {"name": "b"}, "spec": {"foo": 1, "foo": 2}}"#;
    let (code, _, text) =
        server.call("POST", &format!("{FOOS}?fieldValidation=Strict"), &[], twice).await;
    assert_refused((code, parsed(&text)), 400, r#"duplicate field "spec.foo""#);

    let (code, made) = apply(&server, "m", "unknown: {a: 1, b: [2]}").await;
    assert_eq!((code, &made["unknown"]), (201, &json!({"a": 1, "b": [2]})));
    assert_eq!(apply(&server, "other", "unknown: {a: 2}").await.0, 409);
    assert_eq!(apply(&server, "m", "unknown: {a: 1}").await.1["unknown"], json!({"a": 1}));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_and_embedded_metadata_allow_only_known_fields() {
    let inner = json!({"type": "object", "x-kubernetes-embedded-resource": true, PRESERVE: true});
    let server = serving(&foos(&with_spec(&inner))).await;
    let rest = "  unknownMeta: x\nspec: {apiVersion: v1, kind: Pod, metadata: {unknownSubMeta: x}}";
    let refused = apply(&server, "m", rest).await;
    for field in [" .metadata.unknownMeta", ".spec.metadata.unknownSubMeta"] {
        assert_refused(refused.clone(), 400, &format!("{field}: field not declared in schema"));
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_resource_update_requires_resource_version_and_strategic_patch_is_rejected() {
    let mut crd = foos(&json!({"type": "object", PRESERVE: true}));
    crd["spec"]["versions"][0]["subresources"] = json!({"status": {}});
    crd["spec"]["names"]["listKind"] = json!("Flock");
    let server = serving(&crd).await;
    let object = json!({"metadata": {"name": "a"}});
    server.create(FOOS, &object).await;
    for path in [FOO.to_owned(), format!("{FOO}/status")] {
        let (code, _, text) = server.call("PUT", &path, &[], &object.to_string()).await;
        assert_refused((code, parsed(&text)), 422, "must be specified for an update");
    }
    let strategic = [("content-type", "application/strategic-merge-patch+json")];
    let (code, _, text) = server.call("PATCH", FOO, &strategic, "{}").await;
    assert!(code == 415 && !text.contains("strategic"), "{text}");
    let (_, _, text) = server.call("PATCH", FOO, &[MERGE], r#"{"size": 1}"#).await;
    assert_eq!(parsed(&text)["metadata"]["generation"], 2, "{text}");
    assert_eq!(parsed(&server.get(FOOS, &[]).await.2)["kind"], "Flock");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crd_field_paths_define_scale_printer_columns_and_field_selectors() {
    let size = json!({"type": "object", "properties": {"size": {"type": "integer", "maximum": 9}}});
    let mut schema = with_spec(&size);
    schema["properties"]["status"] = json!({"type": "object", PRESERVE: true});
    let mut crd = foos(&schema);
    let version = &mut crd["spec"]["versions"][0];
    version["subresources"] = json!({"scale": {
        "specReplicasPath": ".spec.size", "statusReplicasPath": ".status.up", "labelSelectorPath": ".status.pods",
    }});
    version["selectableFields"] = json!([{"jsonPath": ".spec.size"}]);
    version["additionalPrinterColumns"] =
        json!([{"name": "Up", "type": "integer", "jsonPath": ".status.up"}]);
    let server = serving(&crd).await;
    server
        .create(FOOS, &json!({"metadata": {"name": "a"}, "status": {"up": 2, "pods": "a=b"}}))
        .await;
    let path = format!("{FOO}/scale");
    let (code, _, text) = server.get(&path, &[]).await;
    assert_refused((code, parsed(&text)), 500, r#"".spec.size" does not exist"#);
    let scale = async |how, query: &str, replicas: i32| {
        let body = json!({"spec": {"replicas": replicas}}).to_string();
        let (code, _, text) = server.call("PATCH", &format!("{path}{query}"), &[how], &body).await;
        (code, parsed(&text))
    };
    assert_eq!(scale(MERGE, "", 3).await.1["status"], json!({"replicas": 2, "selector": "a=b"}));
    assert_eq!(parsed(&server.get(&path, &[]).await.2)["spec"]["replicas"], 3);
    assert_refused(scale(MERGE, "", 10).await, 422, "less than or equal to 9");
    assert_refused(scale(MERGE, "", -1).await, 422, "should be a non-negative integer");
    assert_eq!(scale(APPLY, "?fieldManager=m&force=true", 4).await.0, 200);

    let rows = async |size: i32| {
        let (_, _, table) =
            server.get(&format!("{FOOS}?fieldSelector=spec.size%3D{size}"), &[TABLE]).await;
        parsed(&table)["rows"].take()
    };
    assert_eq!((&rows(4).await[0]["cells"], rows(3).await), (&json!(["a", 2]), json!([])));
    server.stop().await;
}
