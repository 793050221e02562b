//! Tests of hanging, malformed, oversized and unreachable webhooks, and their effect on other writes.

use std::time::Duration;

use futures::future::join_all;
use podium_api::User;

use super::*;

const FAILED: &str = "failed calling webhook \"hook.example.com\"";

async fn set(server: &TestServer, kind: &str, entry: Value) {
    server.done("PATCH", &format!("{kind}/c"), &json!({"webhooks": [entry]})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_call_uses_the_configured_timeout() {
    let hook = Webhook::start(|review: &Value| match review["request"]["name"].as_str() {
        Some("patient") => WebhookReply::Late(Duration::from_millis(1200), allow(review)),
        _ => WebhookReply::Held(allow(review)),
    });
    let (server, hook) = (server().await, hook.await);
    let cases = [("strict", 1, "Fail"), ("lenient", 1, "Ignore"), ("patient", 30, "Fail")];
    for (name, seconds, policy) in cases {
        let selector = json!({"matchLabels": {"for": name}});
        let more =
            json!({"timeoutSeconds": seconds, "failurePolicy": policy, "objectSelector": selector});
        server.register(VALIDATING, name, entry(&hook, &["pods"], more)).await;
    }
    let [strict, lenient, patient] = cases.map(|(name, ..)| {
        let mut pod = pod(name);
        pod["metadata"]["labels"] = json!({"for": name});
        pod
    });
    let why = (500, "/?timeout=1s\": context deadline exceeded");
    tokio::join!(
        server.refused("POST", PODS, &strict, why),
        server.create(PODS, &lenient),
        server.create(PODS, &patient),
    );
    assert_eq!(server.get(&format!("{PODS}/strict"), &[]).await.0, 404);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_webhook_delays_no_other_write_under_the_same_quota() {
    let hook = Webhook::start(|review: &Value| {
        let is_held = review["request"]["name"].as_str().is_some_and(|it| it.starts_with("held"));
        if is_held { WebhookReply::Held(allow(review)) } else { allow(review).into() }
    });
    let (server, hook) = (server().await, hook.await);
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "100"}}});
    server.create(quotas, &quota).await;
    server.register(VALIDATING, "c", entry(&hook, &["pods"], json!({}))).await;
    let used = async || {
        server.done("GET", &format!("{quotas}/q"), &Value::Null).await["status"]["used"]["pods"]
            .take()
    };

    let held: Vec<Value> = (0..16).map(|number| pod(&format!("held-{number}"))).collect();
    let of_clients = join_all(held.iter().map(|pod| server.create(PODS, pod)));
    // The batch's first pod is admitted and could otherwise hold the quota lock.
    let (batch, user) = ([pod("first"), pod("held")], User::system("controller:replicaset"));
    let target = server.pipeline.collection(&resources::PODS, "default").expect("served");
    let of_controller = server.pipeline.create_all(&user, &target, &batch);
    let others = async {
        hook.called(18).await;
        for number in 0..10 {
            server.create(PODS, &pod(&format!("free-{number}"))).await;
        }
        assert_eq!((used().await, hook.calls()), (json!("10"), 28));
        hook.release();
    };
    let (_, made, ()) = tokio::join!(of_clients, of_controller, others);
    assert!(made.iter().all(Result::is_ok), "{made:?}");
    assert_eq!((used().await, hook.calls()), (json!("28"), 28));
    server.stop().await;
}

