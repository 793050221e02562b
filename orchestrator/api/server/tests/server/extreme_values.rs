//! Extreme values in query parameters and grace periods. The fields of objects are covered by the tests of `podium-leader`.

use std::sync::Mutex;

use serde_json::json;

use crate::client::{Lines, request};
use crate::{CONFIG_MAPS, parsed, server};

const PODS: &str = "/api/v1/namespaces/default/pods";

/// Every query parameter that holds a number or a time. The value is appended.
const PARAMETERS: &[&str] = &[
    "GET /api/v1/pods?limit=",
    "GET /api/v1/pods?limit=1&continue=",
    "GET /api/v1/pods?timeout=",
    "GET /api/v1/pods?timeoutSeconds=",
    "GET /api/v1/pods?resourceVersion=",
    "GET /api/v1/pods?resourceVersionMatch=Exact&resourceVersion=",
    "GET /api/v1/pods?labelSelector=rank%3E",
    "GET /api/v1/pods?watch=1&timeoutSeconds=",
    "GET /api/v1/pods?watch=1&resourceVersion=",
    "GET /api/v1/namespaces/default/pods/web?resourceVersion=",
    "GET /api/v1/namespaces/default/pods/web/log?tailLines=",
    "GET /api/v1/namespaces/default/pods/web/log?limitBytes=",
    "GET /api/v1/namespaces/default/pods/web/log?sinceSeconds=",
    "GET /api/v1/namespaces/default/pods/web/log?sinceTime=",
    "GET /api/v1/namespaces/default/pods/web/portforward?ports=",
    "GET /apis/podium.dev/v1/machines/n1/log?boot=",
    "GET /apis/podium.dev/v1/machines/n1/log?tailLines=",
    "PUT /apis/podium.dev/v1/machines/n1/config?trialSeconds=",
    "POST /page/pass?seconds=",
    "POST /podium/v1/rotation/authority?overlapSeconds=",
    "DELETE /api/v1/namespaces/default/pods?dryRun=All&limit=",
    "DELETE /api/v1/namespaces/default/pods/web?dryRun=All&gracePeriodSeconds=",
];

const EXTREMES: &[&str] = &[
    "18446744073709551615",
    "9223372036854775807",
    "4294967295",
    "0",
    "-2147483648",
    "-9223372036854775808",
    "0000-01-01T00:00:00Z",
    "9999-12-31T23:59:59Z",
];

fn pod(grace_seconds: i64) -> serde_json::Value {
    let containers = json!([{"name": "main", "image": "web"}]);
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "web", "labels": {"rank": "1"}, "finalizers": ["example.com/hold"]},
        "spec": {"nodeName": "n1", "terminationGracePeriodSeconds": grace_seconds, "containers": containers},
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extreme_query_parameters_cause_no_panic() {
    // The hook also sees the panics that the server contains. Other tests inject panics from their own files.
    static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let previous = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if info.location().is_none_or(|it| !it.file().contains("/tests/")) {
            PANICS.lock().expect("not poisoned").push(info.to_string());
        }
        previous(info);
    }));
    let server = server().await;
    server.create(PODS, &pod(30)).await;
    let machine = json!({"apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": "n1"}, "spec": {}});
    server.create("/apis/podium.dev/v1/machines", &machine).await;
    // Concurrently, because a read of a future resourceVersion waits for it.
    let sweep = async |parameter: &str| {
        let (method, path) = parameter.split_once(' ').expect("a method and a path");
        for value in EXTREMES {
            let answer = server.admin(request(method, &format!("{path}{value}"), &[], "")).await;
            assert_ne!(answer.status(), 500, "{parameter}{value}");
        }
    };
    futures::future::join_all(PARAMETERS.iter().map(|it| sweep(it))).await;
    server.stop().await;
    let panics = PANICS.lock().expect("not poisoned").clone();
    assert!(panics.is_empty(), "{panics:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_and_watch_accept_any_int64() {
    let server = server().await;
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "one"}});
    server.create(CONFIG_MAPS, &object).await;
    let watch = async |seconds: i64| {
        let path = format!("{CONFIG_MAPS}?watch=1&timeoutSeconds={seconds}");
        Lines::of(server.admin(request("GET", &path, &[], "")).await)
    };
    assert_eq!(watch(i64::MAX).await.next().await.expect("an event")["type"], "ADDED");
    let mut expired = watch(-1).await;
    while expired.next().await.is_some() {}
    let (_, _, list) = server.get(&format!("{CONFIG_MAPS}?limit=-1"), &[]).await;
    assert_eq!(parsed(&list)["items"][0]["metadata"]["name"], "one");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn negative_grace_period_becomes_one_second() {
    let server = server().await;
    assert_eq!(server.create(PODS, &pod(-1)).await["spec"]["terminationGracePeriodSeconds"], 1);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grace_period_beyond_the_calendar_saturates_and_can_be_shortened() {
    let server = server().await;
    let created = server.create(PODS, &pod(999_999_999_999)).await;
    let deadline = async |query: &str| {
        let (_, _, text) = server.call("DELETE", &format!("{PODS}/web{query}"), &[], "").await;
        podium_types::object::deletion_timestamp(&parsed(&text))
    };
    assert_eq!(deadline("").await, Some(podium_types::time::LATEST));
    let shortened = deadline("?gracePeriodSeconds=0").await;
    assert!(shortened >= podium_types::object::creation_timestamp(&created));
    assert!(shortened <= Some(server.pipeline.now().wall));
    server.stop().await;
}
