//! Webhooks that hang, lie, flood or are gone, and what that costs those who write beside them.

use std::time::Duration;

use futures::future::join_all;
use podium_api::User;

use super::*;

const FAILED: &str = "failed calling webhook \"hook.example.com\"";

async fn set(server: &TestServer, kind: &str, entry: Value) {
    server.done("PATCH", &format!("{kind}/c"), &json!({"webhooks": [entry]})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhook_is_waited_for_as_long_as_its_configuration_says() {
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
async fn writes_that_wait_for_a_webhook_hold_up_no_other_not_even_under_one_quota() {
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
    // The first of a controller's is admitted, and would take the quota's turn.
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
async fn a_webhook_that_lies_fails_the_one_write_and_changes_nothing() {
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
async fn little_is_read_of_an_answer_of_a_hundred_megabytes() {
    let (server, hook) = (server().await, Webhook::start(lying).await);
    server.register(VALIDATING, "c", entry(&hook, &["configmaps"], json!({}))).await;
    server.refused("POST", CONFIG_MAPS, &named("flood"), (500, "more than 3145728 bytes")).await;
    server.create(CONFIG_MAPS, &named("honest")).await;
    // Three were read; the buffers of two sockets hold the rest.
    assert!(hook.flooded_bytes() < 48 << 20, "{}", hook.flooded_bytes());
    assert_eq!((hook.calls(), hook.connections()), (2, 2));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhook_that_cannot_be_called_refuses_all_that_is_for_it_and_no_more() {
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
