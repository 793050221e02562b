//! Tests of CustomResourceDefinitions (CRDs) created at runtime.

use super::*;

pub(super) const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub(super) const GADGET: &str =
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/gadgets.example.org";
pub(super) const GADGETS: &str = "/apis/example.org/v1beta1/namespaces/default/gadgets";
const AGGREGATED: (&str, &str) =
    ("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList");

/// An entry of `spec.versions` whose objects have these fields in their spec.
pub(super) fn version(name: &str, stored: bool, fields: &Value) -> Value {
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "properties": fields},
        "status": {"type": "object", "properties": {"ready": {"type": "boolean"}}},
    }});
    json!({
        "name": name, "served": true, "storage": stored, "subresources": {"status": {}}, "schema": {"openAPIV3Schema": schema},
    })
}

/// The CRD of [`GADGETS`].
pub(super) fn gadget() -> Value {
    json!({
        "metadata": {"name": "gadgets.example.org"},
        "spec": {
            "group": "example.org", "scope": "Namespaced", "names": {"plural": "gadgets", "kind": "Gadget", "shortNames": ["gd"]},
            "versions": [version("v1beta1", true, &json!({"size": {"type": "integer"}}))],
        },
    })
}

/// Gets an object.
pub(super) async fn read(server: &TestServer, path: &str) -> Value {
    let (code, _, text) = server.get(path, &[]).await;
    assert_eq!(code, 200, "{path}: {text}");
    parsed(&text)
}

/// Applies a merge patch and returns the result.
pub(super) async fn merge(server: &TestServer, path: &str, patch: Value) -> Value {
    let headers = [("content-type", "application/merge-patch+json")];
    let (code, _, text) = server.call("PATCH", path, &headers, &patch.to_string()).await;
    assert_eq!(code, 200, "{path}: {text}");
    parsed(&text)
}

pub(super) async fn watch(server: &TestServer, path: &str, query: &str) -> Lines {
    Lines::of(server.admin(request("GET", &format!("{path}?watch=1&{query}"), &[], "")).await)
}

/// Returns the next watch event's type and object name.
pub(super) async fn next_event(lines: &mut Lines) -> String {
    let event = lines.next().await.expect("an event");
    format!("{} {}", event["type"].as_str().expect("a type"), object::name(&event["object"]))
}

