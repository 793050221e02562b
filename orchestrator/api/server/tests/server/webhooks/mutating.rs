//! Tests of mutating admission webhooks.

use super::*;

/// Starts a webhook that adds the `data` key `added` if `found` is present.
async fn adding(found: &'static str, added: &'static str) -> Webhook {
    Webhook::start(move |review: &Value| match review["request"]["object"]["data"].get(found) {
        Some(_) => add(review, &format!("/data/{added}"), json!("1")),
        None => allow(review),
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhooks_mutate_in_order_and_are_reinvoked_if_needed() {
    let server = server().await;
    let again = json!({"reinvocationPolicy": "IfNeeded"});
    let hooks = [
        (adding("c", "again").await, again.clone()),
        (adding("c", "never").await, json!({})),
        (adding("a", "b").await, json!({})),
        (adding("b", "c").await, json!({})),
    ];
    for (number, (hook, more)) in hooks.iter().enumerate().rev() {
        let entry = entry(hook, &["configmaps"], more.clone());
        server.register(MUTATING, &format!("c{number}"), entry).await;
    }
    let made = server.create(CONFIG_MAPS, &named("a")).await;
    assert_eq!(made["data"], json!({"a": "1", "b": "1", "c": "1", "again": "1"}));
    assert_eq!(hooks.each_ref().map(|(hook, _)| hook.calls()), [2, 1, 1, 1]);
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "as-it-is"}})).await;
    assert_eq!(hooks.each_ref().map(|(hook, _)| hook.calls()), [3, 2, 2, 2]);

    let owned = &made["metadata"]["managedFields"][0]["fieldsV1"]["f:data"];
    assert!(owned.get("f:a").is_some() && owned.get("f:b").is_none(), "{owned}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn injected_container_gets_defaults_and_a_token_mount() {
    let added = json!([{"name": "added", "image": "i", "unknown": 1}]);
    let hook = Webhook::start(move |it: &Value| add(it, "/spec/initContainers", added.clone()));
    let (server, hook) = (TestServer::start(Arc::new(webhook_client::LocalPods)).await, hook.await);
    let service = webhook_client::serve(&server, &hook, "hook", &["of-hook"]).await;
    let mut entry = entry(&hook, &["pods"], json!({}));
    entry["clientConfig"] = service;
    server.register(MUTATING, "c", entry).await;
    let spec = server.create(PODS, &pod("p")).await["spec"].take();
    let added = &spec["initContainers"][0];
    assert_eq!((&added["terminationMessagePolicy"], added.get("unknown")), (&json!("File"), None));
    assert_eq!(added["volumeMounts"][0]["name"], spec["volumes"][0]["name"].as_str().expect("one"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_resource_mutation_respects_schema_and_subresource() {
    const GADGETS: &str = "/apis/example.org/v1beta1/namespaces/default/gadgets";
    let hook = Webhook::start(|review: &Value| {
        let size = if review["request"]["operation"] == "CREATE" { 1 } else { 2 };
        let spec = json!({"op": "add", "path": "/spec", "value": {"size": size, "colour": "red"}});
        patch(review, &json!([spec, {"op": "add", "path": "/status", "value": {"ready": true}}]))
    });
    let (server, hook) = (server().await, hook.await);
    server.create(crds::DEFINITIONS, &crds::gadget()).await;
    server.register(MUTATING, "c", entry(&hook, &["gadgets/*"], json!({}))).await;
    let made = server.create(GADGETS, &json!({"metadata": {"name": "g"}})).await;
    assert_eq!(made["spec"], json!({"size": 1}));
    let told = server
        .done("PATCH", &format!("{GADGETS}/g/status"), &json!({"status": {"ready": false}}))
        .await;
    assert_eq!((&told["spec"], &told["status"]), (&json!({"size": 1}), &json!({"ready": true})));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_mutation_increments_generation_and_applies_to_the_scale_subresource() {
    const SETS: &str = "/api/v1/namespaces/default/replicationcontrollers";
    let hook = Webhook::start(|review: &Value| {
        let is_scale = review["request"]["subResource"] == "scale";
        add(review, "/spec/replicas", json!(if is_scale { 7 } else { 5 }))
    });
    let (server, hook) = (server().await, hook.await);
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod("")["spec"]});
    server.create(SETS, &json!({"metadata": {"name": "r"}, "spec": {"template": template}})).await;
    server.register(MUTATING, "c", entry(&hook, &["replicationcontrollers/*"], json!({}))).await;
    let one = format!("{SETS}/r");
    let changed = server.done("PATCH", &one, &json!({"metadata": {"labels": {"c": "d"}}})).await;
    assert_eq!(
        (&changed["spec"]["replicas"], &changed["metadata"]["generation"]),
        (&json!(5), &json!(2))
    );
    server.done("PATCH", &format!("{one}/scale"), &json!({"spec": {"replicas": 2}})).await;
    assert_eq!(server.done("GET", &one, &Value::Null).await["spec"]["replicas"], 7);
    let why = (500, "modifies the object");
    server.refused("DELETE", &one, &Value::Null, why).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_receives_the_version_in_its_rules() {
    const SCALERS: &str = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
    let hook =
        Webhook::start(|it: &Value| add(it, "/spec/targetCPUUtilizationPercentage", json!(33)));
    let (server, hook) = (server().await, hook.await);
    for policy in ["Exact", "Equivalent"] {
        let mut entry = entry(&hook, &["horizontalpodautoscalers"], json!({"matchPolicy": policy}));
        entry["rules"][0]["apiVersions"] = json!(["v1"]);
        server.register(MUTATING, &policy.to_lowercase(), entry).await;
    }
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
    let new =
        json!({"metadata": {"name": "a"}, "spec": {"maxReplicas": 3, "scaleTargetRef": target}});
    let made = server.create(SCALERS, &new).await;
    assert_eq!(made["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 33);
    let [review] = &hook.requests()[..] else { panic!("{} calls", hook.calls()) };
    let versions = ["/kind/version", "/requestKind/version", "/object/apiVersion"];
    let versions: Value =
        versions.iter().map(|it| review["request"].pointer(it).cloned()).collect();
    assert_eq!(versions, json!(["v1", "v2", "autoscaling/v1"]));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_write_calls_the_webhook_again() {
    let hook = Webhook::start(|review: &Value| {
        let answer =
            add(review, "/data/seen", json!(review["request"]["oldObject"]["data"].to_string()));
        let is_slow = review["request"]["object"]["data"].get("slow").is_some();
        if is_slow { WebhookReply::Held(answer) } else { allow(review).into() }
    });
    let (server, hook) = (server().await, hook.await);
    server.create(CONFIG_MAPS, &named("a")).await;
    server.register(MUTATING, "c", entry(&hook, &["configmaps"], json!({}))).await;
    let (path, slow) = (format!("{CONFIG_MAPS}/a"), json!({"data": {"slow": "1"}}));
    let faster = async {
        hook.called(1).await;
        server.done("PATCH", &path, &json!({"data": {"a": "2"}})).await;
        hook.release();
    };
    let (written, ()) = tokio::join!(server.done("PATCH", &path, &slow), faster);
    assert_eq!(written["data"], json!({"a": "2", "slow": "1", "seen": r#"{"a":"2"}"#}));
    assert_eq!(hook.calls(), 3);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_mutates_custom_resources_in_its_own_version() {
    let hook = Webhook::start(|review: &Value| {
        let object = &review["request"]["object"];
        assert_eq!(object["apiVersion"], "example.org/v1");
        add(review, "/spec/twice", json!(object["spec"]["size"].as_i64().map(|it| 2 * it)))
    });
    let (server, hook) = (server().await, hook.await);
    let versions = |stored| {
        let fields = json!({"size": {"type": "integer"}, "twice": {"type": "integer"}});
        json!(["v1", "v2"].map(|name| crds::version(name, name == stored, &fields)))
    };
    let mut definition = crds::gadget();
    definition["spec"]["versions"] = versions("v1");
    server.create(crds::DEFINITIONS, &definition).await;
    let mut entry = entry(&hook, &["gadgets"], json!({}));
    entry["rules"][0]["apiVersions"] = json!(["v1"]);
    server.register(MUTATING, "c", entry).await;
    let new = json!({"metadata": {"name": "g"}, "spec": {"size": 1}});
    let made = server.create("/apis/example.org/v1/namespaces/default/gadgets", &new).await;
    assert_eq!(made["spec"]["twice"], 2);

    server.done("PATCH", crds::GADGET, &json!({"spec": {"versions": versions("v2")}})).await;
    let one = "/apis/example.org/v2/namespaces/default/gadgets/g";
    let changed = server.done("PATCH", one, &json!({"spec": {"size": 2}})).await;
    assert_eq!(
        (&changed["apiVersion"], &changed["spec"]["twice"]),
        (&json!("example.org/v2"), &json!(4))
    );
    server.stop().await;
}
