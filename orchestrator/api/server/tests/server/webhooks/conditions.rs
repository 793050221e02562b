//! Match conditions, with real CEL.

use super::*;

fn conditions(expressions: &[&str]) -> Value {
    let condition = |(at, it)| json!({"name": format!("c{at}"), "expression": it});
    json!({"matchConditions": expressions.iter().enumerate().map(condition).collect::<Value>()})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn match_conditions_are_stored_only_if_they_compile() {
    let (server, hook) = (server().await, Webhook::start(allow).await);
    for kind in [MUTATING, VALIDATING] {
        let with = |expressions: &[&str]| {
            let entry = entry(&hook, &["configmaps"], conditions(expressions));
            json!({"metadata": {"name": "c"}, "webhooks": [entry]})
        };
        let why =
            (422, "matchConditions[1].expression: Invalid value: \"a ..\": compilation failed");
        server.refused("POST", kind, &with(&["true", "a .."]), why).await;
        server.refused("POST", kind, &with(&["params.a"]), (422, "compilation failed")).await;
        let (one, first) = (format!("{kind}/c"), ["object.metadata.namespace == 'a'"]);
        let second = [first[0], "request.name != 'b' && oldObject == null"];
        for (method, path, said) in [("POST", kind, &first[..]), ("PATCH", &one, &second)] {
            server.done(method, path, &with(said)).await;
            let kept = server.done("GET", &one, &Value::Null).await;
            assert_eq!(kept["webhooks"][0]["matchConditions"], conditions(said)["matchConditions"]);
        }
        server.refused("PATCH", &one, &with(&[first[0], "a .."]), why).await;
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_is_called_only_if_match_conditions_hold() {
    let hook = Webhook::start(|it: &Value| add(it, "/data/b", json!("2")));
    let (server, hook) = (server().await, hook.await);
    let said = conditions(&["object.data.a == '1'", "object.metadata.name != 'skip-me'"]);
    let mut entry = entry(&hook, &["configmaps"], said);
    server.register(MUTATING, "c", entry.clone()).await;
    assert_eq!(server.create(CONFIG_MAPS, &named("a")).await["data"]["b"], "2");
    // A false condition takes precedence over an error.
    let skipped = server.create(CONFIG_MAPS, &json!({"metadata": {"name": "skip-me"}})).await;
    assert_eq!(skipped.get("data"), None);

    let without_data = json!({"metadata": {"name": "b"}});
    server.refused("POST", CONFIG_MAPS, &without_data, (403, "resulted in error")).await;
    entry["failurePolicy"] = json!("Ignore");
    server.done("PATCH", &format!("{MUTATING}/c"), &json!({"webhooks": [entry]})).await;
    server.create(CONFIG_MAPS, &without_data).await;
    assert_eq!(hook.calls(), 1);
    server.stop().await;
}
