//! Tests of server-side apply as used by kubectl and Helm 4.

use super::*;

const APPLY: (&str, &str) = ("content-type", "application/apply-patch+yaml");
const ONE: &str = "/api/v1/namespaces/default/configmaps/c";

async fn apply(server: &TestServer, manager: &str, more: &str, body: &str) -> (u16, Value) {
    let path = format!("{ONE}?fieldManager={manager}&fieldValidation=Strict{more}");
    let (code, _, text) = server.call("PATCH", &path, &[APPLY], body).await;
    (code, parsed(&text))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_are_applied_in_yaml_and_in_json() {
    let server = server().await;
    let yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: c}\ndata:\n  k: 'yes'\n";
    let (code, made) = apply(&server, "helm", "&force=false", yaml).await;
    assert_eq!((code, &made["data"]["k"]), (201, &json!("yes")));
    assert_eq!(made["metadata"]["managedFields"][0]["operation"], "Apply");
    let said = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"k": "no"}});
    let (code, status) = apply(&server, "flux", "", &said.to_string()).await;
    assert_eq!((code, &status["reason"]), (409, &json!("Conflict")));
    assert_eq!(status["details"]["causes"][0]["field"], ".data.k");
    let (code, forced) = apply(&server, "flux", "&force=true", &said.to_string()).await;
    assert_eq!((code, &forced["data"]["k"]), (200, &json!("no")));

    let twice = format!("{yaml}  k: 'no'\n");
    let (code, status) = apply(&server, "helm", "", &twice).await;
    assert_eq!(code, 400);
    assert!(
        status["message"]
            .as_str()
            .is_some_and(|it| it.starts_with("error strict decoding patch: ")),
        "{status}"
    );
    let twice = r#"{"metadata": {"name": "c"}, "data": {"k": "1", "k": "no"}}"#;
    let (code, status) = apply(&server, "flux", "", twice).await;
    assert_eq!(
        (code, &status["message"]),
        (400, &json!("error strict decoding patch: duplicate field \"data.k\""))
    );
    let path = format!("{ONE}?fieldManager=flux");
    let (code, headers, _) = server.call("PATCH", &path, &[APPLY], twice).await;
    assert_eq!(
        (code, headers["warning"].to_str().ok()),
        (200, Some(r#"299 - "duplicate field \"data.k\"""#))
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_requires_a_field_manager() {
    let server = server().await;
    let (code, _, text) = server.call("PATCH", ONE, &[APPLY], "{}").await;
    let message = "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch";
    assert_eq!((code, &parsed(&text)["message"]), (422, &json!(message)));
    let merge = ("content-type", "application/merge-patch+json");
    let (code, _, text) = server.call("PATCH", &format!("{ONE}?force=true"), &[merge], "{}").await;
    assert_eq!((code, text.contains("may not be specified for non-apply patch")), (422, true));
    let long = format!("{ONE}?fieldManager={}", "x".repeat(129));
    assert_eq!(server.call("PATCH", &long, &[APPLY], "{}").await.0, 422);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managed_fields_appear_in_every_response() {
    let server = server().await;
    let agent = ("user-agent", "kubectl/v1.37.1 (linux/amd64)");
    let body = json!({"metadata": {"name": "c"}, "data": {"a": "1"}}).to_string();
    let (_, _, made) = server.call("POST", CONFIG_MAPS, &[agent], &body).await;
    let entry = &parsed(&made)["metadata"]["managedFields"][0];
    assert_eq!((&entry["manager"], &entry["operation"]), (&json!("kubectl"), &json!("Update")));
    assert_eq!(entry["fieldsV1"], json!({"f:data": {".": {}, "f:a": {}}}));
    let (_, _, one) = server.get(ONE, &[]).await;
    assert_eq!(&parsed(&one)["metadata"]["managedFields"][0], entry);
    let (_, _, list) = server.get(CONFIG_MAPS, &[]).await;
    assert_eq!(&parsed(&list)["items"][0]["metadata"]["managedFields"][0], entry);
    let (_, _, table) = server.get(CONFIG_MAPS, &[TABLE]).await;
    assert_eq!(&parsed(&table)["rows"][0]["object"]["metadata"]["managedFields"][0], entry);
    let (_, _, yaml) = server.get(ONE, &[("accept", "application/yaml")]).await;
    let read: Value = serde_saphyr::from_str(&yaml).expect("YAML");
    assert_eq!(&read["metadata"]["managedFields"][0], entry);

    let finalizer = json!({"metadata": {"finalizers": ["a/b"]}}).to_string();
    let merge = ("content-type", "application/merge-patch+json");
    server.call("PATCH", ONE, &[merge, agent], &finalizer).await;
    let (_, _, going) = server.call("DELETE", ONE, &[], "").await;
    assert_eq!(parsed(&going)["metadata"]["managedFields"][0]["fieldsType"], "FieldsV1");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applying_null_conflicts_on_a_scalar_and_keeps_other_managers_map_entries() {
    let server = server().await;
    assert_eq!(apply(&server, "one", "", "{immutable: false, data: {a: b}}").await.0, 201);
    let (code, status) = apply(&server, "two", "", "immutable: null").await;
    assert_eq!((code, &status["details"]["causes"][0]["field"]), (409, &json!(".immutable")));
    let (_, forced) = apply(&server, "two", "&force=true", "{immutable: null, data: null}").await;
    assert_eq!((forced.get("immutable"), &forced["data"]), (None, &json!({"a": "b"})));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reapplied_zero_value_writes_nothing() {
    let server = server().await;
    let (_, mut object) = apply(&server, "one", "", "data: {}").await;
    assert_eq!(object.get("data"), None);
    object["metadata"]["managedFields"][0]["time"] = json!("2020-01-01T00:00:00Z");
    let backdated = parsed(&server.call("PUT", ONE, &[], &object.to_string()).await.2);
    assert_eq!(apply(&server, "one", "", "data: {}").await, (200, backdated));
    server.stop().await;
}
