//! Tests of serving and authorizing Troubles (diagnoses).

use std::sync::Mutex;

use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use podium_api::http::Limits;
use podium_api::webhook_client::{CallError, CallLimits, WebhookClient, WebhookTarget};

use super::*;

const GROUP: &str = "/apis/podium.dev/v1";

/// Creates a node that was never Ready and, in each of two namespaces, a pod on a missing node.
async fn unwell() -> TestServer {
    let server = server().await;
    server.create("/api/v1/nodes", &json!({"metadata": {"name": "n1"}})).await;
    for namespace in ["default", "kube-public"] {
        let spec = json!({"nodeName": "n9", "containers": [{"name": "a", "image": "i"}]});
        let pod = json!({"metadata": {"name": "web"}, "spec": spec});
        server.create(&format!("/api/v1/namespaces/{namespace}/pods"), &pod).await;
    }
    server
}

fn names(list: &str) -> Vec<String> {
    let name = |it: &Value| format!("{}/{}", object::namespace(it), object::name(it));
    object::list_at(&parsed(list), &["items"]).iter().map(name).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trouble_resource_is_read_only_and_supports_selectors_and_table_output() {
    let server = unwell().await;
    let (_, _, all) = server.get(&format!("{GROUP}/troubles"), &[]).await;
    // The test store's only voter has no Node.
    assert_eq!(
        names(&all),
        [
            "kube-system/cluster.voters",
            "kube-system/node.n1",
            "default/pod.web",
            "kube-public/pod.web"
        ]
    );
    let (_, _, some) =
        server.get(&format!("{GROUP}/troubles?fieldSelector=about.kind%3DNode"), &[]).await;
    assert_eq!(names(&some), ["kube-system/node.n1"]);

    let own = format!("{GROUP}/namespaces/default/troubles");
    let (_, _, table) = server.get(&own, &[TABLE]).await;
    let cells = &parsed(&table)["rows"][0]["cells"];
    assert_eq!((&cells[0], &cells[2]), (&json!("pod.web"), &json!("NodeDown")), "{table}");
    assert_eq!(cells[5], "Pod web is not ready: there is no node n9.");
    let (_, _, fine) = server.get(&format!("{own}/service.kubernetes"), &[]).await;
    assert_eq!(
        (&parsed(&fine)["kind"], &parsed(&fine)["severity"]),
        (&json!("Trouble"), &json!("Fine"))
    );
    assert_eq!(server.get(&format!("{own}/pod.none"), &[]).await.0, 404);
    assert_eq!(server.get(&format!("{own}?watch=1"), &[]).await.0, 405);
    assert_eq!(server.call("POST", &own, &[], "{}").await.0, 405);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewer_sees_only_troubles_of_its_namespaces() {
    let server = unwell().await;
    let binding = json!({
        "metadata": {"name": "bob"}, "roleRef": {"kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "User", "name": "bob"}],
    });
    for namespace in ["default", "kube-system"] {
        let path =
            format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/rolebindings");
        server.create(&path, &binding).await;
    }
    for (path, code, listed) in [
        ("namespaces/default/troubles", 200, &["default/pod.web"][..]),
        ("namespaces/kube-system/troubles", 200, &[]),
        ("namespaces/kube-system/troubles/node.n1", 403, &[]),
        ("namespaces/default/troubles/namespace.kube-public", 404, &[]),
        ("namespaces/kube-public/troubles/pod.web", 403, &[]),
        ("troubles", 403, &[]),
    ] {
        let asked = request("GET", &format!("{GROUP}/{path}"), &[], "");
        let answer =
            server.send(Some(server.pki.identity("bob", &[])), asked).await.expect("an answer");
        assert_eq!(answer.status(), code, "{path}");
        let body = answer.into_body().collect().await.expect("a body").to_bytes();
        assert_eq!(names(&String::from_utf8_lossy(&body)), listed, "{path}");
    }
    server.stop().await;
}

/// A webhook that denies every request, and records whether it was a dry run.
#[derive(Default)]
struct DenyingWebhook(Mutex<Vec<Value>>);

impl WebhookClient for DenyingWebhook {
    fn post<'a>(
        &'a self,
        _: &'a WebhookTarget,
        body: Bytes,
        _: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        let mut review: Value = serde_json::from_slice(&body).expect("JSON");
        let request = review["request"].take();
        self.0.lock().expect("nobody panics").push(request["dryRun"].clone());
        review["response"] = json!({"uid": request["uid"], "allowed": false, "status": {"message": "no owner label"}});
        Box::pin(async move { Ok(review.to_string().into()) })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhooks_see_the_next_pod_only_of_a_workload_that_is_asked_about() {
    let webhook = Arc::new(DenyingWebhook::default());
    let with_webhook =
        |pipeline: podium_api::Pipeline| pipeline.with_webhook_client(webhook.clone());
    let server =
        TestServer::start_with(Limits::default(), Arc::new(NoPodStreams), with_webhook).await;
    let labels = json!({"app": "db"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "i"}]}});
    let set = json!({"metadata": {"name": "db"}, "spec": {"selector": {"matchLabels": labels}, "template": template}});
    server.create("/apis/apps/v1/namespaces/default/statefulsets", &set).await;
    let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]});
    let configuration = json!({"metadata": {"name": "owners"}, "webhooks": [{
        "name": "owners.example.org", "clientConfig": {"url": "https://example.org"}, "rules": [rule],
        "sideEffects": "None", "admissionReviewVersions": ["v1"],
    }]});
    server
        .create(
            "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
            &configuration,
        )
        .await;

    let troubles = format!("{GROUP}/namespaces/default/troubles");
    assert!(!server.get(&troubles, &[]).await.2.contains("no owner label"));
    let (_, _, one) = server.get(&format!("{troubles}/statefulset.db"), &[]).await;
    assert!(parsed(&one)["reason"] == "PolicyForbids" && one.contains("no owner label"), "{one}");
    assert_eq!(*webhook.0.lock().expect("nobody panics"), [true]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_is_authorized_for_each_of_its_namespaces() {
    let server = server().await;
    let binding = json!({
        "metadata": {"name": "bob"}, "roleRef": {"kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "User", "name": "bob"}],
    });
    server
        .create("/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", &binding)
        .await;
    // This server has no planner, so an authorized request gets 404.
    for (path, code) in [
        ("plan?namespace=default", 404),
        ("plan", 403),
        ("plan?namespace=", 403),
        ("plan?namespace=default&namespace=kube-public", 403),
        ("fault-tolerance?namespace=default", 403),
    ] {
        let plan = request("POST", &format!("/podium/v1/{path}"), &[], "{}");
        let response =
            server.send(Some(server.pki.identity("bob", &[])), plan).await.expect("a response");
        assert_eq!(response.status(), code, "{path}");
    }
    server.stop().await;
}
