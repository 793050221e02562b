//! `/metrics`, and the spans of requests.

use http_body_util::BodyExt as _;
use podium_api::http::ExtraMetrics;
use podium_store::View;
use podium_telemetry::Exposition;
use podium_telemetry::spans::Spans;

use super::*;

/// Returns the sum of the metric's samples that have all these labels.
fn sum(text: &str, name: &str, labels: &[&str]) -> f64 {
    let samples = text.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
    let own = samples.filter(|(has, _)| has.is_empty() || has.starts_with('{'));
    let own =
        own.filter(|(has, _)| labels.iter().all(|label| has.replace('"', "").contains(label)));
    own.map(|(_, value)| value.parse::<f64>().expect("a number")).sum()
}

async fn metrics(server: &TestServer) -> String {
    let (code, headers, text) = server.get("/metrics", &[]).await;
    assert_eq!(code, 200, "{text}");
    assert_eq!(headers["content-type"], "text/plain; version=0.0.4; charset=utf-8");
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metric_labels_come_from_served_resources_not_client_input() {
    let server = server().await;
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "c"}})).await;
    for path in [
        CONFIG_MAPS,
        "/api/v1/namespaces/default/configmaps/canary",
        "/api/v1/namespaces/default/configmaps/c/canary",
        "/apis/canary.io/v1/canaries",
        "/canary",
    ] {
        server.get(path, &[]).await;
    }
    let stranger = server.send(None, request("GET", "/api/v1/secrets", &[], "")).await;
    stranger.expect("an answer").collect().await.expect("all of it");
    let _watch = server.admin(request("GET", &format!("{CONFIG_MAPS}?watch=1"), &[], "")).await;
    let bob = Some(server.pki.identity("bob", &[]));
    server.send(bob, request("GET", "/version", &[], "")).await.expect("an answer");
    let text = metrics(&server).await;
    let requests = "apiserver_request_total";
    for (name, labels, expected) in [
        (requests, &["code=201", "resource=configmaps", "scope=resource", "verb=POST"][..], 1),
        (requests, &["code=200", "resource=configmaps", "scope=namespace", "verb=LIST"], 1),
        (requests, &["code=404", "resource=configmaps", "verb=GET"], 2),
        (requests, &["code=401", "resource=other", "verb=LIST"], 1),
        (requests, &["resource=secrets"], 0),
        ("apiserver_request_duration_seconds_bucket", &["verb=POST", "le=+Inf"], 1),
        ("apiserver_longrunning_requests", &["verb=WATCH"], 1),
        ("apiserver_flowcontrol_dispatched_requests_total", &[], 1),
        ("apiserver_storage_objects", &["resource=configmaps"], 1),
        ("etcd_server_has_leader", &[], 1),
    ] {
        assert_eq!(sum(&text, name, labels), f64::from(expected), "{name} {labels:?}:\n{text}");
    }
    assert!(!text.contains("canar"), "{text}");
    assert!(sum(&text, "process_resident_memory_bytes", &[]) > 1e6);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitoring_role_reads_only_node_metrics() {
    let server = server().await;
    let code = async |groups: Option<&[&str]>, path: &str| {
        let identity = groups.map(|groups| server.pki.identity("bob", groups));
        let answer = server.send(identity, request("GET", path, &[], "")).await;
        answer.expect("an answer").status().as_u16()
    };
    let monitors = Some(&["system:monitoring"][..]);
    assert_eq!(code(None, "/metrics").await, 401);
    assert_eq!(code(Some(&[]), "/metrics").await, 403);
    assert_eq!(code(monitors, "/metrics").await, 200);
    // 404 means that the request was authorized, since the node does not exist.
    for (path, expected) in [
        ("metrics", 404),
        ("metrics/cadvisor", 404),
        ("pods", 403),
        ("metrics/../pods", 403),
        ("logs/", 403),
    ] {
        let path = format!("/api/v1/nodes/n1/proxy/{path}");
        assert_eq!(
            (code(monitors, &path).await, code(Some(&[]), &path).await),
            (expected, 403),
            "{path}"
        );
    }
    assert_eq!(code(monitors, "/api/v1/namespaces/default/pods/p/proxy/metrics").await, 403);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_webhook_is_counted_by_name() {
    let server = server().await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]});
    let webhook = json!({
        "name": "gone.example.com", "clientConfig": {"service": {"namespace": "default", "name": "gone"}},
        "rules": [rule], "sideEffects": "None", "admissionReviewVersions": ["v1"],
    });
    let all = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    server.create(all, &json!({"metadata": {"name": "w"}, "webhooks": [webhook]})).await;
    assert_eq!(
        server.call("POST", CONFIG_MAPS, &[], r#"{"metadata": {"name": "c"}}"#).await.0,
        500
    );
    let text = metrics(&server).await;
    for (name, label) in [
        ("rejection_count", "error_type=calling_webhook_error"),
        ("admission_duration_seconds_count", "rejected=true"),
    ] {
        let name = format!("apiserver_admission_webhook_{name}");
        assert_eq!(sum(&text, &name, &[label, "name=gone.example.com"]), 1.0, "{text}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authenticated_request_joins_its_clients_trace() {
    struct NoMetrics;
    impl ExtraMetrics for NoMetrics {
        fn write(&self, _: &mut Exposition, _: &View) {}
    }
    let (server, spans) = (server().await, Arc::new(Spans::default()));
    server.server.set_telemetry(Arc::new(NoMetrics), Arc::clone(&spans));
    let parent = [("traceparent", "00-000000000000000000000000000000ab-00000000000000cd-01")];
    let path = format!("{CONFIG_MAPS}/c?pretty=canary");
    server.get(&path, &parent).await;
    spans.set_sample_rate(Some(0));
    server.get(&path, &[]).await;
    server.send(None, request("GET", &path, &parent, "")).await.expect("an answer");
    server.get(&path, &parent).await;
    let all = spans.take();
    let [span] = &all[..] else { panic!("{all:?}") };
    assert_eq!((span.ids.trace, span.ids.parent), (0xab, Some(0xcd)));
    assert_eq!((span.name.as_str(), span.code), ("GET configmaps", 404));
    assert!(span.attributes.contains(&("url.path", format!("{CONFIG_MAPS}/c"))), "{span:?}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_is_served_as_metrics_and_component_statuses() {
    let server = server().await;
    let (_, _, text) = server.get("/metrics/slis", &[]).await;
    assert!(text.contains(r#"kubernetes_healthcheck{name="store",type="readyz"} 1"#), "{text}");
    let (_, _, text) = server.get("/api/v1/componentstatuses", &[]).await;
    let list: Value = serde_json::from_str(&text).expect("a list");
    assert_eq!(list["items"][2]["metadata"]["name"], "scheduler");
    assert_eq!(list["items"][2]["conditions"][0]["status"], "True");
    assert_eq!(server.get("/api/v1/componentstatuses/etcd-0", &[]).await.0, 200);
    assert_eq!(server.get("/api/v1/componentstatuses/other", &[]).await.0, 404);
    server.stop().await;
}
