//! Tests of admission webhooks against a real HTTPS server.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_types::kind::resources;
use podium_types::{ObjectKey, Step};

use super::*;
use crate::webhook::{Webhook, WebhookReply};

#[path = "webhooks/conditions.rs"]
mod conditions;
#[path = "webhooks/failures.rs"]
mod failures;
#[path = "webhooks/mutating.rs"]
mod mutating;
#[path = "webhooks/validating.rs"]
mod validating;

const MUTATING: &str = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
const VALIDATING: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
const PODS: &str = "/api/v1/namespaces/default/pods";
const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");

/// Wraps `response` in an AdmissionReview that matches the request.
fn respond(review: &Value, mut response: Value) -> Value {
    response["uid"] = review["request"]["uid"].clone();
    json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": response})
}

fn allow(review: &Value) -> Value {
    respond(review, json!({"allowed": true}))
}

fn deny(review: &Value) -> Value {
    respond(review, json!({"allowed": false, "status": {"message": "not here"}}))
}

fn patch(review: &Value, steps: &Value) -> Value {
    let patch = STANDARD.encode(steps.to_string());
    respond(review, json!({"allowed": true, "patchType": "JSONPatch", "patch": patch}))
}

fn add(review: &Value, path: &str, value: Value) -> Value {
    patch(review, &json!([{"op": "add", "path": path, "value": value}]))
}

/// Returns a webhook entry for all operations on these resources, with extra fields.
fn entry(hook: &Webhook, resources: &[&str], more: Value) -> Value {
    let rule = json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources});
    let mut entry = json!({
        "name": "hook.example.com", "clientConfig": hook.client_config(), "rules": [rule],
        "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 30,
    });
    json_patch::merge(&mut entry, &more);
    entry
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"a": "1"}})
}

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

impl TestServer {
    async fn register(&self, kind: &str, name: &str, entry: Value) -> Value {
        let metadata = json!({"name": name, "labels": {"of": "test"}});
        self.create(kind, &json!({"metadata": metadata, "webhooks": [entry]})).await
    }

    /// Sends a request and returns the status code and body. PATCH uses a merge patch.
    async fn ask(&self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let headers: &[(&str, &str)] = if method == "PATCH" { &[MERGE] } else { &[] };
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let (code, _, text) = self.call(method, path, headers, &body).await;
        (code, parsed(&text))
    }

    async fn done(&self, method: &str, path: &str, body: &Value) -> Value {
        let (code, answer) = self.ask(method, path, body).await;
        assert!(code < 300, "{method} {path}: {answer}");
        answer
    }

    async fn refused(&self, method: &str, path: &str, body: &Value, (code, why): (u16, &str)) {
        let (found, answer) = self.ask(method, path, body).await;
        let says = answer["message"].as_str().is_some_and(|message| message.contains(why));
        assert!(found == code && says, "{method} {path}: {answer} for {why}");
    }
}

const DENIED: (u16, &str) =
    (400, "admission webhook \"hook.example.com\" denied the request: not here");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_configurations_are_discovered_and_defaulted() {
    let (server, hook) = (server().await, Webhook::start(allow).await);
    let groups = server.done("GET", "/apis", &Value::Null).await;
    let mut groups = groups["groups"].as_array().expect("groups").iter();
    let group = groups.find(|it| it["name"] == "admissionregistration.k8s.io").expect("the group");
    assert_eq!(group["versions"][0]["groupVersion"], "admissionregistration.k8s.io/v1");
    let (_, _, found) = server.get("/apis/admissionregistration.k8s.io/v1", &[]).await;
    for kind in [MUTATING, VALIDATING] {
        assert!(found.contains(kind.rsplit('/').next().expect("a name")), "{found}");
        let said = json!({"timeoutSeconds": null, "clientConfig": {"url": null, "service": {"namespace": "n", "name": "s"}}});
        let made = &server.register(kind, "c", entry(&hook, &["pods"], said)).await["webhooks"][0];
        let fields = [
            "/failurePolicy",
            "/matchPolicy",
            "/timeoutSeconds",
            "/rules/0/scope",
            "/clientConfig/service/port",
        ];
        let completed: Value = fields.iter().map(|it| made.pointer(it).cloned()).collect();
        assert_eq!(completed, json!(["Fail", "Equivalent", 10, "*", 443]));
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhooks_apply_while_configured_and_by_their_rules() {
    let server = server().await;
    let changes = Webhook::start(|it: &Value| add(it, "/data/b", json!("2"))).await;
    for (kind, hook) in [(MUTATING, changes), (VALIDATING, Webhook::start(deny).await)] {
        let is_asked = async || {
            let new = json!({"metadata": {"generateName": "c-"}, "data": {"a": "1"}});
            let (code, answer) = server.ask("POST", CONFIG_MAPS, &new).await;
            code == DENIED.0 || answer["data"]["b"] == "2"
        };
        let mut one = server.register(kind, "c0", entry(&hook, &["configmaps"], json!({}))).await;
        assert!(is_asked().await);
        one["webhooks"][0]["rules"][0]["operations"] = json!(["UPDATE"]);
        server.done("PUT", &format!("{kind}/c0"), &one).await;
        assert!(!is_asked().await);
        one["webhooks"][0]["rules"][0]["operations"] = json!(["CREATE"]);
        server.done("PATCH", &format!("{kind}/c0"), &json!({"webhooks": one["webhooks"]})).await;
        assert!(is_asked().await);

        for number in 1..10 {
            server.register(kind, &format!("c{number}"), one["webhooks"][0].clone()).await;
        }
        let chosen = format!("{kind}?labelSelector=of%3Dtest");
        let list = server.done("GET", &chosen, &Value::Null).await;
        assert_eq!(list["items"].as_array().map(Vec::len), Some(10));
        assert!(is_asked().await);
        assert_eq!(hook.calls(), 12);
        server.done("DELETE", &chosen, &Value::Null).await;
        assert!(!is_asked().await);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhooks_are_not_called_for_webhook_configurations_or_cluster_critical_writes() {
    let (server, hook) = (server().await, Webhook::start(deny).await);
    server.create(PODS, &pod("p")).await;
    for (kind, name) in [(MUTATING, "a"), (VALIDATING, "a"), (MUTATING, "b"), (VALIDATING, "b")] {
        server.register(kind, name, entry(&hook, &["*/*"], json!({}))).await;
    }
    for kind in [MUTATING, VALIDATING] {
        server.done("DELETE", &format!("{kind}/b"), &Value::Null).await;
    }
    let review = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    server.done("POST", review, &json!({})).await;

    let pipeline = &server.pipeline;
    podium_api::bootstrap::ensure(pipeline, &[[192, 0, 2, 2].into()], 7443)
        .await
        .expect("it leads");
    let call = async |step| {
        podium_api::step_executor::execute_step(pipeline, &podium_api::User::system("node:n"), step)
            .await
    };
    let object = json!({"metadata": {"name": "n"}});
    call(Step::Create { resource: resources::NODES, object }).await.expect("a node registers");
    let (key, patch) =
        (ObjectKey::new(resources::PODS, "default", "p"), json!({"status": {"phase": "Running"}}));
    call(Step::Patch { key, subresource: Some("status"), patch }).await.expect("and tells of pods");
    assert_eq!(hook.calls(), 0);
    server.refused("POST", "/api/v1/nodes", &json!({"metadata": {"name": "m"}}), DENIED).await;
    server.stop().await;
}