fn lying(review: &Value) -> WebhookReply {
    let mut answer = allow(review);
    match review["request"]["name"].as_str().unwrap_or_default() {
        "uid" => answer["response"]["uid"] = json!("another"),
        "kind" => answer["kind"] = json!("Status"),
        "empty" => answer["response"] = Value::Null,
        "garbage" => return WebhookReply::Raw(200, "<html>"),
        "broken" => return WebhookReply::Raw(500, "{}"),
        "flood" => return WebhookReply::Flood(100 << 20),
        "no-patch" => answer = patch(review, &json!({"op": "shred"})),
        "unfit" => answer = add(review, "/no/such/place", json!(1)),
        "mistyped" => answer = add(review, "/data", json!(1)),
        "moved" => answer = add(review, "/metadata/namespace", json!("kube-system")),
        "renamed" => answer = add(review, "/metadata/name", json!("other")),
        _ => {}
    }
    answer.into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_webhook_response_fails_only_its_write() {
    let (server, hook) = (server().await, Webhook::start(lying).await);
    server.create(CONFIG_MAPS, &named("renamed")).await;
    server.register(MUTATING, "c", entry(&hook, &["configmaps"], json!({}))).await;
    let failing = [
        ("uid", "expected response.uid"),
        ("kind", "expected webhook response of"),
        ("empty", "response was absent"),
        ("garbage", "received invalid webhook response"),
        ("broken", "status 500"),
        ("no-patch", "patch: "),
    ];
    let wrong = [
        ("unfit", "does not apply"),
        ("mistyped", "cannot be handled as a ConfigMap"),
        ("moved", "attempted to modify metadata.namespace"),
    ];
    let before = server.pipeline.store().local().revision();
    for (name, why) in failing.into_iter().chain(wrong) {
        server.refused("POST", CONFIG_MAPS, &named(name), (500, why)).await;
    }
    let (renamed, why) = (format!("{CONFIG_MAPS}/renamed"), "attempted to modify metadata.name");
    server.refused("PATCH", &renamed, &json!({"data": {"a": "2"}}), (500, why)).await;
    assert_eq!((server.pipeline.store().local().revision(), hook.calls()), (before, 10));
    server.create(CONFIG_MAPS, &named("honest")).await;

    set(&server, MUTATING, entry(&hook, &["configmaps"], json!({"failurePolicy": "Ignore"}))).await;
    for (name, _) in failing {
        assert_eq!(server.create(CONFIG_MAPS, &named(name)).await["data"], json!({"a": "1"}));
    }
    for (name, why) in wrong {
        server.refused("POST", CONFIG_MAPS, &named(name), (500, why)).await;
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_webhook_response_is_not_read_in_full() {
    let (server, hook) = (server().await, Webhook::start(lying).await);
    server.register(VALIDATING, "c", entry(&hook, &["configmaps"], json!({}))).await;
    server.refused("POST", CONFIG_MAPS, &named("flood"), (500, "limit of 3145728 bytes")).await;
    server.create(CONFIG_MAPS, &named("honest")).await;
    // 3 MiB were read; the two sockets' buffers hold the rest.
    assert!(hook.flooded_bytes() < 48 << 20, "{}", hook.flooded_bytes());
    assert_eq!((hook.calls(), hook.connections()), (2, 2));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_webhook_rejects_only_matching_requests() {
    let server = TestServer::start(Arc::new(webhook_client::LocalPods)).await;
    let hook = Webhook::start(allow).await;
    let mut entry = entry(&hook, &["configmaps"], json!({}));
    entry["clientConfig"] = webhook_client::serve(&server, &hook, "hook", &["of-hook"]).await;
    server.register(VALIDATING, "c", entry.clone()).await;
    server.create(CONFIG_MAPS, &named("a")).await;

    let mut unknown = entry.clone();
    unknown["clientConfig"]["caBundle"] = Value::Null;
    set(&server, VALIDATING, unknown).await;
    server.refused("POST", CONFIG_MAPS, &named("b"), (500, FAILED)).await;
    server.refused("DELETE", &format!("{CONFIG_MAPS}/a"), &Value::Null, (500, FAILED)).await;

    set(&server, VALIDATING, entry.clone()).await;
    server.done("DELETE", "/api/v1/namespaces/default/services/hook", &Value::Null).await;
    let connections = hook.connections();
    server.refused("POST", CONFIG_MAPS, &named("b"), (500, "service \"hook\" not found")).await;
    server.create(PODS, &pod("p")).await;
    entry["failurePolicy"] = json!("Ignore");
    set(&server, VALIDATING, entry).await;
    server.create(CONFIG_MAPS, &named("b")).await;
    assert_eq!((hook.calls(), hook.connections()), (1, connections));
    server.stop().await;
}