pub(super) fn names(list: &Value) -> Vec<&str> {
    object::list_at(list, &["items"]).iter().map(object::name).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crd_is_served_immediately_after_creation() {
    let server = server().await;
    assert_eq!(server.get(GADGETS, &[]).await.0, 404);
    server.create(DEFINITIONS, &gadget()).await;

    let (_, _, found) = server.get("/apis/example.org/v1beta1", &[]).await;
    let found = parsed(&found)["resources"][0].clone();
    assert_eq!((&found["name"], &found["shortNames"]), (&json!("gadgets"), &json!(["gd"])));
    let (_, _, documents) = server.get("/openapi/v3", &[]).await;
    let document = &parsed(&documents)["paths"]["apis/example.org/v1beta1"]["serverRelativeURL"];
    let (_, _, document) = server.get(document.as_str().expect("a path"), &[]).await;
    let schema = &parsed(&document)["components"]["schemas"]["org.example.v1beta1.Gadget"];
    assert_eq!(schema["properties"]["spec"]["properties"]["size"]["type"], "integer");

    let watch = request("GET", &format!("{GADGETS}?watch=1"), &[], "");
    let mut lines = Lines::of(server.admin(watch).await);
    let wanted = json!({"metadata": {"name": "g"}, "spec": {"size": 3}, "status": {"ready": true}});
    let made = server.create(GADGETS, &wanted).await;
    assert_eq!((&made["kind"], &made["spec"]), (&json!("Gadget"), &json!({"size": 3})));
    assert_eq!(lines.next().await.expect("an event")["object"], made);
    drop(lines);
    let strict = format!("{GADGETS}?fieldValidation=Strict");
    let wrong = r#"{"metadata": {"name": "h"}, "spec": {"sice": 3}}"#;
    let (code, _, why) = server.call("POST", &strict, &[], wrong).await;
    assert_eq!(code, 400, "{why}");
    assert!(why.contains("spec.sice"), "{why}");

    let (_, _, list) = server.get(GADGETS, &[]).await;
    let list = parsed(&list);
    assert_eq!(
        (&list["kind"], &list["items"][0]["spec"]["size"]),
        (&json!("GadgetList"), &json!(3))
    );
    let (_, _, table) = server.get(GADGETS, &[TABLE]).await;
    assert_eq!(parsed(&table)["rows"][0]["cells"][0], "g");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crds_support_create_list_update_delete_and_watch() {
    let server = server().await;
    let mut lines = watch(&server, DEFINITIONS, "labelSelector=!batch").await;
    server.create(DEFINITIONS, &gadget()).await;
    for number in 0..10 {
        let mut other = gadget();
        other["metadata"] =
            json!({"name": format!("gadgets.g{number}.example.org"), "labels": {"batch": "b"}});
        other["spec"]["group"] = json!(format!("g{number}.example.org"));
        server.create(DEFINITIONS, &other).await;
    }
    let batch = format!("{DEFINITIONS}?labelSelector=batch");
    assert_eq!(names(&read(&server, &batch).await).len(), 10);
    assert_eq!(server.call("DELETE", &batch, &[], "").await.0, 200);
    let all = read(&server, DEFINITIONS).await;
    let living = object::list_at(&all, &["items"])
        .iter()
        .filter(|it| object::deletion_timestamp(it).is_none());
    assert_eq!(living.map(object::name).collect::<Vec<_>>(), ["gadgets.example.org"]);

    let status = format!("{GADGET}/status");
    let mut present = read(&server, &status).await;
    let conditions = present["status"]["conditions"].as_array_mut().expect("conditions");
    conditions.push(json!({"type": "Ours", "status": "True", "message": "updated"}));
    assert_eq!(server.call("PUT", &status, &[], &present.to_string()).await.0, 200);
    let patch =
        r#"[{"op": "replace", "path": "/status/conditions/2/message", "value": "patched"}]"#;
    let headers = [("content-type", "application/json-patch+json")];
    assert_eq!(server.call("PATCH", &status, &headers, patch).await.0, 200);
    assert_eq!(read(&server, &status).await["status"]["conditions"][2]["message"], "patched");

    server.create(GADGETS, &json!({"metadata": {"name": "g"}})).await;
    let mut gadgets = watch(&server, GADGETS, "").await;
    assert_eq!(server.call("DELETE", GADGET, &[], "").await.0, 200);
    assert_eq!(server.call("POST", GADGETS, &[], r#"{"metadata": {"name": "late"}}"#).await.0, 405);
    // Do the leader's CRD cleanup by hand.
    assert_eq!(server.call("DELETE", GADGETS, &[], "").await.0, 200);
    merge(&server, GADGET, json!({"metadata": {"finalizers": null}})).await;
    assert_eq!((server.get(GADGET, &[]).await.0, server.get(GADGETS, &[]).await.0), (404, 404));
    for happened in ["ADDED", "MODIFIED", "MODIFIED", "MODIFIED", "DELETED"] {
        assert_eq!(next_event(&mut lines).await, format!("{happened} gadgets.example.org"));
    }
    assert_eq!(
        [next_event(&mut gadgets).await, next_event(&mut gadgets).await],
        ["ADDED g", "DELETED g"]
    );
    assert_eq!(gadgets.next().await, None, "the watch ends with the kind");
    drop(lines);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crd_defaults_apply_on_write_and_on_read() {
    let server = server().await;
    server.create(DEFINITIONS, &gadget()).await;
    let define = async |fields: Value| {
        merge(&server, GADGET, json!({"spec": {"versions": [version("v1beta1", true, &fields)]}}))
            .await
    };
    let spec = async |name: &str| read(&server, &format!("{GADGETS}/{name}")).await["spec"].take();
    server.create(GADGETS, &json!({"metadata": {"name": "old"}, "spec": {"size": 1}})).await;
    let mut lines = watch(&server, GADGETS, "").await;
    assert_eq!(next_event(&mut lines).await, "ADDED old");

    define(json!({"a": {"type": "string", "default": "A"}})).await;
    assert_eq!(spec("old").await, json!({"a": "A"}));
    assert_eq!(lines.next().await, None, "a watch ends with its schema");
    server.create(GADGETS, &json!({"metadata": {"name": "new"}, "spec": {}})).await;
    define(json!({"a": {"type": "string"}, "b": {"type": "string", "default": "B"}})).await;
    assert_eq!(spec("new").await, json!({"a": "A", "b": "B"}));
    assert_eq!(read(&server, GADGETS).await["items"][1]["spec"], json!({"b": "B"}));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discovery_lists_crds_with_the_preferred_version_first() {
    let server = server().await;
    let mut definition = gadget();
    let mut versions =
        ["v1alpha1", "v1", "v2", "v1beta1"].map(|name| version(name, name == "v2", &json!({})));
    (versions[0]["deprecated"], versions[2]["served"]) = (json!(true), json!(false));
    definition["spec"]["versions"] = json!(versions);
    server.create(DEFINITIONS, &definition).await;
    let group = read(&server, "/apis/example.org").await;
    let versions: Vec<_> =
        object::list_at(&group, &["versions"]).iter().map(|it| &it["version"]).collect();
    assert_eq!(versions, ["v1", "v1beta1", "v1alpha1"]);
    assert_eq!(group["preferredVersion"]["version"], "v1");
    let old = server.get("/apis/example.org/v1alpha1/gadgets", &[]).await.1;
    assert!(
        old["warning"].to_str().is_ok_and(|it| it.contains("use example.org/v1 Gadget")),
        "{old:?}"
    );
    assert_eq!(server.get("/apis/example.org/v2/gadgets", &[]).await.0, 404);

    let (_, headers, aggregated) = server.get("/apis", &[AGGREGATED]).await;
    assert_eq!(headers["content-type"], AGGREGATED.1);
    let (aggregated, groups) = (parsed(&aggregated), read(&server, "/apis").await);
    assert_eq!(names(&aggregated).len(), object::list_at(&groups, &["groups"]).len());
    let mut found = Vec::new();
    for group in object::list_at(&aggregated, &["items"]) {
        for version in object::list_at(group, &["versions"]) {
            let name =
                format!("{}/{}", object::name(group), version["version"].as_str().expect("a name"));
            let list = read(&server, &format!("/apis/{name}")).await;
            assert_eq!(list["groupVersion"], name);
            for resource in object::list_at(version, &["resources"]) {
                let resource = resource["resource"].as_str().expect("a name");
                assert!(
                    object::list_at(&list, &["resources"]).iter().any(|it| it["name"] == resource)
                );
                found.push(format!("{name}/{resource}"));
            }
        }
    }
    let built_in = podium_types::kinds::served().iter().filter(|it| !it.kind.group.is_empty());
    let wanted = built_in.map(|it| format!("{}/{}", it.kind.api_version(), it.names.resource));
    let named = ["example.org/v1/gadgets", "apiextensions.k8s.io/v1/customresourcedefinitions"];
    for resource in wanted.chain(named.map(str::to_owned)) {
        assert!(found.contains(&resource), "{resource}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cel_rules_are_compiled_on_crd_write_and_a_timeout_fails_only_its_request() {
    let server = server().await;
    let ruled = |rules: &[&str]| {
        let numbers = json!({"type": "array", "items": {"type": "integer"}});
        let mut version =
            version("v1beta1", true, &json!({"size": {"type": "integer"}, "many": numbers}));
        let rules: Vec<_> = rules.iter().map(|rule| json!({"rule": rule})).collect();
        version["schema"]["openAPIV3Schema"]["properties"]["spec"]["x-kubernetes-validations"] =
            json!(rules);
        let mut definition = gadget();
        definition["spec"]["versions"] = json!([version]);
        definition
    };
    let refusal = async |method, path: &str, object: Value| {
        let (code, _, text) = server.call(method, path, &[], &object.to_string()).await;
        assert_eq!(code, 422, "{text}");
        parsed(&text)["message"].as_str().expect("a message").to_owned()
    };
    let why = refusal("POST", DEFINITIONS, ruled(&["true", "self.size >"])).await;
    assert!(
        why.contains("x-kubernetes-validations[1].rule") && why.contains("compilation failed"),
        "{why}"
    );

    let endless = "!has(self.many) || self.many.all(a, self.many.all(b, self.many.all(c, self.many.all(d, a + b + c + d >= 0))))";
    let why = refusal("POST", DEFINITIONS, ruled(&["self.sise > 0", endless])).await;
    assert!(why.contains("undefined field 'sise'") && why.contains("exceeds budget"), "{why}");
    // The estimate knows no sizes of dynamic values, so only the time limit stops this rule.
    let endless = &endless.replace("self.many.all", "dyn(self.many).all");
    server
        .create(DEFINITIONS, &ruled(&["self.size < 10", "self.size >= oldSelf.size", endless]))
        .await;
    let of = |spec| json!({"metadata": {"name": "g"}, "spec": spec});
    let why = refusal("POST", GADGETS, of(json!({"size": 10}))).await;
    assert!(why.contains("failed rule: self.size < 10"), "{why}");
    let why = refusal("POST", GADGETS, of(json!({"size": 1, "many": vec![1; 1000]}))).await;
    assert!(why.contains("validation rules was aborted"), "{why}");
    let mut made = server.create(GADGETS, &of(json!({"size": 5}))).await;
    made["spec"]["size"] = json!(4);
    let why = refusal("PUT", &format!("{GADGETS}/g"), made).await;
    assert!(why.contains("oldSelf"), "{why}");
    merge(&server, &format!("{GADGETS}/g"), json!({"spec": {"size": 6}})).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_decoded_with_an_outdated_schema_loses_no_fields() {
    let server = server().await;
    server.create(DEFINITIONS, &gadget()).await;
    let key = podium_types::ObjectKey::new(
        podium_types::GroupResource::new("example.org", "gadgets"),
        "default",
        "g",
    );
    let before = server.pipeline.target(&key).expect("served");
    let fields = json!({"colour": {"type": "string"}});
    merge(&server, GADGET, json!({"spec": {"versions": [version("v1beta1", true, &fields)]}}))
        .await;
    let made = server
        .create(GADGETS, &json!({"metadata": {"name": "g"}, "spec": {"colour": "red"}}))
        .await;
    let patch = podium_api::patch::Patch::Merge(json!({"metadata": {"labels": {"a": "b"}}}));
    let (admin, options) =
        (podium_api::User::admin(), podium_api::pipeline::WriteOptions::default());
    let late = server.pipeline.patch(&admin, &before, &patch, &options).await;
    assert!(late.is_err_and(|status| status.is_redefined()));
    assert_eq!(read(&server, &format!("{GADGETS}/g")).await, made);
    server.stop().await;
}
