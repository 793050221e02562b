//! Tests of CRD conversion webhooks.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use podium_api::http::Limits;
use podium_api::webhook_client::{CallError, CallLimits, WebhookClient, WebhookTarget};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::crds::{DEFINITIONS, GADGET, gadget, merge, names, next_event, read, version, watch};
use super::*;

const V1: &str = "/apis/example.org/v1/namespaces/default/gadgets";
const V2: &str = "/apis/example.org/v2/namespaces/default/gadgets";

/// A test conversion webhook between `v1`, which has the field `hostPort`, and `v2`, which has `host` and `port`.
struct Converter {
    asked: AtomicUsize,
    /// Tampers with each response.
    tamper: Mutex<fn(&mut Value)>,
}

impl WebhookClient for Converter {
    fn post<'a>(
        &'a self,
        _: &'a WebhookTarget,
        body: Bytes,
        _: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.asked.fetch_add(1, Ordering::Relaxed);
        let mut review: Value = serde_json::from_slice(&body).expect("JSON");
        let mut asked = review["request"].take();
        let mut objects = asked["objects"].take();
        for object in objects.as_array_mut().expect("objects") {
            assert_ne!(object["apiVersion"], asked["desiredAPIVersion"]);
            object["apiVersion"] = asked["desiredAPIVersion"].clone();
            let text = |field| object::str_at(object, &["spec", field]);
            object["spec"] = match text("hostPort").and_then(|both| both.rsplit_once(':')) {
                Some((host, port)) => json!({"host": host, "port": port, "unknown": true}),
                None => {
                    json!({"hostPort": format!("{}:{}", text("host").expect("a host"), text("port").expect("a port"))})
                }
            };
        }
        review["response"] = json!({"uid": asked["uid"], "result": {"status": "Success"}, "convertedObjects": objects});
        self.tamper.lock().expect("nobody panics")(&mut review["response"]);
        Box::pin(async move {
            // Like a real remote call, do not complete immediately.
            tokio::task::yield_now().await;
            Ok(review.to_string().into())
        })
    }
}

fn versions(stored: &str) -> Value {
    let text = json!({"type": "string"});
    let mut v1 = version("v1", stored == "v1", &json!({"hostPort": text}));
    let mut v2 = version("v2", stored == "v2", &json!({"host": text, "port": text}));
    v1["selectableFields"] = json!([{"jsonPath": ".spec.hostPort"}]);
    v2["selectableFields"] = json!([{"jsonPath": ".spec.host"}, {"jsonPath": ".spec.port"}]);
    json!([v1, v2])
}

async fn prepared() -> (TestServer, Arc<Converter>) {
    let converter = Arc::new(Converter { asked: AtomicUsize::new(0), tamper: Mutex::new(|_| {}) });
    let with = |pipeline: podium_api::Pipeline| pipeline.with_webhook_client(converter.clone());
    let server = TestServer::start_with(Limits::default(), Arc::new(NoPodStreams), with).await;
    let mut definition = gadget();
    let webhook =
        json!({"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://example.org"}});
    definition["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
    definition["spec"]["versions"] = versions("v1");
    server.create(DEFINITIONS, &definition).await;
    (server, converter)
}

