//! Tests of CRDs in OpenAPI. `kubectl explain` reads v3, and older clients validate with v2.

use super::*;

/// Returns the `definitions` of the OpenAPI v2 document.
async fn older(server: &TestServer) -> Value {
    parsed(&server.get("/openapi/v2", &[]).await.2)["definitions"].take()
}

/// Returns the URL of a group version's document, or null.
async fn address(server: &TestServer, group_version: &str) -> Value {
    let (_, _, index) = server.get("/openapi/v3", &[]).await;
    parsed(&index)["paths"][format!("apis/{group_version}")]["serverRelativeURL"].clone()
}

/// Looks up Foo's schema as kubectl does, and asserts that server-side validation is advertised.
async fn explained(server: &TestServer) -> Value {
    let address = address(server, "example.org/v1").await;
    let document = parsed(&server.get(address.as_str().expect("published"), &[]).await.2);
    let patch =
        &document["paths"]["/apis/example.org/v1/namespaces/{namespace}/foos/{name}"]["patch"];
    assert!(patch["parameters"].to_string().contains("fieldValidation"), "{patch}");
    let kind = &patch["x-kubernetes-group-version-kind"];
    assert_eq!(kind["kind"], "Foo");
    let schemas = &document["components"]["schemas"];
    assert!(schemas["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"].is_object());
    let mut schemas = schemas.as_object().expect("schemas").values();
    schemas.find(|it| it["x-kubernetes-group-version-kind"][0] == *kind).expect("a schema").clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schema_is_published_and_enforced_on_create_and_apply() {
    let server = serving(&foos(&with_bars())).await;
    let bars = |bar: Value| json!({"spec": {"bars": [bar]}});
    assert_eq!(create(&server, bars(json!({"name": "a"}))).await.0, 201);
    for (bar, code, words) in [
        (json!({"name": "a", "feeling": "Up"}), 422, r#"Unsupported value: "Up""#),
        (json!({"feeling": "Down"}), 422, "spec.bars[0].name: Required value"),
        (json!({"name": "a", "foo": true}), 400, "spec.bars[0].foo"),
    ] {
        assert_refused(create(&server, bars(bar.clone())).await, code, words);
        assert_refused(apply(&server, "m", &format!("spec: {{bars: [{bar}]}}")).await, code, words);
    }
    let schema = explained(&server).await;
    assert_eq!(schema["description"], "Foo is for tests.");
    assert_eq!(schema["properties"]["spec"], with_bars()["properties"]["spec"]);
    assert!(
        ["apiVersion", "kind", "metadata"]
            .iter()
            .all(|it| schema["properties"][it]["description"].is_string())
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn published_schema_lets_clients_send_preserved_unknown_fields() {
    let server = server().await;
    let open =
        json!({"type": "object", PRESERVE: true, "properties": {"known": {"type": "string"}}});
    let mut inner = open.clone();
    inner["x-kubernetes-embedded-resource"] = json!(true);
    let spec = json!({"apiVersion": "v1", "kind": "Pod", "unknown": [{"a": 1}]});
    for (schema, place) in [
        (json!({"type": "object", PRESERVE: true}), ""),
        (open, ""),
        (with_spec(&inner), "/properties/spec"),
    ] {
        define(&server, &foos(&schema)).await;
        assert_eq!(create(&server, json!({"spec": spec})).await.1["spec"], spec);
        assert_eq!(apply(&server, "m", &format!("spec: {spec}")).await.1["spec"], spec);
        assert_eq!(explained(&server).await.pointer(place).expect("a schema")[PRESERVE], true);
        let all = older(&server).await;
        let published = all["org.example.v1.Foo"].pointer(place).expect("a schema");
        assert!(published.is_object() && published.get("properties").is_none(), "{published}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kinds_of_several_groups_and_versions_are_published_side_by_side() {
    let server = server().await;
    let schema = |kind: &str| with_spec(&json!({"type": "string", "description": kind}));
    for (group, kind, versions) in [
        ("example.org", "Foo", &["v2", "v3"][..]),
        ("example.org", "Bar", &["v3"]),
        ("example.com", "Baz", &["v1"]),
    ] {
        define(&server, &definition(group, kind, versions, &schema(kind))).await;
    }
    let all = older(&server).await;
    for name in
        ["org.example.v2.Foo", "org.example.v3.Foo", "org.example.v3.Bar", "com.example.v1.Baz"]
    {
        let kind = name.rsplit('.').next().expect("a kind");
        assert_eq!(all[name]["properties"]["spec"], schema(kind)["properties"]["spec"], "{name}");
        assert_eq!(all[name]["x-kubernetes-group-version-kind"][0]["kind"], kind);
        assert!(all[format!("{name}List")].is_object(), "{name}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openapi_tracks_renamed_changed_and_unserved_versions() {
    let of = |versions: &[&str], schema: &Value| definition("example.org", "Foo", versions, schema);
    let server = serving(&of(&["v3", "v2"], &with_bars())).await;
    let published = async || {
        let all = older(&server).await;
        ["v2", "v3", "v4"].map(|version| all[format!("org.example.{version}.Foo")].is_object())
    };
    assert_eq!(published().await, [true, true, false]);
    let first = address(&server, "example.org/v2").await;
    let mut crd = of(&["v4", "v2"], &with_bars());
    define(&server, &crd).await;
    assert_eq!(published().await, [true, false, true]);
    crd["spec"]["versions"][0]["served"] = json!(false);
    define(&server, &crd).await;
    assert_eq!(published().await, [true, false, false]);
    assert!(address(&server, "example.org/v4").await.is_null());

    assert_eq!(
        address(&server, "example.org/v2").await,
        first,
        "clients keep what has not changed"
    );
    define(&server, &of(&["v2"], &with_spec(&json!({"type": "string"})))).await;
    assert_ne!(address(&server, "example.org/v2").await, first);
    server.stop().await;
}