async fn make(server: &TestServer, name: &str, host_port: &str) -> Value {
    server.create(V1, &json!({"metadata": {"name": name}, "spec": {"hostPort": host_port}})).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_are_readable_in_every_version() {
    let (server, converter) = prepared().await;
    let asked = || converter.asked.swap(0, Ordering::Relaxed);
    let made = make(&server, "old", "a:1").await;
    assert_eq!(read(&server, &format!("{V1}/old")).await, made);
    assert_eq!(asked(), 0, "nobody is asked about the version that is stored");
    let old = read(&server, &format!("{V2}/old")).await;
    assert_eq!(
        (&old["apiVersion"], &old["spec"]),
        (&json!("example.org/v2"), &json!({"host": "a", "port": "1"}))
    );
    assert_eq!(old["metadata"]["resourceVersion"], made["metadata"]["resourceVersion"]);
    make(&server, "older", "a:2").await;

    let definition = merge(&server, GADGET, json!({"spec": {"versions": versions("v2")}})).await;
    assert_eq!(definition["status"]["storedVersions"], json!(["v1", "v2"]));
    make(&server, "new", "b:2").await;
    asked();
    let list = read(&server, V2).await;
    let hosts: Vec<_> =
        object::list_at(&list, &["items"]).iter().map(|it| &it["spec"]["host"]).collect();
    assert_eq!((names(&list), asked()), (vec!["new", "old", "older"], 1));
    assert_eq!(hosts, ["b", "a", "a"]);

    for name in ["old", "older"] {
        merge(&server, &format!("{V2}/{name}"), json!({})).await;
    }
    asked();
    read(&server, V2).await;
    assert_eq!(asked(), 0, "a write that changes nothing moves an object to the stored version");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn field_selectors_use_the_requested_version() {
    let (server, _) = prepared().await;
    make(&server, "a1", "a:1").await;
    make(&server, "b1", "b:1").await;
    let begins =
        "sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan";
    let mut lines = watch(&server, V2, &format!("fieldSelector=spec.host%3Da&{begins}")).await;
    make(&server, "a2", "a:2").await;
    let selected =
        async |path, fields| read(&server, &format!("{path}?fieldSelector={fields}")).await;
    assert_eq!(names(&selected(V2, "spec.host%3Da").await), ["a1", "a2"]);
    assert_eq!(names(&selected(V2, "spec.host%3Da,spec.port!%3D1").await), ["a2"]);
    assert_eq!(names(&selected(V1, "spec.hostPort%3Db:1").await), ["b1"]);

    merge(&server, &format!("{V1}/b1"), json!({"spec": {"hostPort": "a:3"}})).await;
    merge(&server, &format!("{V2}/a2"), json!({"spec": {"host": "c"}})).await;
    merge(&server, &format!("{V2}/b1"), json!({"spec": {"port": "4"}})).await;
    let some = format!("{V2}?fieldSelector=spec.port%3D1");
    assert_eq!(server.call("DELETE", &some, &[], "").await.0, 200);
    assert_eq!(names(&read(&server, V2).await), ["a2", "b1"]);
    for happened in
        ["ADDED a1", "BOOKMARK ", "ADDED a2", "ADDED b1", "DELETED a2", "MODIFIED b1", "DELETED a1"]
    {
        assert_eq!(next_event(&mut lines).await, happened);
    }
    drop(lines);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn field_ownership_carries_across_versions() {
    let (server, _) = prepared().await;
    let apply = async |path, manager: &str, spec: Value, colour: &str| {
        let path = format!("{path}/g?fieldManager={manager}");
        let said = json!({"metadata": {"name": "g", "labels": {"colour": colour}}, "spec": spec})
            .to_string();
        server
            .call("PATCH", &path, &[("content-type", "application/apply-patch+yaml")], &said)
            .await
            .0
    };
    assert_eq!(apply(V2, "one", json!({"host": "a", "port": "1"}), "red").await, 201);
    assert_eq!(apply(V1, "other", json!({"hostPort": "a:1"}), "blue").await, 409);
    assert_eq!(apply(V2, "other", json!({"host": "b", "port": "1"}), "red").await, 409);
    assert_eq!(apply(V2, "one", json!({"host": "b", "port": "1"}), "blue").await, 200);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_conversion_fails_the_request_without_a_write() {
    type ResponseFault = (fn(&mut Value), &'static str);
    let lies: [ResponseFault; 8] = [
        (|it| *it = json!(7), "response.uid"),
        (|it| it["result"] = json!({"status": "Failure", "message": "not today"}), "not today"),
        (|it| it["convertedObjects"] = json!([]), "returned 0 objects, expected 1"),
        (|it| it["convertedObjects"][0] = json!("text"), "invalid groupVersion"),
        (|it| it["convertedObjects"][0]["kind"] = json!("Secret"), "same kind"),
        (|it| it["convertedObjects"][0]["metadata"]["name"] = json!("other"), "same metadata.name"),
        (|it| it["convertedObjects"][0]["metadata"]["labels"] = json!({"a": 1}), "metadata.labels"),
        (
            |it| it["convertedObjects"][0]["metadata"]["labels"] = json!({"a b": ""}),
            "metadata.labels",
        ),
    ];
    let (server, converter) = prepared().await;
    let made = make(&server, "g", "a:1").await;
    let new = json!({"metadata": {"name": "new"}, "spec": {"host": "a", "port": "1"}});
    for (tamper, why) in lies {
        *converter.tamper.lock().expect("nobody panics") = tamper;
        let (code, _, text) = server.call("POST", V2, &[], &new.to_string()).await;
        assert!(
            code == 500 && text.contains("conversion webhook for") && text.contains(why),
            "{why}: {text}"
        );
        assert_eq!(server.get(V2, &[]).await.0, 500);
        assert_eq!(next_event(&mut watch(&server, V2, "").await).await, "ERROR ");
        assert_eq!(read(&server, V1).await["items"], json!([made]));
    }
    *converter.tamper.lock().expect("nobody panics") = |it| {
        let metadata = &mut it["convertedObjects"][0]["metadata"];
        (metadata["finalizers"], metadata["labels"]) =
            (json!(["example.org/for-ever"]), json!({"a": "b"}));
    };
    server.create(V2, &new).await;
    let metadata = read(&server, &format!("{V1}/new")).await["metadata"].take();
    assert_eq!((&metadata["finalizers"], &metadata["labels"]), (&Value::Null, &json!({"a": "b"})));
    server.stop().await;
}

/// A write (version, object, new value), or a change of the storage version.
type Operation = (bool, u8, Option<(String, u16)>);

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let place = prop::option::weighted(0.85, ("[a-z:\"\\\\é]{0,6}", any::<u16>()));
    prop::collection::vec((any::<bool>(), 0..4_u8, place), 60)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_round_trip_through_all_versions() {
    let deeds = operations().new_tree(&mut TestRunner::default()).expect("deeds").current();
    let (server, _) = prepared().await;
    let mut places = std::collections::BTreeMap::new();
    let specs = |(host, port): &(String, u16)| {
        [
            (V1, json!({"hostPort": format!("{host}:{port}")})),
            (V2, json!({"host": host, "port": port.to_string()})),
        ]
    };
    for (is_new, number, place) in deeds.clone() {
        let name = format!("g{number}");
        if let Some(place) = place {
            let (path, spec) = specs(&place)[usize::from(is_new)].clone();
            let object = json!({"metadata": {"name": name}, "spec": spec});
            match places.insert(name.clone(), place) {
                None => server.create(path, &object).await,
                Some(_) => merge(&server, &format!("{path}/{name}"), object).await,
            };
        } else {
            merge(
                &server,
                GADGET,
                json!({"spec": {"versions": versions(if is_new { "v2" } else { "v1" })}}),
            )
            .await;
        }
        for (at, path) in [V1, V2].into_iter().enumerate() {
            let list = read(&server, path).await;
            let found: Vec<_> =
                object::list_at(&list, &["items"]).iter().map(|it| it["spec"].clone()).collect();
            let wanted: Vec<_> = places.values().map(|place| specs(place)[at].1.clone()).collect();
            assert_eq!(found, wanted, "{deeds:?}");
        }
    }
    server.stop().await;
}
